# README.md has examples, and docs/operations/chart.md explains each task.

image:
  # Where you have pushed the image of the release.
  repository: calamus
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of secrets for the registry.
  pullSecrets: []

# The number of nodes. Three survive the loss of one, and five that of two, if each database has as many copies.
replicas: 3

# What each pod requests. The memory is also its limit, and the node's budget is three quarters of it.
resources:
  cpu: "1"
  memory: 2Gi

# The volume of each node. Kubernetes allows no change of these after the installation; edit the claims instead.
storage:
  size: 20Gi
  className: ""

# Callers need a certificate of a user. The first user is `admin`. A later `false` does not turn it off.
accessControl: true

# Named databases, each with its own users and etcd API. Removing one here does not drop it.
databases: {}
#  red: {}                # its credentials are in the secret NAME-db-red
#  blue:
#    maxMiB: 8192         # its quota of size; 0 means none
#    maxWrites: 0         # its quota of writes in a second; 0 means none
#    copies: 3
#    port: 2401           # a port of its own, up to 2499; by default it shares 2400
#    admin: blue          # its first user; the default is its name
#    clientCA: ""         # the authorities of its clients in PEM; it then gets no secret

service:
  type: ClusterIP
  annotations: {}

tls:
  # Further names and addresses by which clients reach the service.
  hosts: []
  certManager:
    # Let cert-manager issue and renew the certificates. Otherwise the chart makes them, for ten years.
    enabled: false
    # An issuer for this release alone, which puts its authority into ca.crt. By default the chart makes one.
    issuerRef: {}
    duration: 2160h

backup:
  # An s3:// URL, or a folder below /var/backups/calamus on the claim. Empty means no backups.
  url: ""
  # A claim that all pods can mount.
  claim: ""
  # A secret whose file `key` encrypts the backups. `calamus backup key` makes that file.
  keySecret: ""
  fullEvery: 1week
  incrementalEvery: 1h
  keepChains: 4
  testEvery: 1week

# A secret with variables for the nodes, such as AWS_ACCESS_KEY_ID. The default is NAME-environment, if that exists.
environmentSecret: ""

# Further settings of `calamus serve`, by their names in the configuration file.
settings: {}
#  etcd_retention: 10m

# Continue from the surviving volumes after the loss of a majority. Writes that only the lost ones had are gone.
recover:
  # The id of the cluster to give up. The config map NAME-state has it.
  clusterId: ""
  # For named databases that alone have lost their majority: the cluster id of each, by its name.
  databases: {}

# Begin from a backup.
restore:
  # The location of the backups. backup.url must be another one.
  from: ""
  # The moment to restore, such as 2027-01-05T10:00:00Z. The default is the newest.
  time: ""
  # The id of the cluster to give up. Only a new installation needs none.
  clusterId: ""

monitoring:
  # These two are for the Prometheus operator.
  podMonitor: false
  alerts: false
  # The labels by which your Prometheus selects both.
  labels: {}
  # A config map for Grafana's sidecar.
  dashboard: false

# The annotations of the nodes' service account, such as a role for the bucket. It has no rights in Kubernetes.
serviceAccountAnnotations: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# The user and the group of all pods. Set it to null where the platform assigns one, as OpenShift does.
userId: 7001
