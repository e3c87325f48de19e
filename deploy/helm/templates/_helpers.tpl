{{- define "tollkeeper.name" -}}
{{- $suffix := contains "tollkeeper" .Release.Name | ternary "" "-tollkeeper" -}}
{{- /* Each pod gets a label with this name plus 11 characters, and labels are limited to 63 characters. */ -}}
{{- $lengthMax := sub 52 (len $suffix) -}}
{{- if gt (len .Release.Name) $lengthMax -}}
{{- fail (printf "the release name is too long: it has %d characters, but Kubernetes can create the pods only if it has at most %d. Choose a shorter name" (len .Release.Name) $lengthMax) -}}
{{- end -}}
{{- if contains "." .Release.Name -}}
{{- fail "the release name has a dot, which is not allowed in a service name. Choose another name" -}}
{{- end -}}
{{- /* Later versions can allow it, with the feature gate RelaxedServiceNameValidation. */ -}}
{{- if and (regexMatch "^[0-9]" .Release.Name) (semverCompare "<1.34-0" .Capabilities.KubeVersion.Version) -}}
{{- fail "the release name begins with a digit, which is not allowed in a service name before Kubernetes 1.34. Choose another name" -}}
{{- end -}}
{{ .Release.Name }}{{ $suffix }}
{{- end }}

{{- /* Formats an object name that Helm may have parsed as a number. `toString` would use an exponent for a long one. */ -}}
{{- define "tollkeeper.text" -}}
{{ toJson . | trimAll "\"" }}
{{- end }}

{{- define "tollkeeper.labels" -}}
{app.kubernetes.io/name: tollkeeper, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{- /* The client ports. A service mesh uses HTTP/2 only for a port that is declared as gRPC. */ -}}
{{- define "tollkeeper.ports" -}}
{{- $isPlain := regexMatch "--insecure[= ]([a-z]+,)*http" (join " " .Values.extraArgs) -}}
{{- $protocols := dict "rls" "grpc" "resp" "tcp" "http" (ternary "http" "https" $isPlain) -}}
- {name: binary, port: 7440, appProtocol: tcp}
{{- range $frontend, $port := .Values.frontends }}
- {name: {{ $frontend }}, port: {{ $port }}, appProtocol: {{ get $protocols $frontend }}}
{{- end }}
{{- end }}

{{- /* All DNS names of both services, comma-separated. */ -}}
{{- define "tollkeeper.hosts" -}}
{{- $name := include "tollkeeper.name" . -}}
{{- $hosts := list -}}
{{- range $service := list $name (printf "%s-nodes" $name) -}}
{{- $host := printf "%s.%s" $service $.Release.Namespace -}}
{{- $hosts = concat $hosts (list $service $host (printf "%s.svc" $host) (printf "%s.svc.%s" $host $.Values.clusterDomain)) -}}
{{- end -}}
{{ join "," $hosts }}
{{- end }}

{{- /* Service and pod names, as JSON. The last two are for gateways, and for any stable node id in the cluster. */ -}}
{{- define "tollkeeper.certificateNames" -}}
{{- $pods := printf "*.%s-nodes.%s.svc" (include "tollkeeper.name" .) .Release.Namespace -}}
{{- $names := splitList "," (include "tollkeeper.hosts" .) -}}
{{- concat $names (list $pods (printf "%s.%s" $pods .Values.clusterDomain) "localhost" "tollkeeper" "*.tollkeeper.internal") | uniq | toJson -}}
{{- end }}

{{- /* Fails if the pods would reject the job's `cluster init`. Only certificates that the chart requests can be checked. */ -}}
{{- define "tollkeeper.checkInitBy" -}}
{{- $values := include "tollkeeper.values" . | fromYaml -}}
{{- if and $values.initBy (has $values.source (list "chart" "cert-manager")) (not .Values.adminTokenSecret) -}}
{{- $names := include "tollkeeper.certificateNames" . | fromJsonArray -}}
{{- $wanted := lower $values.initBy -}}
{{- if not (or (has $wanted $names) (has (regexReplaceAll "^[^.]+" $wanted "*") $names)) -}}
{{- fail (printf "`initBy` is `%s`, but the job that creates the cluster has no such name in its certificate. Leave `initBy` empty, or set `createCluster` to false and run `tollkeeper cluster init` yourself" $values.initBy) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- /*
The values that an installation may lack, with their defaults, as YAML. `--reuse-values` carries the defaults of
the first installed chart through all upgrades.
*/ -}}
{{- define "tollkeeper.values" -}}
{{- $name := include "tollkeeper.name" . -}}
{{- $given := .Values.AsMap -}}
{{- $source := dig "tls" "source" "" $given -}}
{{- if and (not $source) (dig "tls" "secret" "" $given) -}}
{{- $source = "secret" -}}
{{- else if not $source -}}
{{- $source = empty (lookup "v1" "Secret" .Release.Namespace (printf "%s-0" $name)) | ternary "chart" "pods" -}}
{{- end -}}
{{- if not (has $source (list "chart" "cert-manager" "secret" "pods")) -}}
{{- fail (printf "`tls.source` must be chart, cert-manager, secret or pods, but is `%s`" $source) -}}
{{- end -}}
source: {{ $source }}
{{- if eq $source "secret" }}
secret: {{ dig "tls" "secret" "" $given | required "`tls.source` is `secret`, so set `tls.secret` to the name of the secret" | include "tollkeeper.text" | quote }}
{{- else }}
secret: {{ $name }}-tls
{{- end }}
issuer: {{ dig "tls" "issuer" dict $given | toJson }}
clients: {{ dig "tls" "clients" (list "gateway") $given | toJson }}
days: {{ dig "tls" "days" 3650 $given | int }}
renewal: {{ dig "tls" "renewal" "" $given | quote }}
createCluster: {{ dig "createCluster" true $given }}
initBy: {{ dig "initBy" "" $given | quote }}
openshift: {{ dig "openshift" false $given }}
selfReplace: {{ dig "selfReplace" true $given }}
redisReply: {{ dig "redisReply" "committed" $given | quote }}
backup: {{ mergeOverwrite (dict "claim" "" "schedule" "17 * * * *" "keep" 48) (dig "backup" dict $given) | toJson }}
restore: {{ mergeOverwrite (dict "claim" "" "file" "") (dig "restore" dict $given) | toJson }}
{{- end }}

