{{- define "tollkeeper.pod" -}}
{{- $name := include "tollkeeper.name" . -}}
{{- $labels := include "tollkeeper.labels" . -}}
{{- $values := include "tollkeeper.values" . | fromYaml -}}
{{- $isCluster := gt (len .Values.nodes) 1 -}}
{{- $restores := and (not $isCluster) $values.restore.claim -}}
{{- /* The job presents the first pod's certificate, which covers that pod's address with every `tls.source`. */ -}}
{{- $firstPod := printf "%s-0.%s-nodes.%s.svc.%s" $name $name .Release.Namespace .Values.clusterDomain -}}
{{- $initBy := or $values.initBy (and $values.createCluster $firstPod) -}}
metadata:
  labels: {{ $labels }}
  # A node reads its node id at startup, so it must restart if the id changes.
  {{- $moved := list }}
  {{- range $pod, $node := .Values.nodes }}
  {{- if ne (int $node) (add1 $pod | int) }}{{ $moved = append $moved (printf "%d=%d" $pod (int $node)) }}{{ end }}
  {{- end }}
  annotations: {tollkeeper/seats: {{ join "," $moved | quote }}}
spec:
  {{- include "tollkeeper.podBasics" . | nindent 2 }}
  {{- if not .Values.shareMachines }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{ $labels }}
  {{- end }}
  # Not required, because a pod must follow its volume, and machines may have no zone.
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{ $labels }}
  {{- if $restores }}
  initContainers:
    - name: restore
      {{- include "tollkeeper.containerBasics" . | nindent 6 }}
      args: [chart, restore, --data=/var/lib/tollkeeper/data, {{ printf "--backup=/backup/%s" $values.restore.file | quote }}]
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/tollkeeper}
        - {name: backup, mountPath: /backup}
  {{- end }}
  containers:
    - name: tollkeeper
      {{- include "tollkeeper.containerBasics" . | nindent 6 }}
      env:
        # The root filesystem is read-only, and an emptyDir would make `kubectl drain` refuse the pod.
        - {name: TMPDIR, value: /var/lib/tollkeeper}
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        # Commands in `kubectl exec` use this too.
        - {name: TOLLKEEPER_TLS, value: /tls{{ if eq $values.source "pods" }}/$(POD){{ end }}}
        {{- if and $isCluster $initBy }}
        - {name: TOLLKEEPER_INIT_BY, value: {{ quote $initBy }}}
        {{- end }}
        {{- with and $isCluster (include "tollkeeper.leaderPriorities" .) }}
        - {name: TOLLKEEPER_LEADER_PRIORITIES, value: {{ quote . }}}
        {{- end }}
      args:
        - serve
        - --config=/etc/tollkeeper/$(POD).toml
        # A new node needs an empty directory, but a volume may have lost+found.
        - --data=/var/lib/tollkeeper/data
        - --listen=[::]:7440
        - --admin=[::]:7442
        - --allowed-hosts={{ include "tollkeeper.hosts" . }},$(POD).{{ $name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
        - --max-keys={{ int64 .Values.maxKeys }}
        {{- if $isCluster }}
        - --cluster={{ $name }}
        - --peer-listen=[::]:7441
        {{- if $values.selfReplace }}
        - --self-replace
        {{- end }}
        {{- if eq $values.redisReply "early" }}
        - --redis-reply=early
        {{- else if ne $values.redisReply "committed" }}
        {{- fail "redisReply must be committed or early" }}
        {{- end }}
        {{- end }}
        {{- if .Values.policy }}
        - --policy=/etc/tollkeeper/policy.toml
        {{- end }}
        {{- range $frontend, $port := .Values.frontends }}
        - --{{ $frontend }}=[::]:{{ $port }}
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
      # New connections keep arriving until the pod is removed from the service's endpoints.
      lifecycle:
        preStop: {sleep: {seconds: 3}}
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: config, mountPath: /etc/tollkeeper}
        - {name: tls, mountPath: /tls}
        - {name: data, mountPath: /var/lib/tollkeeper}
  volumes:
    - name: config
      configMap: {name: {{ $name }}}
    # Pods share one template, so each pod can read every pod's key. Nodes trust each other anyway.
    - name: tls
      {{- if eq $values.source "pods" }}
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
      {{- else }}
      secret: {secretName: {{ quote $values.secret }}, defaultMode: 0440}
      {{- end }}
    {{- if $restores }}
    - name: backup
      persistentVolumeClaim: {claimName: {{ include "tollkeeper.text" $values.restore.claim | quote }}, readOnly: true}
    {{- end }}
{{- end -}}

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
  # No node is ready until there is a quorum. Upgrades still restart one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    {{- include "tollkeeper.pod" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storageClass }}
        storageClassName: {{ include "tollkeeper.text" . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage }}}
