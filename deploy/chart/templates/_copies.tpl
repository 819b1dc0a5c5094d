{{/* The agents' variables for replicas and moves. They are not options, because the agent of an older image would exit on those. */}}
{{- define "zvolt.copy-variables" -}}
{{- /* Values that an upgrade reuses may be older than `copies`. */}}
{{- $copies := .Values.copies | default dict }}
{{- $port := int (dig "port" 4418 $copies) }}
{{- $taken := include "zvolt.storage-ports" . | splitList " " }}
{{- if and $port (not (has (toString $port) $taken)) -}}
- {name: ZVOLT_COPY_PORT, value: "{{ $port }}"}
{{- with $copies.bandwidth }}
- {name: ZVOLT_COPY_BANDWIDTH, value: {{ quote . }}}
{{- end }}
{{- if not (dig "tls" true $copies) }}
- {name: ZVOLT_COPY_TLS, value: "false"}
{{- end }}
{{- /* An installation that has another use for the default port must still be able to upgrade. */}}
{{- else if and $port (ne $port 4418) }}
{{- fail (printf "copies.port must differ from the other ports of the storage hosts, which are %v." $taken) }}
{{- end }}
{{- end }}
