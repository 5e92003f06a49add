# All objects are named after the release. docs/deploying.md has the commands that make the secrets.

# The image of packaging/containers/Containerfile, in your registry. Give each version a tag of its own.
image: dqlite
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# 3, 5 or 7. Before you lower it, remove the highest pods from the cluster with `dqlite remove`.
replicas: 3
# Secret with tls.crt, tls.key and tls.rights of the cluster. By default the name of the release.
tlsSecret: ""
# Volume of each node. Kubernetes refuses to change these after the installation.
storage:
  size: 10Gi
  className: ""
resources:
  requests: {cpu: 250m, memory: 256Mi}
# Variables of the nodes. Each option of `dqlite serve` has one: docs/settings.md. Null removes a default.
env:
  # Without a limit, a program that is stopped in a transaction blocks all writers.
  DQLITE_TRANSACTION_TIMEOUT: 60s
  # These accept IPv6 and IPv4. Remove them if the kernel was started without IPv6.
  DQLITE_LISTEN: "[::]:9001"
  DQLITE_METRICS: "[::]:9101"
nodeSelector: {}
tolerations: []
# Whether two nodes may share a machine if there is no other place.
mayShareMachines: true
# With OnDelete, an upgrade replaces no pod.
updateStrategy: RollingUpdate

# A continuous backup of all databases.
backup:
  enabled: true
  # A directory below /backup, which is a volume that outlives the release, or s3://BUCKET/PREFIX.
  place: /backup/all
  storage:
    size: 30Gi
    className: ""
  # Secret with a client certificate that may dump all databases. By default RELEASE-backup.
  tlsSecret: ""
  # Secret whose entry `key` is an identity of age, with which the backup is encrypted.
  encryptionSecret: ""
  # Variables, such as DQLITE_KEEP or AWS_REGION.
  env: {}
  # Secret with further variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  envSecret: ""
  # ConfigMap whose entry `ca.crt` has the CA certificates for S3. The image has none.
  caConfigMap: ""
  # For a web identity in place of keys.
  serviceAccountName: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  # A time, or "now". While it is set, the backup stops, and a Job restores all databases into an empty cluster.
  restoreAt: ""

# Objects for the Prometheus Operator.
prometheus:
  podMonitor: false
  # The rules cover all clusters that a Prometheus scrapes, so one release is enough.
  alerts: false
  # Labels by which your Prometheus selects both.
  labels: {}
