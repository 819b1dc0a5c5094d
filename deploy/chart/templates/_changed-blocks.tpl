{{/* Not empty if backup tools can ask for changed blocks. Values that an upgrade reuses may lack any part of `changedBlocks`. */}}
{{- define "zvolt.has-changed-blocks" -}}
{{- if (.Values.changedBlocks | default dict).enabled }}yes{{ end }}
{{- end }}

{{/* The port on which the controller asks the agents. */}}
{{- define "zvolt.changed-blocks-port" -}}
{{- $port := toString (int (.Values.changedBlocks.agentPort | default 4417)) }}
{{- $taken := include "zvolt.storage-ports" . | splitList " " }}
{{- with int (dig "port" 4418 (.Values.copies | default dict)) }}
{{- $taken = append $taken (toString .) }}
{{- end }}
{{- if has $port $taken }}
{{- fail (printf "changedBlocks.agentPort must differ from the other ports of the storage hosts, which are %v." $taken) }}
{{- end }}
{{- $port }}
{{- end }}

{{/* Renders nothing, and fails if the cluster lacks something that changed blocks need. */}}
{{- define "zvolt.check-changed-blocks" -}}
{{- if not (include "zvolt.has-snapshots" .) }}
{{- fail "changedBlocks.enabled needs snapshots.enabled, and the custom resource definitions of snapshots." }}
{{- end }}
{{- /* This sets `.cluster`. */}}
{{- $_ := include "zvolt.attach-mode" . }}
{{- $name := "snapshotmetadataservices.cbt.storage.k8s.io" }}
{{- $isServed := false }}
{{- range dig "spec" "versions" list (lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $name) }}
{{- $isServed = or $isServed (and .served (eq .name "v1beta1")) }}
{{- end }}
{{- if and .cluster.isReal (not $isServed) }}
{{- fail (printf "changedBlocks.enabled needs the custom resource definition %s with version v1beta1. All drivers of a cluster share it, so it is not in this chart. Install it from external-snapshot-metadata first: docs/replicas.md has the command." $name) }}
{{- end }}
{{- end }}
