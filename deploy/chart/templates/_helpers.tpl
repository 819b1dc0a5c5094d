{{/* A cluster can have only one driver of this name, so its objects have fixed names, such as zvolt-controller. */}}
{{- define "zvolt.driver" -}}
zfs.csi.randomvariable.co.uk
{{- end }}

{{- define "zvolt.labels" -}}
app.kubernetes.io/name: zvolt
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- /* Flux appends +COMMIT to the version of a chart from Git, and a label allows no plus sign. */}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_." }}
{{- end }}

{{/* The annotations of an object that outlives the release. Helm and Flux read the first, and Argo CD the second. */}}
{{- define "zvolt.keep" -}}
{helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false"}
{{- end }}

{{/* Not empty if the cluster runs at least this `version` of Kubernetes, whatever its distribution appends to the number. */}}
{{- define "zvolt.has-kubernetes" -}}
{{- if semverCompare (printf ">=%s.0-0" .version) .root.Capabilities.KubeVersion.Version }}yes{{ end }}
{{- end }}

{{/* Values that an upgrade reuses may be older than this one. */}}
{{- define "zvolt.min-ready-seconds" -}}
{{- hasKey .Values "minReadySeconds" | ternary .Values.minReadySeconds 10 | int }}
{{- end }}

{{/* The port of the agents' readiness probe; empty if they have none. Agents share their host's ports with the nodes' driver. */}}
{{- define "zvolt.agent-health-port" -}}
{{- with int (dig "healthPort" 9814 .Values.agent) }}
{{- $port := . }}
{{- $others := dict "node.healthPort" $.Values.node.healthPort "agent.portalPort" $.Values.agent.portalPort }}
{{- if $.Values.metrics.enabled }}
{{- $others = merge $others (dict "metrics.ports.node" $.Values.metrics.ports.node "metrics.ports.agent" $.Values.metrics.ports.agent) }}
{{- end }}
{{- range $name, $other := $others }}
{{- if eq (int $other) $port }}
{{- fail (printf "agent.healthPort and %s are both %d, but a storage host may need both: change one of them" $name $port) }}
{{- end }}
{{- end }}
{{- $port }}
{{- end }}
{{- end }}

{{/* The labels by which a workload selects its pods. They are immutable, so the chart's version is not among them. */}}
{{- define "zvolt.selector" -}}
app.kubernetes.io/name: zvolt
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{/* The security context of containers that need no privileges. */}}
{{- define "zvolt.confined" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "zvolt.log" -}}
- {name: ZVOLT_LOG_FORMAT, value: {{ .Values.log.format }}}
- {name: RUST_LOG, value: {{ .Values.log.filter | quote }}}
{{- with .Values.spans.collector }}
- {name: ZVOLT_OTLP, value: {{ . | quote }}}
{{- end }}
{{- end }}

{{- define "zvolt.own-node" -}}
- {name: ZVOLT_NODE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
{{- end }}

{{/* kubelet's --root-dir. The version of the API server shows k0s, and the labels of the nodes MicroK8s. */}}
{{- define "zvolt.kubelet-dir" -}}
{{- $microk8s := false }}
{{- range (lookup "v1" "Node" "" "").items }}
{{- $microk8s = or $microk8s (hasKey (.metadata.labels | default dict) "microk8s.io/cluster") }}
{{- end }}
{{- if .Values.node.kubeletDir }}
{{- .Values.node.kubeletDir }}
{{- else if contains "+k0s" .Capabilities.KubeVersion.Version -}}
/var/lib/k0s/kubelet
{{- else if $microk8s -}}
/var/snap/microk8s/common/var/lib/kubelet
{{- else -}}
/var/lib/kubelet
{{- end }}
{{- end }}

{{/* Not empty if the cluster is OpenShift. Values that an upgrade reuses may have no such switch. */}}
{{- define "zvolt.is-openshift" -}}
{{- $switch := toString (dig "enabled" "auto" (.Values.openshift | default dict)) }}
{{- if or (eq $switch "true") (and (eq $switch "auto") (.Capabilities.APIVersions.Has "security.openshift.io/v1")) }}yes{{ end }}
{{- end }}

{{/* The ZFS libraries that the agents of a set load from their hosts instead of the image; none by default. They are mounted
one by one, because the folder also has a C library, which need not be that of the image. */}}
{{- define "zvolt.zfs-libraries" -}}
{{- $sonames := dict "2.1" "libzfs.so.4" "2.2" "libzfs.so.4" "2.3" "libzfs.so.6" "2.4" "libzfs.so.7" }}
{{- with .zfs }}
{{- list (get $sonames (toString .)) "libzfs_core.so.3" "libnvpair.so.3" "libuutil.so.3" | toJson }}
{{- else -}}
[]
{{- end }}
{{- end }}

{{/* Renders nothing, and fails if the network domains of agents and nodes do not agree. */}}
{{- define "zvolt.check-domains" -}}
{{- $names := list }}
{{- range .Values.node.networkDomains }}
{{- if has .name $names }}
{{- fail (printf "node.networkDomains: %s is listed twice; give each domain one entry" .name) }}
{{- end }}
{{- $names = append $names .name }}
{{- end }}
{{- range .Values.agent.sets }}
{{- if and .networkDomain (not (has .networkDomain $names)) }}
{{- fail (printf "agent.sets: %s is in network domain %s, which has no nodes: add it to node.networkDomains" .name .networkDomain) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The metadata of a class. `annotation` marks the default class of its kind. */}}
{{- define "zvolt.class-metadata" -}}
metadata:
  name: {{ .class.name }}
  labels: {{- include "zvolt.labels" .root | nindent 4 }}
  {{- if .class.default }}
  annotations: {{ dict .annotation "true" | toJson }}
  {{- end }}
{{- end }}
