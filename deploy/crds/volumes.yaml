# Do not edit: made from src/model/ by `ZVOLT_WRITE_DOCS=1 cargo test --lib pages_are_current`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
        description: >-
          One ZFS volume. Do not create, change or delete it by hand; use a
          PersistentVolumeClaim.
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
                description: >-
                  The last move or failover. Absent if the volume is still in the pool in which
                  it was created.
                properties:
                  asOf:
                    description: >-
                      The moment to which the replica is rolled back, so that it matches the others
                      of its group. If absent, it keeps all that it has.
                    format: date-time
                    type: string
                  formerAdmissions:
                    description: >-
                      The admissions that the volume had when it left. Their nodes have to be told of
                      the change.
                    items:
                      description: The access of one host to a volume over the network, until the host is fenced.
                      properties:
                        authentication:
                          description: "How the node authenticates: the method, and the name and fingerprint of the secret. If absent, it does not."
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
                          description: >-
                            The GUID of the pool to which the volume has moved in use, while it kept its
                            subsystem. The keys come from that pool.
                          maxLength: 20
                          type: string
                        initiatorID:
                          description: The host NQN of the node.
                          maxLength: 223
                          type: string
                        nsid:
                          description: The number of the namespace in the subsystem. For a filesystem volume it is 1.
                          format: int64
                          maximum: 4294967295
                          minimum: 1
                          type: integer
                        portal:
                          description: >-
                            The address and port that the node was given. The storage host listens there
                            for as long as the node has the volume.
                          maxLength: 255
                          type: string
                        targetNQN:
                          description: >-
                            The NQN of the subsystem. For a filesystem volume, the path that this node
                            mounts.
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
                    description: >-
                      The places that may have served the volume before. Each must have stopped
                      before the new host begins.
                    items:
                      description: A pool of a storage host, or a dataset in it.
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
                    maxItems: 16
                    type: array
                  hasSnapshots:
                    description: >-
                      Whether the Snapshots that came along name the new pool. The former copy is
                      kept until then.
                    type: boolean
                  hostsOff:
                    description: >-
                      The hosts that the administrator has declared to be off. They are not asked for
                      their confirmation.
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
                    description: >-
                      Counts the moves and failovers of the volume. The new host serves the volume
                      once `status.arrival` has this number.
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
                description: >-
                  Whether the volume has its own NVMe subsystem, or shares one with the node's
                  other pooled volumes.
                enum:
                - per-volume
                - pooled
                type: string
              authentication:
                description: How nodes authenticate before they are connected. If absent, they do not.
                enum:
                - chap
                - mutual-chap
                - tls
                type: string
              backendPath:
                description: The ZFS name of an imported dataset. Absent if zvolt has created the dataset.
                maxLength: 255
                type: string
              baseDataset:
                description: >-
                  The full name of the dataset that the volume was created below. Absent if the
                  parameter `pool` named the pool itself.
                maxLength: 80
                minLength: 1
                type: string
              capacity:
                description: >-
                  The size in bytes. For a block volume it is the `volsize`, a multiple of
                  `volBlockSize`. For a filesystem volume it is the `refquota`.
                format: int64
                minimum: 1
                type: integer
              claim:
                description: >-
                  The PersistentVolumeClaim for which the volume was created, if the provisioner
                  has passed its name.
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
                pattern: >-
                  ^(on|off|lz4|gzip|zstd|zstd-[1-9](-fast)?)$|^(lzjb|zle|gzip-[1-9]|zstd-1[0-9]|zstd-([1-9]0|100|500|1000)-fast)$
                type: string
              deletionPolicy:
                default: Delete
                description: >-
                  Whether the dataset is destroyed, kept, or put into the trash when the Volume
                  is deleted.
                enum:
                - Delete
                - Retain
                - Trash
                type: string
              encryptionKeyRef:
                description: "The key: `transit/NAME` or `kv/PATH` in OpenBao, or `file/NAME` for a key file. A copy has that of its source. If absent, the volume is not encrypted."
                maxLength: 512
                pattern: ^(transit/[^/]+|kv/.+|file/[^/]+)$
                type: string
              failovers:
                description: >-
                  The failovers that `zvolt volume failover` has asked for, of this volume and of
                  those that go with it. Each is removed when it is done.
                items:
                  description: A failover of one or more volumes that is not finished.
                  properties:
                    hostsOff:
                      description: The hosts that the administrator has declared to be off.
                      items:
                        maxLength: 256
                        type: string
                      maxItems: 256
                      type: array
                    isForced:
                      description: Whether it goes ahead without a check by the agents of the new places.
                      type: boolean
                    isReassigned:
                      description: Whether the volumes have got their new owners, so that only the pods are left.
                      type: boolean
                    lastReports:
                      description: >-
                        For each of `hostsOff`, its `status.observedAt` at the time of the request. A
                        host with another one has come back.
                      items:
                        maxLength: 64
                        type: string
                      maxItems: 256
                      type: array
                    members:
                      description: The volumes, in the order in which they get their new owners.
                      items:
                        description: >-
                          One volume of a failover. The entry is void once the volume has moved or failed
                          over in another way.
                        properties:
                          arrival:
                            description: The number that this failover has in its `spec.arrival`.
                            format: int64
                            minimum: 0
                            type: integer
                          asOf:
                            description: >-
                              The `asOf` of that copy at the time of the request, if it was following the
                              volume.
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
                                description: The pool or the dataset, as in the parameter `pool`.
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
                            description: >-
                              The Volume to create, in JSON, if the store has none. It was rebuilt from the
                              properties of the copy.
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
                                description: The pool or the dataset, as in the parameter `pool`.
                                maxLength: 80
                                minLength: 1
                                type: string
                            required:
                            - node
                            - pool
                            type: object
                          uid:
                            description: The UID of its Volume. Absent if the failover creates that.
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
                      description: The pods that had the volumes before, and are yet to be deleted.
                      items:
                        description: A pod whose mounts and caches belong to data that a failover gives up.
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
                                description: Its UID. Earlier and later pods with this name have other ones.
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
                      description: >-
                        When it was asked for. A failover that has not begun 2 minutes later is
                        dropped, or 15 minutes later if its old hosts are off.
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
                description: The filesystem on a block volume. A filesystem volume ignores it.
                enum:
                - ext4
                - xfs
                type: string
              ioLimits:
                description: >-
                  How much each node may read from and write to a block volume. If absent, there
                  are no limits.
                properties:
                  readBandwidth:
                    description: Bytes read per second. If absent, there is no limit.
                    format: int64
                    maximum: 1099511627776
                    minimum: 65536
                    type: integer
                  readIOPS:
                    description: Read requests per second. If absent, there is no limit.
                    format: int64
                    maximum: 1000000000
                    minimum: 10
                    type: integer
                  writeBandwidth:
                    description: Bytes written per second. If absent, there is no limit.
                    format: int64
                    maximum: 1099511627776
                    minimum: 65536
                    type: integer
                  writeIOPS:
                    description: Write requests per second. If absent, there is no limit.
                    format: int64
                    maximum: 1000000000
                    minimum: 10
                    type: integer
                type: object
              keepDeleted:
                description: >-
                  How long the deleted volume can be restored, such as `7d`. It needs the
                  `deletionPolicy` `Trash`, which without it sets no limit.
                maxLength: 10
                pattern: ^[0-9]{1,9}[smhd]$
                type: string
              keepDeletedKey:
                description: >-
                  How long the key outlives the deletion of the volume, such as `30d`. It needs
                  the `deletionPolicy` `Trash`.
                maxLength: 10
                pattern: ^[0-9]{1,9}[smhd]$
                type: string
              keyRetention:
                description: >-
                  How long a key stays usable after it was replaced, in hours or days, such as
                  `30d`. If absent, it is not kept.
                maxLength: 5
                pattern: ^[0-9]{1,4}[hd]$
                type: string
              keyRotation:
                description: Any text. An encrypted volume gets a new key whenever it changes.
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
                description: Where the volume is to move. `zvolt volume move` sets it.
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
                description: The network domain that reaches the volume. If absent, every node does.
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
                description: >-
                  The networks, IPv4 or IPv6, from which a filesystem volume may be mounted. If
                  the class names none, these are the two unspecified addresses, which stand for
                  those that the admitted nodes report.
                items:
                  format: cidr
                  maxLength: 43
                  type: string
                maxItems: 64
                type: array
              nfsRootUser:
                description: "Who a node's root user is in a filesystem volume: `nobody`, the `owner` in `rootDirectory`, or `root`. If absent, `nobody`."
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
                description: >-
                  Whether zvolt has created the dataset in the pool (`Dynamic`) or below
                  `baseDataset` (`Nested`), or an existing one was imported.
                enum:
                - Dynamic
                - Imported
                - Nested
                type: string
              provisioning:
                default: thin
                description: >-
                  Whether all of a zvol's space is reserved (`thick`), or used only as it is
                  written (`thin`).
                enum:
                - thin
                - thick
                type: string
              replica:
                description: Where the volume's replica is to be. If absent, it has none.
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
                description: >-
                  The volumes of one namespace that have the same group are copied as of one
                  moment.
                maxLength: 63
                type: string
              replicaHost:
                description: >-
                  The storage host on which the class wants the replica. If absent, any other
                  host that has the pool will do.
                maxLength: 256
                type: string
              replicaInterval:
                description: >-
                  How often the replica is updated, such as `30s`, `5m`, `2h` or `1d`. If absent,
                  `5m`.
                maxLength: 8
                pattern: ^[0-9]{1,7}[smhd]$
                type: string
              replicaPool:
                description: >-
                  The pool or dataset in which the class wants a replica. `replica` says where it
                  is now.
                maxLength: 80
                type: string
              resyncs:
                description: "`zvolt volume resync` raises this number. The agent then destroys the copies that have diverged."
                format: int64
                minimum: 0
                type: integer
              rootDirectory:
                description: >-
                  The owner and mode that the root directory of a filesystem volume gets when it
                  is created.
                properties:
                  gid:
                    description: The group ID.
                    format: int64
                    maximum: 4294967294
                    minimum: 0
                    type: integer
                  mode:
                    description: "The mode as a decimal number: 511 is `rwxrwxrwx`."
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
                description: The CSI handle of the snapshot from which the volume was restored.
                maxLength: 128
                type: string
              sourceVolumeID:
                description: The CSI handle of the volume from which this one was cloned.
                maxLength: 128
                type: string
              sync:
                description: "The ZFS property `sync`. It is never inherited: if absent, a block volume has `always`, and a filesystem volume `standard`."
                enum:
                - standard
                - always
                - disabled
                type: string
              transport:
                default: nvme-tcp
                description: >-
                  The protocol by which nodes reach a block volume. A filesystem volume ignores
                  it.
                enum:
                - nvme-tcp
                type: string
              trimInterval:
                description: >-
                  How often nodes trim the filesystem of a block volume, such as `12h` or `7d`,
                  or `off`. If absent, their `--trim-interval` decides.
                maxLength: 8
                pattern: ^(off|[0-9]{1,7}[smhd])$
                type: string
              tuningBefore:
                description: >-
                  The values of the changeable properties before the change that is in progress.
                  They are restored if ZFS rejects the change.
                properties:
                  compression:
                    description: The ZFS property `compression`. If absent, it is inherited.
                    maxLength: 16
                    pattern: >-
                      ^(on|off|lz4|gzip|zstd|zstd-[1-9](-fast)?)$|^(lzjb|zle|gzip-[1-9]|zstd-1[0-9]|zstd-([1-9]0|100|500|1000)-fast)$
                    type: string
                  ioLimits:
                    description: >-
                      How much each node may read from and write to a block volume. If absent, there
                      are no limits.
                    properties:
                      readBandwidth:
                        description: Bytes read per second. If absent, there is no limit.
                        format: int64
                        maximum: 1099511627776
                        minimum: 65536
                        type: integer
                      readIOPS:
                        description: Read requests per second. If absent, there is no limit.
                        format: int64
                        maximum: 1000000000
                        minimum: 10
                        type: integer
                      writeBandwidth:
                        description: Bytes written per second. If absent, there is no limit.
                        format: int64
                        maximum: 1099511627776
                        minimum: 65536
                        type: integer
                      writeIOPS:
                        description: Write requests per second. If absent, there is no limit.
                        format: int64
                        maximum: 1000000000
                        minimum: 10
                        type: integer
                    type: object
                  keepDeleted:
                    description: >-
                      How long the deleted volume can be restored, such as `7d`. It needs the
                      `deletionPolicy` `Trash`, which without it sets no limit.
                    maxLength: 10
                    pattern: ^[0-9]{1,9}[smhd]$
                    type: string
                  keepDeletedKey:
                    description: >-
                      How long the key outlives the deletion of the volume, such as `30d`. It needs
                      the `deletionPolicy` `Trash`.
                    maxLength: 10
                    pattern: ^[0-9]{1,9}[smhd]$
                    type: string
                  keyRetention:
                    description: >-
                      How long a key stays usable after it was replaced, in hours or days, such as
                      `30d`. If absent, it is not kept.
                    maxLength: 5
                    type: string
                  keyRotation:
                    description: Any text. An encrypted volume gets a new key whenever it changes.
                    maxLength: 63
                    type: string
                  logbias:
                    description: The ZFS property `logbias`. If absent, it is inherited.
                    enum:
                    - latency
                    - throughput
                    type: string
                  primarycache:
                    description: The ZFS property `primarycache`. If absent, it is inherited.
                    enum:
                    - all
                    - metadata
                    - none
                    type: string
                  provisioning:
                    description: >-
                      Whether all of a zvol's space is reserved (`thick`), or used only as it is
                      written (`thin`).
                    enum:
                    - thin
                    - thick
                    type: string
                  replicaGroup:
                    description: >-
                      The volumes of one namespace that have the same group are copied as of one
                      moment.
                    maxLength: 63
                    type: string
                  replicaHost:
                    description: >-
                      The storage host on which the class wants the replica. If absent, any other
                      host that has the pool will do.
                    maxLength: 256
                    type: string
                  replicaInterval:
                    description: >-
                      How often the replica is updated, such as `30s`, `5m`, `2h` or `1d`. If absent,
                      `5m`.
                    maxLength: 8
                    pattern: ^[0-9]{1,7}[smhd]$
                    type: string
                  replicaPool:
                    description: >-
                      The pool or dataset in which the class wants a replica. `replica` says where it
                      is now.
                    maxLength: 80
                    type: string
                  sync:
                    description: "The ZFS property `sync`. It is never inherited: if absent, a block volume has `always`, and a filesystem volume `standard`."
                    enum:
                    - standard
                    - always
                    - disabled
                    type: string
                  trimInterval:
                    description: >-
                      How often nodes trim the filesystem of a block volume, such as `12h` or `7d`,
                      or `off`. If absent, their `--trim-interval` decides.
                    maxLength: 8
                    pattern: ^(off|[0-9]{1,7}[smhd])$
                    type: string
                type: object
              type:
                default: block
                description: >-
                  Whether the volume is a zvol (`block`), or a dataset that is mounted over NFS
                  (`filesystem`).
                enum:
                - block
                - filesystem
                type: string
              volBlockSize:
                description: >-
                  The ZFS property `volblocksize` or `recordsize`, where `k` is 1024. The
                  controller sets it for every block volume, by default to `16k`. A copy has that of its
                  source.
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
                description: Whether pods get a block volume as a mounted filesystem or as the raw device.
                enum:
                - Filesystem
                - Block
                type: string
              wantsFilesystem:
                description: >-
                  Set when a node is to mount a raw volume. If the agent finds ext4 or XFS on it,
                  the controller changes `volumeMode`.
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
              rule: "self.provenance == oldSelf.provenance || (self.provenance != 'Imported' && oldSelf.provenance != 'Imported' && has(self.arrival) && self.arrival.number > (has(oldSelf.arrival) ? oldSelf.arrival.number : 0))"
            - fieldPath: .backendPath
              message: spec.backendPath is immutable
              rule: >-
                has(self.backendPath) == has(oldSelf.backendPath) && (!has(self.backendPath) ||
                self.backendPath == oldSelf.backendPath)
            - fieldPath: .backendPath
              message: spec.backendPath is required when provenance is Imported, and empty otherwise
              rule: >-
                (self.provenance == 'Imported') == (has(self.backendPath) && self.backendPath
                != '')
            - fieldPath: .pool
              message: spec.pool is immutable, except in a move or a failover
              rule: "self.pool == oldSelf.pool || (self.provenance != 'Imported' && oldSelf.provenance != 'Imported' && has(self.arrival) && self.arrival.number > (has(oldSelf.arrival) ? oldSelf.arrival.number : 0))"
            - fieldPath: .baseDataset
              message: spec.baseDataset is immutable, except in a move or a failover
              rule: "has(self.baseDataset) == has(oldSelf.baseDataset) && (!has(self.baseDataset) || self.baseDataset == oldSelf.baseDataset) || (self.provenance != 'Imported' && oldSelf.provenance != 'Imported' && has(self.arrival) && self.arrival.number > (has(oldSelf.arrival) ? oldSelf.arrival.number : 0))"
            - fieldPath: .baseDataset
              message: >-
                spec.baseDataset is required when provenance is Nested, and absent when it is
                Dynamic
              rule: >-
                self.provenance == 'Imported' || (self.provenance == 'Nested') ==
                has(self.baseDataset)
            - fieldPath: .type
              message: spec.type is immutable
              rule: self.type == oldSelf.type
            - fieldPath: .volumeMode
              message: >-
                spec.volumeMode is immutable, except that it can become Filesystem after
                wantsFilesystem was set
              rule: >-
                self.volumeMode == oldSelf.volumeMode || self.volumeMode == 'Block' ||
                (has(oldSelf.wantsFilesystem) && oldSelf.wantsFilesystem)
            - fieldPath: .attach
              message: spec.attach is immutable
              rule: self.attach == oldSelf.attach
            - fieldPath: .authentication
              message: spec.authentication is immutable
              rule: >-
                has(self.authentication) == has(oldSelf.authentication) &&
                (!has(self.authentication) || self.authentication == oldSelf.authentication)
            - fieldPath: .volBlockSize
              message: spec.volBlockSize is immutable once it is set
              rule: "!has(oldSelf.volBlockSize) || oldSelf.volBlockSize == '' || (has(self.volBlockSize) && self.volBlockSize == oldSelf.volBlockSize)"
            - fieldPath: .encryptionKeyRef
              message: spec.encryptionKeyRef is immutable
              rule: >-
                has(self.encryptionKeyRef) == has(oldSelf.encryptionKeyRef) &&
                (!has(self.encryptionKeyRef) || self.encryptionKeyRef == oldSelf.encryptionKeyRef)
            - fieldPath: .volName
              message: spec.volName is immutable
              rule: self.volName == oldSelf.volName
            - fieldPath: .volumeID
              message: spec.volumeID is immutable
              rule: self.volumeID == oldSelf.volumeID
            - fieldPath: .sourceSnapshotID
              message: spec.sourceSnapshotID is immutable
              rule: >-
                has(self.sourceSnapshotID) == has(oldSelf.sourceSnapshotID) &&
                (!has(self.sourceSnapshotID) || self.sourceSnapshotID == oldSelf.sourceSnapshotID)
            - fieldPath: .sourceVolumeID
              message: spec.sourceVolumeID is immutable
              rule: >-
                has(self.sourceVolumeID) == has(oldSelf.sourceVolumeID) &&
                (!has(self.sourceVolumeID) || self.sourceVolumeID == oldSelf.sourceVolumeID)
            - fieldPath: .nfsExportCIDRs
              message: spec.nfsExportCIDRs is required when type is filesystem
              rule: >-
                self.type != 'filesystem' || (has(self.nfsExportCIDRs) &&
                size(self.nfsExportCIDRs) > 0)
          status:
            description: >-
              The observed state. The agent writes all of it except `mappedInitiators` and
              `restarts`.
            properties:
              actualCapacity:
                description: "The size that ZFS reports, in bytes: `volsize` or `refquota`."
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
                    description: >-
                      The GUIDs of the ZFS snapshots that came along. The list is emptied once their
                      Snapshots name the new pool.
                    items:
                      maxLength: 20
                      type: string
                    maxItems: 16384
                    type: array
                type: object
              conditions:
                description: >-
                  The conditions `Ready`, `Applied` (ZFS has all changes since the creation),
                  `Encrypted`, `Durable` and `WritesLost`.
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
              copies:
                description: The copies of the volume in other pools.
                items:
                  description: A copy of the volume in another pool. It is never served.
                  properties:
                    asOf:
                      description: >-
                        It has everything that was written before this time, by the clock of the
                        volume's host. Absent until the first copy is complete.
                      format: date-time
                      type: string
                    group:
                      description: The group whose volumes were all copied as of that time.
                      maxLength: 63
                      type: string
                    hasPaths:
                      description: >-
                        Whether nodes may have an inaccessible NVMe path to it, because of a move in
                        use.
                      type: boolean
                    keyVersion:
                      description: >-
                        The oldest version of the encryption key that it may need. If absent, all
                        versions are kept for it.
                      format: int64
                      minimum: 0
                      type: integer
                    message:
                      description: Why the last attempt to update or to destroy it has failed.
                      maxLength: 2048
                      type: string
                    node:
                      description: The CSI node ID of the storage host.
                      maxLength: 256
                      minLength: 1
                      type: string
                    obstacle:
                      description: Why the host of a replica could not serve it, as of the last round.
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
                      description: The space that it takes. Absent until its first transfer is tried.
                      properties:
                        dataBytes:
                          description: The bytes of the volume's data, without its snapshots.
                          format: int64
                          minimum: 0
                          type: integer
                        missingBytes:
                          description: The bytes that must be freed in the copy's pool before it can be updated.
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
                description: The permanent identifier of the volume, 32 lower-case hex digits.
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
                description: The nodes that are meant to have access. The controller writes this list.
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
                          description: >-
                            The addresses that the node has reported. The storage host recognizes its
                            connections by them.
                          items:
                            maxLength: 45
                            type: string
                          maxItems: 32
                          type: array
                        ending:
                          description: >-
                            Whether no pod of the node uses the volume any more. The node is fenced when it
                            has released the volume.
                          type: boolean
                        fault:
                          description: >-
                            Set if the node's mount has failed. No new pod joins the admission, and it ends
                            with the last pod that has this mount.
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
                                    description: Its UID. Earlier and later pods with this name have other ones.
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
                          description: >-
                            The ID that the node names when it releases the volume. An ending admission
                            that a pod needs again gets a new one, so that a release which is on its way no
                            longer counts.
                          maxLength: 64
                          type: string
                        pod:
                          description: >-
                            The pod for which the node was admitted. Other pods of the node may use the
                            volume too, also after this one has ended.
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
                              description: Its UID. Earlier and later pods with this name have other ones.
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
                      description: >-
                        The namespace through which one host reaches a volume, from
                        ControllerPublishVolume until the host is fenced.
                      properties:
                        authentication:
                          description: "How the node authenticates: the method, and the name and fingerprint of the secret. If absent, it does not."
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
                          description: >-
                            The GUID of the pool to which the volume has moved in use, while it kept its
                            subsystem. The keys come from that pool.
                          maxLength: 20
                          type: string
                        initiatorID:
                          description: The host NQN of the node.
                          maxLength: 223
                          type: string
                        nsid:
                          description: The number of the namespace in the subsystem. For a filesystem volume it is 1.
                          format: int64
                          maximum: 4294967295
                          minimum: 1
                          type: integer
                        portal:
                          description: >-
                            The address and port that the node was given. The storage host listens there
                            for as long as the node has the volume.
                          maxLength: 255
                          type: string
                        targetNQN:
                          description: >-
                            The NQN of the subsystem. For a filesystem volume, the path that this node
                            mounts.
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
                    description: What the move is waiting for, or why its last attempt has failed.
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
                        description: The pool or the dataset, as in the parameter `pool`.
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
                description: Further addresses and ports to which nodes connect, to use all paths.
                items:
                  maxLength: 261
                  type: string
                maxItems: 16
                type: array
              placements:
                description: How each node that has access over the network reaches the volume.
                items:
                  description: The access of one host to a volume over the network, until the host is fenced.
                  properties:
                    authentication:
                      description: "How the node authenticates: the method, and the name and fingerprint of the secret. If absent, it does not."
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
                      description: >-
                        The GUID of the pool to which the volume has moved in use, while it kept its
                        subsystem. The keys come from that pool.
                      maxLength: 20
                      type: string
                    initiatorID:
                      description: The host NQN of the node.
                      maxLength: 223
                      type: string
                    nsid:
                      description: The number of the namespace in the subsystem. For a filesystem volume it is 1.
                      format: int64
                      maximum: 4294967295
                      minimum: 1
                      type: integer
                    portal:
                      description: >-
                        The address and port that the node was given. The storage host listens there
                        for as long as the node has the volume.
                      maxLength: 255
                      type: string
                    targetNQN:
                      description: >-
                        The NQN of the subsystem. For a filesystem volume, the path that this node
                        mounts.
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
                description: >-
                  The GUID of the pool, written before anything is created in it. Another pool
                  may later have the same name.
                pattern: ^[0-9]{1,20}$
                type: string
              portal:
                description: The address and port to which nodes connect. An IPv6 address is in brackets.
                maxLength: 261
                type: string
              probe:
                description: What the agent has found on a raw volume, in answer to `spec.wantsFilesystem`.
                properties:
                  fsType:
                    description: The filesystem. Absent if there is none that can be mounted.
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
                    description: >-
                      Whether a node may have mounted the volume since the agent has compared
                      `mountStamp`.
                    type: boolean
                  mountStamp:
                    description: >-
                      What the superblock says about the last mount. Absent once a node has mounted
                      the volume for writing, which makes its conversion final.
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
                description: The host NQNs that the agent has admitted and not yet fenced.
                items:
                  maxLength: 223
                  type: string
                maxItems: 8192
                type: array
              replicatedAt:
                description: >-
                  The replica has everything that was written before this time. Absent if there
                  is no replica to fail over to.
                format: date-time
                type: string
              restarts:
                description: >-
                  How often mounts of the volume were replaced after a fault. The controller
                  writes this.
                properties:
                  count:
                    description: >-
                      The number of restarts. Each doubles the pause before the next one. After a day
                      without any, it begins anew.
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
                description: The value of `spec.resyncs` that the agent has last acted on.
                format: int64
                minimum: 0
                type: integer
              state:
                description: "The stage in the life of the volume. `Pending`: Requested, but not created yet. `Ready`: Created, formatted and ready to be attached. `ReadyToPublish`: As `Ready`, for an export that has not had a consumer yet. `Deleting`: Being destroyed. `Destroyed`: Destroyed. `Error`: An operator must intervene; the `Ready` condition says why."
                enum:
                - Pending
                - Ready
                - ReadyToPublish
                - Deleting
                - Destroyed
                - Error
                type: string
              targetNQN:
                description: >-
                  The NQN of the subsystem through which the first node reaches the volume.
                  Absent while no node has access over the network.
                maxLength: 223
                type: string
              wasReady:
                description: Whether the volume has ever been Ready. Such a volume is never created again.
                type: boolean
              writeProtect:
                description: Whether the storage host refuses writes (NVMe's Namespace Write Protect).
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
          rule: >-
            self.spec.capacity >= oldSelf.spec.capacity || (has(oldSelf.status) &&
            has(oldSelf.status.actualCapacity) && self.spec.capacity >= oldSelf.status.actualCapacity)
        - fieldPath: .spec.moveTo
          message: spec.moveTo cannot change once the move is Switching or Released
          rule: "!has(oldSelf.status) || !has(oldSelf.status.move) || !(oldSelf.status.move.phase in ['Switching', 'Released']) || (has(self.spec.moveTo) == has(oldSelf.spec.moveTo) && (!has(self.spec.moveTo) || self.spec.moveTo == oldSelf.spec.moveTo)) || (has(self.spec.arrival) && self.spec.arrival.number > (has(oldSelf.spec.arrival) ? oldSelf.spec.arrival.number : 0))"
        - fieldPath: .spec.volumeMode
          message: >-
            spec.volumeMode is immutable, except that a converted volume can become Block
            again until it was mounted
          rule: >-
            self.spec.volumeMode == oldSelf.spec.volumeMode || self.spec.volumeMode ==
            'Filesystem' || (has(oldSelf.status) && has(oldSelf.status.probe) &&
            has(oldSelf.status.probe.mountStamp))
    selectableFields:
    - jsonPath: .spec.ownerNode
    - jsonPath: .status.poolGUID
    served: true
    storage: true
    subresources:
      status: {}
