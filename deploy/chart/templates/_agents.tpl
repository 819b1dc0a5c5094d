{{/* An agent has one of two identities. In a pod, it uses the account zvolt-agent, and the pod's token names the node. Outside a pod, it
uses the account zvolt-host-NAME. The policies recognize those accounts by the beginning of their names and not by the list in the
values, so that an account whose host was just added or removed never has rights without the policies. */}}

{{/* The CEL expression for whether a request comes from an agent. */}}
{{- define "zvolt.is-agent" -}}
{{- $accounts := printf "system:serviceaccount:%s:" .Release.Namespace -}}
request.userInfo.username == "{{ $accounts }}zvolt-agent" || request.userInfo.username.startsWith("{{ $accounts }}zvolt-host-")
{{- end }}

{{/* The CEL expression for the name of an agent's host. It is empty for a token that names none. */}}
{{- define "zvolt.host-of-agent" -}}
{{- $prefix := printf "system:serviceaccount:%s:zvolt-host-" .Release.Namespace -}}
request.userInfo.username.startsWith("{{ $prefix }}")
? request.userInfo.username.substring({{ len $prefix }})
: has(request.userInfo.extra) && "authentication.kubernetes.io/node-name" in request.userInfo.extra
? request.userInfo.extra["authentication.kubernetes.io/node-name"][0] : ""
{{- end }}

{{/* The accounts of the external hosts, as further subjects of a binding. */}}
{{- define "zvolt.external-accounts" -}}
{{- range .Values.agent.externalHosts }}
  - {kind: ServiceAccount, name: zvolt-host-{{ . }}, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- end }}

{{/* The ports of a storage host for nodes, probes and metrics, separated by blanks. */}}
{{- define "zvolt.storage-ports" -}}
{{- $taken := list 2049 (int .Values.agent.portalPort) (int (include "zvolt.agent-health-port" .)) (int .Values.node.healthPort) }}
{{- $tlsPorts := list (int (.Values.authentication | default dict).tlsPort) }}
{{- if include "zvolt.has-tickets" . }}
{{- $access := .Values.access | default dict }}
{{- $taken = append $taken (int ($access.port | default 4419)) }}
{{- $tlsPorts = append $tlsPorts (int ($access.tlsPort | default 4424)) }}
{{- end }}
{{- range compact $tlsPorts }}
{{- $taken = concat $taken (list . (int (add1 .))) }}
{{- end }}
{{- if .Values.metrics.enabled }}
{{- $taken = concat $taken (list (int .Values.metrics.ports.agent) (int .Values.metrics.ports.node)) }}
{{- end }}
{{- range .Values.agent.sets }}
{{- range .portals }}
{{- $taken = append $taken (int (splitList ":" . | last)) }}
{{- end }}
{{- end }}
{{- $taken | compact | uniq | join " " }}
{{- end }}

{{/* Not empty if storage hosts with data get a guard. Values that an upgrade reuses may be older than this one. */}}
{{- define "zvolt.has-guards" -}}
{{- $wanted := toString (dig "guard" "auto" .Values.agent) }}
{{- if or (eq $wanted "true") (and (eq $wanted "auto") .Values.admissionPolicy.enabled (include "zvolt.is-unattended" .)) }}yes{{ end }}
{{- end }}
