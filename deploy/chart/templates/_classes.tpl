{{/* The StorageClasses, as JSON: those of the list, and that of `pool`. A class that exists stays the default or not, as it is. */}}
{{- define "zvolt.storage-classes" -}}
{{- $classes := .Values.storageClasses }}
{{- with $pool := .Values.pool }}
{{- include "zvolt.read-cluster" $ }}
{{- $existing := lookup "storage.k8s.io/v1" "StorageClass" "" "zvolt" }}
{{- $parameters := dict "pool" $pool }}
{{- if and $existing (not (deepEqual $existing.parameters $parameters)) }}
{{- fail (printf "pool: the StorageClass zvolt has the parameters %s, which are immutable. Run `kubectl delete storageclass zvolt` first; its volumes stay." (toJson $existing.parameters)) }}
{{- end }}
{{- $defaults := list }}
{{- range (lookup "storage.k8s.io/v1" "StorageClass" "" "").items }}
{{- if regexMatch `storageclass(\.beta)?\.kubernetes\.io/is-default-class":"true"` (toJson .metadata.annotations) }}
{{- $defaults = append $defaults .metadata.name }}
{{- end }}
{{- end }}
{{- $isDefault := or (has "zvolt" $defaults) (and $.cluster.isReal (not $existing) (not $defaults)) }}
{{- range $classes }}
{{- if eq .name "zvolt" }}
{{- fail "pool and storageClasses both make a class named zvolt: leave pool empty, or rename the other class" }}
{{- end }}
{{- $isDefault = and $isDefault (not .default) }}
{{- end }}
{{- $wanted := toString $.Values.defaultClass }}
{{- $isDefault = or (eq $wanted "true") (and $isDefault (ne $wanted "false")) }}
{{- $classes = prepend $classes (dict "name" "zvolt" "parameters" $parameters "default" $isDefault "isOfPool" true) }}
{{- end }}
{{- toJson $classes }}
{{- end }}

{{/* The VolumeSnapshotClasses, as JSON. A second default class of the driver would make every snapshot without a class fail. */}}
{{- define "zvolt.snapshot-classes" -}}
{{- $classes := .Values.snapshotClasses }}
{{- if and .Values.pool (not $classes) }}
{{- $isDefault := true }}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
{{- range (lookup "snapshot.storage.k8s.io/v1" "VolumeSnapshotClass" "" "").items }}
{{- $mark := dig "annotations" "snapshot.storage.kubernetes.io/is-default-class" "" .metadata }}
{{- if and (eq .driver (include "zvolt.driver" $)) (ne .metadata.name "zvolt") (eq $mark "true") }}
{{- $isDefault = false }}
{{- end }}
{{- end }}
{{- end }}
{{- $classes = list (dict "name" "zvolt" "default" $isDefault) }}
{{- end }}
{{- toJson $classes }}
{{- end }}
