apiVersion: v2
name: zvolt
description: "A CSI driver for bare metal: ZFS volumes over NVMe/TCP, straight through the kernel"
type: application
version: 0.2.0
appVersion: 0.2.0
# Since 1.30, Kubernetes has ValidatingAdmissionPolicy v1, and the token of a pod names its node. The policy zvolt-agent and the
# channel of direct attach rely on that name.
kubeVersion: ">=1.30.0-0"
keywords: [csi, storage, zfs, nvme]
annotations:
  # Where the images of this chart are. A release sets it to the registry that it pushes them to.
  zfs.csi.randomvariable.co.uk/registry: localhost
