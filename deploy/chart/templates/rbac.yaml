# One service account for each component. The rights in this file include no Secrets: kubelet reads the Secrets for stage and
# publish calls, and passes them to the driver. channel.yaml gives the controller access to one Secret.
{{- $labels := include "zvolt.labels" . }}
{{- $namespace := .Release.Namespace }}
{{- range list "controller" "agent" "node" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: zvolt-{{ . }}
  namespace: {{ $namespace }}
  labels: {{- $labels | nindent 4 }}
automountServiceAccountToken: {{ ne . "node" }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: zvolt-controller
  namespace: {{ $namespace }}
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [volumes]
    verbs: [create, get, list, watch, patch, delete]
  # `patch` writes mappedInitiators, the nodes that are meant to have access. An older controller would need `update`: it
  # must attach no volume beside newer agents, because it misreads their status.
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [volumes/status]
    verbs: [patch]
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [snapshots]
    # `patch` changes the owner, when the pool has moved to another storage host.
    verbs: [create, get, list, watch, patch, delete]
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [storagenodes]
    # `patch` removes the intent of a drain that is done.
    verbs: [get, list, watch, patch]
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [volumeimports]
    verbs: [list, watch]
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [pools]
    verbs: [create, get, list, watch, patch]
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [pools/status]
    verbs: [update]
  {{- if .Values.node.connectAhead }}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [zvolt-portals]
    verbs: [patch]
  {{- end }}
  # Events about Volumes (docs/observability.md).
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  # Leader election of the sidecars. The controller itself lists the Leases of the agents.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create, get, list, watch, update, patch, delete]
  {{- if .Values.node.networkDomains }}
  # external-provisioner publishes the free space for each class and domain. The Deployment owns these objects.
  - apiGroups: [storage.k8s.io]
    resources: [csistoragecapacities]
    verbs: [create, get, list, watch, update, patch, delete]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
  - apiGroups: [apps]
    resources: [replicasets]
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: zvolt-agent
  namespace: {{ $namespace }}
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [volumes, snapshots]
    # The agent removes its finalizer by `patch`. The admission policy refuses changes of the spec.
    verbs: [get, list, watch, patch]
  # The admission policy allows only Volumes for what was imported.
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [volumes]
    verbs: [create]
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [pools, volumeimports]
    verbs: [get, list, watch]
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [volumes/status, snapshots/status, storagenodes/status, volumeimports/status]
    verbs: [update]
  # Its uid is written to pools, so that no other cluster takes them for its own.
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [{{ $namespace }}]
    verbs: [get]
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [storagenodes]
    verbs: [create, get, list, watch]
  # The admission policy allows only status.importer, which a host takes before it imports a pool.
  - apiGroups: [{{ include "zvolt.driver" . }}]
    resources: [pools/status]
    verbs: [patch]
  # The admission policy allows only the agent's own Lease, by which it shows that it runs.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create, patch]
{{- range list "controller" "agent" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: zvolt-{{ . }}
  namespace: {{ $namespace }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: zvolt-{{ . }}}
subjects:
  - {kind: ServiceAccount, name: zvolt-{{ . }}, namespace: {{ $namespace }}}
  {{- if eq . "agent" }}{{ include "zvolt.external-accounts" $ }}{{ end }}
{{- end }}
---
# Events about claims, which can be in any namespace. The admission policy allows an agent only Events in its own name.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-agent-events
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: zvolt-agent-events
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: zvolt-agent-events}
subjects:
  - {kind: ServiceAccount, name: zvolt-agent, namespace: {{ $namespace }}}
  {{- include "zvolt.external-accounts" . }}
# A ClusterRole for each sidecar, with the rights that its documentation lists.
{{- range list "provisioner" "attacher" "resizer" (and (include "zvolt.has-snapshots" .) "snapshotter") | compact }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: zvolt-{{ . }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: zvolt-{{ . }}}
subjects:
  - {kind: ServiceAccount, name: zvolt-controller, namespace: {{ $namespace }}}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-provisioner
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, volumeattributesclasses, csinodes, volumeattachments], verbs: [get, list, watch]}
  {{- if include "zvolt.has-snapshots" . }}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-attacher
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-resizer
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get, list, watch]}
{{- if include "zvolt.has-snapshots" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-snapshotter
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents/status], verbs: [update, patch]}
{{- end }}
