{{/* The access mode (docs/access.md): none, open, closed or tls. Where the chart is only rendered, `auto` is `none`, which is the
mode of releases that had no other. */}}
{{- define "zvolt.access-mode" -}}
{{- if not (hasKey . "accessMode") }}
{{- /* This sets `.cluster`. */}}
{{- $_ := include "zvolt.attach-mode" . }}
{{- $current := include "zvolt.current-access-mode" . }}
{{- /* Values that an upgrade reuses may be older than `access`. */}}
{{- $mode := dig "mode" "auto" (.Values.access | default dict) }}
{{- if eq $mode "auto" }}
{{- $isNew := and .cluster.isReal .Release.IsInstall (not .cluster.mode) }}
{{- $mode = and $isNew (ne $current "tls") | ternary "closed" $current }}
{{- else if and (eq $mode "none") (or .cluster.direct .cluster.others) (or (has $current (list "closed" "tls")) (include "zvolt.has-keys-in-use" .)) }}
{{- fail (printf "access.mode cannot change from %s to none while volumes are in use, because their nodes connect with keys. Set access.mode=open first, and wait until every StorageNode shows that mode and no gap." $current) }}
{{- else if and (eq $mode "none") (ne $current "none") .cluster.sharesOfNodes }}
{{- fail (printf "access.mode cannot be none, because these volumes have no nfsExportCIDRs and need the addresses that nodes report: %s. Use access.mode=open, or set spec.nfsExportCIDRs in each Volume." (include "zvolt.some-names" .cluster.sharesOfNodes)) }}
{{- end }}
{{- $_ := set . "accessMode" $mode }}
{{- end }}
{{- .accessMode }}
{{- end }}

{{/* Not empty if a storage host reports that it is closed, or that nodes have not switched away from their keys yet. */}}
{{- define "zvolt.has-keys-in-use" -}}
{{- range (lookup (printf "%s/v1alpha1" (include "zvolt.driver" .)) "StorageNode" .Release.Namespace "").items }}
{{- $access := dig "status" "access" dict . }}
{{- if or (ne ($access.mode | default "open") "open") $access.gaps }}yes{{ end }}
{{- end }}
{{- end }}

{{/* The mode that the cluster has. After an uninstall, it is the highest one that a storage host has reported. */}}
{{- define "zvolt.current-access-mode" -}}
{{- $name := include "zvolt.driver" . }}
{{- $mode := "none" }}
{{- if .cluster.controller }}
{{- $mode = dig "metadata" "annotations" (printf "%s/access-mode" $name) "none" .cluster.controller }}
{{- else if lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" (printf "storagenodes.%s" $name) }}
{{- $reported := list }}
{{- range (lookup (printf "%s/v1alpha1" $name) "StorageNode" .Release.Namespace "").items }}
{{- $reported = append $reported (dig "status" "access" "mode" "" .) }}
{{- end }}
{{- range list "open" "closed" "tls" }}
{{- $mode = has . $reported | ternary . $mode }}
{{- end }}
{{- end }}
{{- $mode }}
{{- end }}

{{/* Not empty if nodes get tickets from the controller, with which they ask the agents how to connect. */}}
{{- define "zvolt.has-tickets" -}}
{{- if ne (include "zvolt.access-mode" .) "none" }}yes{{ end }}
{{- end }}

{{/* Not empty if nodes need keys. */}}
{{- define "zvolt.is-closed" -}}
{{- if has (include "zvolt.access-mode" .) (list "closed" "tls") }}yes{{ end }}
{{- end }}

{{/* Not empty if nodes connect to the controller. */}}
{{- define "zvolt.has-channel" -}}
{{- or (include "zvolt.has-direct-attach" .) (include "zvolt.has-tickets" .) }}
{{- end }}

{{/* The agents' options for the access mode. Fails if one of their ports has another use. */}}
{{- define "zvolt.access-options" -}}
{{- $mode := include "zvolt.access-mode" . }}
{{- $access := .Values.access | default dict }}
{{- $port := int ($access.port | default 4419) }}
{{- $tlsPort := int ($access.tlsPort | default 4424) }}
{{- $ports := list $port (int .Values.agent.portalPort) }}
{{- range list $tlsPort (int (.Values.authentication | default dict).tlsPort) | compact }}
{{- $ports = concat $ports (list . (int (add1 .))) }}
{{- end }}
{{- if ne (len $ports) (len (uniq $ports)) }}
{{- fail (printf "access.port, agent.portalPort, access.tlsPort and authentication.tlsPort must differ, and each port for TLS also takes the next one. They are %v." $ports) }}
{{- end -}}
- --access={{ $mode }}
- --access-port={{ $port }}
- --access-tls-port={{ $tlsPort }}
{{- with $access.keyRotation }}
- {{ printf "--access-rotation=%s" . | quote }}
{{- end }}
{{- end }}

{{/* The parameters, as JSON, by which a class with `authentication` makes kubelet pass the Secret to nodes. A closed installation
needs none. But parameters are immutable, so a class that exists keeps its own. Without a cluster to ask, any class may exist. */}}
{{- define "zvolt.secret-parameters" -}}
{{- $root := .root }}
{{- $secret := ($root.Values.authentication | default dict).secret }}
{{- $isClosed := include "zvolt.is-closed" $root }}
{{- if not (or $secret (include "zvolt.has-tickets" $root)) }}
{{- fail (printf "storageClasses: %s has authentication, which needs authentication.secret, or access.mode closed or tls" .class.name) }}
{{- end }}
{{- $existing := lookup "storage.k8s.io/v1" "StorageClass" "" .class.name }}
{{- $named := dig "parameters" "csi.storage.k8s.io/node-stage-secret-name" "" $existing }}
{{- if and $existing $secret (ne $named ($secret | default "")) (or $named (not (include "zvolt.has-tickets" $root))) }}
{{- fail (printf "storageClasses: %s has to name the Secret %s, but its parameters are immutable. Run `kubectl delete storageclass %[1]s` first; its volumes stay." .class.name $secret) }}
{{- end }}
{{- $isNamed := true }}
{{- if include "zvolt.has-tickets" $root }}
{{- $isNamed = and $secret (not .class.omitSecret) (not (and $isClosed $root.cluster.isReal)) }}
{{- end }}
{{- $parameters := dict }}
{{- range list "node-stage" "node-publish" }}
{{- $name := printf "csi.storage.k8s.io/%s-secret-name" . }}
{{- $namespace := printf "csi.storage.k8s.io/%s-secret-namespace" . }}
{{- if $existing }}
{{- $parameters = merge $parameters (pick ($existing.parameters | default dict) $name $namespace) }}
{{- else if $isNamed }}
{{- $parameters = merge $parameters (dict $name $secret $namespace $root.Release.Namespace) }}
{{- end }}
{{- end }}
{{- toJson $parameters }}
{{- end }}
