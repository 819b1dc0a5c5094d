{{- if and .Values.admissionPolicy.enabled (include "zvolt.has-channel" .) }}
# A rollback, or manifests that were rendered without the modes, skip the chart's checks. This policy only warns, because such a
# change works while no volume is in use.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-modes
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}}
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], operations: [UPDATE], resources: [deployments], resourceNames: [zvolt-controller]}
  variables:
    - {name: before, expression: "oldObject.metadata.?annotations.orValue({})"}
    - {name: after, expression: "object.metadata.?annotations.orValue({})"}
    - {name: attach, expression: '"{{ include "zvolt.driver" . }}/attach-mode"'}
    - {name: access, expression: '"{{ include "zvolt.driver" . }}/access-mode"'}
  validations:
    - expression: variables.before[?variables.attach].orValue("") != "direct" || variables.attach in variables.after
      message: >-
        this turns direct attach off without the mode switching, so new pods may get no volumes: to undo it, set attach.mode=direct,
        or run `kubectl zvolt attach-mode direct`
    - expression: variables.before[?variables.access].orValue("open") == "open" || variables.access in variables.after
      messageExpression: >-
        "this opens the storage hosts to anybody, and volumes in use can hang: to undo it, set access.mode=" + string(variables.before[variables.access])
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-modes
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  policyName: zvolt-modes
  validationActions: [Warn, Audit]
{{- end }}
