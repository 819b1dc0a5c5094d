{{- if include "zvolt.has-guards" . }}
{{- $labels := include "zvolt.labels" . }}
# The controller runs this pod on each storage host with data (docs/maintenance.md). It has no disruption budget, so that a drain
# for a reboot ends.
apiVersion: v1
kind: PodTemplate
metadata:
  name: zvolt-guard
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
template:
  metadata:
    labels:
      {{- include "zvolt.selector" (dict "root" . "component" "guard") | nindent 6 }}
      cluster.x-k8s.io/drain: wait-completed
      sidecar.istio.io/inject: "false"
    annotations:
      cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
      karpenter.sh/do-not-disrupt: "true"
      linkerd.io/inject: disabled
  spec:
    serviceAccountName: zvolt-guard
    automountServiceAccountToken: false
    priorityClassName: system-node-critical
    {{- with .Values.imagePullSecrets }}
    imagePullSecrets: {{ toJson . }}
    {{- end }}
    # Karpenter waits for no pod that tolerates its NoSchedule taint. Such taints do not stop a pod that names its node.
    tolerations: [{operator: Exists, effect: NoExecute}]
    containers:
      - name: guard
        image: {{ include "zvolt.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        args: [guard]
        resources:
          requests: {cpu: 1m, memory: 8Mi}
        securityContext:
          {{- include "zvolt.confined" . | nindent 10 }}
          runAsNonRoot: true
          {{- if not (include "zvolt.is-openshift" .) }}
          runAsUser: 65532
          {{- end }}
          seccompProfile: {type: RuntimeDefault}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: zvolt-guard
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: zvolt-guard
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [podtemplates], resourceNames: [zvolt-guard], verbs: [list, watch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch, create, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-guard
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}
{{- range list "Role" "ClusterRole" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ . }}Binding
metadata:
  name: zvolt-guard
  {{- if eq . "Role" }}
  namespace: {{ $.Release.Namespace }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ . }}, name: zvolt-guard}
subjects:
  - {kind: ServiceAccount, name: zvolt-controller, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- if .Values.admissionPolicy.enabled }}
---
# This namespace allows privileged pods and has the agents' Secrets. The controller must get at neither through a pod.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-guard
  labels: {{- $labels | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  matchConditions:
    - name: by-the-controller
      expression: request.userInfo.username == "system:serviceaccount:{{ .Release.Namespace }}:zvolt-controller"
  validations:
    - expression: >-
        object.spec.serviceAccountName == "zvolt-guard"
        && !has(object.spec.volumes) && !has(object.spec.initContainers) && !has(object.spec.resourceClaims)
        && !object.spec.?hostNetwork.orValue(false) && !object.spec.?hostPID.orValue(false) && !object.spec.?hostIPC.orValue(false)
        && object.spec.containers.all(c,
        !has(c.ports) && !has(c.envFrom) && c.?env.orValue([]).all(e, !e.?valueFrom.?secretKeyRef.hasValue())
        && !has(c.lifecycle) && !has(c.startupProbe) && !has(c.readinessProbe) && !has(c.livenessProbe)
        && c.?securityContext.?runAsNonRoot.orValue(false) && !c.?securityContext.?allowPrivilegeEscalation.orValue(true)
        && !c.?securityContext.?capabilities.?add.hasValue())
      message: the controller may create only guards, which have no privileges, volumes, ports or Secrets
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-guard
  labels: {{- $labels | nindent 4 }}
spec:
  policyName: zvolt-guard
  validationActions: [Deny]
{{- end }}
{{- end }}
