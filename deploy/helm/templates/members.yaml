{{- /* A regular job instead of a hook, because `helm --wait` runs later hooks only once the pods are ready. */ -}}
{{- $name := include "tollkeeper.name" . -}}
{{- $values := include "tollkeeper.values" . | fromYaml -}}
{{- $attempt := include "tollkeeper.attempt" . | fromYaml -}}
{{- $restores := and $attempt.isInstall $values.restore.claim -}}
{{- if and $restores (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name)) -}}
{{- fail (printf "a restore needs new volumes, but the claim data-%s-0 exists: delete the claims of all pods first" $name) -}}
{{- end -}}
{{- if gt (len .Values.nodes) 1 -}}
{{- $args := printf "chart members %s" (include "tollkeeper.releaseArgs" .) | splitList " " -}}
{{- $volumes := dict "installed" (dict "configMap" (dict "name" $name)) -}}
{{- $env := include "tollkeeper.releaseEnv" . | fromJson -}}
{{- if $attempt.isInstall -}}
{{- $args = append $args "--unless=/history/installed-before" -}}
{{- $_ := set $volumes "history" (dict "configMap" (dict "name" (printf "%s-history" $name) "optional" true)) -}}
{{- if not $restores -}}
{{- /* Argo CD renders each sync as an install. Its later syncs are those without `createCluster`. */ -}}
{{- $_ := set $env "TOLLKEEPER_CHART_POLICY" (empty $values.createCluster | ternary "unless-applied" "always") -}}
{{- end -}}
{{- end -}}
{{- /* If volumes of an earlier install are empty, they may have lost their data. */ -}}
{{- if and $attempt.isInstall $values.createCluster (not $attempt.hasVolumes) -}}
{{- $args = append $args "--create" -}}
{{- if $restores -}}
{{- $args = concat $args (list (printf "--backup=/backup/%s" $values.restore.file) "--data=/volume/data") -}}
{{- $_ := set $volumes "backup" (dict "persistentVolumeClaim" (dict "claimName" (include "tollkeeper.text" $values.restore.claim) "readOnly" true)) -}}
{{- $_ := set $volumes "volume" (dict "persistentVolumeClaim" (dict "claimName" (printf "data-%s-0" $name))) -}}
{{- else -}}
{{- include "tollkeeper.checkInitBy" . -}}
{{- end -}}
{{- end -}}
{{- $pod := include "tollkeeper.jobPod" (dict "root" . "args" $args "env" $env "volumes" $volumes "isHook" false "besideFirstPod" (hasKey $volumes "volume")) -}}
{{- /*
After a rejected upgrade, an uninstall leaves the job of the first install running. It must not create a
cluster where this install would not.
*/ -}}
{{- if and $attempt.isInstall (or $restores (not (has "--create" $args))) -}}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items -}}
{{- $theirs := (first .spec.template.spec.containers).args | default list -}}
{{- $hasEnded := regexMatch `"type":"(Complete|Failed)"` (toJson .status) -}}
{{- if and (has (printf "--name=%s" $name) $theirs) (has "--create" $theirs) (not $hasEnded) -}}
{{- fail (printf "the job of an earlier install is still running, and could create a cluster. Run `kubectl -n %s delete job %s --cascade=foreground`, and install again" $.Release.Namespace .metadata.name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
apiVersion: batch/v1
kind: Job
metadata:
  # A job is immutable and runs once. Argo CD has no revisions, so the name also includes a hash.
  name: {{ trunc 46 $name }}-members-{{ print .Release.Revision .Values.nodes $pod | sha256sum | trunc 8 }}
  labels: {{ include "tollkeeper.labels" . }}
  # Flux would recreate a deleted job, including its permission to create a cluster.
  annotations: {helm.toolkit.fluxcd.io/driftDetection: disabled}
spec:
  backoffLimit: 8
  {{- if hasKey $volumes "volume" }}
  # Even a completed pod blocks the deletion of a claim.
  ttlSecondsAfterFinished: 10
  {{- end }}
  # Bounds how long the permission to create a cluster outlives the install.
  activeDeadlineSeconds: 3600
  template:
    {{- $pod | nindent 4 }}
{{- end }}
