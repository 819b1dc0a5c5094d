# `cargo lab manifests` renders this file from deploy/chart: do not edit it.
# It leaves the storage hosts open, and uses the attacher. For a new installation, take deploy/install instead.
#
# Replace localhost/ with the registry of zvolt's images in a copy of this file (docs/kubernetes.md), install the snapshot
# controller, and run:
#
#     kubectl create namespace zvolt-system
#     kubectl label namespace zvolt-system pod-security.kubernetes.io/enforce=privileged
#     kubectl apply --server-side -f zvolt.yaml
#
# Do not use this file with `kubectl delete -f`: that would delete the custom resource definitions, and with them every Volume.
# The policy zvolt-data refuses it. For the same reason the namespace is not in this file.
---
# Source: zvolt/templates/controller.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: zvolt-controller
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: zvolt
      app.kubernetes.io/instance: zvolt
      app.kubernetes.io/component: controller
  policyTypes: [Ingress, Egress]
  # Without a rule, nothing gets in. The probes of kubelet come from the pod's own node, whose traffic no policy blocks.
  egress:
    - ports:
        - {port: 443, protocol: TCP}
        - {port: 6443, protocol: TCP}
        - {port: 8443, protocol: TCP}
        - {port: 16443, protocol: TCP}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: zvolt-controller
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
automountServiceAccountToken: true

---
# Source: zvolt/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: zvolt-agent
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
automountServiceAccountToken: true

---
# Source: zvolt/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: zvolt-node
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
automountServiceAccountToken: false

---
# Source: zvolt/templates/node.yaml
# The portals of all storage hosts. The controller keeps them up to date: it writes `data`, which an upgrade leaves alone.
apiVersion: v1
kind: ConfigMap
metadata:
  name: zvolt-portals
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0

---
# Source: zvolt/templates/crds.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/version: 0.2.0
    helm.sh/chart: zvolt-0.2.0
  name: pools.zfs.csi.randomvariable.co.uk
spec:
  group: zfs.csi.randomvariable.co.uk
  names:
    kind: Pool
    listKind: PoolList
    plural: pools
    shortNames:
    - zp
    singular: pool
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.name
      name: Pool
      type: string
    - jsonPath: .status.node
      name: Host
      type: string
    - jsonPath: .status.since
      name: Since
      type: date
    - jsonPath: .status.health
      name: Health
      type: string
    - jsonPath: .status.address
      name: Address
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A pool with volumes, and the storage host that has it. The controller
          creates and updates this object, and names it after the GUID of the pool.
          To move a pool that has an address of its own, change `spec.ownerNode`.
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: Which storage host should have the pool.
            properties:
              hosts:
                description: The CSI node IDs of all storage hosts that may have the
                  pool, including the one that has it now. The administrator writes
                  them. If absent, any host may have the pool once the last one has
                  stopped reporting it.
                items:
                  maxLength: 256
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
              ownerNode:
                description: The CSI node ID of the storage host that should have
                  the pool. A change moves the pool, if it has an address of its own.
                maxLength: 256
                minLength: 1
                type: string
              poolGUID:
                description: The GUID of the pool, in decimal.
                maxLength: 20
                pattern: ^[0-9]+$
                type: string
            required:
            - poolGUID
            - ownerNode
            type: object
            x-kubernetes-validations:
            - fieldPath: .poolGUID
              message: spec.poolGUID is immutable
              rule: self.poolGUID == oldSelf.poolGUID
          status:
            description: Which storage host has the pool, as the hosts report it.
            properties:
              address:
                description: The address that moves with the pool, if it has one.
                maxLength: 64
                type: string
              health:
                description: The health that ZFS reports, such as `ONLINE`, `DEGRADED`
                  or `SUSPENDED`.
                maxLength: 32
                type: string
              importer:
                description: The storage host that is importing the pool. No other
                  one begins an import meanwhile. This is the only field that agents
                  write.
                properties:
                  node:
                    description: Its CSI node ID.
                    maxLength: 256
                    minLength: 1
                    type: string
                  since:
                    description: When it began. The time tells one attempt from the
                      next.
                    format: date-time
                    type: string
                required:
                - node
                - since
                type: object
              name:
                description: The name of the pool in ZFS.
                maxLength: 255
                type: string
              node:
                description: The CSI node ID of the storage host that has the pool.
                  Empty if none has it.
                maxLength: 256
                type: string
              since:
                description: Since when that host has the pool.
                format: date-time
                type: string
              tenure:
                description: A counter in the pool that rises whenever the pool gets
                  another host.
                format: int64
                minimum: 0
                type: integer
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources:
      status: {}

---
# Source: zvolt/templates/crds.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/version: 0.2.0
    helm.sh/chart: zvolt-0.2.0
  name: snapshots.zfs.csi.randomvariable.co.uk
spec:
  group: zfs.csi.randomvariable.co.uk
  names:
    kind: Snapshot
    listKind: SnapshotList
    plural: snapshots
    shortNames:
    - zs
    singular: snapshot
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.pool
      name: Pool
      type: string
    - jsonPath: .spec.kind
      name: Kind
      type: string
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A snapshot of one volume, or of several at the same moment. Do
          not create, change or delete it by hand; use a VolumeSnapshot.
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: The desired state. The controller writes it.
            properties:
              hasMoved:
                description: Whether a member may have left the pools of its class
                  before the snapshot was taken. A restore with that class then follows
                  it.
                type: boolean
              kind:
                description: Whether the snapshot is of one volume or of a group.
                enum:
                - Single
                - Group
                type: string
              members:
                description: The volumes of which the snapshot is taken, with all
                  that a restore needs after they are deleted.
                items:
                  description: A volume of which a snapshot is taken. It is a member
                    only once.
                  properties:
                    datasetPath:
                      description: The full ZFS name of the volume's dataset when
                        the snapshot was requested.
                      maxLength: 255
                      type: string
                    encryptionKeyRef:
                      description: The volume's `encryptionKeyRef`.
                      maxLength: 512
                      type: string
                    filesystemUUID:
                      description: The filesystem's UUID; absent for a raw device.
                      format: uuid
                      maxLength: 36
                      type: string
                    fsType:
                      description: The filesystem on the volume.
                      enum:
                      - ext4
                      - xfs
                      type: string
                    nfsRootUser:
                      description: Who a node's root user was in a filesystem volume.
                        If absent, `nobody`.
                      enum:
                      - nobody
                      - owner
                      - root
                      type: string
                    volBlockSize:
                      description: The volume's `volBlockSize`, such as `16k`.
                      maxLength: 16
                      pattern: ^([0-9]+[kKmMgG]?)?$
                      type: string
                    volumeID:
                      description: The volume's handle.
                      maxLength: 128
                      type: string
                    volumeMode:
                      description: Whether the volume is mounted or used as a raw
                        device.
                      enum:
                      - Filesystem
                      - Block
                      type: string
                    volumeUID:
                      description: The Volume's UID. A later volume may have the same
                        name.
                      maxLength: 64
                      type: string
                  required:
                  - volumeID
                  - volumeUID
                  - datasetPath
                  - volumeMode
                  - fsType
                  - volBlockSize
                  type: object
                maxItems: 1024
                minItems: 1
                type: array
              ownerNode:
                description: The CSI node ID of the storage host that has all members.
                maxLength: 256
                minLength: 1
                type: string
              pool:
                description: The name of the pool that contains all members.
                maxLength: 63
                minLength: 1
                type: string
              poolGUID:
                description: The GUID of the pool. Another pool may later have the
                  same name.
                maxLength: 20
                pattern: ^[0-9]{1,20}$
                type: string
              snapName:
                description: The name in the CSI request.
                maxLength: 128
                minLength: 1
                type: string
            required:
            - snapName
            - kind
            - ownerNode
            - pool
            - poolGUID
            - members
            type: object
            x-kubernetes-validations:
            - message: spec is immutable, but for ownerNode and poolGUID, and for
                the pool and datasetPath of a single snapshot that gets another poolGUID
              rule: self.snapName == oldSelf.snapName && self.kind == oldSelf.kind
                && self.pool == oldSelf.pool && self.members == oldSelf.members ||
                (self.poolGUID != oldSelf.poolGUID && self.snapName == oldSelf.snapName
                && self.kind == 'Single' && oldSelf.kind == 'Single' && size(self.members)
                == 1 && self.members[0].volumeID == oldSelf.members[0].volumeID &&
                self.members[0].volumeUID == oldSelf.members[0].volumeUID && self.members[0].volumeMode
                == oldSelf.members[0].volumeMode && self.members[0].fsType == oldSelf.members[0].fsType
                && self.members[0].volBlockSize == oldSelf.members[0].volBlockSize
                && has(self.members[0].filesystemUUID) == has(oldSelf.members[0].filesystemUUID)
                && (!has(self.members[0].filesystemUUID) || self.members[0].filesystemUUID
                == oldSelf.members[0].filesystemUUID) && has(self.members[0].encryptionKeyRef)
                == has(oldSelf.members[0].encryptionKeyRef) && (!has(self.members[0].encryptionKeyRef)
                || self.members[0].encryptionKeyRef == oldSelf.members[0].encryptionKeyRef)
                && has(self.members[0].nfsRootUser) == has(oldSelf.members[0].nfsRootUser)
                && (!has(self.members[0].nfsRootUser) || self.members[0].nfsRootUser
                == oldSelf.members[0].nfsRootUser))
          status:
            description: The observed state. The agent writes it.
            properties:
              conditions:
                description: The `Ready` condition.
                items:
                  description: A condition, as defined by Kubernetes.
                  properties:
                    lastTransitionTime:
                      description: When the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: The reason for people.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: The generation of the object that the condition
                        describes; 0 if it was not recorded.
                      format: int64
                      minimum: 0
                      type: integer
                    reason:
                      description: 'The reason for programs: one word in CamelCase.'
                      maxLength: 1024
                      minLength: 1
                      pattern: ^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$
                      type: string
                    status:
                      description: Whether the condition holds.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: The type, such as `Ready`.
                      maxLength: 316
                      type: string
                  required:
                  - type
                  - status
                  - reason
                  - message
                  - lastTransitionTime
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              members:
                description: The ZFS snapshots, in the order of the spec; empty until
                  the snapshot is Ready.
                items:
                  description: A snapshot in ZFS.
                  properties:
                    created:
                      description: The ZFS property `creation`, in seconds since the
                        Unix epoch.
                      format: int64
                      type: integer
                    guid:
                      description: The ZFS property `guid`, in decimal. It never changes.
                      pattern: ^[0-9]{1,20}$
                      type: string
                    size:
                      description: The size of the volume at that moment, in bytes.
                        A volume that is restored from the snapshot is at least as
                        large.
                      format: int64
                      minimum: 0
                      type: integer
                    snapshotPath:
                      description: The full ZFS name when the agent last saw the snapshot.
                        It changes when a clone is promoted.
                      maxLength: 255
                      type: string
                    volumeID:
                      description: The volume's handle.
                      maxLength: 128
                      type: string
                  required:
                  - volumeID
                  - snapshotPath
                  - guid
                  - created
                  - size
                  type: object
                maxItems: 1024
                type: array
              state:
                description: 'The stage in the life of the snapshot. `Pending`: Requested,
                  but not taken yet. `Ready`: Taken. `Deleting`: Being destroyed.
                  `Error`: An operator must intervene; the `Ready` condition says
                  why.'
                enum:
                - Pending
                - Ready
                - Deleting
                - Error
                type: string
              wasReady:
                description: 'Whether the snapshot has ever been Ready. Then it is
                  never taken again: the data of that moment is gone.'
                type: boolean
            type: object
        required:
        - spec
        type: object
    selectableFields:
    - jsonPath: .spec.ownerNode
    served: true
    storage: true
    subresources:
      status: {}

