{{- $name := include "calamus.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.serviceAccountAnnotations }}
automountServiceAccountToken: false
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "calamus.selector" . | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "calamus.labels" . | nindent 4 }}
  annotations:
    # Only this job may act, so an earlier one that still runs does not interfere.
    calamus/job: {{ include "calamus.job" . }}
spec:
  # The job sets `replicas`, because members must leave before their pods.
  serviceName: {{ $name }}-peers
  # Readiness needs a quorum, so pods that start one after another would wait forever.
  podManagementPolicy: Parallel
  # A rolling update would delete a pod while another one is down. The job asks the cluster first.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      {{- include "calamus.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "calamus.selector" . | nindent 8 }}
        app.kubernetes.io/instance: {{ .Release.Name }}
      annotations:
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        # A config map would bring a broken setting to every pod that restarts.
        calamus/config: |
          {{- include "calamus.config" . | nindent 10 }}
    spec:
      {{- include "calamus.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      # Time to transfer leadership and write the last checkpoint.
      terminationGracePeriodSeconds: 120
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              {{- include "calamus.selector" . | nindent 14 }}
        # A stricter rule would keep the pods off all machines that have no zone.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "calamus.selector" . | nindent 14 }}
      containers:
        - name: calamus
          image: {{ include "calamus.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [calamus-pods, node]
          env:
            - name: CALAMUS_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: CALAMUS_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: CALAMUS_ADVERTISE
              value: $(CALAMUS_NAME).{{ include "calamus.peers" . }}:7001
            - name: CALAMUS_ETCD_ADVERTISE
              value: https://$(CALAMUS_NAME).{{ include "calamus.peers" . }}:2379
            - name: CALAMUS_METRICS_LISTEN
              value: 0.0.0.0:9701
            - name: PEER_SERVICE
              value: {{ include "calamus.peers" . }}
            # For the commands of `kubectl exec`.
            - name: CALAMUS_CERTS
              value: /etc/calamus-certs
            - name: CALAMUS_ENDPOINTS
              value: localhost:7001
          envFrom:
            - secretRef:
                name: {{ .Values.environmentSecret | default (printf "%s-environment" $name) | quote }}
                optional: {{ not .Values.environmentSecret }}
          ports:
            - {name: calamus, containerPort: 7001}
            - {name: orders, containerPort: 7002}
            - {name: etcd, containerPort: 2379}
            - {name: metrics, containerPort: 9701}
          # The port answers during a recovery, and while the pod waits for a peer, however long.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 150
          # Never /readyz: a restart restores no quorum.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            # A node that does not answer will not stop in order either.
            terminationGracePeriodSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: {cpu: {{ quote .Values.resources.cpu }}, memory: {{ .Values.resources.memory }}}
            limits: {memory: {{ .Values.resources.memory }}}
          securityContext:
            {{- include "calamus.containerSecurity" . | nindent 12 }}
          # Without subPath, changed files reach the running node.
          volumeMounts:
            - {name: data, mountPath: /var/lib/calamus}
            - {name: settings, mountPath: /etc/calamus, readOnly: true}
            - {name: certs, mountPath: /etc/calamus-certs, readOnly: true}
            - {name: state, mountPath: /etc/calamus-state, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.backup.keySecret }}
            - {name: backup-key, mountPath: /etc/calamus-backup, readOnly: true}
            {{- end }}
            {{- if .Values.backup.claim }}
            - {name: backups, mountPath: /var/backups/calamus}
            {{- end }}
      volumes:
        {{- /* A stateful set that is taken over from kubernetes.yaml keeps its volume `config`, which has another type. */}}
        - name: settings
          downwardAPI:
            items:
              - path: calamus.toml
                fieldRef: {fieldPath: "metadata.annotations['calamus/config']"}
        - name: certs
          secret: {secretName: {{ $name }}-certs, defaultMode: 0440}
        - name: state
          configMap: {name: {{ $name }}-state, optional: true}
        - name: tmp
          emptyDir: {}
        {{- with .Values.backup.keySecret }}
        - name: backup-key
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.backup.claim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
