# Do not edit: made from src/model/ by `ZVOLT_WRITE_DOCS=1 cargo test --lib pages_are_current`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
        description: >-
          A snapshot of one volume, or of several at the same moment. Do not create,
          change or delete it by hand; use a VolumeSnapshot.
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
                description: >-
                  Whether a member may have left the pools of its class before the snapshot was
                  taken. A restore with that class then follows it.
                type: boolean
              kind:
                description: Whether the snapshot is of one volume or of a group.
                enum:
                - Single
                - Group
                type: string
              members:
                description: >-
                  The volumes of which the snapshot is taken, with all that a restore needs after
                  they are deleted.
                items:
                  description: A volume of which a snapshot is taken. It is a member only once.
                  properties:
                    datasetPath:
                      description: The full ZFS name of the volume's dataset when the snapshot was requested.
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
                      description: Who a node's root user was in a filesystem volume. If absent, `nobody`.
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
                      description: Whether the volume is mounted or used as a raw device.
                      enum:
                      - Filesystem
                      - Block
                      type: string
                    volumeUID:
                      description: The Volume's UID. A later volume may have the same name.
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
                description: The GUID of the pool. Another pool may later have the same name.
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
            - message: >-
                spec is immutable, but for ownerNode and poolGUID, and for the pool and
                datasetPath of a single snapshot that gets another poolGUID
              rule: >-
                self.snapName == oldSelf.snapName && self.kind == oldSelf.kind && self.pool ==
                oldSelf.pool && self.members == oldSelf.members || (self.poolGUID !=
                oldSelf.poolGUID && self.snapName == oldSelf.snapName && self.kind == 'Single' &&
                oldSelf.kind == 'Single' && size(self.members) == 1 && self.members[0].volumeID ==
                oldSelf.members[0].volumeID && self.members[0].volumeUID == oldSelf.members[0].volumeUID
                && self.members[0].volumeMode == oldSelf.members[0].volumeMode &&
                self.members[0].fsType == oldSelf.members[0].fsType && self.members[0].volBlockSize ==
                oldSelf.members[0].volBlockSize && has(self.members[0].filesystemUUID) ==
                has(oldSelf.members[0].filesystemUUID) && (!has(self.members[0].filesystemUUID) ||
                self.members[0].filesystemUUID == oldSelf.members[0].filesystemUUID) &&
                has(self.members[0].encryptionKeyRef) == has(oldSelf.members[0].encryptionKeyRef) &&
                (!has(self.members[0].encryptionKeyRef) || self.members[0].encryptionKeyRef ==
                oldSelf.members[0].encryptionKeyRef) && has(self.members[0].nfsRootUser) ==
                has(oldSelf.members[0].nfsRootUser) && (!has(self.members[0].nfsRootUser) || self.members[0].nfsRootUser ==
                oldSelf.members[0].nfsRootUser))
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
                      description: >-
                        The generation of the object that the condition describes; 0 if it was not
                        recorded.
                      format: int64
                      minimum: 0
                      type: integer
                    reason:
                      description: "The reason for programs: one word in CamelCase."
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
                description: The ZFS snapshots, in the order of the spec; empty until the snapshot is Ready.
                items:
                  description: A snapshot in ZFS.
                  properties:
                    created:
                      description: The ZFS property `creation`, in seconds since the Unix epoch.
                      format: int64
                      type: integer
                    guid:
                      description: The ZFS property `guid`, in decimal. It never changes.
                      pattern: ^[0-9]{1,20}$
                      type: string
                    size:
                      description: >-
                        The size of the volume at that moment, in bytes. A volume that is restored from
                        the snapshot is at least as large.
                      format: int64
                      minimum: 0
                      type: integer
                    snapshotPath:
                      description: >-
                        The full ZFS name when the agent last saw the snapshot. It changes when a clone
                        is promoted.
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
                description: "The stage in the life of the snapshot. `Pending`: Requested, but not taken yet. `Ready`: Taken. `Deleting`: Being destroyed. `Error`: An operator must intervene; the `Ready` condition says why."
                enum:
                - Pending
                - Ready
                - Deleting
                - Error
                type: string
              wasReady:
                description: "Whether the snapshot has ever been Ready. Then it is never taken again: the data of that moment is gone."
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
