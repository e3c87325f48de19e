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
    {{- include "tollkeeper.ports" . | nindent 4 }}
    - {name: admin, port: 7442, appProtocol: https}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{ $labels }}
spec:
  clusterIP: None
  # Nodes must discover each other before they can be ready, and gateways need local fallback without a quorum.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - {name: peer, port: 7441, appProtocol: tcp}
    - {name: admin, port: 7442, appProtocol: https}
    {{- include "tollkeeper.ports" . | nindent 4 }}
