# docs/deployment.md in the Hermod repository explains how to upgrade, scale and back up the cluster.

# Number of nodes. With three or more, the cluster stays available while one is down. Drain nodes before scaling down. 0
# stops all nodes and keeps their data.
replicas: 3

image:
  # Push the image built from conf/docker/Dockerfile to a registry that the cluster can reach.
  repository: hermod
  # Put it in quotes if it looks like a number. Default: the chart's appVersion
  tag: ""
  pullPolicy: IfNotPresent

# Secrets with credentials for that registry: [{name: registry}]
imagePullSecrets: []

# Configuration for all nodes, as described in conf/node.yml in the Hermod repository. These keys override the ones that
# the chart sets. Pod and service ports are adjusted to match.
config: {}
#  tenantSettings: {MaxSessionExpirySeconds: 86400}

# Kubernetes Secret that holds the cluster secret under the key `secret`. If empty, the chart generates one on install.
# Set it if your tool only renders the chart (Argo CD, for example), or every render will generate a new secret.
clusterSecret: ""

tls:
  # Secret with the keys `tls.crt` and `tls.key`. It turns on MQTT over TLS (8883) and over secure WebSocket (8443).
  secret: ""
  # OPTIONAL or REQUIRED enables mTLS: client certificates are verified against `ca.crt` in that Secret.
  clientAuth: NONE
  # Whether to close the plaintext ports, 1883 and 8080.
  only: false
  # Whether the HTTP port requires TLS. For commands and backups to work, the certificate must then cover `localhost`
  # and NAME-http, and the Secret must contain `ca.crt`.
  http: false

auth:
  # Secret with a users file under the key `users.txt`. Users created with `hermod user add` can also connect.
  usersSecret: ""
  # Secret with ACL rules under the key `acl.yml`.
  rulesSecret: ""

# Additional Secrets, for files that `config` refers to. Each is mounted at /run/secrets/hermod-extra/NAME.
extraSecrets: []

zones:
  # Whether to spread pods and data replicas across zones. Each node gets the label `zone`. Requires Kubernetes 1.35 or
  # the PodTopologyLabelsAdmission feature gate.
  spread: false

# For a cluster with a standby region: `active` or `standby`. With either, standby pods count as ready in Kubernetes, so
# that they can be upgraded. With `standby`, the Service routes no clients. Switching between the two restarts no pod.
regionRole: ""

# Each node's volume. You can expand it later if the storage class allows; `helm upgrade` prints the steps.
storage:
  size: 10Gi
  # Default: the default storage class
  className: ""

backup:
  # Backup schedule in cron format, such as "0 3 * * *". Empty: no backups.
  schedule: ""
  # PersistentVolumeClaim for the files. Create it yourself, so that it outlives the release.
  claim: ""
  # Secret with the output of `hermod token add backup --role administer` in the key `token`.
  tokenSecret: ""
  # Number of backups to keep. Older ones are deleted after a successful backup.
  keep: 14

guard:
  # Whether to install admission policies that keep Kubernetes from stopping a pod while another is down, or before it
  # is drained. Requires Kubernetes 1.30 and cluster-wide permission to create them. `auto` enables them on 1.30 and
  # later, unless the release was installed without them.
  policies: auto
  # Without these policies, `helm upgrade` refuses to restart pods while one is down. `true` skips this check.
  upgradeWhileMissing: false

# Service for MQTT clients
service:
  type: ClusterIP
  annotations: {}
  # Ports for additional listeners in `config`: [{name: cameras, port: 1884}]
  extraPorts: []

resources:
  requests: {cpu: 500m, memory: 512Mi}
  # A node adapts its buffers to the memory limit.
  limits: {memory: 2Gi}

security:
  # User and group ID of the pods. Set it to null if the platform assigns them, as OpenShift does.
  runAsUser: 10001

# Annotations for the pods of the nodes
podAnnotations: {}

nodeSelector: {}
tolerations: []
