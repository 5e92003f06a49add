# docs/guide/kubernetes.md has the commands that make the secrets.

# Objects and secrets are named after NAME: the release, in a subchart RELEASE-dqlite, with the first value
# RELEASE-VALUE, or the second value. Never change them later: another name is another, empty cluster.
nameOverride: ""
fullnameOverride: ""

# The image of packaging/containers/Containerfile, in your registry: a text, or a map with repository, tag and
# pullPolicy. By default `dqlite`. Give each version a tag of its own.
image:
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Creates a new, empty cluster with `dqlite init`. Set it for the installation, and unset it afterwards.
# Without it, nodes that have no data wait for their cluster.
newCluster: false
# 3, 5 or 7. Before you lower it, remove the highest pods from the cluster with `dqlite remove`.
replicas: 3
# Secret with tls.crt, tls.key and tls.rights of the cluster. By default NAME.
tlsSecret: ""
# Volume of each node. Kubernetes refuses to change these after the installation.
storage:
  size: 10Gi
  className: ""
resources:
  requests: {cpu: 250m, memory: 256Mi}
# Variables of the nodes. Each option of `dqlite serve` has one: docs/reference/settings.md. Null removes a default.
env:
  # These accept IPv6 and IPv4. Remove them if the kernel was started without IPv6.
  DQLITE_LISTEN: "[::]:9001"
  DQLITE_METRICS: "[::]:9101"
# For all objects, and for all pods.
commonLabels: {}
commonAnnotations: {}
podLabels: {}
podAnnotations: {}
# OpenShift assigns its own group: set fsGroup to null there.
podSecurityContext:
  {runAsNonRoot: true, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# For the nodes, beside the rule of mayShareMachines. The other pods get only nodeAffinity.
affinity: {}
# By default the nodes spread over zones where they can. A constraint without a labelSelector gets theirs.
topologySpreadConstraints: []
# Whether two nodes may share a machine if there is no other place. The loss of that machine can then stop the
# cluster, and lose acknowledged writes.
mayShareMachines: false
# With OnDelete, an upgrade replaces no pod.
updateStrategy: RollingUpdate
# For the job that checks the cluster before an upgrade, and for the job of newCluster. A ResourceQuota needs
# room for one of them.
upgradeCheck: {resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {cpu: 100m, memory: 128Mi}}}

# A continuous backup of all databases.
backup:
  enabled: true
  # A directory below /backup, which is a volume that outlives the release, or s3://BUCKET/PREFIX.
  place: /backup/all
  storage:
    size: 30Gi
    className: ""
  # Secret with a client certificate that may dump all databases. By default NAME-backup.
  tlsSecret: ""
  # Secret whose entry `key` is an identity of age, with which the backup is encrypted.
  encryptionSecret: ""
  # Variables, such as DQLITE_KEEP or AWS_REGION. Without DQLITE_KEEP, a backup keeps the retention that it has
  # stored, and a new one has 7 days.
  env: {}
  # Secret with further variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  envSecret: ""
  # ConfigMap whose entry `ca.crt` has the CA certificates for S3 over TLS. The image has none.
  caConfigMap: ""
  # For a web identity in place of keys.
  serviceAccountName: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  # A time, or "now". While it is set, the backup stops, and each upgrade restores all databases that the
  # cluster lacks. It fails if one has other content.
  restoreAt: ""

# Objects for the Prometheus Operator.
prometheus:
  podMonitor: false
  # The rules cover all clusters that a Prometheus scrapes, so one release is enough.
  alerts: false
  # Labels by which your Prometheus selects both.
  labels: {}

# Do not set this. It is missing if --reuse-values has replaced the defaults of this file with those of 0.4.0.
defaultsRevision: 2
