{{- define "runstate.bootstrapPod" -}}
metadata:
  labels: {{- include "runstate.podLabels" (list . "bootstrap") | nindent 4 }}
  {{- with (.Values.bootstrap).podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  restartPolicy: OnFailure
  {{- include "runstate.podSpec" . | nindent 2 }}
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
{{- if include "runstate.needsBootstrap" . -}}
{{- $pod := include "runstate.bootstrapPod" . -}}
# Bootstraps the cluster when all nodes are running and empty.
# A Job's pod template is immutable, so the Job's name includes a hash of the template.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-bootstrap-{{ $pod | sha256sum | trunc 8 }}
  labels: {{- include "runstate.labels" . | nindent 4 }}
spec:
  backoffLimit: 10
  template: {{- $pod | nindent 4 }}
{{- end }}
