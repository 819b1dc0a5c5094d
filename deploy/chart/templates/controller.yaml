{{- $hasChannel := include "zvolt.has-channel" . -}}
{{- $isDirect := include "zvolt.has-direct-attach" . -}}
{{- $hasChangedBlocks := include "zvolt.has-changed-blocks" . -}}
{{- $nodes := include "zvolt.controller-nodes" . | fromJson -}}
{{- $replicas := eq (int $nodes.usually) 1 | ternary 1 2 -}}
{{- if ne (toString .Values.controller.replicas) "auto" -}}
{{- $replicas = int .Values.controller.replicas -}}
{{- if not $nodes.usually -}}
{{- /* The nodes are not known, but whoever asks for several replicas has two. */ -}}
{{- $nodes = dict "usually" (min 2 $replicas) "now" (min 2 $replicas) -}}
{{- end -}}
{{- end -}}
{{- $modes := dict -}}
{{- if $isDirect -}}
{{- $_ := set $modes (printf "%s/attach-mode" (include "zvolt.driver" .)) (include "zvolt.attach-mode" .) -}}
{{- end -}}
{{- if include "zvolt.is-unattended" . -}}
{{- $_ := set $modes (printf "%s/unattended" (include "zvolt.driver" .)) "true" -}}
{{- end -}}
{{- if include "zvolt.has-tickets" . -}}
{{- $_ := set $modes (printf "%s/access-mode" (include "zvolt.driver" .)) (include "zvolt.access-mode" .) -}}
{{- end -}}
{{- $apis := dict -}}
{{- if include "zvolt.has-kubernetes" (dict "root" . "version" "1.34") -}}
{{- $_ := set $apis (printf "%s/attributes-classes" (include "zvolt.driver" .)) "true" -}}
{{- end -}}
{{- if .Capabilities.APIVersions.Has "groupsnapshot.storage.k8s.io/v1" -}}
{{- $_ := set $apis (printf "%s/group-snapshots" (include "zvolt.driver" .)) "true" -}}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: zvolt-controller
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "zvolt.labels" . | nindent 4 }}
    app.kubernetes.io/component: controller
  {{- with $modes }}
  # The next upgrade reads this, also while the CSIDriver is deleted.
  annotations: {{ toJson . }}
  {{- end }}
