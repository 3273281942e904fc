# ops/DEPLOYING.md explains how to create the image and the secrets that this chart needs.

image:
  repository: runstate # the image built from ops/Dockerfile, in your registry
  tag: "" # defaults to the chart's appVersion
  pullPolicy: IfNotPresent

# Number of nodes: 1, 3, 5 or 7. It cannot be changed after installation.
nodes: 3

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

# Additional node options, as listed in ops/docs/node-options.md. Example: {log_level: debug}
options: {}

storage:
  size: 20Gi
  class: "" # empty for the default class; must provide local or block storage, not a network file system

resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 4Gi}

# `required` puts every node on a different machine. `preferred` lets nodes share a machine, for evaluation.
antiAffinity: required

podAnnotations:
  prometheus.io/scrape: "true"
  prometheus.io/port: "7070"
nodeSelector: {}
tolerations: []
