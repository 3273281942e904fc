{{- define "runstate.bootstrapPod" -}}
metadata:
  labels:
    {{- include "runstate.labels" . | nindent 4 }}
    app.kubernetes.io/component: bootstrap
spec:
  restartPolicy: OnFailure
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {{- include "runstate.podSecurity" . | nindent 4 }}
  nodeSelector: {{- toYaml .Values.nodeSelector | nindent 4 }}
  tolerations: {{- toYaml .Values.tolerations | nindent 4 }}
  containers:
    - name: bootstrap
      image: {{ include "runstate.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [bootstrap, --wait, "600"]
      securityContext: {{- include "runstate.containerSecurity" . | nindent 8 }}
      env:
        - name: RUNSTATE_NODE_ID
          value: {{ .Release.Name }}-0
        {{- include "runstate.options" . | nindent 8 }}
      resources: {requests: {cpu: 50m, memory: 64Mi}, limits: {memory: 256Mi}}
      volumeMounts: {{- include "runstate.mounts" . | nindent 8 }}
  volumes: {{- include "runstate.volumes" . | nindent 4 }}
{{- end -}}
{{- $pod := include "runstate.bootstrapPod" . -}}
# Bootstraps the cluster when all nodes are running. Bootstrapping is idempotent, so an upgrade may run it again.
# A Job's pod template is immutable, so the Job's name includes a hash of the template.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-bootstrap-{{ $pod | sha256sum | trunc 8 }}
  labels: {{- include "runstate.labels" . | nindent 4 }}
spec:
  backoffLimit: 10
  template: {{- $pod | nindent 4 }}
