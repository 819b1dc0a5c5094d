{{- if .Values.admissionPolicy.enabled }}
# Whoever takes over a storage host gets the token of its agent. This policy restricts each agent to the objects of its own
# host, which a Role cannot do.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-agent
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [{{ include "zvolt.driver" . }}]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [volumes, volumes/status, snapshots, snapshots/status, storagenodes, storagenodes/status, volumeimports/status]
  matchConditions:
    - name: by-an-agent
      expression: {{ include "zvolt.is-agent" . | squote }}
  variables:
    - name: node
      expression: >-
        {{- include "zvolt.host-of-agent" . | nindent 8 }}
    - name: owner
      expression: "has(object.spec.ownerNode) ? object.spec.ownerNode : object.spec.nodeName"
    - name: protection
      expression: '["{{ include "zvolt.driver" . }}/volume-protect", "{{ include "zvolt.driver" . }}/snapshot-protect"]'
  validations:
    - expression: variables.node != ""
      message: an agent needs the token of its own pod or of a host in agent.externalHosts, which names the host; this token names none
      reason: Forbidden
    - expression: variables.owner == variables.node
      messageExpression: '"this belongs to node " + variables.owner + "; the agent of node " + variables.node + " may not write it"'
      reason: Forbidden
    - expression: >-
        request.operation != "CREATE" || request.resource.resource != "volumes" || object.spec.?provenance.orValue("") == "Imported"
      message: an agent may create a Volume only for what it imports
      reason: Forbidden
    # Other agents go by these fields when they are asked to receive, cut off or destroy a copy.
    - expression: >-
        request.operation != "CREATE" || !(has(object.spec.replica) || has(object.spec.moveTo) || has(object.spec.arrival))
      message: an agent may not create a Volume that has copies in other pools
      reason: Forbidden
    - expression: request.operation != "CREATE" || !(has(object.spec.failovers) || has(object.spec.failoverChecks) || has(object.spec.drain))
      message: an agent may not ask for a failover or a drain
      reason: Forbidden
    # An older agent drops the fields that it does not know when it removes its finalizer. If that is the last one, nothing is stored.
    - expression: >-
        request.operation == "CREATE" || object.spec == oldObject.spec
        || (has(oldObject.metadata.deletionTimestamp) && size(object.metadata.?finalizers.orValue([])) == 0
        && has(oldObject.spec.ownerNode) && oldObject.spec.ownerNode == variables.node)
      message: an agent may change the status, but never the spec
      reason: Forbidden
    - expression: >-
        request.operation == "CREATE" || (object.metadata.?labels == oldObject.metadata.?labels
        && object.metadata.?annotations == oldObject.metadata.?annotations
        && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences)
      message: an agent may not change labels, annotations and owner references
      reason: Forbidden
    # Until an object is being deleted, only the finalizer keeps it.
    - expression: >-
        request.operation == "CREATE"
        || object.metadata.?finalizers.orValue([]) == oldObject.metadata.?finalizers.orValue([])
        || (has(oldObject.metadata.deletionTimestamp)
        && object.metadata.?finalizers.orValue([])
        == oldObject.metadata.?finalizers.orValue([]).filter(f, !(f in variables.protection)))
      message: an agent may remove only its own finalizer, and only from an object that is being deleted
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-agent
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  policyName: zvolt-agent
  validationActions: [Deny]
---
# Of a Pool, an agent may write only that it imports the pool, and that it has finished.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-agent-pools
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [{{ include "zvolt.driver" . }}]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [pools/status]
  matchConditions:
    - name: by-an-agent
      expression: {{ include "zvolt.is-agent" . | squote }}
  variables:
    - name: node
      expression: >-
        {{- include "zvolt.host-of-agent" . | nindent 8 }}
    - name: importer
      expression: object.?status.?importer.?node.orValue("")
  validations:
    - expression: >-
        object.?status.?name == oldObject.?status.?name && object.?status.?node == oldObject.?status.?node
        && object.?status.?since == oldObject.?status.?since && object.?status.?tenure == oldObject.?status.?tenure
        && object.?status.?health == oldObject.?status.?health && object.?status.?address == oldObject.?status.?address
      message: of a Pool, an agent may change only status.importer
      reason: Forbidden
    - expression: >-
        variables.node != "" && variables.node
        == (variables.importer != "" ? variables.importer : oldObject.?status.?importer.?node.orValue(""))
      message: an agent may name only its own host as the importer, and remove only that
      reason: Forbidden
    - expression: >-
        variables.importer == "" || object.spec.?hosts.orValue([]).size() == 0
        || variables.node == object.spec.ownerNode || variables.node in object.spec.hosts
      message: this host is not among spec.hosts of the Pool
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-agent-pools
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  policyName: zvolt-agent-pools
  validationActions: [Deny]
