{{- $name := include "calamus.name" . }}
# Gives each pod a name that outlives its address.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # No node is ready before it has found its peers.
  publishNotReadyAddresses: true
  selector:
    {{- include "calamus.selector" . | nindent 4 }}
  ports:
    - {name: calamus, port: 7001, targetPort: calamus}
    - {name: metrics, port: 9701, targetPort: metrics}
---
# For clients: any ready node accepts all requests.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "calamus.selector" . | nindent 4 }}
  ports:
    - {name: calamus, port: 7001, targetPort: calamus}
    - {name: etcd, port: 2379}
    - {name: databases, port: 2400}
    {{- range .Values.databases }}
    {{- with .port }}
    - {name: database-{{ . }}, port: {{ . }}}
    {{- end }}
    {{- end }}
