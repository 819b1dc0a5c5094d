{{- if and .Values.admissionPolicy.enabled (include "zvolt.failover-after" .) }}
# Whoever can write the status of pods can redirect Services. So the controller may only mark the pods of Jobs as failed.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-failover
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods/status]}
  matchConditions:
    - name: by-the-controller
      expression: request.userInfo.?username.orValue("") == "system:serviceaccount:{{ .Release.Namespace }}:zvolt-controller"
  validations:
    - expression: >-
        object.status.phase == "Failed" && oldObject.metadata.?ownerReferences.orValue([]).exists(owner, owner.kind == "Job")
        && object.metadata.?labels == oldObject.metadata.?labels
      message: the controller may only mark the pod of a Job as failed
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-failover
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  policyName: zvolt-failover
  validationActions: [Deny]
{{- end }}
