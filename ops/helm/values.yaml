# ops/DEPLOYING.md explains how to create the image and the secrets that this chart needs.

image:
  repository: runstate # the image built from ops/Dockerfile, in your registry
  tag: "" # defaults to the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: [] # example: [{name: registry}]

# Number of nodes: 1, 3, 5 or 7. To change it later, follow "Grow and shrink" in ops/DEPLOYING.md.
nodes: 3

# The Job that creates the cluster at installation.
bootstrap:
  enabled: true
  podAnnotations: {} # for example, to disable a service mesh's sidecar

restore:
  # The path of a backup in the first pod, from which to create the cluster instead. It has no effect once any pod has data.
  file: ""

# An upgrade is refused if it would cost the cluster its quorum. The error names the revision to set here to override it once.
forceRevision: 0

# Which pods an upgrade restarts. See "Control a rollout" in ops/DEPLOYING.md.
updateStrategy:
  type: RollingUpdate # or OnDelete, which updates a pod only when you delete it
  partition: 0 # with RollingUpdate, pods with a lower number keep their revision

# Names of existing secrets.
operatorKey:
  secret: runstate-operator-key # contains operator.key
peers:
  secret: runstate-peers # for mTLS; contains ca.pem, and NODE.pem and NODE.key for each node (`runstate certs`)
  # To disable mTLS, set this to true and `secret` to "". Do so only if your cluster enforces network policies.
  plaintext: false
https:
  # Contains tls.crt and tls.key, covering *.RELEASE-nodes.NAMESPACE.svc. If empty, the nodes serve plain HTTP.
  secret: ""

# IPv4 or IPv6: the addresses on which the nodes listen. In a dual-stack cluster, use the primary family.
ipFamily: IPv4

# Additional node options, as listed in ops/docs/reference/node-options.md. Example: {log_level: debug}
options: {}

storage:
  # Kubernetes rejects a change of this in an upgrade. To enlarge a disk, edit its PersistentVolumeClaim instead.
  size: 20Gi
  class: "" # empty for the default class; must provide local or block storage, not a network file system

# The memory request defaults to the limit. A node uses memory up to its limit, and the kubelet first evicts pods that
# exceed their request, so with a lower request all nodes could be evicted together.
resources:
  requests: {cpu: 500m}
  limits: {memory: 4Gi}

# `required` puts every node on a different machine. `preferred` lets nodes share a machine, for evaluation.
antiAffinity: required

# A constraint without a labelSelector selects the nodes of this release.
topologySpreadConstraints:
  - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
nodeSelector: {}
tolerations: []
priorityClassName: ""

# The nodes do not use the Kubernetes API, so no token is mounted.
serviceAccount:
  create: false
  name: "" # defaults to the release name if `create` is true, and otherwise to the namespace's default account
  annotations: {}

commonLabels: {} # on all objects and pods
podLabels: {}
# With https.secret, the chart adds `prometheus.io/scheme: https`.
podAnnotations:
  prometheus.io/scrape: "true"
  prometheus.io/port: "7070"
service:
  annotations: {} # on the client Service

# For the node, restore and bootstrap containers, which all check the files that `options` names.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
# In the node pods, before the restore. They can mount the volume `data`.
initContainers: []