spec:
  replicas: {{ $replicas }}
  # Helm gives up at this deadline, whatever its --timeout. Slow pulls can take longer than the default of ten minutes.
  progressDeadlineSeconds: 1800
  {{- with int (include "zvolt.min-ready-seconds" $) }}
  minReadySeconds: {{ . }}
  {{- end }}
  selector:
    matchLabels: {{- include "zvolt.selector" (dict "root" . "component" "controller") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "zvolt.selector" (dict "root" . "component" "controller") | nindent 8 }}
      {{- with $apis }}
      # The sidecars look for these APIs only when they start. This restarts them once the cluster has one.
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      serviceAccountName: zvolt-controller
      priorityClassName: system-cluster-critical
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      # All containers run as one user, because only the owner of the driver's socket may connect to it.
      securityContext:
        runAsNonRoot: true
        {{- if not (include "zvolt.is-openshift" .) }}
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        {{- end }}
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 30
      {{- with .Values.controller.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      tolerations: {{ include "zvolt.controller-tolerations" . }}
      affinity: {{- include "zvolt.controller-affinity" . | nindent 8 }}
      {{- /* Only with the cluster at hand, and only for a node affinity, can the chart count the nodes that a required term leaves. */}}
      {{- $hasNodes := and (le $replicas (int $nodes.now)) (not (contains "requiredDuringScheduling" (toJson .Values.controller.affinity))) }}
      # With DoNotSchedule, the replica of a drained node does not join the other one. That needs a node for each, or no rollout ends.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: {{ $hasNodes | ternary "DoNotSchedule" "ScheduleAnyway" }}
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {{- include "zvolt.selector" (dict "root" . "component" "controller") | nindent 14 }}
      containers:
        - name: zvolt
          image: {{ include "zvolt.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - controller
            - --namespace={{ .Release.Namespace }}
            - --endpoint=unix:///csi/csi.sock
            - --healthz=:9808
            {{- if $isDirect }}
            - --direct-attach=:9813
            {{- else if $hasChannel }}
            - --channel=:9813
            {{- end }}
            {{- if include "zvolt.is-unattended" . }}
            - --fence-ending-after=360
            {{- if eq (toString (dig "failoverAfterSeconds" "auto" (.Values.attach | default dict))) "auto" }}
            - --failover-only-evicted
            {{- end }}
            - --heal
            {{- if hasKey (.Values.healing | default dict) "owners" }}
            - --heal-owners={{ join "," .Values.healing.owners }}
            {{- end }}
            {{- end }}
            {{- with include "zvolt.failover-after" . }}
            - --failover-after={{ . }}
            {{- end }}
            {{- if .Values.node.networkDomains }}
            - --topology
            {{- end }}
            {{- if .Values.node.connectAhead }}
            - --portals-config-map=zvolt-portals
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - --metrics=:{{ .Values.metrics.ports.controller }}
            {{- end }}
            {{- range .Values.controller.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env: {{- include "zvolt.log" . | nindent 12 }}
            {{- if include "zvolt.has-guards" . }}
            - {name: ZVOLT_GUARD_TEMPLATE, value: zvolt-guard}
            {{- end }}
            {{- if $hasChangedBlocks }}
            - {name: ZVOLT_CHANGED_BLOCKS, value: "true"}
            {{- end }}
          livenessProbe:
            httpGet: {path: /healthz, port: 9808}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /healthz, port: 9808}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
          {{- if $hasChannel }}
          # A rolling update then ends no replica before its successor serves the nodes.
          startupProbe: {tcpSocket: {port: channel}, periodSeconds: 2, failureThreshold: 150}
          {{- end }}
          {{- if or $hasChannel .Values.metrics.enabled }}
          ports:
            {{- if $hasChannel }}
            - {name: channel, containerPort: 9813}
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - {name: metrics, containerPort: {{ .Values.metrics.ports.controller }}}
            {{- end }}
          {{- end }}
          resources: {{ toJson .Values.controller.resources }}
          securityContext: {{- include "zvolt.confined" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- $calls := list "--csi-address=/csi/csi.sock" (printf "--timeout=%ds" (int .Values.controller.timeout)) "--leader-election" (printf "--leader-election-namespace=%s" .Release.Namespace) }}
        {{- /* Values that an upgrade reuses may be older than these. */}}
        {{- $calls = append $calls (printf "--kube-api-qps=%d" (int (.Values.sidecars.kubeApiQps | default 50))) }}
        {{- $calls = append $calls (printf "--kube-api-burst=%d" (int (.Values.sidecars.kubeApiBurst | default 100))) }}
        - name: csi-provisioner
          {{- include "zvolt.sidecar" (dict "root" . "name" "csi-provisioner" "tag" .Values.sidecars.tags.provisioner) | nindent 10 }}
          # Topology and VolumeAttributesClass need no option: the sidecar uses them if the driver has the capability.
          args:
            {{- toYaml $calls | nindent 12 }}
            - --http-endpoint=:8081
            - --extra-create-metadata
            - --default-fstype={{ .Values.controller.defaultFsType }}
            {{- if .Values.node.networkDomains }}
            # A volume is reached from one domain. If the domain of the chosen node has no space, another node is chosen.
            - --strict-topology
            - --enable-capacity
            # Two levels above the pod is the Deployment: the capacity objects are deleted with it.
            - --capacity-ownerref-level=2
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- end }}
          {{- include "zvolt.sidecar-probes" 8081 | nindent 10 }}
          securityContext: {{- include "zvolt.confined" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- if include "zvolt.has-attacher" . }}
        - name: csi-attacher
          {{- include "zvolt.sidecar" (dict "root" . "name" "csi-attacher" "tag" .Values.sidecars.tags.attacher) | nindent 10 }}
          args:
            {{- toYaml $calls | nindent 12 }}
            - --http-endpoint=:8082
          {{- include "zvolt.sidecar-probes" 8082 | nindent 10 }}
          securityContext: {{- include "zvolt.confined" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
        - name: csi-resizer
          {{- include "zvolt.sidecar" (dict "root" . "name" "csi-resizer" "tag" .Values.sidecars.tags.resizer) | nindent 10 }}
          args:
            {{- toYaml $calls | nindent 12 }}
            - --http-endpoint=:8083
            # Volumes can grow while they are in use, so the sidecar need not watch all pods of the cluster.
            - --handle-volume-inuse-error=false
          {{- include "zvolt.sidecar-probes" 8083 | nindent 10 }}
          securityContext: {{- include "zvolt.confined" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- if include "zvolt.has-snapshots" . }}
        - name: csi-snapshotter
          {{- include "zvolt.sidecar" (dict "root" . "name" "csi-snapshotter" "tag" .Values.sidecars.tags.snapshotter) | nindent 10 }}
          args:
            {{- toYaml $calls | nindent 12 }}
            - --http-endpoint=:8084
            - --extra-create-metadata
          {{- include "zvolt.sidecar-probes" 8084 | nindent 10 }}
          securityContext: {{- include "zvolt.confined" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
        {{- if $hasChangedBlocks }}
        - name: csi-snapshot-metadata
          {{- $tag := .Values.sidecars.tags.snapshotMetadata | default "v1.1.0" }}
          {{- include "zvolt.sidecar" (dict "root" . "name" "csi-snapshot-metadata" "tag" $tag) | nindent 10 }}
          # This sidecar has no leader: every replica answers.
          args:
            - --csi-address=/csi/csi.sock
            - --port=50051
            - --tls-cert=/tls/tls.crt
            - --tls-key=/tls/tls.key
            - --audience={{ include "zvolt.driver" . }}/changed-blocks
            - --http-endpoint=:8085
            # To list the allocated blocks, the storage host reads them all. The default of ten minutes is too short for that.
            - --max-streaming-duration-min=240
          ports: [{name: changed-blocks, containerPort: 50051}]
          readinessProbe: {httpGet: {path: /health, port: 8085}, periodSeconds: 5, timeoutSeconds: 5}
          securityContext: {{- include "zvolt.confined" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: tls, mountPath: /tls, readOnly: true}
        {{- end }}
      volumes:
        - name: socket
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        {{- if $hasChangedBlocks }}
        - name: tls
          secret: {secretName: {{ (.Values.changedBlocks.tls | default dict).secret | default "zvolt-snapshot-metadata" | quote }}}
        {{- end }}
{{- /* On a single node, the successor of one replica would stay Pending, and the budget would keep the other from leaving. */}}
{{- if gt (int $nodes.usually) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: zvolt-controller
  namespace: {{ .Release.Namespace }}
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # A replica still serves the nodes while one of its sidecars restarts. So it may leave only if another one is ready.
  unhealthyPodEvictionPolicy: {{ gt $replicas 1 | ternary "IfHealthyBudget" "AlwaysAllow" }}
  selector:
    matchLabels: {{- include "zvolt.selector" (dict "root" . "component" "controller") | nindent 6 }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: zvolt-controller
  namespace: {{ .Release.Namespace }}
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "zvolt.selector" (dict "root" . "component" "controller") | nindent 6 }}
  policyTypes: [Ingress, Egress]
  # Without a rule, nothing gets in. The probes of kubelet come from the pod's own node, whose traffic no policy blocks.
  {{- if or $hasChannel $hasChangedBlocks .Values.metrics.enabled }}
  ingress:
    {{- if $hasChangedBlocks }}
    # Backup tools can run in any namespace. Their tokens say who they are.
    - ports: [{port: 50051, protocol: TCP}]
    {{- end }}
    {{- if $hasChannel }}
    # From anywhere: the nodes use the network of their hosts, which no selector of pods matches. Their tokens say who they are.
    - ports: [{port: channel, protocol: TCP}]
    {{- end }}
    {{- if .Values.metrics.enabled }}
    - ports: [{port: metrics, protocol: TCP}]
    {{- end }}
  {{- end }}
  egress:
    - ports:
        {{- range .Values.networkPolicy.apiServerPorts }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
      {{- with .Values.networkPolicy.apiServerCIDRs }}
      to:
        {{- range . }}
        - ipBlock: {cidr: {{ . | quote }}}
        {{- end }}
      {{- end }}
    {{- if $hasChangedBlocks }}
    # The agents, which list changed blocks.
    - ports: [{port: {{ include "zvolt.changed-blocks-port" . }}, protocol: TCP}]
    {{- end }}
    {{- with .Values.spans.collector }}
    # The collector of spans, and the DNS query for its name.
    - ports:
        - {port: {{ regexFind "[0-9]+$" . }}, protocol: TCP}
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        {{- if include "zvolt.is-openshift" $ }}
        # A policy applies to the port of the pod behind a Service, and OpenShift's DNS pods listen on this one.
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
        {{- end }}
    {{- end }}
{{- end }}
