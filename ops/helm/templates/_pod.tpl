{{/*
Templates shared by the node pods and the bootstrap pod.

`helm upgrade --reuse-values` omits the defaults that a release's chart did not have, so templates must work without them.
*/}}

{{- define "runstate.selector" -}}
app.kubernetes.io/name: runstate
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "runstate.nodeLabels" -}}
{{ include "runstate.selector" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* The chart's own labels take precedence, because selectors depend on them. */}}
{{- define "runstate.labels" -}}
{{- $own := dict "app.kubernetes.io/version" .Chart.AppVersion "app.kubernetes.io/managed-by" .Release.Service }}
{{- merge (include "runstate.selector" . | fromYaml) $own (.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{/* Takes a list of the root context and the component. */}}
{{- define "runstate.podLabels" -}}
{{- $root := first . }}
{{- $labels := include "runstate.labels" $root | fromYaml }}
{{- merge (dict "app.kubernetes.io/component" (last .)) $labels ($root.Values.podLabels | default dict) | toYaml }}
{{- end }}

{{- define "runstate.serviceAccount" -}}
{{ (.Values.serviceAccount).name | default ((.Values.serviceAccount).create | default false | ternary .Release.Name "") }}
{{- end }}

{{- define "runstate.podSpec" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{- include "runstate.podSecurity" . | nindent 2 }}
nodeSelector: {{- toYaml .Values.nodeSelector | nindent 2 }}
tolerations: {{- toYaml .Values.tolerations | nindent 2 }}
{{- with include "runstate.serviceAccount" . }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* The settings that the node and the restore before it have in common. */}}
{{- define "runstate.nodeContainer" -}}
image: {{ include "runstate.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{- include "runstate.containerSecurity" . | nindent 2 }}
env:
  - name: RUNSTATE_NODE_ID
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  {{- include "runstate.options" . | nindent 2 }}
{{- $resources := deepCopy (.Values.resources | default dict) }}
{{- with ($resources.limits).memory }}
{{- $_ := set $resources "requests" (merge ($resources.requests | default dict) (dict "memory" .)) }}
{{- end }}
resources: {{- toYaml $resources | nindent 2 }}
volumeMounts:
  - {name: data, mountPath: /var/lib/runstate}
  {{- include "runstate.mounts" . | nindent 2 }}
{{- end }}

{{- define "runstate.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "runstate.scheme" -}}
{{ if .Values.https.secret }}https{{ else }}http{{ end }}
{{- end }}

{{/* The DNS suffix of the pods. */}}
{{- define "runstate.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{/* All node options except `id`, which the caller must set first. */}}
{{- define "runstate.options" -}}
{{- $members := list }}
{{- $urls := list }}
{{- range $number := until (int .Values.nodes) }}
{{- $id := printf "%s-%d" $.Release.Name $number }}
{{- $members = append $members (printf "%s=%s.%s:7080" $id $id (include "runstate.domain" $)) }}
{{- $urls = append $urls (printf "%s://%s.%s:7070" (include "runstate.scheme" $) $id (include "runstate.domain" $)) }}
{{- end -}}
- name: RUNSTATE_ENDPOINTS # for CLI commands run in the pod
  value: {{ join "," $urls }}
- name: RUNSTATE_NODE_PEERS
  value: {{ join "," $members }}
{{- $isIPv6 := eq (toString .Values.ipFamily) "IPv6" }}
{{- if and $isIPv6 (not (.Values.options).listen) }}
- name: RUNSTATE_NODE_LISTEN
  value: "[::]:7070"
{{- end }}
{{- if not (.Values.options).peer_listen }}
- name: RUNSTATE_NODE_PEER_LISTEN
  value: "{{ $isIPv6 | ternary "[::]" "0.0.0.0" }}:7080"
{{- end }}
- name: RUNSTATE_NODE_ADVERTISE
  value: {{ include "runstate.scheme" . }}://$(RUNSTATE_NODE_ID).{{ include "runstate.domain" . }}:7070
- name: RUNSTATE_NODE_OPERATOR_KEY_FILE
  value: /etc/runstate/operator/operator.key
{{- if .Values.peers.plaintext }}
- name: RUNSTATE_NODE_ALLOW_PLAINTEXT_PEERS
  value: "true"
{{- else }}
- name: RUNSTATE_NODE_TLS_CA
  value: /etc/runstate/peers/ca.pem
- name: RUNSTATE_NODE_TLS_CERTIFICATE
  value: /etc/runstate/peers/$(RUNSTATE_NODE_ID).pem
- name: RUNSTATE_NODE_TLS_KEY
  value: /etc/runstate/peers/$(RUNSTATE_NODE_ID).key
{{- end }}
{{- if .Values.https.secret }}
- name: RUNSTATE_NODE_HTTPS_CERTIFICATE
  value: /etc/runstate/https/tls.crt
- name: RUNSTATE_NODE_HTTPS_KEY
  value: /etc/runstate/https/tls.key
{{- end }}
{{- range $name, $value := .Values.options }}
- name: RUNSTATE_NODE_{{ upper $name }}
  value: {{ kindIs "float64" $value | ternary (int64 $value) $value | toString | quote }} # int64 keeps 1000000 from rendering as 1e+06
{{- end }}
{{- with .Values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "runstate.mounts" -}}
- {name: operator, mountPath: /etc/runstate/operator, readOnly: true}
{{- if not .Values.peers.plaintext }}
- {name: peers, mountPath: /etc/runstate/peers, readOnly: true}
{{- end }}
{{- if .Values.https.secret }}
- {name: https, mountPath: /etc/runstate/https, readOnly: true}
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "runstate.volumes" -}}
- name: operator
  secret: {secretName: {{ .Values.operatorKey.secret }}, defaultMode: 0440}
{{- if not .Values.peers.plaintext }}
- name: peers
  secret: {secretName: {{ .Values.peers.secret }}, defaultMode: 0440}
{{- end }}
{{- if .Values.https.secret }}
- name: https
  secret: {secretName: {{ .Values.https.secret }}, defaultMode: 0440}
{{- end }}
{{- with .Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Run as a non-root user, with write access to the volumes only. */}}
{{- define "runstate.podSecurity" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "runstate.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}
