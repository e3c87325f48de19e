# Required, with its tag. Build it from ../Containerfile, and push it to your registry.
image: ""
imagePullSecrets: []

# The node number of each pod. With [1], one server runs alone. A cluster needs a machine for each
# pod. Changing this list does not change the members: see docs/deploy.md.
nodes: [1, 2, 3]

# The text of the policy: --set-file policy=shop.toml. Without it, the built-in example is used. A
# cluster reads it only when it is created. Later, use `tollkeeper policy apply`.
policy: ""

# Frontends beside the binary protocol, and their ports: {http: 7443, rls: 8081, resp: 6379}.
frontends: {}

# The DNS domain of the Kubernetes cluster, for the names in certificates.
clusterDomain: cluster.local

# More arguments for `serve`, such as --log-max-bytes=2GiB, --insecure=rls or --resp-scripts=none.
extraArgs: []

maxKeys: 1000000
# A node keeps to three quarters of its limit of memory, and refuses new keys before it gets there.
# This is enough for a million counters of sliding windows.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1536Mi}

# For the log (1 GiB by default) and three snapshots.
storage: 4Gi
storageClass: ""

# For the Prometheus Operator.
podMonitor:
  # A secret with the files of `tollkeeper cert client prometheus`. Without it, there is no monitor.
  secret: ""
  labels: {}
