# docs/deployment.md in Hermod's repository explains how to upgrade, shrink, grow and back up the cluster.

# Number of nodes. With three or more, the cluster continues while one of them is down. Drain nodes before you lower it.
# 0 stops all nodes, and keeps their data.
replicas: 3

image:
  # Push the image from conf/docker/Dockerfile to a registry that the cluster reaches.
  repository: hermod
  # Default: the appVersion of the chart
  tag: ""
  pullPolicy: IfNotPresent

# Secrets with the login for that registry: [{name: registry}]
imagePullSecrets: []

# Keys of the configuration file of all nodes. conf/node.yml in Hermod's repository describes them. They win over the
# keys that the chart sets. The ports of the pods and services follow them.
config: {}
#  tenantSettings: {MaxSessionExpirySeconds: 86400}

# Secret that the nodes share, in the key `secret` of a Kubernetes Secret. Without a name, the chart creates one at the
# installation. Tools that only render the chart, such as Argo CD, would create another one each time: name a Secret then.
clusterSecret: ""

tls:
  # Secret with the keys `tls.crt` and `tls.key`. It turns on MQTT over TLS (8883) and over secure WebSocket (8443).
  secret: ""
  # OPTIONAL or REQUIRED: the nodes check the certificates of MQTT clients with the key `ca.crt` of that Secret.
  clientAuth: NONE
  # Whether the ports without TLS, 1883 and 8080, are closed.
  only: false
  # Whether the HTTP port accepts only TLS. The certificate then needs the names `localhost` and NAME-http, for commands
  # and backups, and the Secret needs `ca.crt`.
  http: false

auth:
  # Secret with a users file in the key `users.txt`. The users of `hermod user add` can log in too.
  usersSecret: ""
  # Secret with access rules in the key `acl.yml`.
  rulesSecret: ""

# Names of further Secrets, for files that `config` names. Each is the folder /run/secrets/hermod-extra/NAME.
extraSecrets: []

zones:
  # Whether the pods, and the copies of the data, are spread over the zones. Each node gets the label `zone`. This needs
  # Kubernetes 1.35, or the feature gate PodTopologyLabelsAdmission.
  spread: false

# Volume of each node. It can grow later, if its storage class permits that: `helm upgrade` then prints the steps.
storage:
  size: 10Gi
  # Default: the default storage class
  className: ""

backup:
  # Times of the backups, as for cron: "0 3 * * *". Empty: no backups.
  schedule: ""
  # PersistentVolumeClaim for the files. Create it yourself, so that it outlives the release.
  claim: ""
  # Secret with the output of `hermod token add backup --role administer` in the key `token`.
  tokenSecret: ""
  # Number of backups that stay. Older ones are deleted after a successful backup.
  keep: 14

guard:
  # Whether admission policies keep Kubernetes from stopping a pod while another is missing, or before it is drained.
  # They need Kubernetes 1.30 and the permission to create them in the whole cluster. `auto`: yes from that version on,
  # unless the release was installed without them.
  policies: auto
  # Without these policies, `helm upgrade` refuses to restart the pods while one is missing. `true` lets it.
  upgradeWhileMissing: false

# Service for MQTT clients
service:
  type: ClusterIP
  annotations: {}
  # Ports for further listeners in `config`: [{name: cameras, port: 1884}]
  extraPorts: []

resources:
  requests: {cpu: 500m, memory: 512Mi}
  # A node adapts its buffers to the memory limit.
  limits: {memory: 2Gi}

nodeSelector: {}
tolerations: []
