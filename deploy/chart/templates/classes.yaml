{{- range include "zvolt.storage-classes" . | fromJsonArray }}
{{- $parameters := .parameters }}
{{- /* The driver reads parameters in any letter case. */}}
{{- $lower := dict }}
{{- range $key, $value := .parameters }}
{{- $_ := set $lower (lower $key) (lower (trim $value)) }}
{{- end }}
{{- /* Clients of NFS have certificates. */}}
{{- $fsType := $lower.fstype | default (get $lower "csi.storage.k8s.io/fstype") }}
{{- $isNfs := or (eq ($lower.type | default "") "filesystem") (has $fsType (list "zfs" "nfs" "nfs4")) }}
{{- if and $lower.authentication (not $isNfs) }}
{{- $parameters = merge (include "zvolt.secret-parameters" (dict "root" $ "class" .) | fromJson) $parameters }}
{{- end }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
{{ include "zvolt.class-metadata" (dict "root" $ "class" . "annotation" "storageclass.kubernetes.io/is-default-class") }}
provisioner: {{ include "zvolt.driver" $ }}
parameters: {{ toJson $parameters }}
reclaimPolicy: {{ .reclaimPolicy | default "Delete" }}
volumeBindingMode: {{ include "zvolt.binding-mode" (dict "root" $ "class" .) }}
allowVolumeExpansion: true
{{- with .mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{- end }}
{{- if include "zvolt.has-kubernetes" (dict "root" . "version" "1.34") }}
{{- range .Values.attributesClasses }}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
{{ include "zvolt.class-metadata" (dict "root" $ "class" .) }}
driverName: {{ include "zvolt.driver" $ }}
parameters: {{ toJson .parameters }}
{{- end }}
{{- end }}
{{- if include "zvolt.has-snapshots" . }}
{{- range include "zvolt.snapshot-classes" . | fromJsonArray }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
{{ include "zvolt.class-metadata" (dict "root" $ "class" . "annotation" "snapshot.storage.kubernetes.io/is-default-class") }}
driver: {{ include "zvolt.driver" $ }}
deletionPolicy: {{ .deletionPolicy | default "Delete" }}
{{- end }}
{{- range .Values.groupSnapshotClasses }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
{{ include "zvolt.class-metadata" (dict "root" $ "class" . "annotation" "groupsnapshot.storage.kubernetes.io/is-default-class") }}
driver: {{ include "zvolt.driver" $ }}
deletionPolicy: {{ .deletionPolicy | default "Delete" }}
{{- end }}
{{- end }}
