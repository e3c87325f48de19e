{{- $name := include "tollkeeper.name" . -}}
{{- $labels := include "tollkeeper.labels" . -}}
{{- if gt (len .Values.nodes) 1 -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
{{- end }}