{{- /*
The state left by earlier install attempts, as YAML. Without `lookup`, only `isInstall` can be true.

isInstall:    this is an install, or an upgrade that retries an install that failed in its hook and created nothing.
hasVolumes:   the install finds volumes on which pods of this release may have run.
owesPolicy:   the install has found volumes, which may hold another policy, and no revision has succeeded since.
*/ -}}
{{- define "tollkeeper.attempt" -}}
{{- $name := include "tollkeeper.name" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $isInstall := .Release.IsInstall -}}
{{- $hasVolumes := false -}}
{{- $owesPolicy := false -}}
{{- if not $isInstall -}}
  {{- $history := lookup "v1" "ConfigMap" $namespace (printf "%s-history" $name) -}}
  {{- $marks := $history.data | default dict -}}
  {{- if and $history (not (hasKey $marks "installed-before")) (not (lookup "v1" "ConfigMap" $namespace $name)) -}}
    {{- /* Helm deletes the hook's job when it succeeds. */ -}}
    {{- $hook := lookup "batch/v1" "Job" $namespace (printf "%s-prepare" $name) -}}
    {{- $isInstall = and (not (empty $hook)) (empty (lookup "apps/v1" "StatefulSet" $namespace $name)) -}}
  {{- end -}}
  {{- if hasKey $marks "owes-policy" -}}
    {{- $record := printf "sh.helm.release.v1.%s.v%d" .Release.Name (sub .Release.Revision 1) -}}
    {{- $owesPolicy = lookup "v1" "Secret" $namespace $record | dig "metadata" "labels" "status" "" | eq "failed" -}}
  {{- end -}}
{{- end -}}
{{- if $isInstall -}}
  {{- range $pod, $_ := .Values.nodes -}}
    {{- $claim := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name $pod) -}}
    {{- if and $claim (dig "status" "phase" "" $claim | ne "Pending") -}}
      {{- $owesPolicy = true -}}
      {{- /* A pre-provisioned claim lacks the StatefulSet's label. */ -}}
      {{- $hasVolumes = or $hasVolumes (dig "metadata" "labels" "app.kubernetes.io/name" "" $claim | eq "tollkeeper") -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
isInstall: {{ $isInstall }}
hasVolumes: {{ $hasVolumes }}
owesPolicy: {{ $owesPolicy }}
{{- end }}

{{- /* The value of --leader-priorities. A node that is not in `nodes` may stay listed, such as after scaling down. */ -}}
{{- define "tollkeeper.leaderPriorities" -}}
{{- $given := .Values.leaderPriorities | default dict -}}
{{- $allowed := "`leaderPriorities` must map node ids to priorities from 0 to 255, such as {1: 10, 2: 5}" -}}
{{- if not (kindIs "map" $given) -}}
{{- fail (printf "%s, but is %v" $allowed $given) -}}
{{- end -}}
{{- $entries := list -}}
{{- range $node, $priority := $given -}}
{{- if not (kindIs "invalid" $priority) -}}
{{- $entry := printf "%s=%v" $node $priority -}}
{{- if or (not (regexMatch "^[1-9][0-9]*=[0-9]{1,3}$" $entry)) (gt (atoi (toString $priority)) 255) -}}
{{- fail (printf "%s, but has %s" $allowed $entry) -}}
{{- end -}}
{{- $entries = append $entries $entry -}}
{{- end -}}
{{- end -}}
{{ join "," $entries }}
{{- end }}

{{- /* The data of the ConfigMap. `tollkeeper chart` reads it too. */ -}}
{{- define "tollkeeper.config" -}}
{{- $name := include "tollkeeper.name" . -}}
policy.toml: {{ quote .Values.policy }}
template: {{ include "tollkeeper.pod" . | fromYaml | toJson | sha256sum | quote }}
{{- range $pod, $node := .Values.nodes }}
{{ $name }}-{{ $pod }}.toml: {{ if gt (len $.Values.nodes) 1 }}node_id = {{ int64 $node }}{{ else }}""{{ end }}
{{- end }}
{{- end }}

{{- /* The spec fields common to all pods. */ -}}
{{- define "tollkeeper.podBasics" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  {{- if not (include "tollkeeper.values" . | fromYaml).openshift }}
  fsGroup: 65532
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- /* The fields common to all containers. */ -}}
{{- define "tollkeeper.containerBasics" -}}
image: {{ required "set `image` to an image that you have built from the Containerfile" .Values.image | quote }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /*
The pod of a job. It takes `root`, the chart's context, and `args`. `volumes` is a dictionary of volume
sources, each of which is mounted at /NAME. With `besideFirstPod`, it runs on that pod's machine.
`env` is a dictionary of environment variables.
*/ -}}
{{- define "tollkeeper.jobPod" -}}
{{- $name := include "tollkeeper.name" .root -}}
{{- $values := include "tollkeeper.values" .root | fromYaml -}}
{{- $token := .root.Values.adminTokenSecret -}}
{{- $secret := eq $values.source "pods" | ternary (printf "%s-0" $name) $values.secret -}}
{{- /* Before the install there are no secrets yet. */ -}}
{{- $volumes := merge (dict "tls" (dict "secret" (dict "secretName" $secret "defaultMode" 288 "optional" .isHook))) .volumes -}}
{{- if $token }}{{ $_ := set $volumes "token" (dict "secret" (dict "secretName" (include "tollkeeper.text" $token) "defaultMode" 288 "optional" .isHook)) }}{{ end -}}
metadata:
  # Not the labels of the nodes, or services would send requests here.
  labels: {app.kubernetes.io/name: tollkeeper-job, app.kubernetes.io/instance: {{ quote .root.Release.Name }}}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  {{- include "tollkeeper.podBasics" .root | nindent 2 }}
  {{- if .besideFirstPod }}
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {statefulset.kubernetes.io/pod-name: {{ $name }}-0}
  {{- end }}
  containers:
    - name: tollkeeper
      {{- include "tollkeeper.containerBasics" .root | nindent 6 }}
      args: {{ toJson .args }}
      env:
        - {name: TOLLKEEPER_TLS, value: /tls}
        {{- if $token }}
        - {name: TOLLKEEPER_TOKEN_FILE, value: /token/token}
        {{- end }}
        {{- range $variable, $value := .env }}
        - {name: {{ $variable }}, value: {{ quote $value }}}
        {{- end }}
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {{ dig "resources" "limits" dict .root.Values.AsMap | toJson }}
      volumeMounts:
        {{- range $volume, $_ := $volumes }}
        - {name: {{ $volume }}, mountPath: /{{ $volume }}}
        {{- end }}
  volumes:
    {{- range $volume, $source := $volumes }}
    - {{ merge (dict "name" $volume) $source | toJson }}
    {{- end }}
{{- end }}

{{- /* The space-separated arguments that `tollkeeper chart` uses to find the pods. */ -}}
{{- define "tollkeeper.releaseArgs" -}}
{{- $name := include "tollkeeper.name" . -}}
--name={{ $name }} --service={{ $name }}-nodes.{{ .Release.Namespace }}.svc --cluster-domain={{ .Values.clusterDomain }} --installed=/installed
{{- end }}

{{- /* The variables that `tollkeeper chart` gets in each job, as JSON. */ -}}
{{- define "tollkeeper.releaseEnv" -}}
{{- $values := include "tollkeeper.values" . | fromYaml -}}
{{- dict "TOLLKEEPER_CHART_RELEASE" .Release.Name "TOLLKEEPER_CHART_CREATES" (not (empty $values.createCluster)) | toJson -}}
{{- end }}

{{- /* The commands that create one pod's secret. Takes a list of the chart's context and the pod's index. */ -}}
{{- define "tollkeeper.podSecret" -}}
{{- $root := first . -}}
{{- $name := include "tollkeeper.name" $root -}}
{{- $pod := printf "%s-%d" $name (last .) -}}
{{- $node := index $root.Values.nodes (last .) | int64 -}}
{{- $host := printf "%s.%s-nodes.%s.svc" $pod $name $root.Release.Namespace -}}
{{ "  " }}tollkeeper cert node --cluster {{ $name }} {{ $node }}={{ $host }},{{ $host }}.{{ $root.Values.clusterDomain }},{{ $pod }}.{{ $name }}-nodes,{{ include "tollkeeper.hosts" $root }},127.0.0.1
  kubectl -n {{ $root.Release.Namespace }} create secret generic {{ $pod }} --from-file node-{{ $node }}
{{- end }}