---
# An agent may write only its own Lease: neither that of another agent, nor those by which the sidecars elect their leaders.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-agent-leases
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [coordination.k8s.io]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [leases]
  matchConditions:
    - name: by-an-agent
      expression: {{ include "zvolt.is-agent" . | squote }}
  variables:
    - name: node
      expression: >-
        {{- include "zvolt.host-of-agent" . | nindent 8 }}
  validations:
    - expression: >-
        variables.node != "" && object.metadata.name.startsWith("zvolt-agent-")
        && (variables.node.matches("^[a-z0-9-]{1,63}$") ? object.metadata.name == "zvolt-agent-" + variables.node
        : object.metadata.name.matches("-[0-9a-f]{18}$"))
        && object.?spec.?holderIdentity.orValue("") == variables.node
        && (request.operation == "CREATE" || oldObject.?spec.?holderIdentity.orValue("") == variables.node)
      messageExpression: >-
        "an agent may write only its own Lease, and this token names " + (variables.node == "" ? "no host" : "the host " + variables.node)
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-agent-leases
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  policyName: zvolt-agent-leases
  validationActions: [Deny]
---
# An agent may create Events in any namespace, but only in its own name, and about claims and the driver's objects.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-agent-events
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [events.k8s.io]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [events]
  matchConditions:
    - name: by-an-agent
      expression: {{ include "zvolt.is-agent" . | squote }}
  variables:
    - name: node
      expression: >-
        {{- include "zvolt.host-of-agent" . | nindent 8 }}
    # Kubernetes allows 128 characters for reportingInstance, and 253 for the name of a node.
    - name: instance
      expression: "variables.node.size() > 128 ? variables.node.substring(0, 128) : variables.node"
    - name: about
      expression: object.?regarding.?apiVersion.orValue("") + " " + object.?regarding.?kind.orValue("")
  validations:
    # Both fields of an Event are immutable, so an agent cannot change an Event of somebody else.
    - expression: >-
        variables.node != "" && object.?reportingInstance.orValue("") == variables.instance
        && object.?reportingController.orValue("") == "{{ include "zvolt.driver" . }}/agent"
      message: an agent may create Events only in its own name, with a token that names its host
      reason: Forbidden
    - expression: >-
        variables.about == "v1 PersistentVolumeClaim"
        || variables.about.startsWith("{{ include "zvolt.driver" . }}/")
      message: an agent may create Events only about claims and the driver's own objects
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-agent-events
  labels: {{- include "zvolt.labels" . | nindent 4 }}
spec:
  policyName: zvolt-agent-events
  validationActions: [Deny]
{{- end }}
{{- if .Values.dataPolicy.enabled }}
---
# The agent destroys the zvol of a Volume that is deleted. So only the controller may delete Volumes, after their claims:
# neither `kubectl delete -f` nor the deletion of the namespace may. Like the Volumes, this policy outlives the release.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-data
  labels: {{- include "zvolt.labels" . | nindent 4 }}
  annotations: {{ include "zvolt.keep" . }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [{{ include "zvolt.driver" . }}]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: [volumes, snapshots]
      - apiGroups: [apiextensions.k8s.io]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: [customresourcedefinitions]
  matchConditions:
    - name: not-by-the-controller
      expression: request.userInfo.username != "system:serviceaccount:{{ .Release.Namespace }}:zvolt-controller"
    # resourceNames would not match a request that deletes all definitions at once, because such a request has no name.
    - name: not-another-definition
      expression: >-
        request.resource.resource != "customresourcedefinitions"
        || oldObject.metadata.name in ["volumes.{{ include "zvolt.driver" . }}", "snapshots.{{ include "zvolt.driver" . }}"]
    # What was imported is kept whatever happens to its object.
    - name: not-an-import
      expression: >-
        request.resource.resource != "volumes" || !has(oldObject.spec.provenance) || oldObject.spec.provenance != "Imported"
  validations:
    - expression: >-
        has(oldObject.metadata.annotations) && "{{ include "zvolt.driver" . }}/destroy-data" in oldObject.metadata.annotations
        && oldObject.metadata.annotations["{{ include "zvolt.driver" . }}/destroy-data"] == "yes"
      message: >-
        this would destroy data: delete the claim (PersistentVolumeClaim, VolumeSnapshot) instead; to do it all the same,
        annotate this object with {{ include "zvolt.driver" . }}/destroy-data=yes first
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-data
  labels: {{- include "zvolt.labels" . | nindent 4 }}
  annotations: {{ include "zvolt.keep" . }}
spec:
  policyName: zvolt-data
  validationActions: [Deny]
{{- end }}
