{{/* How many replicas the controller has, and where they run. Every mount needs one, so they must not die together. */}}

{{/* The tolerations, as JSON. Without those for a dead node, a replica would be replaced only after five minutes. */}}
{{- define "zvolt.controller-tolerations" -}}
{{- $given := .Values.controller.tolerations }}
{{- $all := $given }}
{{- $own := list
  (dict "key" "node.kubernetes.io/not-ready" "effect" "NoExecute" "tolerationSeconds" 15)
  (dict "key" "node.kubernetes.io/unreachable" "effect" "NoExecute" "tolerationSeconds" 15) }}
{{- /* Images that were imported by hand may be missing on the control plane. */}}
{{- if not (or (hasPrefix "localhost/" (include "zvolt.image" .)) (hasPrefix "localhost/" (include "zvolt.sidecar-repository" .))) }}
{{- $own = append $own (dict "key" "node-role.kubernetes.io/control-plane" "effect" "NoSchedule") }}
{{- end }}
{{- range $own }}
{{- if not (include "zvolt.tolerates" (dict "tolerations" $given "taint" .)) }}
{{- $all = append $all (set . "operator" "Exists") }}
{{- end }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/* Not empty if one of the `tolerations` matches the `taint`. */}}
{{- define "zvolt.tolerates" -}}
{{- $taint := .taint }}
{{- range .tolerations }}
{{- $hasValue := or (eq (.operator | default "") "Exists") (eq (.value | default "") ($taint.value | default "")) }}
{{- if and $hasValue (eq (.key | default $taint.key) $taint.key) (eq (.effect | default $taint.effect) $taint.effect) }}yes{{ end }}
{{- end }}
{{- end }}

{{- define "zvolt.not-on-windows" -}}
requiredDuringSchedulingIgnoredDuringExecution:
  nodeSelectorTerms:
    - matchExpressions: [{key: kubernetes.io/os, operator: NotIn, values: [windows]}]
{{- end }}

{{/* The affinity, as YAML. A required node affinity in the values replaces the chart's own. */}}
{{- define "zvolt.controller-affinity" -}}
{{- $worker := dict "matchExpressions" (list (dict "key" "node-role.kubernetes.io/control-plane" "operator" "DoesNotExist")) }}
{{- $preferred := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "preference" $worker)) }}
{{- $affinity := .Values.controller.affinity | default (dict "nodeAffinity" $preferred) | deepCopy }}
{{- merge $affinity (dict "nodeAffinity" (include "zvolt.not-on-windows" . | fromYaml)) | toYaml }}
{{- end }}

{{/* Not empty if the `labels` fail one of the `requirements` of a node selector term. */}}
{{- define "zvolt.fails" -}}
{{- range .requirements }}
{{- $exists := hasKey $.labels .key }}
{{- $value := get $.labels .key }}
{{- $values := .values | default list }}
{{- $isIn := and $exists (has $value $values) }}
{{- $isNumber := regexMatch "^[0-9]+$" $value }}
{{- $excess := sub (atoi $value) (first $values | toString | atoi) }}
{{- $holds := dict "In" $isIn "NotIn" (not $isIn) "Exists" $exists "DoesNotExist" (not $exists)
  "Gt" (and $isNumber (gt $excess 0)) "Lt" (and $isNumber (lt $excess 0)) }}
{{- if not (get $holds .operator) }}yes{{ end }}
{{- end }}
{{- end }}

{{/* Not empty if the `node` matches one of the node selector `terms`. An empty term matches no node. */}}
{{- define "zvolt.matches" -}}
{{- $metadata := .node.metadata }}
{{- range .terms }}
{{- $failsLabel := include "zvolt.fails" (dict "requirements" .matchExpressions "labels" ($metadata.labels | default dict)) }}
{{- $failsField := include "zvolt.fails" (dict "requirements" .matchFields "labels" (dict "metadata.name" $metadata.name)) }}
{{- if and (or .matchExpressions .matchFields) (not $failsLabel) (not $failsField) }}yes{{ end }}
{{- end }}
{{- end }}

{{/* How many nodes can run the controller, as JSON: `usually`, and `now`, when some may be cordoned or down. Both are 0 if the chart is
only rendered. */}}
{{- define "zvolt.controller-nodes" -}}
{{- $tolerations := include "zvolt.controller-tolerations" . | fromJsonArray }}
{{- /* The taints of a node that is cordoned, down, or still starting. */}}
{{- $temporary := `^node\.(cloudprovider\.)?kubernetes\.io/|/(agent-not-ready|uninitialized|unregistered)$` }}
{{- $affinity := include "zvolt.controller-affinity" . | fromYaml }}
{{- $terms := $affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms }}
{{- $usually := 0 }}
{{- $now := 0 }}
{{- range $node := (lookup "v1" "Node" "" "").items }}
{{- $fits := include "zvolt.matches" (dict "terms" $terms "node" $node) }}
{{- $isFree := true }}
{{- range $key, $value := $.Values.controller.nodeSelector }}
{{- $fits = and $fits (eq (dig "metadata" "labels" $key "?" $node) $value) }}
{{- end }}
{{- range dig "spec" "taints" list $node }}
{{- if not (or (eq .effect "PreferNoSchedule") (include "zvolt.tolerates" (dict "tolerations" $tolerations "taint" .))) }}
{{- $fits = and $fits (regexMatch $temporary .key) }}
{{- $isFree = false }}
{{- end }}
{{- end }}
{{- if $fits }}
{{- $usually = add1 $usually }}
{{- $now = add $now (ternary 1 0 $isFree) }}
{{- end }}
{{- end }}
{{- toJson (dict "usually" $usually "now" $now) }}
{{- end }}
