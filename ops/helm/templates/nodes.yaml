{{- include "runstate.checkUpgrade" . -}}
{{- $nodes := dict "matchLabels" (include "runstate.nodeLabels" . | fromYaml) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "runstate.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.nodes }}
  serviceName: {{ .Release.Name }}-nodes
  # No pod is ready until all are running and bootstrapped, so they must start in parallel. Updates are still rolling.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  {{- if include "runstate.isOnDelete" . }}
  updateStrategy: {type: OnDelete, rollingUpdate: null} # null removes the default that the API server added
  {{- else }}
  # Helm must own the partition even if it is 0, or the API server rejects a later switch to OnDelete.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: {{ int (.Values.updateStrategy).partition }}}}
  {{- end }}
  selector: {{- toYaml $nodes | nindent 4 }}
  template:
    metadata:
      labels: {{- include "runstate.podLabels" (list . "node") | nindent 8 }}
      {{- $scheme := .Values.https.secret | empty | ternary dict (dict "prometheus.io/scheme" "https") }}
      annotations: {{- merge dict (.Values.podAnnotations | default dict) $scheme | toYaml | nindent 8 }}
    spec:
      {{- include "runstate.podSpec" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $nodes }}
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- list $apart | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- list (dict "weight" 100 "podAffinityTerm" $apart) | toYaml | nindent 12 }}
          {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range . }}
        {{- list (merge (dict "labelSelector" (.labelSelector | default $nodes)) (omit . "labelSelector")) | toYaml | nindent 8 }}
        {{- end }}
      {{- end }}
      {{- if or .Values.initContainers (.Values.restore).file }}
      initContainers:
        {{- with .Values.initContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- with (.Values.restore).file }}
        # Restores on the first pod, and only if all pods are empty. In every other case it changes nothing.
        - name: restore
          args: [restore, {{ quote . }}, --if-empty, --wait, "86400"]
          {{- include "runstate.nodeContainer" $ | nindent 10 }}
        {{- end }}
      {{- end }}
      containers:
        - name: node
          {{- include "runstate.nodeContainer" . | nindent 10 }}
          ports:
            - {name: http, containerPort: 7070}
            - {name: peers, containerPort: 7080}
          # Loading millions of records takes time. The node responds to /healthz while it loads them.
          startupProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ include "runstate.scheme" . | upper }}}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ include "runstate.scheme" . | upper }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ include "runstate.scheme" . | upper }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Keep accepting connections until the pod's removal from the Service has propagated.
          lifecycle: {preStop: {exec: {command: [sleep, "3"]}}}
      volumes: {{- include "runstate.volumes" . | nindent 8 }}
  # Immutable, like the selector, serviceName and podManagementPolicy: a change makes every upgrade fail.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
---
# Lets a drain evict a voter only while all other pods are ready. A learner is not ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "runstate.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector: {{- toYaml $nodes | nindent 4 }}
{{- if (.Values.serviceAccount).create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "runstate.serviceAccount" . | quote }}
  labels: {{- include "runstate.labels" . | nindent 4 }}
  annotations: {{- .Values.serviceAccount.annotations | default dict | toYaml | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
