{{- $nodes := toStrings .Values.nodes -}}
{{- if or (empty $nodes) (ne (len $nodes) (len (uniq $nodes))) (not (regexMatch "^( [1-9][0-9]*)+$" (printf " %s" (join " " $nodes)))) -}}
{{- fail (printf "`nodes` must be a list of distinct positive integers, such as {1,2,3}, but is %v" .Values.nodes) -}}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tollkeeper.name" . }}
  labels: {{ include "tollkeeper.labels" . }}
data:
  {{- include "tollkeeper.config" . | nindent 2 }}
