{{- $kubelet := include "zvolt.kubelet-dir" . }}
{{- $plugin := printf "%s/plugins/%s" $kubelet (include "zvolt.driver" .) }}
{{- $hasChannel := include "zvolt.has-channel" . }}
{{- $hasTickets := include "zvolt.has-tickets" . }}
{{- if .Values.node.connectAhead }}
# The portals of all storage hosts. The controller keeps them up to date: it writes `data`, which an upgrade leaves alone.
apiVersion: v1
kind: ConfigMap
metadata:
  name: zvolt-portals
  namespace: {{ .Release.Namespace }}
  labels: {{- include "zvolt.labels" . | nindent 4 }}
{{- end }}
{{- /* One DaemonSet for all nodes, or one for each network domain. */}}
{{- range $domain := .Values.node.networkDomains | default (list dict) }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: zvolt-node{{ with $domain.name }}-{{ . }}{{ end }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "zvolt.labels" $ | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  selector:
    matchLabels:
      {{- include "zvolt.selector" (dict "root" $ "component" "node") | nindent 6 }}
      {{- with $domain.name }}
      zfs.csi.randomvariable.co.uk/network-domain: {{ . | quote }}
      {{- end }}
  # The kernel keeps connections and mounts while the driver is replaced. Only pods that start then wait for a few seconds.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 10%}}
  {{- with int (include "zvolt.min-ready-seconds" $) }}
  minReadySeconds: {{ . }}
  {{- end }}
  template:
    metadata:
      labels:
        {{- include "zvolt.selector" (dict "root" $ "component" "node") | nindent 8 }}
        {{- with $domain.name }}
        zfs.csi.randomvariable.co.uk/network-domain: {{ . | quote }}
        {{- end }}
    spec:
      serviceAccountName: zvolt-node
      # The driver on nodes sends no requests to the API server.
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # An NVMe/TCP connection belongs to the network namespace in which it was made, and must outlive this pod.
      hostNetwork: true
      # `zvolt holders` looks in the host's /proc for the processes that keep a volume busy.
      hostPID: true
      {{- if $.Values.spans.collector }}
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with $.Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- /* In a shutdown, the driver serves until its volumes are released. Otherwise it ends at once. */}}
      terminationGracePeriodSeconds: 120
      {{- with merge (dict) ($domain.nodeSelector | default dict) $.Values.node.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      affinity:
        nodeAffinity: {{- include "zvolt.not-on-windows" $ | nindent 10 }}
      {{- with $.Values.node.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      containers:
        - name: zvolt
          image: {{ include "zvolt.node-image" $ }}
          imagePullPolicy: {{ $.Values.nodeImage.pullPolicy }}
          args:
            - node
            - --endpoint=unix://{{ $plugin }}/csi.sock
            - --kubelet-dir={{ $kubelet }}
            - --kubelet-registration={{ $kubelet }}/plugins_registry
            - --healthz=127.0.0.1:{{ $.Values.node.healthPort }}
            {{- if include "zvolt.has-direct-attach" $ }}
            - --channel=/etc/zvolt/channel
            {{- end }}
            {{- with $domain.name }}
            - --network-domain={{ . }}
            {{- end }}
            {{- if $.Values.node.keepFlushes }}
            - --keep-flushes
            {{- else if $.Values.node.skipFlushes }}
            - --skip-flushes
            {{- end }}
            {{- with $.Values.node.trimInterval }}
            - --trim-interval={{ . }}
            {{- end }}
            {{- if $.Values.node.connectAhead }}
            - --discover-from=/etc/zvolt/portals
            {{- end }}
            {{- if $.Values.metrics.enabled }}
            - --metrics=:{{ $.Values.metrics.ports.node }}
            {{- end }}
            {{- range $.Values.node.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            {{- include "zvolt.own-node" $ | nindent 12 }}
            {{- if $hasTickets }}
            # This is a variable and not an option, so that commands in `kubectl exec` have it too.
            - {name: ZVOLT_TICKETS_FROM, value: /etc/zvolt/channel}
            {{- end }}
            {{- include "zvolt.log" $ | nindent 12 }}
          livenessProbe:
            httpGet: {host: 127.0.0.1, path: /healthz, port: {{ $.Values.node.healthPort }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # This does not depend on the controller. A DaemonSet replaces all pods that are not ready at once, so an upgrade during an
          # outage of the controller would reach every node.
          readinessProbe:
            httpGet: {host: 127.0.0.1, path: /healthz, port: {{ $.Values.node.healthPort }}}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
          {{- if $.Values.metrics.enabled }}
          ports: [{name: metrics, containerPort: {{ $.Values.metrics.ports.node }}}]
          {{- end }}
          resources: {{ toJson $.Values.node.resources }}
          securityContext:
            privileged: true
            readOnlyRootFilesystem: true
            runAsUser: 0
          volumeMounts:
            - {name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: udev, mountPath: /run/udev}
            {{- if $.Values.node.connectAhead }}
            - {name: portals, mountPath: /etc/zvolt/portals, readOnly: true}
            {{- end }}
            {{- if $hasChannel }}
            - {name: channel, mountPath: /etc/zvolt/channel, readOnly: true}
            {{- end }}
      volumes:
        - {name: kubelet, hostPath: {path: {{ $kubelet }}, type: Directory}}
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        - {name: sys, hostPath: {path: /sys, type: Directory}}
        - {name: udev, hostPath: {path: /run/udev, type: DirectoryOrCreate}}
        {{- if $.Values.node.connectAhead }}
        - {name: portals, configMap: {name: zvolt-portals}}
        {{- end }}
        {{- if $hasChannel }}
        - name: channel
          projected:
            defaultMode: 0400
            sources:
              # With the items named, the pod starts only when the controller has written them. kubelet would need up to two minutes
              # to add them to a pod that runs.
              - configMap: {name: zvolt-channel, items: [{key: address, path: address}, {key: key, path: key}]}
              # The API server does not accept a token of this audience.
              {{- /* A Node that was created again gets tickets only with its next token, so tokens are as short-lived as they can be. */}}
              - serviceAccountToken: {path: token, audience: {{ include "zvolt.driver" $ }}/channel, expirationSeconds: {{ empty $hasTickets | ternary 3600 600 }}}
              # For when kubelet has not renewed the first in time, because its clock is slow or the API server was down.
              - serviceAccountToken: {path: spare-token, audience: {{ include "zvolt.driver" $ }}/channel, expirationSeconds: 31536000}
        {{- end }}
{{- end }}
