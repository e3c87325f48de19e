{{- /*
The hook that runs after an install on retained volumes. The regular job also applies the policy, but Helm neither
waits for that job nor fails with it.
*/ -}}
{{- $name := include "tollkeeper.name" . -}}
{{- $attempt := include "tollkeeper.attempt" . | fromYaml -}}
{{- $values := include "tollkeeper.values" . | fromYaml -}}
{{- $restores := and $attempt.isInstall $values.restore.claim -}}
{{- /* Pods wait for per-pod certificates, and Helm prints how to create them only after this hook. */ -}}
{{- $canStart := or (ne $values.source "pods") (lookup "v1" "Secret" .Release.Namespace (printf "%s-0" $name)) -}}
{{- if and $attempt.owesPolicy .Values.policy (gt (len .Values.nodes) 1) $canStart (not $restores) -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-policy
  labels: {{ include "tollkeeper.labels" . }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 280
  template:
    {{- $args := printf "chart members %s" (include "tollkeeper.releaseArgs" .) | splitList " " }}
    {{- $env := include "tollkeeper.releaseEnv" . | fromJson }}
    {{- $_ := set $env "TOLLKEEPER_CHART_POLICY" "only" }}
    {{- /* On pre-provisioned volumes, empty pods are not an error: the regular job creates the cluster. */}}
    {{- if not $attempt.hasVolumes }}{{ $_ := set $env "TOLLKEEPER_CHART_CREATES" false }}{{ end }}
    {{- $volumes := dict "installed" (dict "configMap" (dict "name" $name)) }}
    {{- include "tollkeeper.jobPod" (dict "root" . "args" $args "env" $env "volumes" $volumes "isHook" false) | nindent 4 }}
{{- end }}
