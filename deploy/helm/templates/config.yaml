{{- $name := include "tollkeeper.name" . -}}
{{- $labels := include "tollkeeper.labels" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
data:
  policy.toml: {{ quote .Values.policy }}
  # A pod that loses its disk needs a new node number, so the number cannot be the pod's index.
  {{- range $pod, $node := .Values.nodes }}
  {{ $name }}-{{ $pod }}.toml: {{ if gt (len $.Values.nodes) 1 }}node_id = {{ $node }}{{ else }}""{{ end }}
  {{- end }}
