{{/* The agents' variables for replicas and moves. They are not options, because the agent of an older image would exit on those. */}}
{{- define "zvolt.copy-variables" -}}
{{- /* Values that an upgrade reuses may be older than `copies`. */}}
{{- $copies := .Values.copies | default dict }}
{{- $port := int (dig "port" 4418 $copies) }}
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
{{- if and $port (not (has $port $taken)) -}}
- {name: ZVOLT_COPY_PORT, value: "{{ $port }}"}
{{- with $copies.bandwidth }}
- {name: ZVOLT_COPY_BANDWIDTH, value: {{ quote . }}}
{{- end }}
{{- if not (dig "tls" true $copies) }}
- {name: ZVOLT_COPY_TLS, value: "false"}
{{- end }}
{{- /* An installation that has another use for the default port must still be able to upgrade. */}}
{{- else if and $port (ne $port 4418) }}
{{- fail (printf "copies.port must differ from the other ports of the storage hosts, which are %v." ($taken | compact | uniq)) }}
{{- end }}
{{- end }}
