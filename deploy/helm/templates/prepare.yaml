{{- /* The hook that runs before Helm changes anything, and the ConfigMap from which it learns what comes. */ -}}
{{- $name := include "tollkeeper.name" . -}}
{{- $labels := include "tollkeeper.labels" . -}}
{{- range $hooks := list "pre-rollback" "pre-install,pre-upgrade" }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-next
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: {{ $hooks }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation
data:
  {{- include "tollkeeper.config" $ | nindent 2 }}
  {{- if or (eq $hooks "pre-rollback") (not $.Release.IsInstall) }}
  # A rollback to the first revision brings back the job of the install. This forbids it to create a cluster.
  installed-before: ""
  {{- end }}
---
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-prepare
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 280
  template:
    {{- $args := printf "chart prepare %s --next=/next" (include "tollkeeper.releaseArgs" .) | splitList " " }}
    {{- $installed := dict "configMap" (dict "name" $name "optional" true) }}
    {{- $volumes := dict "installed" $installed "next" (dict "configMap" (dict "name" (printf "%s-next" $name))) }}
    {{- include "tollkeeper.jobPod" (dict "root" . "args" $args "volumes" $volumes "isHook" true) | nindent 4 }}
