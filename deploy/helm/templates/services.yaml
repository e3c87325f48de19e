{{- $name := include "tollkeeper.name" . -}}
{{- $labels := include "tollkeeper.labels" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  ports:
    - {name: binary, port: 7440}
    {{- range $frontend, $port := .Values.frontends }}
    - {name: {{ $frontend }}, port: {{ $port }}}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{ $labels }}
spec:
  clusterIP: None
  # Nodes must find each other before they can be ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - {name: peer, port: 7441}
    - {name: admin, port: 7442}
