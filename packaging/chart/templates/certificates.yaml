{{- /* One certificate. Its context has the chart's as `root`. */}}
{{- define "calamus.certificate" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .secret }}
  namespace: {{ .root.Release.Namespace }}
  labels:
    {{- include "calamus.labels" .root | nindent 4 }}
spec:
  secretName: {{ .secret }}
  commonName: {{ quote .commonName }}
  issuerRef: {{ toJson .issuer }}
  duration: {{ .duration | default .root.Values.tls.certManager.duration }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: {{ .rotation | default "Always" }}}
{{- end }}

{{- if .Values.tls.certManager.enabled }}
{{- $name := include "calamus.name" . }}
{{- $issuer := .Values.tls.certManager.issuerRef }}
{{- if not $issuer }}
{{- $issuer = dict "name" $name "kind" "Issuer" }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-root
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-issuer}
{{- /* With the same key, the certificates stay valid when the authority is renewed. */}}
{{- $root := dict "name" (printf "%s-root" $name) "kind" "Issuer" }}
{{- include "calamus.certificate" (dict "root" . "secret" (printf "%s-issuer" $name) "commonName" (printf "%s authority" $name) "issuer" $root "duration" "87600h" "rotation" "Never") }}
  isCA: true
{{- end }}

{{- $names := list }}
{{- $addresses := list }}
{{- range include "calamus.hosts" . | fromJsonArray }}
{{- if regexMatch "^[0-9.]+$|:" . }}
{{- $addresses = append $addresses . }}
{{- else }}
{{- $names = append $names . }}
{{- end }}
{{- end }}
{{- include "calamus.certificate" (dict "root" . "secret" (printf "%s-certs" $name) "commonName" "calamus-node" "issuer" $issuer) }}
  usages: [digital signature, server auth, client auth]
  dnsNames: {{ toJson $names }}
  ipAddresses: {{ toJson $addresses }}

{{- include "calamus.certificate" (dict "root" . "secret" (printf "%s-admin" $name) "commonName" "admin" "issuer" $issuer) }}
  usages: [digital signature, client auth]

{{- range $database, $settings := .Values.databases }}
{{- if not $settings.clientCA }}
{{- include "calamus.certificate" (dict "root" $ "secret" (printf "%s-db-%s" $name $database) "commonName" ($settings.admin | default $database) "issuer" $issuer) }}
  usages: [digital signature, client auth]
  # This makes it valid in no other database.
  subject: {organizationalUnits: ["calamus-database:{{ $database }}"]}
{{- end }}
{{- end }}
{{- end }}
