{{- $name := include "tollkeeper.name" . -}}
{{- $labels := include "tollkeeper.labels" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  replicas: {{ len .Values.nodes }}
  serviceName: {{ $name }}-nodes
  # No node is ready until a majority runs. Upgrades still take one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $labels }}
      containers:
        - name: tollkeeper
          image: {{ required "set `image` to an image that you have built from the Containerfile" .Values.image | quote }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # Commands in `kubectl exec` use this too.
            - {name: TOLLKEEPER_TLS, value: /tls/$(POD)}
          args:
            - serve
            - --config=/etc/tollkeeper/$(POD).toml
            # A new node needs an empty directory, but a volume may have lost+found.
            - --data=/var/lib/tollkeeper/data
            - --listen=0.0.0.0:7440
            - --admin=0.0.0.0:7442
            - --allowed-hosts={{ include "tollkeeper.hosts" . }}
            - --max-keys={{ int64 .Values.maxKeys }}
            {{- if gt (len .Values.nodes) 1 }}
            - --cluster={{ $name }}
            - --peer-listen=0.0.0.0:7441
            {{- end }}
            {{- if .Values.policy }}
            - --policy=/etc/tollkeeper/policy.toml
            {{- end }}
            {{- range $frontend, $port := .Values.frontends }}
            - --{{ $frontend }}=0.0.0.0:{{ $port }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: admin, containerPort: 7442}
          # A large snapshot takes a while to load.
          startupProbe:
            httpGet: {scheme: HTTPS, port: 7442, path: /livez}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {scheme: HTTPS, port: 7442, path: /livez}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {scheme: HTTPS, port: 7442, path: /readyz}
            periodSeconds: 2
          # New connections still arrive until the service has dropped the pod.
          lifecycle:
            preStop: {sleep: {seconds: 3}}
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/tollkeeper}
            - {name: tls, mountPath: /tls}
            - {name: data, mountPath: /var/lib/tollkeeper}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        # Pods share one template, so each can read the keys of all. Nodes trust each other anyway.
        - name: tls
          projected:
            defaultMode: 0440
            sources:
              {{- range $pod, $_ := .Values.nodes }}
              - secret:
                  name: {{ $name }}-{{ $pod }}
                  items:
                    {{- range list "ca.crt" "tls.crt" "tls.key" }}
                    - {key: {{ . }}, path: {{ $name }}-{{ $pod }}/{{ . }}}
                    {{- end }}
              {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage }}}
