{{/* The name with which all objects begin. The release `calamus` gives the names of kubernetes.yaml. */}}
{{- define "calamus.name" -}}
{{- if contains "calamus" .Release.Name }}{{ .Release.Name }}{{ else }}{{ .Release.Name }}-calamus{{ end }}
{{- end }}

{{/* A stateful set cannot change its selector, so this is the one of kubernetes.yaml. */}}
{{- define "calamus.selector" -}}
app.kubernetes.io/name: {{ include "calamus.name" . }}
{{- end }}

{{- define "calamus.labels" -}}
{{ include "calamus.selector" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- define "calamus.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The DNS name of all pods. Each has its own name before it. */}}
{{- define "calamus.peers" -}}
{{ include "calamus.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "calamus.service" -}}
{{ include "calamus.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The hosts in the nodes' certificate, as a JSON list. */}}
{{- define "calamus.hosts" -}}
{{- $service := include "calamus.service" . }}
{{- $pods := printf "*.%s" (include "calamus.peers" .) }}
{{- $own := list $pods $service (printf "%s.cluster.local" $service) (include "calamus.name" .) "localhost" "127.0.0.1" }}
{{- concat $own .Values.tls.hosts | uniq | toJson }}
{{- end }}

{{/* A job cannot change, so other values or another revision give a new one. */}}
{{- define "calamus.job" -}}
{{- $inputs := list .Values .Chart.Version .Chart.AppVersion .Release.Revision | toJson }}
{{- include "calamus.name" . }}-job-{{ sha256sum $inputs | trunc 8 }}
{{- end }}

{{- define "calamus.podSecurity" -}}
runAsNonRoot: true
{{- with .Values.userId }}
runAsUser: {{ int64 . }}
runAsGroup: {{ int64 . }}
fsGroup: {{ int64 . }}
{{- end }}
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "calamus.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{/* What the pods of the nodes and of the job share. */}}
{{- define "calamus.pod" -}}
# The services would add variables whose names begin with CALAMUS_.
enableServiceLinks: false
securityContext:
  {{- include "calamus.podSecurity" . | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "calamus.backupKeyFile" -}}
{{- if .Values.backup.keySecret }}/etc/calamus-backup/key{{ end }}
{{- end }}

{{/* The nodes' configuration file. JSON writes a text, a number and a switch as TOML does. */}}
{{- define "calamus.config" -}}
certs = "/etc/calamus-certs"
etcd_listen = "0.0.0.0:2379"
etcd_databases_listen = "0.0.0.0:2400-2499"
{{- range $key, $value := merge (deepCopy .Values.settings) (dict "log_format" "json") }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- with .Values.backup }}
{{- if .url }}

[backup.targets.main]
url = {{ toJson .url }}
full_every = {{ toJson .fullEvery }}
incremental_every = {{ toJson .incrementalEvery }}
keep_chains = {{ toJson .keepChains }}
test_every = {{ toJson .testEvery }}
{{- with include "calamus.backupKeyFile" $ }}
key_file = {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
