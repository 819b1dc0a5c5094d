# Do not edit: made from src/model/ by `ZVOLT_WRITE_DOCS=1 cargo test --lib pages_are_current`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
                description: >-
                  The drain that `zvolt host drain` has asked for. It counts only while the host
                  is unschedulable, and is removed when it is done.
                properties:
                  node:
                    description: The CSI node ID of the host to which they go. If absent, any other host will do.
                    maxLength: 256
                    minLength: 1
                    type: string
                  pool:
                    description: >-
                      The pool or dataset to which the volumes go. If absent, each goes to one with
                      the name of its own.
                    maxLength: 80
                    minLength: 1
                    type: string
                  uid:
                    description: >-
                      The UID of this StorageNode. So an object that an agent or a backup tool
                      creates starts no drain.
                    maxLength: 64
                    type: string
                required:
                - uid
                type: object
              failoverChecks:
                description: >-
                  The failovers to this host that its agent is asked to check. Whoever has asked
                  removes the entry.
                items:
                  description: Asks whether volumes could fail over to this host now. It changes none of them.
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
                        description: A volume, and the `spec.arrival` that its failover would give it.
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
                description: >-
                  Whether the host gets no new volumes, and only replicas that no other host can
                  take. `zvolt host drain` sets it.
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
                description: >-
                  How the host checks who connects. Absent if its agent runs without `--access`,
                  and so checks only the names of nodes.
                properties:
                  addresses:
                    description: The addresses and ports at which nodes get their keys.
                    items:
                      maxLength: 64
                      type: string
                    maxItems: 64
                    type: array
                  gaps:
                    description: >-
                      Where the host falls short of `mode`. There is at most one entry for each
                      reason.
                    items:
                      description: One way in which a storage host is less closed than it should be.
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
                    description: The public key of the agent, by which nodes recognize it.
                    maxLength: 128
                    type: string
                  mode:
                    description: >-
                      The level that the administrator has asked for. It is reached when there are no
                      `gaps`.
                    enum:
                    - open
                    - closed
                    - tls
                    type: string
                type: object
              changedBlocks:
                description: >-
                  How the controllers reach this agent to list the blocks of snapshots. Absent if
                  it is standalone, or runs without `--changed-blocks`.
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
                description: The number of the range from which the host assigns NVMe controller IDs.
                format: int32
                maximum: 15
                minimum: 0
                type: integer
              copies:
                description: >-
                  How other agents reach this one to copy volumes. Absent if it runs without
                  `--copy-port`.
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
                description: "What the agent reports for failovers. Absent if it checks none: it is too old, or runs without `--copy-port`."
                properties:
                  boot:
                    description: The ID of the present boot, on a standalone host with peers.
                    maxLength: 64
                    type: string
                  forgotten:
                    description: >-
                      The volumes that have come to this host, which a restored store has forgotten.
                      Their former hosts do not serve them again.
                    items:
                      description: A volume that this host has, although the store names another.
                      properties:
                        arrival:
                          description: >-
                            The number in `spec.arrival` that the store has gone back to. The entry is void
                            once that changes.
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
                    description: The UIDs of the volumes whose replicas have not answered since that boot.
                    items:
                      maxLength: 64
                      type: string
                    maxItems: 8192
                    type: array
                type: object
              networkDomain:
                description: The network domain that reaches the host. If absent, every node does.
                maxLength: 63
                pattern: ^[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$
                type: string
              observedAt:
                description: When the agent last observed the host. Absent before its first report.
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
                      description: >-
                        The bytes that the parent dataset of the block volumes can still allocate,
                        after quotas and reservations.
                      format: int64
                      minimum: 0
                      type: integer
                    commitLimit:
                      description: >-
                        The bytes to which the sizes of the pool's volumes may add up. Absent if the
                        agent runs without `--overcommit-limit`.
                      format: int64
                      minimum: 0
                      type: integer
                    costOfGib:
                      additionalProperties:
                        format: int64
                        minimum: 0
                        type: integer
                      description: >-
                        The bytes that 1 GiB of a fully written zvol allocates, for each `volblocksize`
                        in bytes. On raidz it is more than 1 GiB, because of padding.
                      maxProperties: 64
                      type: object
                    datasets:
                      description: >-
                        The datasets that the parameter `pool` can name. If there are too many, those
                        with volumes come first, and then those nearest to the pool's root. Absent if the
                        pool is not usable, or if the agent is too old to create volumes below datasets.
                      items:
                        description: The space for volumes below one dataset.
                        properties:
                          available:
                            description: >-
                              The bytes that volumes below it can still allocate, after quotas and
                              reservations.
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
                      description: The health that ZFS reports, such as `ONLINE`, `DEGRADED` or `SUSPENDED`.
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
                      description: The bytes that the pool can hold, or a smaller quota above the block volumes.
                      format: int64
                      minimum: 0
                      type: integer
                    tenure:
                      description: >-
                        A counter in the pool that rises whenever the pool gets another host. It is 0
                        before the first volume. If two hosts report the same pool, the one with the
                        higher number has it.
                      format: int64
                      minimum: 0
                      type: integer
                    used:
                      description: The bytes that are used below the parent dataset of the block volumes.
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
                description: How far each pool has come on this host. An entry stays while its pool is away.
                items:
                  description: What shows whether a pool has lost confirmed writes while it was away.
                  properties:
                    count:
                      description: >-
                        A counter in the pool that rises while the pool is written to. A pool that has
                        a lower one has gone back to an older state.
                      format: int64
                      minimum: 0
                      type: integer
                    guid:
                      description: The GUID of the pool, in decimal.
                      maxLength: 20
                      type: string
                    logWorkedIn:
                      description: >-
                        The ID of the host's boot in which the pool's log devices worked. Absent if the
                        pool has none, or one is missing.
                      maxLength: 64
                      type: string
                  type: object
                maxItems: 256
                type: array
              standby:
                description: "The GUIDs of the pools that this host does not have but could take over: it sees their disks, and knows their address."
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
