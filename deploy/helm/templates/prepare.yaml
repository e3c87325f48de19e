{{- /* The hook that runs before Helm changes anything, and the ConfigMaps that give the jobs the new and the previous state. */ -}}
{{- $name := include "tollkeeper.name" . -}}
{{- $labels := include "tollkeeper.labels" . -}}
{{- $attempt := include "tollkeeper.attempt" . | fromYaml -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-next
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation
data:
  {{- include "tollkeeper.config" . | nindent 2 }}
---
# A rollback to the first revision recreates the install job, but leaves this ConfigMap as the last
# upgrade wrote it, so `installed-before` prevents that job from creating a cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-history
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation
{{- $marks := dict }}
{{- if not $attempt.isInstall }}{{ $_ := set $marks "installed-before" "" }}{{ end }}
{{- if $attempt.owesPolicy }}{{ $_ := set $marks "owes-policy" "" }}{{ end }}
data: {{ toJson $marks }}
---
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
    {{- $env := include "tollkeeper.releaseEnv" . | fromJson }}
    {{- $_ := set $env "TOLLKEEPER_CHART_UNLESS" "/history/installed-before" }}
    {{- $volumes := dict "next" (dict "configMap" (dict "name" (printf "%s-next" $name))) }}
    {{- $_ := set $volumes "installed" (dict "configMap" (dict "name" $name "optional" true)) }}
    {{- $_ := set $volumes "history" (dict "configMap" (dict "name" (printf "%s-history" $name) "optional" true)) }}
    {{- include "tollkeeper.jobPod" (dict "root" . "args" $args "env" $env "volumes" $volumes "isHook" true) | nindent 4 }}
