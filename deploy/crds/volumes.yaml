apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumes.zfs.csi.randomvariable.co.uk
spec:
  group: zfs.csi.randomvariable.co.uk
  scope: Namespaced
  names:
    kind: Volume
    listKind: VolumeList
    plural: volumes
    singular: volume
    shortNames: [zv]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - name: Pool
          type: string
          jsonPath: .spec.pool
        - name: Type
          type: string
          jsonPath: .spec.type
        - name: Capacity
          type: integer
          jsonPath: .spec.capacity
        - name: State
          type: string
          jsonPath: .status.state
        - name: Age
          type: date
          jsonPath: .metadata.creationTimestamp
      schema:
        openAPIV3Schema:
          description: >-
            One ZFS volume. The controller writes the desired state, and the agent of the storage host the observed state. Do
            not create, change or delete it by hand; use a PersistentVolumeClaim.
          type: object
          required: [spec]
          x-kubernetes-validations:
            # The controller takes back an expansion that ZFS has refused: capacity may go down to the actual size.
            - rule: >-
                self.spec.capacity >= oldSelf.spec.capacity || (has(oldSelf.status) &&
                has(oldSelf.status.actualCapacity) && self.spec.capacity >= oldSelf.status.actualCapacity)
              message: spec.capacity never shrinks
              fieldPath: .spec.capacity
          properties:
            apiVersion:
              type: string
            kind:
              type: string
            metadata:
              type: object
            spec:
              description: The desired state, written by the controller.
              type: object
              required: [pool, capacity, ownerNode, volName, volumeID]
              x-kubernetes-validations:
                - rule: self.provenance == oldSelf.provenance
                  message: spec.provenance is immutable
                  fieldPath: .provenance
                - rule: >-
                    has(self.backendPath) == has(oldSelf.backendPath) && (!has(self.backendPath) || self.backendPath ==
                    oldSelf.backendPath)
                  message: spec.backendPath is immutable
                  fieldPath: .backendPath
                - rule: >-
                    (self.provenance == 'Imported') == (has(self.backendPath) && self.backendPath != '')
                  message: spec.backendPath is required when provenance is Imported, and empty otherwise
                  fieldPath: .backendPath
                - rule: self.pool == oldSelf.pool
                  message: spec.pool is immutable
                  fieldPath: .pool
                - rule: self.type == oldSelf.type
                  message: spec.type is immutable
                  fieldPath: .type
                - rule: self.volumeMode == oldSelf.volumeMode
                  message: spec.volumeMode is immutable
                  fieldPath: .volumeMode
                - rule: self.attach == oldSelf.attach
                  message: spec.attach is immutable
                  fieldPath: .attach
                - rule: >-
                    has(self.authentication) == has(oldSelf.authentication) && (!has(self.authentication) ||
                    self.authentication == oldSelf.authentication)
                  message: spec.authentication is immutable
                  fieldPath: .authentication
                - rule: >-
                    !has(oldSelf.volBlockSize) || oldSelf.volBlockSize == '' || (has(self.volBlockSize) &&
                    self.volBlockSize == oldSelf.volBlockSize)
                  message: spec.volBlockSize is immutable once it is set
                  fieldPath: .volBlockSize
                - rule: >-
                    has(self.encryptionKeyRef) == has(oldSelf.encryptionKeyRef) && (!has(self.encryptionKeyRef) ||
                    self.encryptionKeyRef == oldSelf.encryptionKeyRef)
                  message: spec.encryptionKeyRef is immutable
                  fieldPath: .encryptionKeyRef
                - rule: self.volName == oldSelf.volName
                  message: spec.volName is immutable
                  fieldPath: .volName
                - rule: self.volumeID == oldSelf.volumeID
                  message: spec.volumeID is immutable
                  fieldPath: .volumeID
                - rule: >-
                    has(self.sourceSnapshotID) == has(oldSelf.sourceSnapshotID) && (!has(self.sourceSnapshotID) ||
                    self.sourceSnapshotID == oldSelf.sourceSnapshotID)
                  message: spec.sourceSnapshotID is immutable
                  fieldPath: .sourceSnapshotID
                - rule: >-
                    has(self.sourceVolumeID) == has(oldSelf.sourceVolumeID) && (!has(self.sourceVolumeID) ||
                    self.sourceVolumeID == oldSelf.sourceVolumeID)
                  message: spec.sourceVolumeID is immutable
                  fieldPath: .sourceVolumeID
                - rule: >-
                    self.type != 'filesystem' || (has(self.nfsExportCIDRs) && size(self.nfsExportCIDRs) > 0)
                  message: spec.nfsExportCIDRs is required when type is filesystem
                  fieldPath: .nfsExportCIDRs
              properties:
                provenance:
                  description: Whether CSI has created the dataset, or an existing one was imported.
                  type: string
                  enum: [Dynamic, Imported]
                  default: Dynamic
                backendPath:
                  description: The ZFS name of an imported dataset. Empty for one that CSI has created.
                  type: string
                  maxLength: 255
                deletionPolicy:
                  description: Whether the dataset is destroyed or kept when this object is deleted.
                  type: string
                  enum: [Delete, Retain]
                  default: Delete
                pool:
                  description: The ZFS pool.
                  type: string
                  minLength: 1
                  maxLength: 63
                  pattern: ^[A-Za-z][A-Za-z0-9_.:-]*$
                capacity:
                  description: >-
                    The size in bytes. For a block volume it is the volsize, a multiple of volBlockSize; for a filesystem the
                    refquota, which is exact.
                  type: integer
                  format: int64
                  minimum: 1
                type:
                  description: A zvol (block), or a dataset (filesystem).
                  type: string
                  enum: [block, filesystem]
                  default: block
                fsType:
                  description: The filesystem on a block volume. Not used for type filesystem.
                  type: string
                  enum: [ext4, xfs]
                  default: ext4
                volBlockSize:
                  description: >-
                    The ZFS volblocksize or recordsize; k is 1024. The controller sets it for every block volume, by default
                    to 16k. A copy has that of its source.
                  type: string
                  maxLength: 16
                  pattern: ^([0-9]+[kKmMgG]?)?$
                volumeMode:
                  description: Whether pods get a block volume as a mounted filesystem or as the raw device.
                  type: string
                  enum: [Filesystem, Block]
                  default: Filesystem
                compression:
                  description: The ZFS property compression. If absent, it is inherited.
                  type: string
                  maxLength: 16
                  pattern: ^(on|off|lz4|gzip|zstd|zstd-[1-9](-fast)?)$
                sync:
                  description: The ZFS property sync. If absent, it is always for block volumes, and standard for filesystem volumes.
                  type: string
                  enum: [standard, always, disabled]
                logbias:
                  description: The ZFS property logbias. If absent, it is inherited.
                  type: string
                  enum: [latency, throughput]
                primarycache:
                  description: The ZFS property primarycache. If absent, it is inherited.
                  type: string
                  enum: [all, metadata, none]
                provisioning:
                  description: Whether all of a zvol's space is reserved (thick), or used only as it is written (thin).
                  type: string
                  enum: [thin, thick]
                  default: thin
                keyRotation:
                  description: Any text. An encrypted volume gets a new key whenever it changes.
                  type: string
                  maxLength: 63
                keyRetention:
                  description: For how long a key stays usable after it was replaced, in hours or days.
                  type: string
                  maxLength: 5
                  pattern: ^[0-9]{1,4}[hd]$
                tuningBefore:
                  description: The values of the properties before the change that is in progress.
                  type: object
                  properties:
                    compression:
                      type: string
                      maxLength: 16
                      pattern: ^(on|off|lz4|gzip|zstd|zstd-[1-9](-fast)?)$
                    sync:
                      type: string
                      enum: [standard, always, disabled]
                    logbias:
                      type: string
                      enum: [latency, throughput]
                    primarycache:
                      type: string
                      enum: [all, metadata, none]
                    provisioning:
                      type: string
                      enum: [thin, thick]
                    keyRotation:
                      type: string
                      maxLength: 63
                    keyRetention:
                      type: string
                      maxLength: 5
                mkfsOptions:
                  description: The options of mkfs, one word in each item.
                  type: array
                  maxItems: 32
                  items:
                    type: string
                    maxLength: 4096
                encryptionKeyRef:
                  description: >-
                    The key in OpenBao, as transit/<keyName> or kv/<path>, or file/<name> for a key file. If absent, the volume is
                    not encrypted.
                  type: string
                  maxLength: 512
                  pattern: ^(transit/[^/]+|kv/.+|file/[^/]+)$
                transport:
                  description: The protocol by which nodes reach a block volume. Not used for type filesystem.
                  type: string
                  enum: [nvme-tcp]
                  default: nvme-tcp
                attach:
                  description: Whether the volume has its own NVMe subsystem, or shares one with the node's other pooled volumes.
                  type: string
                  enum: [per-volume, pooled]
                  default: per-volume
                authentication:
                  description: How nodes authenticate before they are connected. If absent, they do not.
                  type: string
                  enum: [chap, mutual-chap, tls]
                ownerNode:
                  description: The CSI node ID of the storage host that has the volume.
                  type: string
                  minLength: 1
                  maxLength: 256
                networkDomain:
                  description: The network domain that reaches the volume. If absent, every node does.
                  type: string
                  maxLength: 63
                  pattern: ^[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$
                volName:
                  description: The CSI volume name.
                  type: string
                  minLength: 1
                  maxLength: 128
                volumeID:
                  description: The CSI volume handle.
                  type: string
                  minLength: 1
                  maxLength: 128
                sourceSnapshotID:
                  description: The CSI handle of the snapshot from which the volume was restored.
                  type: string
                  maxLength: 128
                sourceVolumeID:
                  description: The CSI handle of the volume from which this one was cloned.
                  type: string
                  maxLength: 128
                nfsExportCIDRs:
                  description: Networks, IPv4 or IPv6, that may mount the volume over NFS.
                  type: array
                  maxItems: 64
                  items:
                    type: string
                    format: cidr
                    maxLength: 43
                nfsExportAccessMode:
                  description: Whether NFS clients may write. Root is always squashed.
                  type: string
                  enum: [rw, ro]
                  default: rw
                rootDirectory:
                  description: Owner and mode that the root directory of a filesystem volume got when it was created.
                  type: object
                  properties:
                    uid:
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 4294967294
                    gid:
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 4294967294
                    mode:
                      description: The mode as a decimal number.
                      type: integer
                      format: int32
                      minimum: 0
                      maximum: 4095
                claim:
                  description: The claim for which the volume was created.
                  type: object
                  required: [namespace, name]
                  properties:
                    namespace:
                      type: string
                      maxLength: 63
                    name:
                      type: string
                      maxLength: 253
            status:
              description: The observed state, written by the agent, except for mappedInitiators.
              type: object
              properties:
                conditions:
                  description: The conditions Ready, Applied (ZFS has all changes since the creation), Encrypted, Durable and WritesLost.
                  type: array
                  maxItems: 16
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type:
                        type: string
                        maxLength: 316
                      status:
                        type: string
                        enum: ["True", "False", Unknown]
                      reason:
                        description: The reason for programs, in one word.
                        type: string
                        minLength: 1
                        maxLength: 1024
                        pattern: ^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$
                      message:
                        description: The reason for people.
                        type: string
                        maxLength: 32768
                      lastTransitionTime:
                        type: string
                        format: date-time
                      observedGeneration:
                        type: integer
                        format: int64
                        minimum: 0
                state:
                  description: The phase of the volume's life.
                  type: string
                  enum: [Pending, Ready, ReadyToPublish, Deleting, Destroyed, Error]
                observedGeneration:
                  description: The generation of the spec that was reconciled last.
                  type: integer
                  format: int64
                  minimum: 0
                targetNQN:
                  description: The NQN of the volume's subsystem.
                  type: string
                  maxLength: 223
                portal:
                  description: The address and port to which nodes connect.
                  type: string
                  maxLength: 261
                otherPortals:
                  description: Further addresses and ports to which nodes connect, to use all paths.
                  type: array
                  maxItems: 16
                  items:
                    type: string
                    maxLength: 261
                deviceGUID:
                  description: The namespace's NGUID.
                  type: string
                  pattern: ^[0-9a-f]{32}$
                deviceUUID:
                  description: The namespace's UUID.
                  type: string
                  format: uuid
                exportPath:
                  description: The source of an NFS mount, as server:dataset.
                  type: string
                  maxLength: 512
                mappedInitiators:
                  description: The nodes that are meant to have access. Written by the controller.
                  type: array
                  maxItems: 8192
                  items:
                    type: object
                    required: [nodeName, initiatorID, attachedAt]
                    properties:
                      nodeName:
                        type: string
                        maxLength: 253
                      initiatorID:
                        description: The host NQN of the node.
                        type: string
                        maxLength: 223
                      attachedAt:
                        type: string
                        format: date-time
                      readOnly:
                        description: Whether the node may only read.
                        type: boolean
                      accessMode:
                        description: The requested access mode of CSI.
                        type: string
                        enum:
                          - SingleNodeWriter
                          - SingleNodeReaderOnly
                          - MultiNodeReaderOnly
                          - MultiNodeSingleWriter
                          - MultiNodeMultiWriter
                          - SingleNodeSingleWriter
                          - SingleNodeMultiWriter
                      direct:
                        description: Set if direct attach has made or adopted the admission.
                        type: object
                        required: [id, pod]
                        properties:
                          id:
                            description: What the node names when it has let go of the volume.
                            type: string
                            maxLength: 64
                          pod:
                            description: The pod for which the node was admitted.
                            type: object
                            required: [namespace, name, uid]
                            properties:
                              namespace:
                                type: string
                                maxLength: 63
                              name:
                                type: string
                                maxLength: 253
                              uid:
                                type: string
                                maxLength: 64
                          ending:
                            description: Whether no pod of the node uses the volume any more. The node is fenced when it has let go.
                            type: boolean
                          addresses:
                            description: The addresses that the node has told. By them, the storage host knows its connections.
                            type: array
                            maxItems: 32
                            items:
                              type: string
                              maxLength: 45
                publishedInitiators:
                  description: The host NQNs that the target has admitted and not yet fenced.
                  type: array
                  maxItems: 8192
                  items:
                    type: string
                    maxLength: 223
                placements:
                  description: For each node that has the volume over the network, the identifiers of its namespace.
                  type: array
                  maxItems: 8192
                  items:
                    type: object
                    required: [initiatorID, targetNQN, nsid]
                    properties:
                      initiatorID:
                        type: string
                        maxLength: 223
                      targetNQN:
                        description: The NQN of the subsystem, or the path of a filesystem volume for this node.
                        type: string
                        maxLength: 223
                      nsid:
                        type: integer
                        format: int64
                        minimum: 1
                        maximum: 4294967295
                      deviceUUID:
                        description: The namespace's UUID.
                        type: string
                        maxLength: 36
                      deviceGUID:
                        description: The namespace's NGUID.
                        type: string
                        maxLength: 32
                      portal:
                        description: The portal that the node was told.
                        type: string
                        maxLength: 255
                      authentication:
                        description: How the node authenticates, and the name and fingerprint of the secret for that.
                        type: string
                        maxLength: 96
                keyStatus:
                  description: Whether the encryption key is available.
                  type: string
                  enum: [Available, Unavailable]
                zvolPath:
                  description: The path of the zvol on the storage host, below /dev/zvol.
                  type: string
                  maxLength: 512
                datasetPath:
                  description: The full ZFS name.
                  type: string
                  maxLength: 255
                actualCapacity:
                  description: The size that ZFS reports, in bytes.
                  type: integer
                  format: int64
                  minimum: 0
                poolGUID:
                  description: The GUID of the pool when the volume was created. Another pool can have the same name.
                  type: string
                  pattern: ^[0-9]{1,20}$
                filesystemUUID:
                  description: UUID of the filesystem on a block volume.
                  type: string
                  format: uuid
                writeProtect:
                  description: Whether the target refuses writes (Namespace Write Protect).
                  type: string
                  enum: ["Off", Changing, "On"]
                wasReady:
                  description: Whether the volume was ever Ready. It is then never created again.
                  type: boolean
