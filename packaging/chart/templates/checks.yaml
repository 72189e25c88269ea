{{- /* The rules that concern several values. The schema has the others. */ -}}
{{- if gt (len (include "calamus.name" .)) 48 }}
  {{- fail "the release's name is too long for the labels of its pods; choose one of at most 40 characters" }}
{{- end }}
{{- if and .Values.recover.clusterId (eq .Values.recover.clusterId .Values.restore.clusterId) }}
  {{- fail "recover.clusterId and restore.clusterId name the same cluster; set one of them" }}
{{- end }}
{{- if and (or .Values.restore.clusterId .Values.restore.time) (not .Values.restore.from) }}
  {{- fail "restore.from is missing; set it to the location of the backups" }}
{{- end }}
{{- if and .Values.restore.from (eq (trimSuffix "/" .Values.restore.from) (trimSuffix "/" .Values.backup.url)) }}
  {{- fail "a restored cluster needs a location of its own; give backup.url another one than restore.from" }}
{{- end }}
{{- range list .Values.backup.url .Values.restore.from }}
  {{- if and . (not (hasPrefix "s3://" .)) (not $.Values.backup.claim) }}
    {{- fail (printf "%s is a folder, and no volume is mounted there; set backup.claim" .) }}
  {{- end }}
{{- end }}
{{- $routes := dict }}
{{- range $name, $database := .Values.databases }}
  {{- $route := printf "the user %s on port 2400" ($database.admin | default $name) }}
  {{- if $database.port }}
    {{- $route = printf "port %d" (int $database.port) }}
  {{- end }}
  {{- if hasKey $routes $route }}
    {{- fail (printf "the databases %s and %s both have %s; give one of them another port" (get $routes $route) $name $route) }}
  {{- end }}
  {{- $_ := set $routes $route $name }}
{{- end }}
