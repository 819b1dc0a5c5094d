{{- if include "zvolt.has-changed-blocks" . }}
{{- include "zvolt.check-changed-blocks" . }}
{{- $labels := include "zvolt.labels" . }}
{{- $driver := include "zvolt.driver" . }}
{{- $namespace := .Release.Namespace }}
{{- $service := printf "zvolt-snapshot-metadata.%s.svc" $namespace }}
{{- $address := .Values.changedBlocks.address | default (printf "%s:6443" $service) }}
{{- if not (regexMatch `^([-.a-zA-Z0-9]+|\[[0-9a-fA-F:]+\]):[0-9]{1,5}$` $address) }}
{{- fail "changedBlocks.address must be HOST:PORT, as in backups.example:6443 or [fd00::1]:6443." }}
{{- end }}
{{- $tls := .Values.changedBlocks.tls | default dict }}
{{- if ne (empty $tls.secret) (empty $tls.caCert) }}
{{- fail "Set both changedBlocks.tls.secret and changedBlocks.tls.caCert, or neither." }}
{{- end }}
# The address at which backup tools ask for changed blocks (docs/replicas.md).
apiVersion: v1
kind: Service
metadata:
  name: zvolt-snapshot-metadata
  namespace: {{ $namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- include "zvolt.selector" (dict "root" . "component" "controller") | nindent 4 }}
  ports:
    - {name: changed-blocks, port: 6443, targetPort: changed-blocks}
{{- $authority := "" }}
{{- if $tls.secret }}
{{- $authority = contains "BEGIN CERTIFICATE" $tls.caCert | ternary (b64enc $tls.caCert) (nospace $tls.caCert) }}
{{- if not (contains "BEGIN CERTIFICATE" (b64dec $authority)) }}
{{- fail "changedBlocks.tls.caCert must be a certificate in PEM form. To read it from a file, use --set-file." }}
{{- end }}
{{- else }}
{{- $host := regexReplaceAll ":[0-9]+$" $address "" | trimAll "[]" }}
{{- $annotation := printf "%s/host" $driver }}
{{- $existing := lookup "v1" "Secret" $namespace "zvolt-snapshot-metadata" }}
{{- $data := $existing.data }}
{{- if or (not $data) (ne (dig "metadata" "annotations" $annotation "" $existing) $host) }}
{{- $ips := regexMatch `^[0-9.]+$|:` $host | ternary (list $host) list }}
{{- $names := empty $ips | ternary (uniq (list $service $host)) (list $service) }}
{{- $ca := genCA "zvolt-snapshot-metadata-ca" 3650 }}
{{- $signed := genSignedCert "zvolt-snapshot-metadata" $ips $names 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $signed.Cert) "tls.key" (b64enc $signed.Key) }}
{{- end }}
{{- $authority = get $data "ca.crt" }}
---
# The certificate of the sidecar. An upgrade keeps it, unless the host in its address changes.
apiVersion: v1
kind: Secret
metadata:
  name: zvolt-snapshot-metadata
  namespace: {{ $namespace }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ dict $annotation $host | toJson }}
type: kubernetes.io/tls
data: {{ toJson $data }}
{{- end }}
---
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  name: {{ $driver }}
  labels: {{- $labels | nindent 4 }}
spec:
  address: {{ quote $address }}
  audience: {{ $driver }}/changed-blocks
  caCert: {{ quote $authority }}
---
# The sidecar checks that its caller may read the VolumeSnapshots of the namespace, and then looks up the snapshot.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-snapshot-metadata
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
  - {apiGroups: [authorization.k8s.io], resources: [subjectaccessreviews], verbs: [create]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotcontents], verbs: [get]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list]}
  - {apiGroups: [cbt.storage.k8s.io], resources: [snapshotmetadataservices], resourceNames: [{{ include "zvolt.driver" . }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: zvolt-snapshot-metadata
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: zvolt-snapshot-metadata}
subjects:
  - {kind: ServiceAccount, name: zvolt-controller, namespace: {{ $namespace }}}
---
# An agent recognizes the controllers by their public key.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: zvolt-agent-changed-blocks
  namespace: {{ $namespace }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [zvolt-channel], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: zvolt-agent-changed-blocks
  namespace: {{ $namespace }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: zvolt-agent-changed-blocks}
subjects:
  - {kind: ServiceAccount, name: zvolt-agent, namespace: {{ $namespace }}}
  {{- include "zvolt.external-accounts" . }}
---
# The role for the account of a backup tool. The chart binds it to nobody.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-changed-blocks-client
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotcontents], verbs: [get, list, watch]}
  - {apiGroups: [cbt.storage.k8s.io], resources: [snapshotmetadataservices], verbs: [get, list]}
{{- end }}