---
# Source: zvolt/templates/crds.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/version: 0.2.0
    helm.sh/chart: zvolt-0.2.0
  name: storagenodes.zfs.csi.randomvariable.co.uk
spec:
  group: zfs.csi.randomvariable.co.uk
  names:
    kind: StorageNode
    listKind: StorageNodeList
    plural: storagenodes
    shortNames:
    - zn
    singular: storagenode
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.nodeName
      name: Node
      type: string
    - jsonPath: .status.networkDomain
      name: Domain
      type: string
    - jsonPath: .status.observedAt
      name: Observed
      type: date
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.access.mode
      name: Access
      type: string
    - jsonPath: .status.access.gaps[0].reason
      name: Gap
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: The pools of a storage host, as its agent last saw them.
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: Which host it is.
            properties:
              drain:
                description: The drain that `zvolt host drain` has asked for. It counts
                  only while the host is unschedulable, and is removed when it is
                  done.
                properties:
                  node:
                    description: The CSI node ID of the host to which they go. If
                      absent, any other host will do.
                    maxLength: 256
                    minLength: 1
                    type: string
                  pool:
                    description: The pool or dataset to which the volumes go. If absent,
                      each goes to one with the name of its own.
                    maxLength: 80
                    minLength: 1
                    type: string
                  uid:
                    description: The UID of this StorageNode. So an object that an
                      agent or a backup tool creates starts no drain.
                    maxLength: 64
                    type: string
                required:
                - uid
                type: object
              failoverChecks:
                description: The failovers to this host that its agent is asked to
                  check. Whoever has asked removes the entry.
                items:
                  description: Asks whether volumes could fail over to this host now.
                    It changes none of them.
                  properties:
                    id:
                      description: Its result has the same ID.
                      maxLength: 64
                      type: string
                    isDryRun:
                      description: Whether no failover follows.
                      type: boolean
                    requestedAt:
                      description: When it was asked for.
                      maxLength: 64
                      type: string
                    volumes:
                      description: The volumes.
                      items:
                        description: A volume, and the `spec.arrival` that its failover
                          would give it.
                        properties:
                          arrival:
                            description: The number of the arrival.
                            format: int64
                            minimum: 0
                            type: integer
                          asOf:
                            description: The moment of its group.
                            format: date-time
                            type: string
                          from:
                            description: The places that must stop serving it.
                            items:
                              description: A pool of a storage host, or a dataset
                                in it.
                              properties:
                                node:
                                  description: The CSI node ID of the storage host.
                                  maxLength: 256
                                  minLength: 1
                                  type: string
                                pool:
                                  description: The pool or the dataset, as in the
                                    parameter `pool`.
                                  maxLength: 80
                                  minLength: 1
                                  type: string
                              required:
                              - node
                              - pool
                              type: object
                            maxItems: 16
                            type: array
                          hostsOff:
                            description: The hosts that are declared to be off.
                            items:
                              maxLength: 256
                              type: string
                            maxItems: 256
                            type: array
                          name:
                            description: The name of its Volume.
                            maxLength: 63
                            type: string
                          pool:
                            description: The pool or dataset with the copy.
                            maxLength: 255
                            type: string
                          rebuilt:
                            description: The Volume in JSON, if the store has none.
                            maxLength: 65536
                            type: string
                        type: object
                      maxItems: 256
                      type: array
                  type: object
                maxItems: 16
                type: array
              nodeName:
                description: The CSI node ID of the host, as in a Volume's `ownerNode`.
                maxLength: 256
                minLength: 1
                type: string
              unschedulable:
                description: Whether the host gets no new volumes, and only replicas
                  that no other host can take. `zvolt host drain` sets it.
                type: boolean
            required:
            - nodeName
            type: object
            x-kubernetes-validations:
            - fieldPath: .nodeName
              message: spec.nodeName is immutable
              rule: self.nodeName == oldSelf.nodeName
          status:
            description: The observed state. The agent writes it.
            properties:
              access:
                description: How the host checks who connects. Absent if its agent
                  runs without `--access`, and so checks only the names of nodes.
                properties:
                  addresses:
                    description: The addresses and ports at which nodes get their
                      keys.
                    items:
                      maxLength: 64
                      type: string
                    maxItems: 64
                    type: array
                  gaps:
                    description: Where the host falls short of `mode`. There is at
                      most one entry for each reason.
                    items:
                      description: One way in which a storage host is less closed
                        than it should be.
                      properties:
                        message:
                          description: What is affected, and what to do.
                          maxLength: 1024
                          type: string
                        reason:
                          description: The kind of gap, in CamelCase.
                          maxLength: 64
                          type: string
                      type: object
                    maxItems: 16
                    type: array
                  key:
                    description: The public key of the agent, by which nodes recognize
                      it.
                    maxLength: 128
                    type: string
                  mode:
                    description: The level that the administrator has asked for. It
                      is reached when there are no `gaps`.
                    enum:
                    - open
                    - closed
                    - tls
                    type: string
                type: object
              changedBlocks:
                description: How the controllers reach this agent to list the blocks
                  of snapshots. Absent if it is standalone, or runs without `--changed-blocks`.
                properties:
                  addresses:
                    description: The addresses and ports on which it listens.
                    items:
                      maxLength: 64
                      type: string
                    maxItems: 64
                    type: array
                  key:
                    description: Its public key.
                    maxLength: 128
                    type: string
                required:
                - key
                - addresses
                type: object
              controllerRange:
                description: The number of the range from which the host assigns NVMe
                  controller IDs.
                format: int32
                maximum: 15
                minimum: 0
                type: integer
              copies:
                description: How other agents reach this one to copy volumes. Absent
                  if it runs without `--copy-port`.
                properties:
                  addresses:
                    description: The addresses and ports on which it listens.
                    items:
                      maxLength: 64
                      type: string
                    maxItems: 64
                    type: array
                  key:
                    description: Its public key.
                    maxLength: 128
                    type: string
                required:
                - key
                - addresses
                type: object
              failovers:
                description: 'What the agent reports for failovers. Absent if it checks
                  none: it is too old, or runs without `--copy-port`.'
                properties:
                  boot:
                    description: The ID of the present boot, on a standalone host
                      with peers.
                    maxLength: 64
                    type: string
                  forgotten:
                    description: The volumes that have come to this host, which a
                      restored store has forgotten. Their former hosts do not serve
                      them again.
                    items:
                      description: A volume that this host has, although the store
                        names another.
                      properties:
                        arrival:
                          description: The number in `spec.arrival` that the store
                            has gone back to. The entry is void once that changes.
                          format: int64
                          minimum: 0
                          type: integer
                        name:
                          description: The name of its Volume.
                          maxLength: 63
                          type: string
                        pool:
                          description: The pool or dataset that has it.
                          maxLength: 255
                          type: string
                        uid:
                          description: The UID of its Volume.
                          maxLength: 64
                          type: string
                      type: object
                    maxItems: 8192
                    type: array
                  results:
                    description: The results of `spec.failoverChecks`.
                    items:
                      description: What a check has found.
                      properties:
                        id:
                          description: The ID of the check.
                          maxLength: 64
                          type: string
                        obstacles:
                          description: The volumes that cannot fail over.
                          items:
                            description: Why a volume cannot fail over.
                            properties:
                              message:
                                description: What is missing, and what to do.
                                maxLength: 2048
                                type: string
                              name:
                                description: The name of its Volume.
                                maxLength: 63
                                type: string
                            type: object
                          maxItems: 256
                          type: array
                      type: object
                    maxItems: 16
                    type: array
                  unconfirmed:
                    description: The UIDs of the volumes whose replicas have not answered
                      since that boot.
                    items:
                      maxLength: 64
                      type: string
                    maxItems: 8192
                    type: array
                type: object
              networkDomain:
                description: The network domain that reaches the host. If absent,
                  every node does.
                maxLength: 63
                pattern: ^[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$
                type: string
              observedAt:
                description: When the agent last observed the host. Absent before
                  its first report.
                format: date-time
                type: string
              pools:
                description: All pools that the host has imported.
                items:
                  description: One imported pool.
                  properties:
                    address:
                      description: The address that moves with the pool.
                      maxLength: 64
                      type: string
                    available:
                      description: The bytes that the parent dataset of the block
                        volumes can still allocate, after quotas and reservations.
                      format: int64
                      minimum: 0
                      type: integer
                    commitLimit:
                      description: The bytes to which the sizes of the pool's volumes
                        may add up. Absent if the agent runs without `--overcommit-limit`.
                      format: int64
                      minimum: 0
                      type: integer
                    costOfGib:
                      additionalProperties:
                        format: int64
                        minimum: 0
                        type: integer
                      description: The bytes that 1 GiB of a fully written zvol allocates,
                        for each `volblocksize` in bytes. On raidz it is more than
                        1 GiB, because of padding.
                      maxProperties: 64
                      type: object
                    datasets:
                      description: The datasets that the parameter `pool` can name.
                        If there are too many, those with volumes come first, and
                        then those nearest to the pool's root. Absent if the pool
                        is not usable, or if the agent is too old to create volumes
                        below datasets.
                      items:
                        description: The space for volumes below one dataset.
                        properties:
                          available:
                            description: The bytes that volumes below it can still
                              allocate, after quotas and reservations.
                            format: int64
                            minimum: 0
                            type: integer
                          name:
                            description: Its full name in ZFS.
                            maxLength: 255
                            type: string
                          used:
                            description: The bytes that its volumes use.
                            format: int64
                            minimum: 0
                            type: integer
                        required:
                        - name
                        type: object
                      maxItems: 128
                      type: array
                    guid:
                      description: Its GUID, in decimal.
                      maxLength: 20
                      type: string
                    health:
                      description: The health that ZFS reports, such as `ONLINE`,
                        `DEGRADED` or `SUSPENDED`.
                      maxLength: 32
                      type: string
                    name:
                      description: Its name in ZFS.
                      maxLength: 255
                      type: string
                    since:
                      description: Since when this host serves the pool.
                      format: date-time
                      type: string
                    size:
                      description: The bytes that the pool can hold, or a smaller
                        quota above the block volumes.
                      format: int64
                      minimum: 0
                      type: integer
                    tenure:
                      description: A counter in the pool that rises whenever the pool
                        gets another host. It is 0 before the first volume. If two
                        hosts report the same pool, the one with the higher number
                        has it.
                      format: int64
                      minimum: 0
                      type: integer
                    used:
                      description: The bytes that are used below the parent dataset
                        of the block volumes.
                      format: int64
                      minimum: 0
                      type: integer
                  required:
                  - name
                  type: object
                maxItems: 256
                type: array
              portals:
                description: The addresses and ports on which the host serves NVMe/TCP.
                items:
                  maxLength: 64
                  type: string
                maxItems: 64
                type: array
              progress:
                description: How far each pool has come on this host. An entry stays
                  while its pool is away.
                items:
                  description: What shows whether a pool has lost confirmed writes
                    while it was away.
                  properties:
                    count:
                      description: A counter in the pool that rises while the pool
                        is written to. A pool that has a lower one has gone back to
                        an older state.
                      format: int64
                      minimum: 0
                      type: integer
                    guid:
                      description: The GUID of the pool, in decimal.
                      maxLength: 20
                      type: string
                    logWorkedIn:
                      description: The ID of the host's boot in which the pool's log
                        devices worked. Absent if the pool has none, or one is missing.
                      maxLength: 64
                      type: string
                  type: object
                maxItems: 256
                type: array
              standby:
                description: 'The GUIDs of the pools that this host does not have
                  but could take over: it sees their disks, and knows their address.'
                items:
                  maxLength: 20
                  type: string
                maxItems: 256
                type: array
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources:
      status: {}

---
# Source: zvolt/templates/crds.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/version: 0.2.0
    helm.sh/chart: zvolt-0.2.0
  name: volumeimports.zfs.csi.randomvariable.co.uk
spec:
  group: zfs.csi.randomvariable.co.uk
  names:
    kind: VolumeImport
    listKind: VolumeImportList
    plural: volumeimports
    shortNames:
    - zvi
    singular: volumeimport
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.backendPath
      name: Path
      type: string
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.volumeHandle
      name: Handle
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Makes a volume of a zvol or dataset that exists already. Its
          data and its properties stay as they are, and it is never formatted or destroyed.
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: What to import, and how to use it.
            properties:
              backendPath:
                description: The full ZFS name of the zvol or dataset.
                maxLength: 255
                pattern: ^[A-Za-z][A-Za-z0-9_.:-]*(/[A-Za-z0-9_.:-]+)+$
                type: string
              capacity:
                description: The smallest size that it may have, in bytes. If absent,
                  any size is accepted.
                format: int64
                minimum: 0
                type: integer
              claim:
                description: The PersistentVolumeClaim that gets the volume. If absent,
                  any claim of the class may get it.
                properties:
                  name:
                    description: Its name.
                    maxLength: 253
                    type: string
                  namespace:
                    description: Its namespace.
                    maxLength: 63
                    type: string
                required:
                - namespace
                - name
                type: object
              deletionPolicy:
                default: Retain
                description: 'Must be `Retain`: nothing that was imported is ever
                  destroyed.'
                enum:
                - Delete
                - Retain
                - Trash
                type: string
              fsType:
                description: The filesystem that a zvol must have. If absent, both
                  are accepted.
                enum:
                - ext4
                - xfs
                type: string
              nfsExportAccessMode:
                default: rw
                description: Whether NFS clients may write to a dataset.
                enum:
                - rw
                - ro
                type: string
              nfsExportCIDRs:
                description: The networks from which a dataset may be mounted. Required
                  for a dataset.
                items:
                  maxLength: 64
                  type: string
                maxItems: 64
                type: array
              nfsRootSquash:
                description: Whether a node's root user is `nobody` in a dataset.
                  If absent, it is.
                type: boolean
              ownerNode:
                description: The CSI node ID of the storage host that has the pool.
                maxLength: 256
                minLength: 1
                type: string
              pool:
                description: The name of the pool. If absent, it is the first part
                  of `backendPath`.
                maxLength: 63
                type: string
              storageClassName:
                description: The StorageClass of the PersistentVolume. If absent,
                  it has none.
                maxLength: 253
                type: string
              transport:
                default: nvme-tcp
                description: The protocol by which nodes reach a zvol.
                enum:
                - nvme-tcp
                type: string
              type:
                description: Whether it must be a zvol (`block`) or a dataset (`filesystem`).
                  If absent, both are accepted.
                enum:
                - block
                - filesystem
                type: string
              volumeMode:
                default: Filesystem
                description: Whether a zvol is mounted, or used as a raw device. A
                  raw device may contain anything.
                enum:
                - Filesystem
                - Block
                type: string
            required:
            - backendPath
            - ownerNode
            type: object
            x-kubernetes-validations:
            - message: spec is immutable
              rule: self == oldSelf
            - fieldPath: .deletionPolicy
              message: spec.deletionPolicy must be Retain
              rule: self.deletionPolicy == 'Retain'
          status:
            description: The result. The agent writes it.
            properties:
              actualCapacity:
                description: The size that was found, in bytes.
                format: int64
                type: integer
              conditions:
                description: The condition `Ready`.
                items:
                  description: A condition, as defined by Kubernetes.
                  properties:
                    lastTransitionTime:
                      description: When the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: The reason for people.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: The generation of the object that the condition
                        describes; 0 if it was not recorded.
                      format: int64
                      type: integer
                    reason:
                      description: 'The reason for programs: one word in CamelCase.'
                      maxLength: 256
                      type: string
                    status:
                      description: Whether the condition holds.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: The type, such as `Ready`.
                      maxLength: 64
                      type: string
                  required:
                  - type
                  - status
                  - reason
                  - message
                  - lastTransitionTime
                  type: object
                maxItems: 8
                type: array
              observedGeneration:
                description: The generation of the spec that was last reconciled.
                format: int64
                type: integer
              state:
                description: 'How far the import has come. `Pending`: Its pool is
                  missing, or its agent has not looked at it yet. `Ready`: The volume
                  can be used. `Failed`: It cannot be imported as it is; the `Ready`
                  condition says why.'
                enum:
                - Pending
                - Ready
                - Failed
                type: string
              volumeHandle:
                description: The CSI volume handle.
                maxLength: 128
                type: string
              volumeRef:
                description: The name of the Volume.
                maxLength: 253
                type: string
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources:
      status: {}

---
# Source: zvolt/templates/crds.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/version: 0.2.0
    helm.sh/chart: zvolt-0.2.0
  name: volumes.zfs.csi.randomvariable.co.uk
spec:
  group: zfs.csi.randomvariable.co.uk
  names:
    kind: Volume
    listKind: VolumeList
    plural: volumes
    shortNames:
    - zvoltvol
    - zv
    singular: volume
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.pool
      name: Pool
      type: string
    - jsonPath: .spec.type
      name: Type
      type: string
    - jsonPath: .spec.capacity
      name: Capacity
      type: integer
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .spec.ownerNode
      name: Host
      type: string
    - jsonPath: .status.replicatedAt
      name: Replica
      type: date
    - jsonPath: .status.move.phase
      name: Move
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: One ZFS volume. Do not create, change or delete it by hand; use
          a PersistentVolumeClaim.
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: The desired state. The controller writes it.
            properties:
              arrival:
                description: The last move or failover. Absent if the volume is still
                  in the pool in which it was created.
                properties:
                  asOf:
                    description: The moment to which the replica is rolled back, so
                      that it matches the others of its group. If absent, it keeps
                      all that it has.
                    format: date-time
                    type: string
                  formerAdmissions:
                    description: The admissions that the volume had when it left.
                      Their nodes have to be told of the change.
                    items:
                      description: The access of one host to a volume over the network,
                        until the host is fenced.
                      properties:
                        authentication:
                          description: 'How the node authenticates: the method, and
                            the name and fingerprint of the secret. If absent, it
                            does not.'
                          maxLength: 96
                          type: string
                        deviceGUID:
                          description: The namespace's NGUID, 32 lower-case hex digits.
                          maxLength: 32
                          type: string
                        deviceUUID:
                          description: The namespace's UUID.
                          maxLength: 36
                          type: string
                        guest:
                          description: The GUID of the pool to which the volume has
                            moved in use, while it kept its subsystem. The keys come
                            from that pool.
                          maxLength: 20
                          type: string
                        initiatorID:
                          description: The host NQN of the node.
                          maxLength: 223
                          type: string
                        nsid:
                          description: The number of the namespace in the subsystem.
                            For a filesystem volume it is 1.
                          format: int64
                          maximum: 4294967295
                          minimum: 1
                          type: integer
                        portal:
                          description: The address and port that the node was given.
                            The storage host listens there for as long as the node
                            has the volume.
                          maxLength: 255
                          type: string
                        targetNQN:
                          description: The NQN of the subsystem. For a filesystem
                            volume, the path that this node mounts.
                          maxLength: 223
                          type: string
                      required:
                      - initiatorID
                      - targetNQN
                      - nsid
                      type: object
                    maxItems: 8192
                    type: array
                  from:
                    description: The places that may have served the volume before.
                      Each must have stopped before the new host begins.
                    items:
                      description: A pool of a storage host, or a dataset in it.
                      properties:
                        node:
                          description: The CSI node ID of the storage host.
                          maxLength: 256
                          minLength: 1
                          type: string
                        pool:
                          description: The pool or the dataset, as in the parameter
                            `pool`.
                          maxLength: 80
                          minLength: 1
                          type: string
                      required:
                      - node
                      - pool
                      type: object
                    maxItems: 16
                    type: array
                  hasSnapshots:
                    description: Whether the Snapshots that came along name the new
                      pool. The former copy is kept until then.
                    type: boolean
                  hostsOff:
                    description: The hosts that the administrator has declared to
                      be off. They are not asked for their confirmation.
                    items:
                      maxLength: 256
                      type: string
                    maxItems: 16
                    type: array
                  kind:
                    description: Whether it was a move or a failover.
                    enum:
                    - Move
                    - Failover
                    type: string
                  number:
                    description: Counts the moves and failovers of the volume. The
                      new host serves the volume once `status.arrival` has this number.
                    format: int64
                    minimum: 0
                    type: integer
                required:
                - number
                - kind
                - from
                type: object
              attach:
                default: per-volume
                description: Whether the volume has its own NVMe subsystem, or shares
                  one with the node's other pooled volumes.
                enum:
                - per-volume
                - pooled
                type: string
              authentication:
                description: How nodes authenticate before they are connected. If
                  absent, they do not.
                enum:
                - chap
                - mutual-chap
                - tls
                type: string
              backendPath:
                description: The ZFS name of an imported dataset. Absent if zvolt
                  has created the dataset.
                maxLength: 255
                type: string
              baseDataset:
                description: The full name of the dataset that the volume was created
                  below. Absent if the parameter `pool` named the pool itself.
                maxLength: 80
                minLength: 1
                type: string
              capacity:
                description: The size in bytes. For a block volume it is the `volsize`,
                  a multiple of `volBlockSize`. For a filesystem volume it is the
                  `refquota`.
                format: int64
                minimum: 1
                type: integer
              claim:
                description: The PersistentVolumeClaim for which the volume was created,
                  if the provisioner has passed its name.
                properties:
                  name:
                    description: Its name.
                    maxLength: 253
                    type: string
                  namespace:
                    description: Its namespace.
                    maxLength: 63
                    type: string
                required:
                - namespace
                - name
                type: object
              compression:
                description: The ZFS property `compression`. If absent, it is inherited.
                maxLength: 16
                pattern: ^(on|off|lz4|gzip|zstd|zstd-[1-9](-fast)?)$|^(lzjb|zle|gzip-[1-9]|zstd-1[0-9]|zstd-([1-9]0|100|500|1000)-fast)$
                type: string
              deletionPolicy:
                default: Delete
                description: Whether the dataset is destroyed, kept, or put into the
                  trash when the Volume is deleted.
                enum:
                - Delete
                - Retain
                - Trash
                type: string
              encryptionKeyRef:
                description: 'The key: `transit/NAME` or `kv/PATH` in OpenBao, or
                  `file/NAME` for a key file. A copy has that of its source. If absent,
                  the volume is not encrypted.'
                maxLength: 512
                pattern: ^(transit/[^/]+|kv/.+|file/[^/]+)$
                type: string
              failovers:
                description: The failovers that `zvolt volume failover` has asked
                  for, of this volume and of those that go with it. Each is removed
                  when it is done.
                items:
                  description: A failover of one or more volumes that is not finished.
                  properties:
                    hostsOff:
                      description: The hosts that the administrator has declared to
                        be off.
                      items:
                        maxLength: 256
                        type: string
                      maxItems: 256
                      type: array
                    isForced:
                      description: Whether it goes ahead without a check by the agents
                        of the new places.
                      type: boolean
                    isReassigned:
                      description: Whether the volumes have got their new owners,
                        so that only the pods are left.
                      type: boolean
                    lastReports:
                      description: For each of `hostsOff`, its `status.observedAt`
                        at the time of the request. A host with another one has come
                        back.
                      items:
                        maxLength: 64
                        type: string
                      maxItems: 256
                      type: array
                    members:
                      description: The volumes, in the order in which they get their
                        new owners.
                      items:
                        description: One volume of a failover. The entry is void once
                          the volume has moved or failed over in another way.
                        properties:
                          arrival:
                            description: The number that this failover has in its
                              `spec.arrival`.
                            format: int64
                            minimum: 0
                            type: integer
                          asOf:
                            description: The `asOf` of that copy at the time of the
                              request, if it was following the volume.
                            format: date-time
                            type: string
                          from:
                            description: Where it was served.
                            properties:
                              node:
                                description: The CSI node ID of the storage host.
                                maxLength: 256
                                minLength: 1
                                type: string
                              pool:
                                description: The pool or the dataset, as in the parameter
                                  `pool`.
                                maxLength: 80
                                minLength: 1
                                type: string
                            required:
                            - node
                            - pool
                            type: object
                          name:
                            description: The name of its Volume.
                            maxLength: 63
                            minLength: 1
                            type: string
                          rebuilt:
                            description: The Volume to create, in JSON, if the store
                              has none. It was rebuilt from the properties of the
                              copy.
                            maxLength: 65536
                            type: string
                          to:
                            description: The copy that is to be served.
                            properties:
                              node:
                                description: The CSI node ID of the storage host.
                                maxLength: 256
                                minLength: 1
                                type: string
                              pool:
                                description: The pool or the dataset, as in the parameter
                                  `pool`.
                                maxLength: 80
                                minLength: 1
                                type: string
                            required:
                            - node
                            - pool
                            type: object
                          uid:
                            description: The UID of its Volume. Absent if the failover
                              creates that.
                            maxLength: 64
                            type: string
                        required:
                        - name
                        - from
                        - to
                        - arrival
                        type: object
                      maxItems: 8192
                      type: array
                    pods:
                      description: The pods that had the volumes before, and are yet
                        to be deleted.
                      items:
                        description: A pod whose mounts and caches belong to data
                          that a failover gives up.
                        properties:
                          pod:
                            description: Which pod it is.
                            properties:
                              name:
                                description: Its name.
                                maxLength: 253
                                type: string
                              namespace:
                                description: Its namespace.
                                maxLength: 63
                                type: string
                              uid:
                                description: Its UID. Earlier and later pods with
                                  this name have other ones.
                                maxLength: 64
                                type: string
                            required:
                            - namespace
                            - name
                            - uid
                            type: object
                          turn:
                            description: When and how it is deleted.
                            enum:
                            - Forced
                            - First
                            - Afterwards
                            type: string
                          volumes:
                            description: The handles of its volumes that fail over.
                            items:
                              maxLength: 63
                              type: string
                            maxItems: 1024
                            type: array
                        required:
                        - pod
                        - turn
                        - volumes
                        type: object
                      maxItems: 8192
                      type: array
                    requestedAt:
                      description: When it was asked for. A failover that has not
                        begun 2 minutes later is dropped, or 15 minutes later if its
                        old hosts are off.
                      format: date-time
                      type: string
                  required:
                  - requestedAt
                  - members
                  type: object
                maxItems: 16
                type: array
              fsType:
                default: ext4
                description: The filesystem on a block volume. A filesystem volume
                  ignores it.
                enum:
                - ext4
                - xfs
                type: string
              ioLimits:
                description: How much each node may read from and write to a block
                  volume. If absent, there are no limits.
                properties:
                  readBandwidth:
                    description: Bytes read per second. If absent, there is no limit.
                    format: int64
                    maximum: 1099511627776
                    minimum: 65536
                    type: integer
                  readIOPS:
                    description: Read requests per second. If absent, there is no
                      limit.
                    format: int64
                    maximum: 1000000000
                    minimum: 10
                    type: integer
                  writeBandwidth:
                    description: Bytes written per second. If absent, there is no
                      limit.
                    format: int64
                    maximum: 1099511627776
                    minimum: 65536
                    type: integer
                  writeIOPS:
                    description: Write requests per second. If absent, there is no
                      limit.
                    format: int64
                    maximum: 1000000000
                    minimum: 10
                    type: integer
                type: object
              keepDeleted:
                description: How long the deleted volume can be restored, such as
                  `7d`. It needs the `deletionPolicy` `Trash`, which without it sets
                  no limit.
                maxLength: 10
                pattern: ^[0-9]{1,9}[smhd]$
                type: string
              keepDeletedKey:
                description: How long the key outlives the deletion of the volume,
                  such as `30d`. It needs the `deletionPolicy` `Trash`.
                maxLength: 10
                pattern: ^[0-9]{1,9}[smhd]$
                type: string
              keyRetention:
                description: How long a key stays usable after it was replaced, in
                  hours or days, such as `30d`. If absent, it is not kept.
                maxLength: 5
                pattern: ^[0-9]{1,4}[hd]$
                type: string
              keyRotation:
                description: Any text. An encrypted volume gets a new key whenever
                  it changes.
                maxLength: 63
                type: string
              logbias:
                description: The ZFS property `logbias`. If absent, it is inherited.
                enum:
                - latency
                - throughput
                type: string
              mkfsOptions:
                description: The options of mkfs, one word in each item.
                items:
                  maxLength: 4096
                  type: string
                maxItems: 32
                type: array
              moveTo:
                description: Where the volume is to move. `zvolt volume move` sets
                  it.
                properties:
                  node:
                    description: The CSI node ID of the storage host.
                    maxLength: 256
                    minLength: 1
                    type: string
                  pool:
                    description: The pool or the dataset, as in the parameter `pool`.
                    maxLength: 80
                    minLength: 1
                    type: string
                required:
                - node
                - pool
                type: object
              networkDomain:
                description: The network domain that reaches the volume. If absent,
                  every node does.
                maxLength: 63
                pattern: ^[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$
                type: string
              nfsExportAccessMode:
                default: rw
                description: Whether NFS clients may write.
                enum:
                - rw
                - ro
                type: string
              nfsExportCIDRs:
                description: The networks, IPv4 or IPv6, from which a filesystem volume
                  may be mounted. If the class names none, these are the two unspecified
                  addresses, which stand for those that the admitted nodes report.
                items:
                  format: cidr
                  maxLength: 43
                  type: string
                maxItems: 64
                type: array
              nfsRootUser:
                description: 'Who a node''s root user is in a filesystem volume: `nobody`,
                  the `owner` in `rootDirectory`, or `root`. If absent, `nobody`.'
                enum:
                - nobody
                - owner
                - root
                type: string
              ownerNode:
                description: The CSI node ID of the storage host that has the volume.
                maxLength: 256
                minLength: 1
                type: string
              pool:
                description: The name of the ZFS pool.
                maxLength: 63
                minLength: 1
                pattern: ^[A-Za-z][A-Za-z0-9_.:-]*$
                type: string
              primarycache:
                description: The ZFS property `primarycache`. If absent, it is inherited.
                enum:
                - all
                - metadata
                - none
                type: string
              provenance:
                default: Dynamic
                description: Whether zvolt has created the dataset in the pool (`Dynamic`)
                  or below `baseDataset` (`Nested`), or an existing one was imported.
                enum:
                - Dynamic
                - Imported
                - Nested
                type: string
              provisioning:
                default: thin
                description: Whether all of a zvol's space is reserved (`thick`),
                  or used only as it is written (`thin`).
                enum:
                - thin
                - thick
                type: string
              replica:
                description: Where the volume's replica is to be. If absent, it has
                  none.
                properties:
                  node:
                    description: The CSI node ID of the storage host.
                    maxLength: 256
                    minLength: 1
                    type: string
                  pool:
                    description: The pool or the dataset, as in the parameter `pool`.
                    maxLength: 80
                    minLength: 1
                    type: string
                required:
                - node
                - pool
                type: object
              replicaGroup:
                description: The volumes of one namespace that have the same group
                  are copied as of one moment.
                maxLength: 63
                type: string
              replicaHost:
                description: The storage host on which the class wants the replica.
                  If absent, any other host that has the pool will do.
                maxLength: 256
                type: string
              replicaInterval:
                description: How often the replica is updated, such as `30s`, `5m`,
                  `2h` or `1d`. If absent, `5m`.
                maxLength: 8
                pattern: ^[0-9]{1,7}[smhd]$
                type: string
              replicaPool:
                description: The pool or dataset in which the class wants a replica.
                  `replica` says where it is now.
                maxLength: 80
                type: string
              resyncs:
                description: '`zvolt volume resync` raises this number. The agent
                  then destroys the copies that have diverged.'
                format: int64
                minimum: 0
                type: integer
              rootDirectory:
                description: The owner and mode that the root directory of a filesystem
                  volume gets when it is created.
                properties:
                  gid:
                    description: The group ID.
                    format: int64
                    maximum: 4294967294
                    minimum: 0
                    type: integer
                  mode:
                    description: 'The mode as a decimal number: 511 is `rwxrwxrwx`.'
                    format: int32
                    maximum: 4095
                    minimum: 0
                    type: integer
                  uid:
                    description: The user ID.
                    format: int64
                    maximum: 4294967294
                    minimum: 0
                    type: integer
                type: object
              sourceSnapshotID:
                description: The CSI handle of the snapshot from which the volume
                  was restored.
                maxLength: 128
                type: string
              sourceVolumeID:
                description: The CSI handle of the volume from which this one was
                  cloned.
                maxLength: 128
                type: string
              sync:
                description: 'The ZFS property `sync`. It is never inherited: if absent,
                  a block volume has `always`, and a filesystem volume `standard`.'
                enum:
                - standard
                - always
                - disabled
                type: string
              transport:
                default: nvme-tcp
                description: The protocol by which nodes reach a block volume. A filesystem
                  volume ignores it.
                enum:
                - nvme-tcp
                type: string
              trimInterval:
                description: How often nodes trim the filesystem of a block volume,
                  such as `12h` or `7d`, or `off`. If absent, their `--trim-interval`
                  decides.
                maxLength: 8
                pattern: ^(off|[0-9]{1,7}[smhd])$
                type: string
              tuningBefore:
                description: The values of the changeable properties before the change
                  that is in progress. They are restored if ZFS rejects the change.
                properties:
                  compression:
                    description: The ZFS property `compression`. If absent, it is
                      inherited.
                    maxLength: 16
                    pattern: ^(on|off|lz4|gzip|zstd|zstd-[1-9](-fast)?)$|^(lzjb|zle|gzip-[1-9]|zstd-1[0-9]|zstd-([1-9]0|100|500|1000)-fast)$
                    type: string
                  ioLimits:
                    description: How much each node may read from and write to a block
                      volume. If absent, there are no limits.
                    properties:
                      readBandwidth:
                        description: Bytes read per second. If absent, there is no
                          limit.
                        format: int64
                        maximum: 1099511627776
                        minimum: 65536
                        type: integer
                      readIOPS:
                        description: Read requests per second. If absent, there is
                          no limit.
                        format: int64
                        maximum: 1000000000
                        minimum: 10
                        type: integer
                      writeBandwidth:
                        description: Bytes written per second. If absent, there is
                          no limit.
                        format: int64
                        maximum: 1099511627776
                        minimum: 65536
                        type: integer
                      writeIOPS:
                        description: Write requests per second. If absent, there is
                          no limit.
                        format: int64
                        maximum: 1000000000
                        minimum: 10
                        type: integer
                    type: object
                  keepDeleted:
                    description: How long the deleted volume can be restored, such
                      as `7d`. It needs the `deletionPolicy` `Trash`, which without
                      it sets no limit.
                    maxLength: 10
                    pattern: ^[0-9]{1,9}[smhd]$
                    type: string
                  keepDeletedKey:
                    description: How long the key outlives the deletion of the volume,
                      such as `30d`. It needs the `deletionPolicy` `Trash`.
                    maxLength: 10
                    pattern: ^[0-9]{1,9}[smhd]$
                    type: string
                  keyRetention:
                    description: How long a key stays usable after it was replaced,
                      in hours or days, such as `30d`. If absent, it is not kept.
                    maxLength: 5
                    type: string
                  keyRotation:
                    description: Any text. An encrypted volume gets a new key whenever
                      it changes.
                    maxLength: 63
                    type: string
                  logbias:
                    description: The ZFS property `logbias`. If absent, it is inherited.
                    enum:
                    - latency
                    - throughput
                    type: string
                  primarycache:
                    description: The ZFS property `primarycache`. If absent, it is
                      inherited.
                    enum:
                    - all
                    - metadata
                    - none
                    type: string
                  provisioning:
                    description: Whether all of a zvol's space is reserved (`thick`),
                      or used only as it is written (`thin`).
                    enum:
                    - thin
                    - thick
                    type: string
                  replicaGroup:
                    description: The volumes of one namespace that have the same group
                      are copied as of one moment.
                    maxLength: 63
                    type: string
                  replicaHost:
                    description: The storage host on which the class wants the replica.
                      If absent, any other host that has the pool will do.
                    maxLength: 256
                    type: string
                  replicaInterval:
                    description: How often the replica is updated, such as `30s`,
                      `5m`, `2h` or `1d`. If absent, `5m`.
                    maxLength: 8
                    pattern: ^[0-9]{1,7}[smhd]$
                    type: string
                  replicaPool:
                    description: The pool or dataset in which the class wants a replica.
                      `replica` says where it is now.
                    maxLength: 80
                    type: string
                  sync:
                    description: 'The ZFS property `sync`. It is never inherited:
                      if absent, a block volume has `always`, and a filesystem volume
                      `standard`.'
                    enum:
                    - standard
                    - always
                    - disabled
                    type: string
                  trimInterval:
                    description: How often nodes trim the filesystem of a block volume,
                      such as `12h` or `7d`, or `off`. If absent, their `--trim-interval`
                      decides.
                    maxLength: 8
                    pattern: ^(off|[0-9]{1,7}[smhd])$
                    type: string
                type: object
              type:
                default: block
                description: Whether the volume is a zvol (`block`), or a dataset
                  that is mounted over NFS (`filesystem`).
                enum:
                - block
                - filesystem
                type: string
              volBlockSize:
                description: The ZFS property `volblocksize` or `recordsize`, where
                  `k` is 1024. The controller sets it for every block volume, by default
                  to `16k`. A copy has that of its source.
                maxLength: 16
                pattern: ^([0-9]+[kKmMgG]?)?$
                type: string
              volName:
                description: The CSI volume name.
                maxLength: 128
                minLength: 1
                type: string
              volumeID:
                description: The CSI volume handle.
                maxLength: 128
                minLength: 1
                type: string
              volumeMode:
                default: Filesystem
                description: Whether pods get a block volume as a mounted filesystem
                  or as the raw device.
                enum:
                - Filesystem
                - Block
                type: string
              wantsFilesystem:
                description: Set when a node is to mount a raw volume. If the agent
                  finds ext4 or XFS on it, the controller changes `volumeMode`.
                type: boolean
            required:
            - pool
            - capacity
            - ownerNode
            - volName
            - volumeID
            type: object
            x-kubernetes-validations:
            - fieldPath: .provenance
              message: spec.provenance is immutable, except in a move or a failover
              rule: 'self.provenance == oldSelf.provenance || (self.provenance !=
                ''Imported'' && oldSelf.provenance != ''Imported'' && has(self.arrival)
                && self.arrival.number > (has(oldSelf.arrival) ? oldSelf.arrival.number
                : 0))'
            - fieldPath: .backendPath
              message: spec.backendPath is immutable
              rule: has(self.backendPath) == has(oldSelf.backendPath) && (!has(self.backendPath)
                || self.backendPath == oldSelf.backendPath)
            - fieldPath: .backendPath
              message: spec.backendPath is required when provenance is Imported, and
                empty otherwise
              rule: (self.provenance == 'Imported') == (has(self.backendPath) && self.backendPath
                != '')
            - fieldPath: .pool
              message: spec.pool is immutable, except in a move or a failover
              rule: 'self.pool == oldSelf.pool || (self.provenance != ''Imported''
                && oldSelf.provenance != ''Imported'' && has(self.arrival) && self.arrival.number
                > (has(oldSelf.arrival) ? oldSelf.arrival.number : 0))'
            - fieldPath: .baseDataset
              message: spec.baseDataset is immutable, except in a move or a failover
              rule: 'has(self.baseDataset) == has(oldSelf.baseDataset) && (!has(self.baseDataset)
                || self.baseDataset == oldSelf.baseDataset) || (self.provenance !=
                ''Imported'' && oldSelf.provenance != ''Imported'' && has(self.arrival)
                && self.arrival.number > (has(oldSelf.arrival) ? oldSelf.arrival.number
                : 0))'
            - fieldPath: .baseDataset
              message: spec.baseDataset is required when provenance is Nested, and
                absent when it is Dynamic
              rule: self.provenance == 'Imported' || (self.provenance == 'Nested')
                == has(self.baseDataset)
            - fieldPath: .type
              message: spec.type is immutable
              rule: self.type == oldSelf.type
            - fieldPath: .volumeMode
              message: spec.volumeMode is immutable, except that it can become Filesystem
                after wantsFilesystem was set
              rule: self.volumeMode == oldSelf.volumeMode || self.volumeMode == 'Block'
                || (has(oldSelf.wantsFilesystem) && oldSelf.wantsFilesystem)
            - fieldPath: .attach
              message: spec.attach is immutable
              rule: self.attach == oldSelf.attach
            - fieldPath: .authentication
              message: spec.authentication is immutable
              rule: has(self.authentication) == has(oldSelf.authentication) && (!has(self.authentication)
                || self.authentication == oldSelf.authentication)
            - fieldPath: .volBlockSize
              message: spec.volBlockSize is immutable once it is set
              rule: '!has(oldSelf.volBlockSize) || oldSelf.volBlockSize == '''' ||
                (has(self.volBlockSize) && self.volBlockSize == oldSelf.volBlockSize)'
            - fieldPath: .encryptionKeyRef
              message: spec.encryptionKeyRef is immutable
              rule: has(self.encryptionKeyRef) == has(oldSelf.encryptionKeyRef) &&
                (!has(self.encryptionKeyRef) || self.encryptionKeyRef == oldSelf.encryptionKeyRef)
            - fieldPath: .volName
              message: spec.volName is immutable
              rule: self.volName == oldSelf.volName
            - fieldPath: .volumeID
              message: spec.volumeID is immutable
              rule: self.volumeID == oldSelf.volumeID
            - fieldPath: .sourceSnapshotID
              message: spec.sourceSnapshotID is immutable
              rule: has(self.sourceSnapshotID) == has(oldSelf.sourceSnapshotID) &&
                (!has(self.sourceSnapshotID) || self.sourceSnapshotID == oldSelf.sourceSnapshotID)
            - fieldPath: .sourceVolumeID
              message: spec.sourceVolumeID is immutable
              rule: has(self.sourceVolumeID) == has(oldSelf.sourceVolumeID) && (!has(self.sourceVolumeID)
                || self.sourceVolumeID == oldSelf.sourceVolumeID)
            - fieldPath: .nfsExportCIDRs
              message: spec.nfsExportCIDRs is required when type is filesystem
              rule: self.type != 'filesystem' || (has(self.nfsExportCIDRs) && size(self.nfsExportCIDRs)
                > 0)
          status:
            description: The observed state. The agent writes all of it except `mappedInitiators`
              and `restarts`.
            properties:
              actualCapacity:
                description: 'The size that ZFS reports, in bytes: `volsize` or `refquota`.'
                format: int64
                minimum: 0
                type: integer
              arrival:
                description: The last move or failover that the agent has completed.
                properties:
                  number:
                    description: Its number in `spec.arrival`.
                    format: int64
                    minimum: 0
                    type: integer
                  snapshots:
                    description: The GUIDs of the ZFS snapshots that came along. The
                      list is emptied once their Snapshots name the new pool.
                    items:
                      maxLength: 20
                      type: string
                    maxItems: 16384
                    type: array
                type: object
              conditions:
                description: The conditions `Ready`, `Applied` (ZFS has all changes
                  since the creation), `Encrypted`, `Durable` and `WritesLost`.
                items:
                  description: A condition, as defined by Kubernetes.
                  properties:
                    lastTransitionTime:
                      description: When the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: The reason for people.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: The generation of the object that the condition
                        describes; 0 if it was not recorded.
                      format: int64
                      minimum: 0
                      type: integer
                    reason:
                      description: 'The reason for programs: one word in CamelCase.'
                      maxLength: 1024
                      minLength: 1
                      pattern: ^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$
                      type: string
                    status:
                      description: Whether the condition holds.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: The type, such as `Ready`.
                      maxLength: 316
                      type: string
                  required:
                  - type
                  - status
                  - reason
                  - message
                  - lastTransitionTime
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              copies:
                description: The copies of the volume in other pools.
                items:
                  description: A copy of the volume in another pool. It is never served.
                  properties:
                    asOf:
                      description: It has everything that was written before this
                        time, by the clock of the volume's host. Absent until the
                        first copy is complete.
                      format: date-time
                      type: string
                    group:
                      description: The group whose volumes were all copied as of that
                        time.
                      maxLength: 63
                      type: string
                    hasPaths:
                      description: Whether nodes may have an inaccessible NVMe path
                        to it, because of a move in use.
                      type: boolean
                    keyVersion:
                      description: The oldest version of the encryption key that it
                        may need. If absent, all versions are kept for it.
                      format: int64
                      minimum: 0
                      type: integer
                    message:
                      description: Why the last attempt to update or to destroy it
                        has failed.
                      maxLength: 2048
                      type: string
                    node:
                      description: The CSI node ID of the storage host.
                      maxLength: 256
                      minLength: 1
                      type: string
                    obstacle:
                      description: Why the host of a replica could not serve it, as
                        of the last round.
                      maxLength: 2048
                      type: string
                    pool:
                      description: The pool or the dataset, as in the parameter `pool`.
                      maxLength: 80
                      minLength: 1
                      type: string
                    progress:
                      description: How far the transfer that is under way has come.
                      properties:
                        doneBytes:
                          description: The bytes that are sent.
                          format: int64
                          minimum: 0
                          type: integer
                        totalBytes:
                          description: ZFS's estimate of the whole transfer, in bytes.
                          format: int64
                          minimum: 0
                          type: integer
                      required:
                      - doneBytes
                      - totalBytes
                      type: object
                    sentBytes:
                      description: The bytes that were sent to it in all.
                      format: int64
                      minimum: 0
                      type: integer
                    space:
                      description: The space that it takes. Absent until its first
                        transfer is tried.
                      properties:
                        dataBytes:
                          description: The bytes of the volume's data, without its
                            snapshots.
                          format: int64
                          minimum: 0
                          type: integer
                        missingBytes:
                          description: The bytes that must be freed in the copy's
                            pool before it can be updated.
                          format: int64
                          minimum: 0
                          type: integer
                      required:
                      - dataBytes
                      type: object
                    state:
                      description: What it is for.
                      enum:
                      - Following
                      - MovedAway
                      - FailedOver
                      - Diverged
                      - Discarded
                      type: string
                  required:
                  - node
                  - pool
                  - state
                  type: object
                maxItems: 64
                type: array
              datasetPath:
                description: The full ZFS name of the dataset.
                maxLength: 255
                type: string
              deviceGUID:
                description: The permanent identifier of the volume, 32 lower-case
                  hex digits.
                pattern: ^[0-9a-f]{32}$
                type: string
              deviceUUID:
                description: The permanent identifier as a UUID.
                format: uuid
                type: string
              exportPath:
                description: The source of the first node's NFS mount, as `SERVER:PATH`.
                maxLength: 512
                type: string
              filesystemUUID:
                description: The UUID of the filesystem on a block volume.
                format: uuid
                type: string
              keyStatus:
                description: Whether the encryption key is loaded.
                enum:
                - Available
                - Unavailable
                type: string
              mappedInitiators:
                description: The nodes that are meant to have access. The controller
                  writes this list.
                items:
                  description: A node that is meant to have access to a volume.
                  properties:
                    accessMode:
                      description: The access mode of CSI that was requested.
                      enum:
                      - SingleNodeWriter
                      - SingleNodeReaderOnly
                      - MultiNodeReaderOnly
                      - MultiNodeSingleWriter
                      - MultiNodeMultiWriter
                      - SingleNodeSingleWriter
                      - SingleNodeMultiWriter
                      type: string
                    attachedAt:
                      description: When the node was added.
                      format: date-time
                      type: string
                    direct:
                      description: Set if direct attach has made or adopted the admission.
                      properties:
                        addresses:
                          description: The addresses that the node has reported. The
                            storage host recognizes its connections by them.
                          items:
                            maxLength: 45
                            type: string
                          maxItems: 32
                          type: array
                        ending:
                          description: Whether no pod of the node uses the volume
                            any more. The node is fenced when it has released the
                            volume.
                          type: boolean
                        fault:
                          description: Set if the node's mount has failed. No new
                            pod joins the admission, and it ends with the last pod
                            that has this mount.
                          properties:
                            cause:
                              description: What the node's kernel says.
                              enum:
                              - FilesystemErrors
                              - FilesystemShutDown
                              - StaleRoot
                              - DeviceGone
                              type: string
                            pods:
                              description: The pods that have the mount.
                              items:
                                description: Identifies a pod.
                                properties:
                                  name:
                                    description: Its name.
                                    maxLength: 253
                                    type: string
                                  namespace:
                                    description: Its namespace.
                                    maxLength: 63
                                    type: string
                                  uid:
                                    description: Its UID. Earlier and later pods with
                                      this name have other ones.
                                    maxLength: 64
                                    type: string
                                required:
                                - namespace
                                - name
                                - uid
                                type: object
                              maxItems: 1024
                              type: array
                            since:
                              description: When the node first reported this cause.
                              format: date-time
                              type: string
                          required:
                          - cause
                          - since
                          type: object
                        id:
                          description: The ID that the node names when it releases
                            the volume. An ending admission that a pod needs again
                            gets a new one, so that a release which is on its way
                            no longer counts.
                          maxLength: 64
                          type: string
                        pod:
                          description: The pod for which the node was admitted. Other
                            pods of the node may use the volume too, also after this
                            one has ended.
                          properties:
                            name:
                              description: Its name.
                              maxLength: 253
                              type: string
                            namespace:
                              description: Its namespace.
                              maxLength: 63
                              type: string
                            uid:
                              description: Its UID. Earlier and later pods with this
                                name have other ones.
                              maxLength: 64
                              type: string
                          required:
                          - namespace
                          - name
                          - uid
                          type: object
                      required:
                      - id
                      - pod
                      type: object
                    initiatorID:
                      description: The node's host NQN.
                      maxLength: 223
                      type: string
                    nodeName:
                      description: The CSI node ID.
                      maxLength: 253
                      type: string
                    readOnly:
                      description: Whether the node may only read.
                      type: boolean
                  required:
                  - nodeName
                  - initiatorID
                  - attachedAt
                  type: object
                maxItems: 8192
                type: array
              move:
                description: How far the move to another pool has come.
                properties:
                  admissions:
                    description: How the attached nodes reach the volume at the destination.
                    items:
                      description: The namespace through which one host reaches a
                        volume, from ControllerPublishVolume until the host is fenced.
                      properties:
                        authentication:
                          description: 'How the node authenticates: the method, and
                            the name and fingerprint of the secret. If absent, it
                            does not.'
                          maxLength: 96
                          type: string
                        deviceGUID:
                          description: The namespace's NGUID, 32 lower-case hex digits.
                          maxLength: 32
                          type: string
                        deviceUUID:
                          description: The namespace's UUID.
                          maxLength: 36
                          type: string
                        guest:
                          description: The GUID of the pool to which the volume has
                            moved in use, while it kept its subsystem. The keys come
                            from that pool.
                          maxLength: 20
                          type: string
                        initiatorID:
                          description: The host NQN of the node.
                          maxLength: 223
                          type: string
                        nsid:
                          description: The number of the namespace in the subsystem.
                            For a filesystem volume it is 1.
                          format: int64
                          maximum: 4294967295
                          minimum: 1
                          type: integer
                        portal:
                          description: The address and port that the node was given.
                            The storage host listens there for as long as the node
                            has the volume.
                          maxLength: 255
                          type: string
                        targetNQN:
                          description: The NQN of the subsystem. For a filesystem
                            volume, the path that this node mounts.
                          maxLength: 223
                          type: string
                      required:
                      - initiatorID
                      - targetNQN
                      - nsid
                      type: object
                    maxItems: 8192
                    type: array
                  message:
                    description: What the move is waiting for, or why its last attempt
                      has failed.
                    maxLength: 2048
                    type: string
                  phase:
                    description: The stage of the move.
                    enum:
                    - Copying
                    - AwaitingDetach
                    - Switching
                    - Released
                    type: string
                  to:
                    description: The destination.
                    properties:
                      node:
                        description: The CSI node ID of the storage host.
                        maxLength: 256
                        minLength: 1
                        type: string
                      pool:
                        description: The pool or the dataset, as in the parameter
                          `pool`.
                        maxLength: 80
                        minLength: 1
                        type: string
                    required:
                    - node
                    - pool
                    type: object
                required:
                - to
                - phase
                type: object
              observedGeneration:
                description: The generation of the spec that was last reconciled.
                format: int64
                minimum: 0
                type: integer
              otherPortals:
                description: Further addresses and ports to which nodes connect, to
                  use all paths.
                items:
                  maxLength: 261
                  type: string
                maxItems: 16
                type: array
              placements:
                description: How each node that has access over the network reaches
                  the volume.
                items:
                  description: The access of one host to a volume over the network,
                    until the host is fenced.
                  properties:
                    authentication:
                      description: 'How the node authenticates: the method, and the
                        name and fingerprint of the secret. If absent, it does not.'
                      maxLength: 96
                      type: string
                    deviceGUID:
                      description: The namespace's NGUID, 32 lower-case hex digits.
                      maxLength: 32
                      type: string
                    deviceUUID:
                      description: The namespace's UUID.
                      maxLength: 36
                      type: string
                    guest:
                      description: The GUID of the pool to which the volume has moved
                        in use, while it kept its subsystem. The keys come from that
                        pool.
                      maxLength: 20
                      type: string
                    initiatorID:
                      description: The host NQN of the node.
                      maxLength: 223
                      type: string
                    nsid:
                      description: The number of the namespace in the subsystem. For
                        a filesystem volume it is 1.
                      format: int64
                      maximum: 4294967295
                      minimum: 1
                      type: integer
                    portal:
                      description: The address and port that the node was given. The
                        storage host listens there for as long as the node has the
                        volume.
                      maxLength: 255
                      type: string
                    targetNQN:
                      description: The NQN of the subsystem. For a filesystem volume,
                        the path that this node mounts.
                      maxLength: 223
                      type: string
                  required:
                  - initiatorID
                  - targetNQN
                  - nsid
                  type: object
                maxItems: 8192
                type: array
              poolGUID:
                description: The GUID of the pool, written before anything is created
                  in it. Another pool may later have the same name.
                pattern: ^[0-9]{1,20}$
                type: string
              portal:
                description: The address and port to which nodes connect. An IPv6
                  address is in brackets.
                maxLength: 261
                type: string
              probe:
                description: What the agent has found on a raw volume, in answer to
                  `spec.wantsFilesystem`.
                properties:
                  fsType:
                    description: The filesystem. Absent if there is none that can
                      be mounted.
                    enum:
                    - ext4
                    - xfs
                    type: string
                  generation:
                    description: The generation of the spec that this answers.
                    format: int64
                    minimum: 0
                    type: integer
                  mayBeMounted:
                    description: Whether a node may have mounted the volume since
                      the agent has compared `mountStamp`.
                    type: boolean
                  mountStamp:
                    description: What the superblock says about the last mount. Absent
                      once a node has mounted the volume for writing, which makes
                      its conversion final.
                    maxLength: 20
                    type: string
                  otherContent:
                    description: What the volume holds instead.
                    maxLength: 1024
                    type: string
                  uuid:
                    description: The UUID of that filesystem.
                    format: uuid
                    type: string
                type: object
              publishedInitiators:
                description: The host NQNs that the agent has admitted and not yet
                  fenced.
                items:
                  maxLength: 223
                  type: string
                maxItems: 8192
                type: array
              replicatedAt:
                description: The replica has everything that was written before this
                  time. Absent if there is no replica to fail over to.
                format: date-time
                type: string
              restarts:
                description: How often mounts of the volume were replaced after a
                  fault. The controller writes this.
                properties:
                  count:
                    description: The number of restarts. Each doubles the pause before
                      the next one. After a day without any, it begins anew.
                    format: int64
                    maximum: 4294967295
                    minimum: 1
                    type: integer
                  last:
                    description: When the last one began.
                    format: date-time
                    type: string
                required:
                - count
                - last
                type: object
              resyncs:
                description: The value of `spec.resyncs` that the agent has last acted
                  on.
                format: int64
                minimum: 0
                type: integer
              state:
                description: 'The stage in the life of the volume. `Pending`: Requested,
                  but not created yet. `Ready`: Created, formatted and ready to be
                  attached. `ReadyToPublish`: As `Ready`, for an export that has not
                  had a consumer yet. `Deleting`: Being destroyed. `Destroyed`: Destroyed.
                  `Error`: An operator must intervene; the `Ready` condition says
                  why.'
                enum:
                - Pending
                - Ready
                - ReadyToPublish
                - Deleting
                - Destroyed
                - Error
                type: string
              targetNQN:
                description: The NQN of the subsystem through which the first node
                  reaches the volume. Absent while no node has access over the network.
                maxLength: 223
                type: string
              wasReady:
                description: Whether the volume has ever been Ready. Such a volume
                  is never created again.
                type: boolean
              writeProtect:
                description: Whether the storage host refuses writes (NVMe's Namespace
                  Write Protect).
                enum:
                - "Off"
                - Changing
                - "On"
                type: string
              zvolPath:
                description: The path of the zvol on the storage host, below `/dev/zvol`.
                maxLength: 512
                type: string
            type: object
        required:
        - spec
        type: object
        x-kubernetes-validations:
        - fieldPath: .spec.capacity
          message: spec.capacity never shrinks
          rule: self.spec.capacity >= oldSelf.spec.capacity || (has(oldSelf.status)
            && has(oldSelf.status.actualCapacity) && self.spec.capacity >= oldSelf.status.actualCapacity)
        - fieldPath: .spec.moveTo
          message: spec.moveTo cannot change once the move is Switching or Released
          rule: '!has(oldSelf.status) || !has(oldSelf.status.move) || !(oldSelf.status.move.phase
            in [''Switching'', ''Released'']) || (has(self.spec.moveTo) == has(oldSelf.spec.moveTo)
            && (!has(self.spec.moveTo) || self.spec.moveTo == oldSelf.spec.moveTo))
            || (has(self.spec.arrival) && self.spec.arrival.number > (has(oldSelf.spec.arrival)
            ? oldSelf.spec.arrival.number : 0))'
        - fieldPath: .spec.volumeMode
          message: spec.volumeMode is immutable, except that a converted volume can
            become Block again until it was mounted
          rule: self.spec.volumeMode == oldSelf.spec.volumeMode || self.spec.volumeMode
            == 'Filesystem' || (has(oldSelf.status) && has(oldSelf.status.probe) &&
            has(oldSelf.status.probe.mountStamp))
    selectableFields:
    - jsonPath: .spec.ownerNode
    - jsonPath: .status.poolGUID
    served: true
    storage: true
    subresources:
      status: {}

---
# Source: zvolt/templates/rbac.yaml
# Events about claims, which can be in any namespace. The admission policy allows an agent only Events in its own name.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-agent-events
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
rules:
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-provisioner
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, volumeattributesclasses, csinodes, volumeattachments], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list]}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-attacher
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-resizer
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get, list, watch]}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: zvolt-snapshotter
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
rules:
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents/status], verbs: [update, patch]}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: zvolt-agent-events
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: zvolt-agent-events}
subjects:
  - {kind: ServiceAccount, name: zvolt-agent, namespace: zvolt-system}
# A ClusterRole for each sidecar, with the rights that its documentation lists.

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: zvolt-provisioner
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: zvolt-provisioner}
subjects:
  - {kind: ServiceAccount, name: zvolt-controller, namespace: zvolt-system}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: zvolt-attacher
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: zvolt-attacher}
subjects:
  - {kind: ServiceAccount, name: zvolt-controller, namespace: zvolt-system}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: zvolt-resizer
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: zvolt-resizer}
subjects:
  - {kind: ServiceAccount, name: zvolt-controller, namespace: zvolt-system}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: zvolt-snapshotter
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: zvolt-snapshotter}
subjects:
  - {kind: ServiceAccount, name: zvolt-controller, namespace: zvolt-system}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: zvolt-controller
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
rules:
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [volumes]
    verbs: [create, get, list, watch, patch, delete]
  # `patch` writes mappedInitiators, the nodes that are meant to have access. An older controller would need `update`: it
  # must attach no volume beside newer agents, because it misreads their status.
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [volumes/status]
    verbs: [patch]
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [snapshots]
    # `patch` changes the owner, when the pool has moved to another storage host.
    verbs: [create, get, list, watch, patch, delete]
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [storagenodes]
    # `patch` removes the intent of a drain that is done.
    verbs: [get, list, watch, patch]
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [volumeimports]
    verbs: [list, watch]
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [pools]
    verbs: [create, get, list, watch, patch]
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [pools/status]
    verbs: [update]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [zvolt-portals]
    verbs: [patch]
  # Events about Volumes (docs/observability.md).
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  # Leader election of the sidecars. The controller itself lists the Leases of the agents.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create, get, list, watch, update, patch, delete]

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: zvolt-agent
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
rules:
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [volumes, snapshots]
    # The agent removes its finalizer by `patch`. The admission policy refuses changes of the spec.
    verbs: [get, list, watch, patch]
  # The admission policy allows only Volumes for what was imported.
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [volumes]
    verbs: [create]
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [pools, volumeimports]
    verbs: [get, list, watch]
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [volumes/status, snapshots/status, storagenodes/status, volumeimports/status]
    verbs: [update]
  # Its uid is written to pools, so that no other cluster takes them for its own.
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [zvolt-system]
    verbs: [get]
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [storagenodes]
    verbs: [create, get, list, watch]
  # The admission policy allows only status.importer, which a host takes before it imports a pool.
  - apiGroups: [zfs.csi.randomvariable.co.uk]
    resources: [pools/status]
    verbs: [patch]
  # The admission policy allows only the agent's own Lease, by which it shows that it runs.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create, patch]

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: zvolt-controller
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: zvolt-controller}
subjects:
  - {kind: ServiceAccount, name: zvolt-controller, namespace: zvolt-system}

---
# Source: zvolt/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: zvolt-agent
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: zvolt-agent}
subjects:
  - {kind: ServiceAccount, name: zvolt-agent, namespace: zvolt-system}

---
# Source: zvolt/templates/agent.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: zvolt-agent-default
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
    app.kubernetes.io/component: agent
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: zvolt
      app.kubernetes.io/instance: zvolt
      app.kubernetes.io/component: agent
      zfs.csi.randomvariable.co.uk/set: default
  # The kernel serves the exports, so I/O goes on while an agent is replaced.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
  minReadySeconds: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/name: zvolt
        app.kubernetes.io/instance: zvolt
        app.kubernetes.io/component: agent
        zfs.csi.randomvariable.co.uk/set: default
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
      terminationGracePeriodSeconds: 30
      nodeSelector: {"zfs.csi.randomvariable.co.uk/storage":"true"}
      tolerations: [{"operator":"Exists"}]
      containers:
        - name: zvolt
          image: localhost/zvolt:0.2.0
          imagePullPolicy: IfNotPresent
          args:
            - agent
            - --namespace=zvolt-system
            # The socket is on the host: a second agent finds it in use, and exits. `zvolt trace` connects to it.
            - --endpoint=unix:///run/zvolt/agent.sock
            - --portal=$(HOST_ADDRESS):4420
          env:
            - {name: ZVOLT_NODE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: HOST_ADDRESS, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            # This is a variable and not an option, because the agent of an older image would exit on an unknown option.
            - {name: ZVOLT_HEALTHZ, value: "127.0.0.1:9814"}
            - {name: ZVOLT_COPY_PORT, value: "4418"}
            - {name: ZVOLT_LOG_FORMAT, value: text}
            - {name: RUST_LOG, value: "info"}
          # An upgrade goes on to the next host only when this one has restored its exports. No traffic depends on this probe. There
          # is no liveness probe, because a restart would not help an agent that waits for a pool.
          readinessProbe:
            httpGet: {host: 127.0.0.1, path: /readyz, port: 9814}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {"requests":{"cpu":"250m","memory":"64Mi"}}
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
      volumes:
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        - {name: config, hostPath: {path: /sys/kernel/config, type: Directory}}
        - {name: socket, hostPath: {path: /run/zvolt, type: DirectoryOrCreate}}
        - {name: state, hostPath: {path: /var/lib/zvolt, type: DirectoryOrCreate}}

---
# Source: zvolt/templates/node.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: zvolt-node
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
    app.kubernetes.io/component: node
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: zvolt
      app.kubernetes.io/instance: zvolt
      app.kubernetes.io/component: node
  # The kernel keeps connections and mounts while the driver is replaced. Only pods that start then wait for a few seconds.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 10%}}
  minReadySeconds: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/name: zvolt
        app.kubernetes.io/instance: zvolt
        app.kubernetes.io/component: node
    spec:
      serviceAccountName: zvolt-node
      # The driver on nodes sends no requests to the API server.
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # An NVMe/TCP connection belongs to the network namespace in which it was made, and must outlive this pod.
      hostNetwork: true
      # `zvolt holders` looks in the host's /proc for the processes that keep a volume busy.
      hostPID: true
      terminationGracePeriodSeconds: 120
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: kubernetes.io/os, operator: NotIn, values: [windows]}]
      tolerations: [{"operator":"Exists"}]
      containers:
        - name: zvolt
          image: localhost/zvolt-node:0.2.0
          imagePullPolicy: IfNotPresent
          args:
            - node
            - --endpoint=unix:///var/lib/kubelet/plugins/zfs.csi.randomvariable.co.uk/csi.sock
            - --kubelet-dir=/var/lib/kubelet
            - --kubelet-registration=/var/lib/kubelet/plugins_registry
            - --healthz=127.0.0.1:9809
            - --discover-from=/etc/zvolt/portals
          env:
            - {name: ZVOLT_NODE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: ZVOLT_LOG_FORMAT, value: text}
            - {name: RUST_LOG, value: "info"}
          livenessProbe:
            httpGet: {host: 127.0.0.1, path: /healthz, port: 9809}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # This does not depend on the controller. A DaemonSet replaces all pods that are not ready at once, so an upgrade during an
          # outage of the controller would reach every node.
          readinessProbe:
            httpGet: {host: 127.0.0.1, path: /healthz, port: 9809}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {"requests":{"cpu":"100m","memory":"32Mi"}}
          securityContext:
            privileged: true
            readOnlyRootFilesystem: true
            runAsUser: 0
          volumeMounts:
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: udev, mountPath: /run/udev}
            - {name: portals, mountPath: /etc/zvolt/portals, readOnly: true}
      volumes:
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        - {name: sys, hostPath: {path: /sys, type: Directory}}
        - {name: udev, hostPath: {path: /run/udev, type: DirectoryOrCreate}}
        - {name: portals, configMap: {name: zvolt-portals}}

---
# Source: zvolt/templates/controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: zvolt-controller
  namespace: zvolt-system
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
    app.kubernetes.io/component: controller
spec:
  replicas: 2
  # Helm gives up at this deadline, whatever its --timeout. Slow pulls can take longer than the default of ten minutes.
  progressDeadlineSeconds: 1800
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: zvolt
      app.kubernetes.io/instance: zvolt
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: zvolt
        app.kubernetes.io/instance: zvolt
        app.kubernetes.io/component: controller
    spec:
      serviceAccountName: zvolt-controller
      priorityClassName: system-cluster-critical
      # All containers run as one user, because only the owner of the driver's socket may connect to it.
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 30
      tolerations: [{"effect":"NoExecute","key":"node.kubernetes.io/not-ready","operator":"Exists","tolerationSeconds":15},{"effect":"NoExecute","key":"node.kubernetes.io/unreachable","operator":"Exists","tolerationSeconds":15}]
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - preference:
              matchExpressions:
              - key: node-role.kubernetes.io/control-plane
                operator: DoesNotExist
            weight: 100
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: kubernetes.io/os
                operator: NotIn
                values:
                - windows
      # With DoNotSchedule, the replica of a drained node does not join the other one. That needs a node for each, or no rollout ends.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: zvolt
              app.kubernetes.io/instance: zvolt
              app.kubernetes.io/component: controller
      containers:
        - name: zvolt
          image: localhost/zvolt:0.2.0
          imagePullPolicy: IfNotPresent
          args:
            - controller
            - --namespace=zvolt-system
            - --endpoint=unix:///csi/csi.sock
            - --healthz=:9808
            - --portals-config-map=zvolt-portals
          env:
            - {name: ZVOLT_LOG_FORMAT, value: text}
            - {name: RUST_LOG, value: "info"}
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
          resources: {"requests":{"cpu":"50m","memory":"32Mi"}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: csi-provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.4.0
          imagePullPolicy: IfNotPresent
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          # Topology and VolumeAttributesClass need no option: the sidecar uses them if the driver has the capability.
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=60s
            - --leader-election
            - --leader-election-namespace=zvolt-system
            - --kube-api-qps=50
            - --kube-api-burst=100
            - --http-endpoint=:8081
            - --extra-create-metadata
            - --default-fstype=ext4
          startupProbe: {httpGet: {path: /healthz/leader-election, port: 8081}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 72}
          livenessProbe: {httpGet: {path: /healthz/leader-election, port: 8081}, periodSeconds: 20, timeoutSeconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: csi-attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.13.0
          imagePullPolicy: IfNotPresent
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=60s
            - --leader-election
            - --leader-election-namespace=zvolt-system
            - --kube-api-qps=50
            - --kube-api-burst=100
            - --http-endpoint=:8082
          startupProbe: {httpGet: {path: /healthz/leader-election, port: 8082}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 72}
          livenessProbe: {httpGet: {path: /healthz/leader-election, port: 8082}, periodSeconds: 20, timeoutSeconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: csi-resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.3.0
          imagePullPolicy: IfNotPresent
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=60s
            - --leader-election
            - --leader-election-namespace=zvolt-system
            - --kube-api-qps=50
            - --kube-api-burst=100
            - --http-endpoint=:8083
            # Volumes can grow while they are in use, so the sidecar need not watch all pods of the cluster.
            - --handle-volume-inuse-error=false
          startupProbe: {httpGet: {path: /healthz/leader-election, port: 8083}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 72}
          livenessProbe: {httpGet: {path: /healthz/leader-election, port: 8083}, periodSeconds: 20, timeoutSeconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: csi-snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.0
          imagePullPolicy: IfNotPresent
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=60s
            - --leader-election
            - --leader-election-namespace=zvolt-system
            - --kube-api-qps=50
            - --kube-api-burst=100
            - --http-endpoint=:8084
            - --extra-create-metadata
          startupProbe: {httpGet: {path: /healthz/leader-election, port: 8084}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 72}
          livenessProbe: {httpGet: {path: /healthz/leader-election, port: 8084}, periodSeconds: 20, timeoutSeconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - name: socket
          emptyDir: {medium: Memory, sizeLimit: 1Mi}

---
# Source: zvolt/templates/rbac.yaml
# One service account for each component. The rights in this file include no Secrets: kubelet reads the Secrets for stage and
# publish calls, and passes them to the driver. channel.yaml gives the controller access to one Secret.

---
# Source: zvolt/templates/csidriver.yaml
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  # The name that GetPluginInfo returns.
  name: zfs.csi.randomvariable.co.uk
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
  # Argo CD applies this object first. If a sync would change attachRequired, it then fails before it has changed anything else.
  annotations: {argocd.argoproj.io/sync-wave: "-1"}
spec:
  # Without direct attach, the target admits a node only in ControllerPublishVolume. This field is immutable.
  attachRequired: true
  # Events and traces can then name the pod.
  podInfoOnMount: true
  # kubelet gives the files of a volume to the pod's fsGroup only if the volume has a filesystem type.
  fsGroupPolicy: ReadWriteOnceWithFSType
  # With network domains, the scheduler considers the free space that a node can reach. Without them pods would wait for
  # ever: external-provisioner takes capacity objects without a topology for outdated ones, and deletes them.
  storageCapacity: false
  # kubelet passes the whole SELinux context of the pod as a mount option, and no file has to be relabelled.
  seLinuxMount: true
  # Only volumes of claims. This field is immutable: to add Ephemeral (CSI inline volumes), create this object again.
  volumeLifecycleModes: [Persistent]
  # The driver has nothing to refresh in a running pod. It also requests no token of the pod, because tokens in the volume
  # context end up in logs.
  requiresRepublish: false

---
# Source: zvolt/templates/admission.yaml
# Whoever takes over a storage host gets the token of its agent. This policy restricts each agent to the objects of its own
# host, which a Role cannot do.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-agent
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [zfs.csi.randomvariable.co.uk]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [volumes, volumes/status, snapshots, snapshots/status, storagenodes, storagenodes/status, volumeimports/status]
  matchConditions:
    - name: by-an-agent
      expression: 'request.userInfo.username == "system:serviceaccount:zvolt-system:zvolt-agent" || request.userInfo.username.startsWith("system:serviceaccount:zvolt-system:zvolt-host-")'
  variables:
    - name: node
      expression: >-
        request.userInfo.username.startsWith("system:serviceaccount:zvolt-system:zvolt-host-")
        ? request.userInfo.username.substring(46)
        : has(request.userInfo.extra) && "authentication.kubernetes.io/node-name" in request.userInfo.extra
        ? request.userInfo.extra["authentication.kubernetes.io/node-name"][0] : ""
    - name: owner
      expression: "has(object.spec.ownerNode) ? object.spec.ownerNode : object.spec.nodeName"
    - name: protection
      expression: '["zfs.csi.randomvariable.co.uk/volume-protect", "zfs.csi.randomvariable.co.uk/snapshot-protect"]'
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
# Source: zvolt/templates/admission.yaml
# Of a Pool, an agent may write only that it imports the pool, and that it has finished.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-agent-pools
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [zfs.csi.randomvariable.co.uk]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [pools/status]
  matchConditions:
    - name: by-an-agent
      expression: 'request.userInfo.username == "system:serviceaccount:zvolt-system:zvolt-agent" || request.userInfo.username.startsWith("system:serviceaccount:zvolt-system:zvolt-host-")'
  variables:
    - name: node
      expression: >-
        request.userInfo.username.startsWith("system:serviceaccount:zvolt-system:zvolt-host-")
        ? request.userInfo.username.substring(46)
        : has(request.userInfo.extra) && "authentication.kubernetes.io/node-name" in request.userInfo.extra
        ? request.userInfo.extra["authentication.kubernetes.io/node-name"][0] : ""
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
# Source: zvolt/templates/admission.yaml
# An agent may write only its own Lease: neither that of another agent, nor those by which the sidecars elect their leaders.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-agent-leases
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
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
      expression: 'request.userInfo.username == "system:serviceaccount:zvolt-system:zvolt-agent" || request.userInfo.username.startsWith("system:serviceaccount:zvolt-system:zvolt-host-")'
  variables:
    - name: node
      expression: >-
        request.userInfo.username.startsWith("system:serviceaccount:zvolt-system:zvolt-host-")
        ? request.userInfo.username.substring(46)
        : has(request.userInfo.extra) && "authentication.kubernetes.io/node-name" in request.userInfo.extra
        ? request.userInfo.extra["authentication.kubernetes.io/node-name"][0] : ""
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
# Source: zvolt/templates/admission.yaml
# An agent may create Events in any namespace, but only in its own name, and about claims and the driver's objects.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-agent-events
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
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
      expression: 'request.userInfo.username == "system:serviceaccount:zvolt-system:zvolt-agent" || request.userInfo.username.startsWith("system:serviceaccount:zvolt-system:zvolt-host-")'
  variables:
    - name: node
      expression: >-
        request.userInfo.username.startsWith("system:serviceaccount:zvolt-system:zvolt-host-")
        ? request.userInfo.username.substring(46)
        : has(request.userInfo.extra) && "authentication.kubernetes.io/node-name" in request.userInfo.extra
        ? request.userInfo.extra["authentication.kubernetes.io/node-name"][0] : ""
    # Kubernetes allows 128 characters for reportingInstance, and 253 for the name of a node.
    - name: instance
      expression: "variables.node.size() > 128 ? variables.node.substring(0, 128) : variables.node"
    - name: about
      expression: object.?regarding.?apiVersion.orValue("") + " " + object.?regarding.?kind.orValue("")
  validations:
    # Both fields of an Event are immutable, so an agent cannot change an Event of somebody else.
    - expression: >-
        variables.node != "" && object.?reportingInstance.orValue("") == variables.instance
        && object.?reportingController.orValue("") == "zfs.csi.randomvariable.co.uk/agent"
      message: an agent may create Events only in its own name, with a token that names its host
      reason: Forbidden
    - expression: >-
        variables.about == "v1 PersistentVolumeClaim"
        || variables.about.startsWith("zfs.csi.randomvariable.co.uk/")
      message: an agent may create Events only about claims and the driver's own objects
      reason: Forbidden

---
# Source: zvolt/templates/admission.yaml
# The agent destroys the zvol of a Volume that is deleted. So only the controller may delete Volumes, after their claims:
# neither `kubectl delete -f` nor the deletion of the namespace may. Like the Volumes, this policy outlives the release.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: zvolt-data
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false"}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [zfs.csi.randomvariable.co.uk]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: [volumes, snapshots]
      - apiGroups: [apiextensions.k8s.io]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: [customresourcedefinitions]
  matchConditions:
    - name: not-by-the-controller
      expression: request.userInfo.username != "system:serviceaccount:zvolt-system:zvolt-controller"
    # resourceNames would not match a request that deletes all definitions at once, because such a request has no name.
    - name: not-another-definition
      expression: >-
        request.resource.resource != "customresourcedefinitions"
        || oldObject.metadata.name in ["volumes.zfs.csi.randomvariable.co.uk", "snapshots.zfs.csi.randomvariable.co.uk"]
    # What was imported is kept whatever happens to its object.
    - name: not-an-import
      expression: >-
        request.resource.resource != "volumes" || !has(oldObject.spec.provenance) || oldObject.spec.provenance != "Imported"
  validations:
    - expression: >-
        has(oldObject.metadata.annotations) && "zfs.csi.randomvariable.co.uk/destroy-data" in oldObject.metadata.annotations
        && oldObject.metadata.annotations["zfs.csi.randomvariable.co.uk/destroy-data"] == "yes"
      message: >-
        this would destroy data: delete the claim (PersistentVolumeClaim, VolumeSnapshot) instead; to do it all the same,
        annotate this object with zfs.csi.randomvariable.co.uk/destroy-data=yes first
      reason: Forbidden

---
# Source: zvolt/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-agent
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
spec:
  policyName: zvolt-agent
  validationActions: [Deny]

---
# Source: zvolt/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-agent-pools
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
spec:
  policyName: zvolt-agent-pools
  validationActions: [Deny]

---
# Source: zvolt/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-agent-leases
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
spec:
  policyName: zvolt-agent-leases
  validationActions: [Deny]

---
# Source: zvolt/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-agent-events
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
spec:
  policyName: zvolt-agent-events
  validationActions: [Deny]

---
# Source: zvolt/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: zvolt-data
  labels:
    app.kubernetes.io/name: zvolt
    app.kubernetes.io/instance: zvolt
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: zvolt-0.2.0
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false"}
spec:
  policyName: zvolt-data
  validationActions: [Deny]
