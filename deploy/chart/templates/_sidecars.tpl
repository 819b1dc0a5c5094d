{{/* Which sidecars run, and where their images come from. */}}

{{- define "zvolt.sidecar" -}}
image: {{ include "zvolt.sidecar-repository" .root }}/{{ .name }}:{{ .tag }}
imagePullPolicy: {{ .root.Values.sidecars.pullPolicy }}
resources: {{ toJson .root.Values.sidecars.resources }}
{{- end }}

{{/* The probes for a port. On a busy node a sidecar can need minutes to open it. Until then it is not restarted, and Helm waits. */}}
{{- define "zvolt.sidecar-probes" -}}
startupProbe: {httpGet: {path: /healthz/leader-election, port: {{ . }}}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 72}
livenessProbe: {httpGet: {path: /healthz/leader-election, port: {{ . }}}, periodSeconds: 20, timeoutSeconds: 5}
{{- end }}

{{/* A cluster whose images were imported by hand may reach no registry, so an upgrade and a reinstall keep their names. */}}
{{- define "zvolt.sidecar-repository" -}}
{{- include "zvolt.read-cluster" . }}
{{- $repository := include "zvolt.before-uninstall" (list . "sidecars") | default "registry.k8s.io/sig-storage" }}
{{- range dig "spec" "template" "spec" "containers" list .cluster.controller }}
{{- if and (eq .name "csi-provisioner") (contains "/csi-provisioner:" .image) }}
{{- $repository = dir .image }}
{{- end }}
{{- end }}
{{- .Values.sidecars.repository | default $repository }}
{{- end }}

{{/* Not empty if snapshots are on. Helm and Argo CD list the kinds that a cluster has. A plain `helm template` lists none. */}}
{{- define "zvolt.has-snapshots" -}}
{{- $wanted := toString .Values.snapshots.enabled }}
{{- $apis := .Capabilities.APIVersions }}
{{- $isMissing := and ($apis.Has "apps/v1/Deployment") (not ($apis.Has "snapshot.storage.k8s.io/v1")) }}
{{- if or (eq $wanted "true") (and (eq $wanted "auto") (not $isMissing)) }}yes{{ end }}
{{- end }}

{{/* Not empty if csi-attacher runs. With direct attach, its only job is to remove the finalizers that it has set in another mode. */}}
{{- define "zvolt.has-attacher" -}}
{{- if or (ne (include "zvolt.attach-mode" .) "direct") .cluster.attachments (has .cluster.mode (list "attacher" "switching")) }}yes
{{- else if not .cluster.isReal }}
{{- if dig "keepAttacher" true (.Values.attach | default dict) }}yes{{ end }}
{{- else }}
{{- $finalizer := printf "external-attacher/%s" (include "zvolt.driver" . | replace "." "-") }}
{{- range (lookup "v1" "PersistentVolume" "" "").items }}
{{- if has $finalizer (.metadata.finalizers | default list) }}yes{{ end }}
{{- end }}
{{- end }}
{{- end }}
