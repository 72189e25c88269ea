{{- $name := include "calamus.name" . }}
{{- /* See packaging/pods/src/job/plan.rs. */}}
{{- $backups := dict "url" (.Values.backup.url | default nil) "keyFile" (include "calamus.backupKeyFile" . | default nil) }}
{{- $plan := dict "name" $name "namespace" .Release.Namespace "job" (include "calamus.job" .) }}
{{- $_ := set $plan "replicas" .Values.replicas }}
{{- $_ = set $plan "hosts" (include "calamus.hosts" . | fromJsonArray) }}
{{- $_ = set $plan "issuesCertificates" (not .Values.tls.certManager.enabled) }}
{{- $_ = set $plan "accessControl" .Values.accessControl }}
{{- $_ = set $plan "databases" .Values.databases }}
{{- $_ = set $plan "backups" $backups }}
{{- $_ = set $plan "recover" (.Values.recover.clusterId | default nil) }}
{{- $_ = set $plan "recoverDatabases" (.Values.recover.databases | default dict) }}
{{- with .Values.restore }}
{{- if .from }}
{{- $_ = set $plan "restore" (dict "from" .from "time" (.time | default nil) "clusterId" (.clusterId | default nil)) }}
{{- end }}
{{- end }}
{{- $secrets := list (printf "%s-ca" $name) (printf "%s-certs" $name) (printf "%s-admin" $name) }}
{{- range $database, $settings := .Values.databases }}
{{- if not $settings.clientCA }}
{{- $secrets = append $secrets (printf "%s-db-%s" $name $database) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-job
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-job
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name }}]
    verbs: [get]
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [{{ $name }}]
    verbs: [patch]
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods]
    # The schema allows nine nodes.
    resourceNames: [{{ range until 9 }}{{ $name }}-{{ . }}, {{ end }}]
    verbs: [delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames: [{{ range until 9 }}data-{{ $name }}-{{ . }}, {{ end }}]
    verbs: [get]
  # Kubernetes cannot limit `create` to some names.
  - apiGroups: [""]
    resources: [configmaps{{ if not .Values.tls.certManager.enabled }}, secrets{{ end }}]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ $name }}-state]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [secrets]
    {{- if .Values.tls.certManager.enabled }}
    resourceNames: [{{ $name }}-certs]
    verbs: [get]
    {{- else }}
    resourceNames: {{ toJson $secrets }}
    verbs: [get, update]
    {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-job
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-job}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-job, namespace: {{ .Release.Namespace }}}
---
# An ordinary job, and no hook: Argo CD would run a hook only once the nodes are healthy.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "calamus.job" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
spec:
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      # It has refused the values, and its log says why.
      - action: FailJob
        onExitCodes: {containerName: job, operator: In, values: [2]}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: {{ $name }}-job
        app.kubernetes.io/instance: {{ .Release.Name }}
    spec:
      {{- include "calamus.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-job
      restartPolicy: Never
      containers:
        - name: job
          image: {{ include "calamus.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [calamus-pods, job]
          env:
            # Kubernetes would expand $(NAME).
            - name: PLAN
              value: {{ toJson $plan | replace "$" "$$" | toJson }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            {{- include "calamus.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        # It holds keys, which must not reach a disk.
        - name: tmp
          emptyDir: {medium: Memory}
