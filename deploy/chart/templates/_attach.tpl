{{/* The attach mode (docs/direct-attach.md). `lookup` finds nothing where the chart is only rendered, so there `auto` is the mode
of releases that had no other, and nothing is checked. */}}

{{/* direct, switching or attacher. The cluster is read once, so that all templates agree. */}}
{{- define "zvolt.attach-mode" -}}
{{- if not (hasKey . "attachMode") }}
{{- /* Values that an upgrade reuses may be older than `attach`. */}}
{{- $mode := dig "mode" "auto" (.Values.attach | default dict) }}
{{- include "zvolt.read-cluster" . }}
{{- if eq $mode "auto" }}
{{- $mode = .cluster.mode | default (ternary "direct" "attacher" (and .cluster.isReal .Release.IsInstall)) }}
{{- end }}
{{- if .cluster.isReal }}
{{- include "zvolt.check-mode" (dict "root" . "wanted" $mode) }}
{{- end }}
{{- $_ := set . "attachMode" $mode }}
{{- end }}
{{- .attachMode }}
{{- end }}

{{/* Not empty in the modes in which the controller admits nodes by itself. */}}
{{- define "zvolt.has-direct-attach" -}}
{{- if ne (include "zvolt.attach-mode" .) "attacher" }}yes{{ end }}
{{- end }}

{{/* Not empty if dead mounts heal and dead nodes lose their volumes. That deletes pods, so an upgrade never turns it on by itself. */}}
{{- define "zvolt.is-unattended" -}}
{{- $isDirect := include "zvolt.has-direct-attach" . }}
{{- $wanted := toString .Values.unattended }}
{{- $wasOn := dig "metadata" "annotations" (printf "%s/unattended" (include "zvolt.driver" .)) "" .cluster.controller }}
{{- $isNew := and .cluster.isReal .Release.IsInstall (not .cluster.controller) (ne (include "zvolt.before-uninstall" (list . "unattended")) "false") }}
{{- if and (eq $wanted "true") (not $isDirect) }}
{{- fail "unattended needs direct attach, but the mode is attacher. Set it to auto, or change the mode: docs/direct-attach.md" }}
{{- else if and $isDirect (ne $wanted "false") (or (eq $wanted "true") $wasOn $isNew) }}yes{{ end }}
{{- end }}

{{/* What the last installation had chosen; empty if that is not known. It takes a list of the root and the name of a choice. */}}
{{- define "zvolt.before-uninstall" -}}
{{- $kept := lookup "v1" "ConfigMap" (first .).Release.Namespace "zvolt-channel" }}
{{- dig "metadata" "annotations" (printf "%s/%s" (include "zvolt.driver" .) (last .)) "" $kept }}
{{- end }}

{{/* The seconds after which the pods of a dead node are failed over; empty if they are not. */}}
{{- define "zvolt.failover-after" -}}
{{- $seconds := dig "failoverAfterSeconds" "auto" (.Values.attach | default dict) }}
{{- if eq (toString $seconds) "auto" }}
{{- $seconds = empty (include "zvolt.is-unattended" .) | ternary 0 300 }}
{{- end }}
{{- with int $seconds }}
{{- if not (include "zvolt.has-direct-attach" $) }}
{{- fail "attach.failoverAfterSeconds needs direct attach, but the mode is attacher. Set it to 0, or change the mode: docs/direct-attach.md" }}
{{- else if lt . 30 }}
{{- fail "attach.failoverAfterSeconds must be 0, or at least 30: in less time a node that lives can look dead" }}
{{- end }}
{{- . }}
{{- end }}
{{- end }}

