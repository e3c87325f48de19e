{{- define "tollkeeper.name" -}}
{{ .Release.Name }}{{ if not (contains "tollkeeper" .Release.Name) }}-tollkeeper{{ end }}
{{- end }}

{{- define "tollkeeper.labels" -}}
{app.kubernetes.io/name: tollkeeper, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{- /* The ports for clients. A mesh speaks HTTP/2 only to a port that says it is for gRPC. */ -}}
{{- define "tollkeeper.ports" -}}
{{- $isPlain := regexMatch "--insecure[= ]([a-z]+,)*http" (join " " .Values.extraArgs) -}}
{{- $protocols := dict "rls" "grpc" "resp" "tcp" "http" (ternary "http" "https" $isPlain) -}}
- {name: binary, port: 7440, appProtocol: tcp}
{{- range $frontend, $port := .Values.frontends }}
- {name: {{ $frontend }}, port: {{ $port }}, appProtocol: {{ get $protocols $frontend }}}
{{- end }}
{{- end }}

{{- /* Each way to write the names of both services, with commas between them. */ -}}
{{- define "tollkeeper.hosts" -}}
{{- $name := include "tollkeeper.name" . -}}
{{- $hosts := list -}}
{{- range $service := list $name (printf "%s-nodes" $name) -}}
{{- $host := printf "%s.%s" $service $.Release.Namespace -}}
{{- $hosts = concat $hosts (list $service $host (printf "%s.svc" $host) (printf "%s.svc.%s" $host $.Values.clusterDomain)) -}}
{{- end -}}
{{ join "," $hosts }}
{{- end }}
