# docs/operating/KUBERNETES.md has the procedures.

image:
  # No public image exists: push that of `make image` to a registry of your own.
  repository: busbar
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Drain and remove the last nodes before you lower this.
replicas: 3

# The cluster rises to this feature level and no further, so an upgrade can be rolled back. With `keep`, a new cluster
# gets the latest level, and an existing one keeps its own. With null, the level rises with the last upgraded pod.
# The lowest level is 14.
featureLevel: keep

# How long a pod that is told to stop goes on serving while a quorum needs it. The grace period is 30 s longer.
stopWaitSeconds: 120

# Other keys of node.toml, by section, such as `log: {segment_bytes: 256MiB}`. A change restarts the pods.
config: {}

# Rebuilds the replicas of a dead node on the others, and balances the nodes.
healing:
  enabled: true
  # How long a node must have been dead.
  after: 10m

# A Job runs `busbar apply` after each installation and upgrade: see docs/operating/SETTINGS.md.
settings:
  # Such as `topics: {orders: {partitions: 3}}`, or a file's text from `--set-file settings.file=FILE`.
  file: null
  # The command's --prune and --allow-data-loss.
  prune: false
  allowDataLoss: false

jobs:
  # Before an upgrade, a Job checks that the new image accepts the new configuration and the cluster's feature level.
  checkConfig: true
  # For the pods of both Jobs.
  podAnnotations: {}
  podLabels: {}

storage:
  size: 20Gi
  # Defaults to the cluster's default class.
  className: ""

# A node sizes its buffers by the memory limit. Set no CPU limit: a throttled node looks dead to the others.
resources:
  requests: {cpu: 1, memory: 2Gi}
  limits: {memory: 2Gi}
# Otherwise a node would start one for each core of its machine.
workerThreads: 4

kafka:
  enabled: true

security:
  # Required: open, permissive or enforced. The last two need TLS. With `open`, anyone can do anything.
  mode: ""
  admins: [admin]

# Required with the NetworkPolicy: who may reach the ports other than the peers'. Remember Prometheus, and the networks of
# external clients. One of:
# - a list of a NetworkPolicy's sources, such as `[{podSelector: {}}]` for this namespace;
# - `[]`, which leaves it to your own policies;
# - `anyone`. Policies add up, so this also opens a namespace that denies by default.
allowedClients: ""
# The NetworkPolicy also keeps all but the nodes from the peer port.
networkPolicy: true

# Has a service mesh carry gRPC and HTTP as plain TCP, as it does the peers' and Kafka's protocols.
opaquePorts: false

tls:
  enabled: false
  # Let cert-manager issue the three Secrets, from two CAs that belong to this release.
  certManager: false
  # Each Secret has tls.crt, tls.key and ca.crt. The names default to NAME-server, NAME-peer and NAME-admin.
  # For the client, Kafka and HTTP ports.
  serverSecret: ""
  # For the peer port. Its CA must sign nothing else: any certificate from it is a node.
  peerSecret: ""
  # The client certificate of `kubectl exec POD -- busbar ..`. The nodes accept all client certificates of its CA.
  adminSecret: ""

# Access from outside: a Service for each pod at POD.DOMAIN, and one for all at NAME.DOMAIN.
external:
  enabled: false
  domain: ""
  # LoadBalancer, or ClusterIP behind a gateway that passes TLS through.
  type: LoadBalancer
  annotations: {}
  loadBalancerSourceRanges: []
  # A certificate for *.DOMAIN, with tls.crt and tls.key. Defaults to that of tls.serverSecret.
  tlsSecret: ""

# The bucket for remote storage. The other `remote.*` keys go into `config`.
remote:
  # s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
  url: ""
  region: ""
  # For a service other than the provider's own.
  endpoint: ""
  # A Secret whose keys are the provider's variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  credentialsSecret: ""
  # A Secret whose key ca.crt has the CAs of the endpoint. Defaults to those of the image.
  caSecret: ""

# An existing ServiceAccount for the pods, such as one that the cloud lets use the bucket.
serviceAccountName: ""

# These need the Prometheus operator.
monitoring:
  serviceMonitor: false
  # The rules cover all releases, so one for each Prometheus is enough.
  alerts: false
  # The labels by which your Prometheus selects both.
  labels: {}
  # For an enforced cluster: a Secret whose key `token` has the token of a user with the right `--monitor`.
  tokenSecret: ""

# The NAME of the StatefulSet and its Service. Defaults to the release's name, with `-busbar` unless it has that word.
fullnameOverride: ""
clusterDomain: cluster.local
# Defaults to "[::]", which is all addresses of IPv4 and IPv6.
# With "$(POD_IP)", or "[$(POD_IP)]" for IPv6, `kubectl port-forward` does not work.
listenHost: ""
# That of the Services, such as PreferDualStack.
ipFamilyPolicy: ""

# DoNotSchedule insists on an even spread over zones, and on machines that have a zone.
zoneSpread: ScheduleAnyway
# Replaces the default, which prefers one pod on each machine.
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# On OpenShift the ids 65532 below are left out, so that it assigns its own. `auto` asks the cluster.
openShift: auto
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Otherwise each start would visit every file of the volume.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
# Nodes need the token only to fetch Kubernetes' keys for JWTs.
automountServiceAccountToken: false
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
