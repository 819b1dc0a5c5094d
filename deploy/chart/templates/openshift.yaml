{{- if include "zvolt.is-openshift" . }}
# OpenShift admits a pod only if its service account may use constraints that fit. The default constraints are enough for the
# controller, because its user ID is one of its namespace.
apiVersion: security.openshift.io/v1
kind: SecurityContextConstraints
metadata:
  name: zvolt
  labels: {{- include "zvolt.labels" . | nindent 4 }}
users:
  - system:serviceaccount:{{ .Release.Namespace }}:zvolt-agent
  - system:serviceaccount:{{ .Release.Namespace }}:zvolt-node
groups: []
allowPrivilegedContainer: true
allowPrivilegeEscalation: true
allowHostNetwork: true
allowHostPorts: true
allowHostPID: true
allowHostIPC: false
allowHostDirVolumePlugin: true
# `projected` is for tokens; the others are for keys, certificates and the portals that nodes discover.
volumes: [configMap, hostPath, projected, secret]
readOnlyRootFilesystem: true
allowedCapabilities: []
defaultAddCapabilities: []
requiredDropCapabilities: []
runAsUser: {type: RunAsAny}
seLinuxContext: {type: RunAsAny}
fsGroup: {type: RunAsAny}
supplementalGroups: {type: RunAsAny}
{{- end }}