{{/* Renders nothing, and sets `.cluster`: the driver's CSIDriver, Deployment, VolumeAttachments and admissions, and the mode that they show.
That is empty if there is no installation, and none has left a volume attached. */}}
{{- define "zvolt.read-cluster" -}}
{{- if not (hasKey . "cluster") }}
{{- $name := include "zvolt.driver" . }}
{{- $driver := lookup "storage.k8s.io/v1" "CSIDriver" "" $name }}
{{- $controller := lookup "apps/v1" "Deployment" .Release.Namespace "zvolt-controller" }}
{{- $attachments := dict }}
{{- $isAnyAttached := false }}
{{- range (lookup "storage.k8s.io/v1" "VolumeAttachment" "" "").items }}
{{- if eq .spec.attacher $name }}
{{- $isAttached := and (dig "status" "attached" false .) (not .metadata.deletionTimestamp) }}
{{- $context := dig "status" "attachmentMetadata" dict . }}
{{- $_ := set $attachments .metadata.name (dict "isAttached" $isAttached "context" $context) }}
{{- $isAnyAttached = or $isAnyAttached $isAttached }}
{{- end }}
{{- end }}
{{- $direct := list }}
{{- $others := list }}
{{- $sharesOfNodes := list }}
{{- /* A lookup of a kind that is not defined fails. */}}
{{- if lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" (printf "volumes.%s" $name) }}
{{- range $volume := (lookup (printf "%s/v1alpha1" $name) "Volume" .Release.Namespace "").items }}
{{- if eq (join "," $volume.spec.nfsExportCIDRs) "0.0.0.0/32,::/128" }}
{{- $sharesOfNodes = append $sharesOfNodes $volume.metadata }}
{{- end }}
{{- range dig "status" "mappedInitiators" list $volume }}
{{- $admission := dict "handle" $volume.spec.volumeID "node" .nodeName "name" (printf "%s on %s" $volume.metadata.name .nodeName) }}
{{- if .direct }}
{{- $_ := set $admission "placement" dict }}
{{- $initiator := .initiatorID }}
{{- range $volume.status.placements }}
{{- if eq .initiatorID $initiator }}
{{- $_ := set $admission "placement" . }}
{{- end }}
{{- end }}
{{- $direct = append $direct (set $admission "ending" .direct.ending) }}
{{- else }}
{{- $others = append $others $admission }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $recorded := dig "metadata" "annotations" (printf "%s/attach-mode" $name) "" $controller }}
{{- $mode := "" }}
{{- if $driver }}
{{- $mode = not $driver.spec.attachRequired | ternary "direct" (empty $recorded | ternary "attacher" "switching") }}
{{- else if $controller }}
{{- $mode = $recorded | default "attacher" }}
{{- else if $direct }}
{{- /* After an uninstall. `switching` serves admissions of both kinds. */}}
{{- $mode = or $isAnyAttached (not (empty $others)) | ternary "switching" "direct" }}
{{- else if or $attachments $others }}
{{- $mode = "attacher" }}
{{- end }}
{{- $isReal := not (empty (lookup "v1" "Namespace" "" "kube-system")) }}
{{- $_ := set . "cluster" (dict "isReal" $isReal "mode" $mode "driver" $driver "controller" $controller "attachments" $attachments "direct" $direct "others" $others "sharesOfNodes" $sharesOfNodes) }}
{{- end }}
{{- end }}

{{/* Renders nothing, and fails with the next step if the cluster cannot safely go to the mode `wanted` now. The request to delete
the CSIDriver comes last, so that nobody deletes it for an upgrade that is then refused. */}}
{{- define "zvolt.check-mode" -}}
{{- $cluster := .root.cluster }}
{{- $isDirect := and $cluster.driver (not $cluster.driver.spec.attachRequired) }}
{{- $delete := printf "kubectl delete csidriver %s" (include "zvolt.driver" .root) }}
{{- $problem := "" }}
{{- if and (eq .wanted "direct") (not $isDirect) }}
{{- $problem = include "zvolt.obstacle-to-direct" .root }}
{{- else if and (eq .wanted "attacher") $isDirect (or $cluster.direct $cluster.others) }}
{{- $problem = printf "Volumes are in use, and Kubernetes has no VolumeAttachments for them. Run `%s`, and set attach.mode=switching first." $delete }}
{{- else if and (eq .wanted "attacher") (or (ne $cluster.mode "attacher") (and (not $cluster.driver) $cluster.direct)) }}
{{- /* After a rollback from direct, only the CSIDriver shows that mode, and once it is deleted, only the admissions. */}}
{{- $problem = include "zvolt.obstacle-to-attacher" .root }}
{{- end }}
{{- if and (not $problem) $cluster.driver (ne $isDirect (eq .wanted "direct")) }}
{{- $problem = printf "All else is ready, but attachRequired of the CSIDriver is immutable. Run `%s`, and then this command again." $delete }}
{{- end }}
{{- if $problem }}
{{- fail (printf "attach.mode cannot change from %s to %s yet. %s See docs/direct-attach.md." ($cluster.mode | default "none") .wanted $problem) }}
{{- end }}
{{- end }}

{{/* Without attachRequired, Kubernetes detaches every volume. That fences a running pod, unless its admission is adopted and the
controller that gets the call knows what that means. An agent of an older release undoes an adoption with each write of a status. */}}
{{- define "zvolt.obstacle-to-direct" -}}
{{- $old := list }}
{{- $oldAgents := list }}
{{- $pods := (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- $mark := printf "%s/keeps-direct-admissions" (include "zvolt.driver" .) }}
{{- range $pods }}
{{- $isAgent := eq (.spec.serviceAccountName | default "") "zvolt-agent" }}
{{- $hasEnded := has .status.phase (list "Succeeded" "Failed") }}
{{- if and $isAgent (not $hasEnded) (not (dig "metadata" "annotations" $mark "" .)) }}
{{- $oldAgents = append $oldAgents (dict "name" .metadata.name) }}
{{- end }}
{{- end }}
{{- if eq .cluster.mode "switching" }}
{{- $options := dict "zvolt-controller" "--direct-attach=" "zvolt-node" "--channel=" }}
{{- range $pods }}
{{- $option := get $options (.spec.serviceAccountName | default "") }}
{{- /* The driver's pod on a dead node is terminating for ever, and fences nobody. */}}
{{- $isLeaving := and (eq $option "--channel=") .metadata.deletionTimestamp }}
{{- if and $option (eq .status.phase "Running") (not $isLeaving) (not (contains $option (toJson .spec.containers))) }}
{{- $old = append $old (dict "name" .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- if $oldAgents -}}
These agents are of an older release: {{ include "zvolt.some-names" $oldAgents }}. Upgrade without a change of the mode first, and wait until they are replaced.
{{- else if and (eq .cluster.mode "attacher") (or .cluster.attachments .cluster.direct .cluster.others) -}}
Volumes are attached, and their pods would lose them. Set attach.mode=switching first.
{{- else if $old -}}
These pods still run without direct attach: {{ include "zvolt.some-names" $old }}. Wait until they are replaced.
{{- else if .cluster.others -}}
These admissions are not adopted: {{ include "zvolt.some-names" .cluster.others }}. Wait for a minute or two. If they stay, see in the log of the driver on that node whether it reaches the Service zvolt-channel.
{{- end }}
{{- end }}

{{/* Without direct attach, an admission ends only by its VolumeAttachment, and only volumesInUse makes that wait for the unmount.
A kubelet that starts reports a mounted volume up to its unmount only if volumesAttached has it by then. A VolumeAttachment
keeps its first publish context when its node is admitted anew, and without the channel a node has no other. */}}
{{- define "zvolt.obstacle-to-attacher" -}}
{{- $driver := include "zvolt.driver" . }}
{{- $statuses := dict }}
{{- range (lookup "v1" "Node" "" "").items }}
{{- $_ := set $statuses .metadata.name .status }}
{{- end }}
{{- $ending := list }}
{{- $unattached := list }}
{{- $outdated := list }}
{{- $unreported := list }}
{{- range .cluster.direct }}
{{- $status := get $statuses .node | default dict }}
{{- $volume := printf "kubernetes.io/csi/%s^%s" $driver .handle }}
{{- $name := printf "csi-%s" (printf "%s%s%s" .handle $driver .node | sha256sum) }}
{{- $attachment := get $.cluster.attachments $name | default dict }}
{{- $context := $attachment.context | default dict }}
{{- /* A node that uses a zvol of its own pools has no placement, and one of an older release may have no UUID. */}}
{{- $expected := hasKey $context "nfsPath" | ternary .placement.targetNQN .placement.deviceUUID | default "" }}
{{- $isCurrent := or (not $expected) (eq $expected ($context.nfsPath | default $context.namespaceUUID | default "")) }}
{{- if .ending }}
{{- $ending = append $ending . }}
{{- else if not (and $attachment.isAttached (contains (quote $volume) (toJson $status.volumesAttached))) }}
{{- $unattached = append $unattached . }}
{{- else if not $isCurrent }}
{{- $outdated = append $outdated . }}
{{- else if not (has $volume ($status.volumesInUse | default list)) }}
{{- $unreported = append $unreported (dict "name" .node) }}
{{- end }}
{{- end }}
{{- if and $unattached (not .cluster.driver) -}}
Kubernetes has not attached these volumes: {{ include "zvolt.some-names" $unattached }}. Set attach.mode=switching first.
{{- else if $unattached -}}
Kubernetes has not attached these volumes: {{ include "zvolt.some-names" $unattached }}. That takes up to four minutes. Restart no kubelet before it is done.
{{- else if $outdated -}}
The VolumeAttachments of these volumes are of an earlier admission, with which no pod could start: {{ include "zvolt.some-names" $outdated }}. Stop their pods on that node until the VolumeAttachment is gone.
{{- else if $unreported -}}
These nodes do not report all their volumes in volumesInUse, so Kubernetes would detach them before the unmount: {{ include "zvolt.some-names" (uniq $unreported) }}. Restart kubelet on each of them, and on every other node that had a volume in the mode direct.
{{- else if $ending -}}
These admissions are ending: {{ include "zvolt.some-names" $ending }}. Wait until their nodes have released them.
{{- end }}
{{- end }}

{{/* The names of the first ten items of a list, for a message. */}}
{{- define "zvolt.some-names" -}}
{{- range $index, $item := slice . 0 (min 10 (len .)) }}{{ if $index }}, {{ end }}{{ $item.name }}{{ end }}
{{- if gt (len .) 10 }} and {{ sub (len .) 10 }} more{{ end }}
{{- end }}

{{/* The volumeBindingMode of a class. It is immutable, so a class that exists keeps its own. Without a cluster to ask, any class
may exist, with the default of earlier releases. */}}
{{- define "zvolt.binding-mode" -}}
{{- $values := .root.Values }}
{{- $existing := (lookup "storage.k8s.io/v1" "StorageClass" "" .class.name).volumeBindingMode }}
{{- $isDirect := eq (include "zvolt.attach-mode" .root) "direct" }}
{{- $hasTopology := or $values.node.networkDomains (has "--topology" $values.controller.extraArgs) }}
{{- /* The class of `pool` does not follow the attach mode, which rendered manifests could then not change. */}}
{{- $mayBindAtOnce := or (hasKey .class "isOfPool") (and $isDirect .root.cluster.isReal) }}
{{- $default := and $mayBindAtOnce (not $hasTopology) | ternary "Immediate" "WaitForFirstConsumer" }}
{{- $mode := .class.volumeBindingMode | default $existing | default $default }}
{{- if and $existing (ne $mode $existing) }}
{{- fail (printf "storageClasses: %s has the volumeBindingMode %s, which is immutable. To change it, run `kubectl delete storageclass %[1]s` first; its volumes stay." .class.name $existing) }}
{{- end }}
{{- $mode }}
{{- end }}
