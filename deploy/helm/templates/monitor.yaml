{{- $name := include "tollkeeper.name" . -}}
{{- $labels := include "tollkeeper.labels" . -}}
{{- with .Values.podMonitor.secret -}}
{{- $secret := include "tollkeeper.text" . -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson $.Values.podMonitor.labels }}
spec:
  selector:
    matchLabels: {{ $labels }}
  podMetricsEndpoints:
    - port: admin
      interval: 10s
      scheme: https
      tlsConfig:
        serverName: {{ $name }}
        ca: {secret: {name: {{ quote $secret }}, key: ca.crt}}
        cert: {secret: {name: {{ quote $secret }}, key: tls.crt}}
        keySecret: {name: {{ quote $secret }}, key: tls.key}
{{- end }}
