{{/* The names of zvolt's own images. */}}

{{- define "zvolt.image" -}}
{{- include "zvolt.image-reference" (dict "root" . "image" .Values.image "name" "zvolt" "kind" "Deployment" "component" "controller") }}
{{- end }}

{{- define "zvolt.node-image" -}}
{{- include "zvolt.image-reference" (dict "root" . "image" .Values.nodeImage "name" "zvolt-node" "kind" "DaemonSet" "component" "node") }}
{{- end }}

{{/* The registry to which the images of this chart were pushed. */}}
{{- define "zvolt.registry" -}}
{{- index .Chart.Annotations (printf "%s/registry" (include "zvolt.driver" .)) }}
{{- end }}

{{- define "zvolt.image-reference" -}}
{{- $repository := .image.repository }}
{{- if not $repository }}
{{- $repository = printf "%s/%s" (include "zvolt.is-imported" . | empty | ternary (include "zvolt.registry" .root) "localhost") .name }}
{{- end }}
{{- if .image.digest }}
{{- $repository }}@{{ .image.digest }}
{{- else }}
{{- $repository }}:{{ .image.tag | default .root.Chart.AppVersion }}
{{- end }}
{{- end }}

{{/* Not empty if a `component` runs the image `name` as it was imported by hand. Such a cluster may reach no registry, so an upgrade
and a reinstall keep that name. */}}
{{- define "zvolt.is-imported" -}}
{{- $running := include "zvolt.before-uninstall" (list .root (printf "%s-image" .component)) }}
{{- range (lookup "apps/v1" .kind .root.Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- if and (eq (get $labels "app.kubernetes.io/name") "zvolt") (eq (get $labels "app.kubernetes.io/component") $.component) }}
{{- $running = (first .spec.template.spec.containers).image }}
{{- end }}
{{- end }}
{{- if regexMatch (printf "^localhost/%s[:@]" .name) $running }}yes{{ end }}
{{- end }}
