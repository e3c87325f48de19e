# docs/operating/kubernetes.md explains these values.

# Required, with its tag. Build it from ../Containerfile, and push it to your registry.
image: ""
imagePullSecrets: []

# The node number of each pod, which is its seat. With [1], one server runs alone. Add numbers at the
# end to grow the cluster, and take them from the end to shrink it.
nodes: [1, 2, 3]

# Whether the install creates the cluster. With Argo CD, set this to false after the first sync.
createCluster: true

# A name in the certificate that may run `cluster init` at an empty pod. With `createCluster`, the chart's
# job must have it, and the default is a name that only the nodes' certificate has. Without `createCluster`,
# the default is that any certificate of the CA may.
initBy: ""

# Whether a pod that has lost its volume comes back by itself, while the others have a majority.
selfReplace: true

# When the leader answers Redis' commands and scripts: committed, or early. Early replies are as quick as
# those of Redis, and a failover may lose the last 100 ms of them.
redisReply: committed

# The text of the policy: --set-file policy=shop.toml. Without it, a new cluster has the built-in
# example. An install puts it in force, also over kept volumes. An upgrade or a rollback does so if this
# value changes.
policy: ""

# Frontends beside the binary protocol, and their ports: {http: 7443, rls: 8081, resp: 6379}.
frontends: {}

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# More arguments for `serve`, such as --log-max-bytes=2GiB, --insecure=rls or --resp-scripts=none.
extraArgs: []

tls:
  # Where certificates come from: chart, cert-manager, secret (one for all pods) or pods (one secret
  # for each, named like the pod). By default `pods` if the first pod has such a secret, else `chart`.
  source: ""
  # For `secret`: its name. It has tls.crt, tls.key and ca.crt.
  secret: ""
  # For `cert-manager`: {kind: Issuer, name: mine}. By default the chart makes an issuer of its own.
  issuer: {}
  # For `chart` and `cert-manager`: each of these clients gets the secret RELEASE-client-NAME.
  clients: [gateway]
  # For `chart`: how long certificates are valid. An upgrade renews them once half of that has passed,
  # or if `renewal` is another text than before.
  days: 3650
  renewal: ""

# If the cluster has principals: a secret whose key `token` has the right `admin`, for the chart's jobs.
adminTokenSecret: ""

backup:
  # A volume claim that exists. Without it, no backups are made.
  claim: ""
  schedule: "17 * * * *"
  keep: 48

# Only for the install: start from a backup.
restore:
  claim: ""
  # A file on that volume. By default, the newest backup.
  file: ""

maxKeys: 1000000
# A node keeps to three quarters of its limit of memory, and stops making new counters before it gets there.
# This is enough for a million counters of sliding windows.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1536Mi}

# Each pod needs a machine of its own, unless this is true. That is for trying the chart out.
shareMachines: false

# Whether the pods name no user and no group, so that OpenShift can choose them. Otherwise volumes belong
# to the group 65532.
openshift: false

# For the log (1 GiB by default) and three snapshots.
storage: 4Gi
storageClass: ""

# For the Prometheus Operator.
podMonitor:
  # A secret with a client's certificate, such as RELEASE-client-prometheus. Without it, there is no monitor.
  secret: ""
  labels: {}
