{{- define "tollkeeper.name" -}}
{{ .Release.Name }}{{ if not (contains "tollkeeper" .Release.Name) }}-tollkeeper{{ end }}
{{- end }}

{{- define "tollkeeper.labels" -}}
{app.kubernetes.io/name: tollkeeper, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}
