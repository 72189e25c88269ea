# Three nodes with TLS. They need the secret calamus-certs, and the image in your registry. See docs/operations/install.md.
# The Helm chart in packaging/chart needs no steps by hand.
#
#   kubectl apply -f kubernetes.yaml
#   kubectl exec calamus-0 -- calamus-bootstrap      # once
apiVersion: v1
kind: ConfigMap
metadata:
  name: calamus
  labels: {app.kubernetes.io/name: calamus}
data:
  calamus.toml: |
    certs = "/etc/calamus-certs"
    log_format = "json"
---
# Gives each pod a name that outlives its address.
apiVersion: v1
kind: Service
metadata:
  name: calamus-peers
  labels: {app.kubernetes.io/name: calamus}
spec:
  clusterIP: None
  # No node is ready before it has found its peers.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: calamus}
  ports:
    - {name: calamus, port: 7001, targetPort: calamus}
    - {name: metrics, port: 9701, targetPort: metrics}
---
# For clients: any ready node accepts all requests.
apiVersion: v1
kind: Service
metadata:
  name: calamus
  labels: {app.kubernetes.io/name: calamus}
spec:
  selector: {app.kubernetes.io/name: calamus}
  ports:
    - {name: calamus, port: 7001, targetPort: calamus}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: calamus
  labels: {app.kubernetes.io/name: calamus}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: calamus}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: calamus
  labels: {app.kubernetes.io/name: calamus}
spec:
  replicas: 3
  serviceName: calamus-peers
  # Readiness needs a quorum, so pods that start one after another would wait forever.
  podManagementPolicy: Parallel
  # With parallel pods, a rolling update would delete a pod while another one is down, and so take the quorum.
  # After a change of the template, run kubernetes-restart: it asks the cluster before each pod.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: calamus}
  template:
    metadata:
      labels: {app.kubernetes.io/name: calamus}
    spec:
      # Time to transfer leadership and write the last checkpoint.
      terminationGracePeriodSeconds: 120
      automountServiceAccountToken: false
      # The services would add variables whose names begin with CALAMUS_.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7001
        runAsGroup: 7001
        fsGroup: 7001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: calamus}
      containers:
        - name: calamus
          image: calamus
          imagePullPolicy: IfNotPresent
          env:
            - name: CALAMUS_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: PEERS
              value: calamus-peers.$(NAMESPACE).svc:7001
            - name: CALAMUS_ADVERTISE
              value: $(CALAMUS_NAME).$(PEERS)
            - name: CALAMUS_JOIN
              value: calamus-0.$(PEERS),calamus-1.$(PEERS),calamus-2.$(PEERS)
          # For secrets, such as the keys to S3.
          envFrom:
            - secretRef: {name: calamus-environment, optional: true}
          ports:
            - {name: calamus, containerPort: 7001}
            - {name: metrics, containerPort: 9701}
          # An hour to wait for calamus-bootstrap or a peer. The metrics port answers during recovery, however long.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 1800
          # Never /readyz: a restart restores no quorum.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: {cpu: "1", memory: 2Gi}
            # The node's budget follows the limit.
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/calamus}
            - {name: config, mountPath: /etc/calamus, readOnly: true}
            # Without subPath, renewed certificates reach the running node.
            - {name: certs, mountPath: /etc/calamus-certs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: calamus}
        - name: certs
          secret: {secretName: calamus-certs, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
