{{- /* For changed blocks, the agents need the controllers' key even if no node uses the channel. */}}
{{- if or (include "zvolt.has-channel" .) (include "zvolt.has-changed-blocks" .) }}
{{- $labels := include "zvolt.labels" . }}
# The address at which nodes reach the controller, for their admissions (docs/direct-attach.md) and tickets (docs/access.md). It
# outlives the release, like the key, so that nodes find both unchanged after a reinstall.
apiVersion: v1
kind: Service
metadata:
  name: zvolt-channel
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ include "zvolt.keep" . }}
spec:
  # A pod is not ready while one of its sidecars restarts, which must keep no node from the controller. A node that reaches a
  # replica that does not serve tries again.
  publishNotReadyAddresses: true
  selector: {{- include "zvolt.selector" (dict "root" . "component" "controller") | nindent 4 }}
  ports:
    - {name: channel, port: 9813, targetPort: channel}
---
# The private key of the controllers. They write `data`, which an upgrade leaves alone.
apiVersion: v1
kind: Secret
metadata:
  name: zvolt-channel
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ include "zvolt.keep" . }}
type: Opaque
---
# The address of the Service and the public key, for the nodes. The controllers write this `data`, too.
apiVersion: v1
kind: ConfigMap
metadata:
  name: zvolt-channel
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
  {{- if .cluster.isReal }}
  {{- /* An upgrade reads these from the Deployment, which a reinstall no longer finds. */}}
  annotations:
    {{- include "zvolt.keep" . | fromYaml | toYaml | nindent 4 }}
    {{ include "zvolt.driver" . }}/unattended: {{ not (empty (include "zvolt.is-unattended" .)) | quote }}
    {{ include "zvolt.driver" . }}/controller-image: {{ include "zvolt.image" . | quote }}
    {{ include "zvolt.driver" . }}/node-image: {{ include "zvolt.node-image" . | quote }}
    {{ include "zvolt.driver" . }}/sidecars: {{ include "zvolt.sidecar-repository" . | quote }}
  {{- else }}
  annotations: {{ include "zvolt.keep" . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: zvolt-channel
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [services], resourceNames: [zvolt-channel], verbs: [get]}
  - {apiGroups: [""], resources: [secrets, configmaps], resourceNames: [zvolt-channel], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: zvolt-channel
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: zvolt-channel}
subjects:
  - {kind: ServiceAccount, name: zvolt-controller, namespace: {{ .Release.Namespace }}}
{{- if include "zvolt.has-direct-attach" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-direct-attach
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods, nodes], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumes], verbs: [list, watch]}
  # The token of a node says which node it is.
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
  # Events about pods that wait for a volume.
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}
  {{- if or (include "zvolt.failover-after" .) (include "zvolt.is-unattended" .) }}
  # Failover deletes the pods of a node that it has fenced, and healing those of a dead mount.
  - {apiGroups: [""], resources: [pods], verbs: [delete]}
  {{- end }}
  {{- if and .Values.admissionPolicy.enabled (include "zvolt.failover-after" .) }}
  # Failover marks the pod of a Job as failed, because the Job may wait for that.
  - {apiGroups: [""], resources: [pods/status], verbs: [patch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: zvolt-direct-attach
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: zvolt-direct-attach}
subjects:
  - {kind: ServiceAccount, name: zvolt-controller, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- end }}
