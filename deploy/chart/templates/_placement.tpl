{{/* How many replicas the controller has, and where they run. Every mount needs one, so they must not die together. */}}

{{/* The tolerations, as JSON. Without those for a dead node, a replica would be replaced only after five minutes. */}}
{{- define "zvolt.controller-tolerations" -}}
{{- $given := .Values.controller.tolerations }}
{{- $all := $given }}
{{- range list
  (dict "key" "node-role.kubernetes.io/control-plane" "effect" "NoSchedule")
  (dict "key" "node.kubernetes.io/not-ready" "effect" "NoExecute" "tolerationSeconds" 15)
  (dict "key" "node.kubernetes.io/unreachable" "effect" "NoExecute" "tolerationSeconds" 15) }}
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

{{/* How many nodes can run the controller; 0 if that is not known. Kubernetes' own taints, such as that of a cordon, do not last. */}}
{{- define "zvolt.controller-nodes" -}}
{{- $tolerations := include "zvolt.controller-tolerations" . | fromJsonArray }}
{{- $count := 0 }}
{{- range $node := (lookup "v1" "Node" "" "").items }}
{{- $fits := true }}
{{- range $key, $value := $.Values.controller.nodeSelector }}
{{- $fits = and $fits (eq (dig "metadata" "labels" $key "?" $node) $value) }}
{{- end }}
{{- range dig "spec" "taints" list $node }}
{{- $isHarmless := or (eq .effect "PreferNoSchedule") (hasPrefix "node.kubernetes.io/" .key) }}
{{- $fits = and $fits (or $isHarmless (include "zvolt.tolerates" (dict "tolerations" $tolerations "taint" .))) }}
{{- end }}
{{- if $fits }}
{{- $count = add1 $count }}
{{- end }}
{{- end }}
{{- $count }}
{{- end }}
