apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: pools.zfs.csi.randomvariable.co.uk
spec:
  group: zfs.csi.randomvariable.co.uk
  scope: Namespaced
  names:
    kind: Pool
    listKind: PoolList
    plural: pools
    singular: pool
    shortNames: [zp]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - name: Pool
          type: string
          jsonPath: .status.name
        - name: Host
          type: string
          jsonPath: .status.node
        - name: Since
          type: date
          jsonPath: .status.since
        - name: Health
          type: string
          jsonPath: .status.health
        - name: Address
          type: string
          jsonPath: .status.address
      schema:
        openAPIV3Schema:
          description: >-
            A pool with volumes, and the storage host that has it. The controller makes and updates this object. To move a pool that
            has an address of its own, change spec.ownerNode.
          type: object
          required: [spec]
          properties:
            apiVersion:
              type: string
            kind:
              type: string
            metadata:
              type: object
            spec:
              description: Which storage host should have the pool.
              type: object
              required: [poolGUID, ownerNode]
              x-kubernetes-validations:
                - rule: self.poolGUID == oldSelf.poolGUID
                  message: spec.poolGUID is immutable
                  fieldPath: .poolGUID
              properties:
                poolGUID:
                  description: The GUID of the pool.
                  type: string
                  maxLength: 20
                  pattern: ^[0-9]+$
                ownerNode:
                  description: The CSI node ID of the storage host that should have the pool.
                  type: string
                  minLength: 1
                  maxLength: 256
                hosts:
                  description: >-
                    The CSI node IDs of all storage hosts that may have the pool, including the one that has it now. If absent, any
                    host may have it once the last one has stopped reporting it.
                  type: array
                  maxItems: 64
                  items:
                    type: string
                    minLength: 1
                    maxLength: 256
            status:
              description: Which storage host has the pool, as the hosts report it.
              type: object
              properties:
                name:
                  description: The name of the pool in ZFS.
                  type: string
                  maxLength: 255
                node:
                  description: The CSI node ID of the storage host that has the pool. Empty if none has it.
                  type: string
                  maxLength: 256
                since:
                  description: Since when this host has the pool.
                  type: string
                  format: date-time
                tenure:
                  description: How often the pool has got another host. The pool itself has this number.
                  type: integer
                  format: int64
                  minimum: 0
                health:
                  description: The health that ZFS reports, such as ONLINE, DEGRADED or SUSPENDED.
                  type: string
                  maxLength: 32
                address:
                  description: The address that moves with the pool.
                  type: string
                  maxLength: 64
                importer:
                  description: The storage host that imports the pool at this moment. No other one begins an import meanwhile.
                  type: object
                  required: [node, since]
                  properties:
                    node:
                      description: The CSI node ID of the host.
                      type: string
                      minLength: 1
                      maxLength: 256
                    since:
                      description: When the host began.
                      type: string
                      format: date-time
