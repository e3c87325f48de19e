{{- $name := include "tollkeeper.name" . -}}
{{- $labels := include "tollkeeper.labels" . -}}
{{- $values := include "tollkeeper.values" . | fromYaml -}}
{{- $namespace := .Release.Namespace -}}
{{- /* The DNS names in each secret's certificate. */ -}}
{{- $holders := dict $values.secret (include "tollkeeper.certificateNames" . | fromJsonArray) -}}
{{- range $values.clients -}}
{{- if not (regexMatch "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$" (toString .)) -}}
{{- fail (printf "a name in `tls.clients` must consist of lowercase letters, digits and hyphens, but is `%v`" .) -}}
{{- end -}}
{{- $_ := set $holders (printf "%s-client-%v" $name .) (list (toString .)) -}}
{{- end -}}

{{- if eq $values.source "chart" }}
{{- $ca := dict }}
{{- with (lookup "v1" "Secret" $namespace (printf "%s-ca" $name)).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- if and .Release.IsUpgrade (lookup "v1" "Secret" $namespace $values.secret) }}
{{- fail (printf "the secret %s-ca is missing, and nodes would reject certificates from a new CA: restore the secret" $name) }}
{{- end }}
{{- $ca = genCAWithKey "Tollkeeper CA" 36500 (genPrivateKey "ecdsa") }}
{{- end }}
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-ca
  labels: {{ $labels }}
  # Keeps client certificates valid across an uninstall and a restore.
  annotations: {helm.sh/resource-policy: keep}
data: {tls.crt: {{ b64enc $ca.Cert }}, tls.key: {{ b64enc $ca.Key }}}
{{- range $secret, $names := $holders }}
{{- $old := lookup "v1" "Secret" $namespace $secret }}
{{- $order := print $names $values.days $values.renewal $ca.Cert | sha256sum }}
{{- $now := now | unixEpoch | int64 }}
{{- $renewAt := dig "metadata" "annotations" "tollkeeper/renew-at" 0 $old | int64 }}
{{- $data := $old.data }}
{{- if or (ge $now $renewAt) (ne $order (dig "metadata" "annotations" "tollkeeper/order" "" $old)) }}
{{- $addresses := eq $secret $values.secret | ternary (list "127.0.0.1" "::1") list }}
{{- $made := genSignedCertWithKey (first $names) $addresses $names (int $values.days) $ca (genPrivateKey "ecdsa") }}
{{- $data = dict "tls.crt" (b64enc $made.Cert) "tls.key" (b64enc $made.Key) "ca.crt" (b64enc $ca.Cert) }}
{{- $renewAt = add $now (mul $values.days 43200) }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $secret }}
  labels: {{ $labels }}
  annotations: {tollkeeper/order: {{ quote $order }}, tollkeeper/renew-at: {{ quote $renewAt }}}
data: {{ toJson $data }}
{{- end }}

{{- else if eq $values.source "cert-manager" }}
{{- if not $values.issuer }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {{ $labels }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels: {{ $labels }}
spec:
  isCA: true
  commonName: Tollkeeper CA
  secretName: {{ $name }}-ca
  duration: 876000h
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  ca: {secretName: {{ $name }}-ca}
{{- end }}
{{- range $secret, $names := $holders }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secret }}
  labels: {{ $labels }}
spec:
  secretName: {{ $secret }}
  dnsNames: {{ toJson $names }}
  {{- if eq $secret $values.secret }}
  ipAddresses: ["127.0.0.1", "::1"]
  usages: [digital signature, server auth, client auth]
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
  # Nodes warn 30 days before expiry, so renew earlier than that.
  duration: 2160h
  renewBefore: 1080h
  privateKey: {algorithm: ECDSA}
  issuerRef: {{ $values.issuer | default (dict "kind" "Issuer" "name" $name) | toJson }}
{{- end }}

{{- else if and (eq $values.source "pods") .Release.IsUpgrade (lookup "v1" "Secret" $namespace (printf "%s-0" $name)) }}
{{- /* Each pod mounts all secrets, so no pod could restart while a secret is missing. */}}
{{- range $pod, $_ := .Values.nodes }}
{{- if not (lookup "v1" "Secret" $namespace (printf "%s-%d" $name $pod)) }}
{{- fail (printf "pod %d has no certificate. Create it first, from the directory that contains your CA directory:\n%s" $pod (include "tollkeeper.podSecret" (list $ $pod))) }}
{{- end }}
{{- end }}
{{- end }}
