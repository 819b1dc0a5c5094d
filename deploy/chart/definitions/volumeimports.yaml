# Do not edit: made from src/model/ by `ZVOLT_WRITE_DOCS=1 cargo test --lib pages_are_current`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
        description: >-
          Makes a volume of a zvol or dataset that exists already. Its data and its
          properties stay as they are, and it is never formatted or destroyed.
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
                description: The smallest size that it may have, in bytes. If absent, any size is accepted.
                format: int64
                minimum: 0
                type: integer
              claim:
                description: >-
                  The PersistentVolumeClaim that gets the volume. If absent, any claim of the
                  class may get it.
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
                description: "Must be `Retain`: nothing that was imported is ever destroyed."
                enum:
                - Delete
                - Retain
                - Trash
                type: string
              fsType:
                description: The filesystem that a zvol must have. If absent, both are accepted.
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
                description: The networks from which a dataset may be mounted. Required for a dataset.
                items:
                  maxLength: 64
                  type: string
                maxItems: 64
                type: array
              nfsRootSquash:
                description: Whether a node's root user is `nobody` in a dataset. If absent, it is.
                type: boolean
              ownerNode:
                description: The CSI node ID of the storage host that has the pool.
                maxLength: 256
                minLength: 1
                type: string
              pool:
                description: The name of the pool. If absent, it is the first part of `backendPath`.
                maxLength: 63
                type: string
              storageClassName:
                description: The StorageClass of the PersistentVolume. If absent, it has none.
                maxLength: 253
                type: string
              transport:
                default: nvme-tcp
                description: The protocol by which nodes reach a zvol.
                enum:
                - nvme-tcp
                type: string
              type:
                description: >-
                  Whether it must be a zvol (`block`) or a dataset (`filesystem`). If absent,
                  both are accepted.
                enum:
                - block
                - filesystem
                type: string
              volumeMode:
                default: Filesystem
                description: >-
                  Whether a zvol is mounted, or used as a raw device. A raw device may contain
                  anything.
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
                      description: >-
                        The generation of the object that the condition describes; 0 if it was not
                        recorded.
                      format: int64
                      type: integer
                    reason:
                      description: "The reason for programs: one word in CamelCase."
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
                description: "How far the import has come. `Pending`: Its pool is missing, or its agent has not looked at it yet. `Ready`: The volume can be used. `Failed`: It cannot be imported as it is; the `Ready` condition says why."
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
