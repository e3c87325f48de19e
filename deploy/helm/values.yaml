# docs/operating/kubernetes.md explains these values.

# Required, including the tag. Build the image from ../Containerfile, and push it to your registry.
image: ""
imagePullSecrets: []

# The stable node id (--node-id) of each pod. [1] runs a standalone node. Append ids to scale up, and
# remove ids from the end to scale down.
nodes: [1, 2, 3]

# Which nodes should lead, by stable node id: {1: 10, 2: 5}. A leader transfers leadership to a healthy node
# of higher priority. Priorities are from 0 to 255, and an unlisted node has 0. A change restarts the pods.
leaderPriorities: {}

# Whether the install creates the cluster. With Argo CD, set this to false after the first sync.
createCluster: true

# The name that a certificate must have to run `cluster init` on an empty pod. With `createCluster`, the
# certificate of the chart's job must have this name, and the default is a name that only the nodes'
# certificate has. Without `createCluster`, the default is to accept any certificate issued by the CA.
initBy: ""

# Whether a pod that has lost its volume rejoins automatically, provided that the other nodes have a quorum.
selfReplace: true

# When the leader replies to Redis commands and scripts: `committed` or `early`. Early replies are as fast
# as Redis, but a failover may lose the last 100 ms of acknowledged writes.
redisReply: committed

# The policy text: --set-file policy=shop.toml. If empty, a new cluster uses the built-in example. An
# install always applies the policy, even on retained volumes. An upgrade or a rollback applies it only if
# this value changes.
policy: ""

# Frontends to enable in addition to the binary protocol, and their ports: {http: 7443, rls: 8081, resp: 6379}.
frontends: {}

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# Extra arguments for `serve`, such as --log-max-bytes=2GiB, --insecure=rls or --resp-scripts=none.
extraArgs: []

tls:
  # The source of certificates: chart, cert-manager, secret (one for all pods) or pods (one secret per pod,
  # named after the pod). Defaults to `pods` if the first pod has such a secret, and otherwise to `chart`.
  source: ""
  # For `secret`: the name of a secret that contains tls.crt, tls.key and ca.crt.
  secret: ""
  # For `cert-manager`: {kind: Issuer, name: mine}. By default, the chart creates its own issuer.
  issuer: {}
  # For `chart` and `cert-manager`: each of these clients gets the secret RELEASE-client-NAME.
  clients: [gateway]
  # For `chart`: the lifetime of certificates. An upgrade renews them after half of their lifetime, or if
  # `renewal` has changed.
  days: 3650
  renewal: ""

# For the chart's jobs, if the cluster has principals: a secret whose key `token` holds a token with the
# `admin` permission.
adminTokenSecret: ""

backup:
  # An existing PersistentVolumeClaim. If empty, backups are disabled.
  claim: ""
  schedule: "17 * * * *"
  keep: 48

# Restores from a backup. Applies only on install.
restore:
  claim: ""
  # A file on that volume. By default, the newest backup.
  file: ""

maxKeys: 1000000
# A node's memory budget is 75% of its memory limit, and it stops creating counters before reaching the budget.
# These values are enough for one million sliding window counters.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1536Mi}

# Allows several pods on one machine. Use this only to evaluate the chart.
shareMachines: false

# Omits the user and group ids from the pods, so that OpenShift can assign them. If false, volumes belong
# to group 65532.
openshift: false

# Must fit the Raft log (1 GiB by default) and three snapshots.
storage: 4Gi
storageClass: ""

# For the Prometheus Operator.
podMonitor:
  # A secret with a client certificate, such as RELEASE-client-prometheus. If empty, no PodMonitor is created.
  secret: ""
  labels: {}
