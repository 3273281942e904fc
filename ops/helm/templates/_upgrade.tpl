{{/* Decisions that depend on the running release. `lookup` finds nothing under `helm template`. */}}

{{/*
Not empty if the bootstrap Job is needed. An upgrade keeps the Job only until it has succeeded, so that it can repair a
failed installation, but never creates an empty cluster in place of one whose volumes were lost.
*/}}
{{- define "runstate.needsBootstrap" -}}
{{- if and (ne (toString (.Values.bootstrap).enabled) "false") (not (.Values.restore).file) }}
  {{- if .Release.IsInstall }}true{{ else }}
    {{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
      {{- $labels := .spec.template.metadata.labels | default dict }}
      {{- $isOwn := and (eq (get $labels "app.kubernetes.io/name") "runstate") (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
      {{- if and $isOwn (eq (get $labels "app.kubernetes.io/component") "bootstrap") (not (.status).succeeded) }}true{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "runstate.isOnDelete" -}}
{{- if eq (toString (.Values.updateStrategy).type) "OnDelete" }}true{{ end }}
{{- end }}

{{/*
Fails an upgrade that would stop voters which the quorum needs.

With podManagementPolicy Parallel, a rolling update ignores the PodDisruptionBudget, and may replace the last pod without
looking at the others. That is safe if the last pod is itself not ready, because the update then waits for it. From
Kubernetes 1.37, a rollout also replaces every outdated pod that is not ready. No check at upgrade time can prevent that,
but a partition or OnDelete does.
*/}}
{{- define "runstate.checkUpgrade" -}}
{{- if and .Release.IsUpgrade (ne (int .Values.forceRevision) (int .Release.Revision)) }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
    {{- $force := printf "To upgrade anyway, add --set forceRevision=%d." (int $.Release.Revision) }}
    {{- $ready := int (.status).readyReplicas }}
    {{- $kept := int (min .spec.replicas $.Values.nodes) }}
    {{- if gt $ready (int $.Values.nodes) }}
      {{- fail (printf "refusing to shrink to %d node(s), because %d pods are voters. First run `runstate member remove` for %s-%d and each later pod. %s" (int $.Values.nodes) $ready $.Release.Name (int $.Values.nodes) $force) }}
    {{- end }}
    {{- $restarts := and (not (include "runstate.isOnDelete" $)) (lt (int ($.Values.updateStrategy).partition) $kept) }}
    {{- if and $restarts (gt $ready 0) (lt $ready $kept) (le (sub $ready 1) (div $kept 2)) }}
      {{- range ((lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $.Release.Name (sub $kept 1))).status).conditions }}
        {{- if and (eq .type "Ready") (eq .status "True") }}
          {{- fail (printf "refusing to upgrade, because only %d of %d pods are ready and restarting one would lose the quorum. Run `runstate status`, and repair or admit the others first. %s" $ready $kept $force) }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
