{{- include "zvolt.check-domains" . }}
{{- /* Values that an upgrade reuses may be older than these. */}}
{{- $keys := .Values.encryption | default dict }}
{{- $openbao := $keys.openbao | default dict }}
{{- $nodes := .Values.authentication | default dict }}
{{- $healthPort := include "zvolt.agent-health-port" . }}
{{- range $set := .Values.agent.sets }}
{{- $libraries := include "zvolt.zfs-libraries" $set | fromJsonArray }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: zvolt-agent-{{ $set.name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "zvolt.labels" $ | nindent 4 }}
    app.kubernetes.io/component: agent
spec:
  selector:
    matchLabels:
      {{- include "zvolt.selector" (dict "root" $ "component" "agent") | nindent 6 }}
      zfs.csi.randomvariable.co.uk/set: {{ $set.name }}
  # The kernel serves the exports, so I/O goes on while an agent is replaced.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
  {{- with int (include "zvolt.min-ready-seconds" $) }}
  minReadySeconds: {{ . }}
  {{- end }}
  template:
    metadata:
      labels:
        {{- include "zvolt.selector" (dict "root" $ "component" "agent") | nindent 8 }}
        zfs.csi.randomvariable.co.uk/set: {{ $set.name }}
      # By this, a later upgrade tells the pod from those of releases that erase `direct` in a Volume's admissions.
      annotations:
        zfs.csi.randomvariable.co.uk/keeps-direct-admissions: "true"
    spec:
      serviceAccountName: zvolt-agent
      priorityClassName: system-node-critical
      # The portals are addresses of the host, and the kernel's uevents arrive in its network namespace.
      hostNetwork: true
      # The agent looks in the host's /proc for processes that have a zvol open. In a PID namespace of its own it would find
      # none, and admit a second writer.
      hostPID: true
      {{- if or $.Values.spans.collector $openbao.address }}
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with $.Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      terminationGracePeriodSeconds: 30
      nodeSelector: {{ toJson $set.nodeSelector }}
      {{- with $.Values.agent.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      containers:
        - name: zvolt
          image: {{ include "zvolt.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - agent
            - --namespace={{ $.Release.Namespace }}
            # The socket is on the host: a second agent finds it in use, and exits. `zvolt trace` connects to it.
            - --endpoint=unix:///run/zvolt/agent.sock
            {{- range $set.portals }}
            - --portal={{ . }}
            {{- else }}
            - --portal={{ eq $.Values.agent.addressFamily "IPv6" | ternary "[$(HOST_ADDRESS)]" "$(HOST_ADDRESS)" }}:{{ $.Values.agent.portalPort }}
            {{- end }}
            {{- range $set.poolAddresses }}
            - --pool-address={{ . }}
            {{- end }}
            {{- if $set.multipath }}
            - --multipath
            {{- end }}
            {{- if $set.takeOver }}
            - --take-over
            {{- end }}
            {{- if $set.reserveDisks }}
            - --reserve-disks
            {{- end }}
            {{- with $.Values.agent.overcommitLimit }}
            - --overcommit-limit={{ . }}
            {{- end }}
            {{- with $set.networkDomain }}
            - --network-domain={{ . }}
            {{- end }}
            {{- with $openbao }}
            {{- if .address }}
            - --openbao={{ .address }}
            - --openbao-role={{ .role }}
            - --openbao-login={{ .login }}
            - --openbao-transit={{ .transit }}
            - --openbao-kv={{ .kv }}
            {{- if .namespace }}
            - --openbao-namespace={{ .namespace }}
            {{- end }}
            {{- if .caConfigMap }}
            - --openbao-ca=/etc/zvolt/openbao/ca.crt
            {{- end }}
            {{- end }}
            {{- end }}
            {{- if $keys.keySecret }}
            - --key-files=/etc/zvolt/keys
            {{- end }}
            {{- if include "zvolt.has-tickets" $ }}
            {{- include "zvolt.access-options" $ | nindent 12 }}
            {{- end }}
            {{- if $nodes.secret }}
            - --node-secrets=/etc/zvolt/node-secrets
            {{- end }}
            {{- if or $nodes.secret (include "zvolt.has-tickets" $) }}
            {{- with $nodes.tlsPort }}
            - --tls-port={{ . }}
            {{- end }}
            {{- end }}
            {{- if or (include "zvolt.failover-after" $) (include "zvolt.is-unattended" $) }}
            - --report-connections
            {{- end }}
            {{- if $.Values.metrics.enabled }}
            - --metrics=:{{ $.Values.metrics.ports.agent }}
            {{- end }}
            {{- range $.Values.agent.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            {{- include "zvolt.own-node" $ | nindent 12 }}
            {{- if not $set.portals }}
            - {name: HOST_ADDRESS, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            {{- end }}
            {{- if $libraries }}
            - {name: LD_LIBRARY_PATH, value: /run/zfs-libraries}
            {{- end }}
            {{- with $healthPort }}
            # This is a variable and not an option, because the agent of an older image would exit on an unknown option.
            - {name: ZVOLT_HEALTHZ, value: "127.0.0.1:{{ . }}"}
            {{- end }}
            {{- with $.Values.pool }}
            - {name: ZVOLT_PREPARE_POOL, value: {{ quote . }}}
            {{- end }}
            {{- with include "zvolt.copy-variables" $ }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- if include "zvolt.has-changed-blocks" $ }}
            - {name: ZVOLT_CHANGED_BLOCKS, value: "true"}
            # The portals may be on a storage network that the controller cannot reach.
            - {name: ZVOLT_CHANGED_BLOCKS_ADDRESS, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: ZVOLT_CHANGED_BLOCKS_PORT, value: "{{ include "zvolt.changed-blocks-port" $ }}"}
            {{- end }}
            {{- include "zvolt.log" $ | nindent 12 }}
          {{- with $healthPort }}
          # An upgrade goes on to the next host only when this one has restored its exports. No traffic depends on this probe. There
          # is no liveness probe, because a restart would not help an agent that waits for a pool.
          readinessProbe:
            httpGet: {host: 127.0.0.1, path: /readyz, port: {{ . }}}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
          {{- end }}
          {{- if $.Values.metrics.enabled }}
          ports: [{name: metrics, containerPort: {{ $.Values.metrics.ports.agent }}}]
          {{- end }}
          resources: {{ toJson $.Values.agent.resources }}
          securityContext:
            privileged: true
            readOnlyRootFilesystem: true
            runAsUser: 0
          volumeMounts:
            - {name: dev, mountPath: /dev}
            - {name: config, mountPath: /sys/kernel/config}
            # The kernel's NFS server, and what it serves, stay mounted on the host when this container ends.
            - {name: socket, mountPath: /run/zvolt, mountPropagation: Bidirectional}
            - {name: state, mountPath: /var/lib/zvolt}
            {{- if $set.poolAddresses }}
            # The kernel reads the host ID where the process that imports a pool has it.
            - {name: host-id, mountPath: /etc/hostid, readOnly: true}
            {{- end }}
            {{- if $openbao.caConfigMap }}
            - {name: openbao-ca, mountPath: /etc/zvolt/openbao, readOnly: true}
            {{- end }}
            {{- if $keys.keySecret }}
            - {name: keys, mountPath: /etc/zvolt/keys, readOnly: true}
            {{- end }}
            {{- if $nodes.secret }}
            - {name: node-secrets, mountPath: /etc/zvolt/node-secrets, readOnly: true}
            {{- end }}
            {{- range $number, $library := $libraries }}
            - {name: zfs-library-{{ $number }}, mountPath: /run/zfs-libraries/{{ $library }}, readOnly: true}
            {{- end }}
      volumes:
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        - {name: config, hostPath: {path: /sys/kernel/config, type: Directory}}
        - {name: socket, hostPath: {path: /run/zvolt, type: DirectoryOrCreate}}
        - {name: state, hostPath: {path: /var/lib/zvolt, type: DirectoryOrCreate}}
        {{- if $set.poolAddresses }}
        - {name: host-id, hostPath: {path: /etc/hostid, type: File}}
        {{- end }}
        {{- with $openbao.caConfigMap }}
        - {name: openbao-ca, configMap: {name: {{ . }}}}
        {{- end }}
        {{- with $keys.keySecret }}
        - {name: keys, secret: {secretName: {{ . }}, defaultMode: 0400}}
        {{- end }}
        {{- with $nodes.secret }}
        - {name: node-secrets, secret: {secretName: {{ . }}, defaultMode: 0400}}
        {{- end }}
        {{- range $number, $library := $libraries }}
        - {name: zfs-library-{{ $number }}, hostPath: {path: {{ $.Values.agent.libraryDir | default "/usr/lib/x86_64-linux-gnu" }}/{{ $library }}, type: File}}
        {{- end }}
{{- end }}
