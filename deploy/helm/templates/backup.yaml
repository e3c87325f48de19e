{{- $name := include "tollkeeper.name" . -}}
{{- $backup := (include "tollkeeper.values" . | fromYaml).backup -}}
{{- if $backup.claim -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ trunc 45 $name }}-backup
  labels: {{ include "tollkeeper.labels" . }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 1800
      template:
        {{- $admin := printf "--admin=%s.%s.svc.%s:7442" $name .Release.Namespace .Values.clusterDomain }}
        {{- $args := list "backup" "/backup" (printf "--keep=%d" (int $backup.keep)) $admin }}
        {{- $volumes := dict "backup" (dict "persistentVolumeClaim" (dict "claimName" (include "tollkeeper.text" $backup.claim))) }}
        {{- include "tollkeeper.jobPod" (dict "root" . "args" $args "volumes" $volumes "isHook" false) | nindent 8 }}
{{- end }}
