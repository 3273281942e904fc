# Client service: routes to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "runstate.labels" . | nindent 4 }}
  {{- with (.Values.service).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    {{- include "runstate.nodeLabels" . | nindent 4 }}
  ports:
    - {name: http, port: 7070, targetPort: http}
---
# Headless service: gives each node a stable DNS name, for peers and for clients that list every endpoint.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "runstate.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Peers must resolve each other before they become ready, and an operator must reach a learner.
  publishNotReadyAddresses: true
  selector:
    {{- include "runstate.nodeLabels" . | nindent 4 }}
  ports:
    - {name: http, port: 7070, targetPort: http}
    - {name: peers, port: 7080, targetPort: peers}
---
# The HTTP port is open to all sources. The peer port is open only to pods of this release.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "runstate.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "runstate.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: http}
    - from:
        - podSelector:
            matchLabels: {{- include "runstate.selector" . | nindent 14 }}
      ports:
        - {port: peers}
