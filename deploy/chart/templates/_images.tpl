{{/* The names of zvolt's own images. */}}

{{- define "zvolt.image" -}}
{{- include "zvolt.image-reference" (dict "root" . "image" .Values.image "name" "zvolt") }}
{{- end }}

{{- define "zvolt.node-image" -}}
{{- include "zvolt.image-reference" (dict "root" . "image" .Values.nodeImage "name" "zvolt-node") }}
{{- end }}

{{- define "zvolt.image-reference" -}}
{{- $repository := .image.repository | default (printf "%s/%s" (include "zvolt.default-registry" .root) .name) }}
{{- if .image.digest }}
{{- $repository }}@{{ .image.digest }}
{{- else }}
{{- $repository }}:{{ .image.tag | default .root.Chart.AppVersion }}
{{- end }}
{{- end }}

{{/* A cluster whose images were imported by hand may reach no registry, so an upgrade and a reinstall keep their names. */}}
{{- define "zvolt.default-registry" -}}
{{- include "zvolt.read-cluster" . }}
{{- $running := include "zvolt.before-uninstall" (list . "image") }}
{{- range dig "spec" "template" "spec" "containers" list .cluster.controller }}
{{- if eq .name "zvolt" }}
{{- $running = .image }}
{{- end }}
{{- end }}
{{- regexMatch "^localhost/zvolt[:@]" $running | ternary "localhost" (index .Chart.Annotations (printf "%s/registry" (include "zvolt.driver" .))) }}
{{- end }}
