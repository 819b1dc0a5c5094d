# One class of each kind, for a pool `tank`: helm template zvolt . --values examples/classes.yaml
storageClasses:
  - name: zvolt-ext4
    default: true
    parameters: {pool: tank, csi.storage.k8s.io/fstype: ext4}
  - name: zvolt-xfs
    parameters: {pool: tank, csi.storage.k8s.io/fstype: xfs, volBlockSize: 64k, compression: lz4}
  # For claims with volumeMode: Block. Their volumes get no filesystem, whatever the class.
  - name: zvolt-raw
    parameters: {pool: tank, volBlockSize: 16k, provisioning: thick}
  # The next three are explained in docs/performance.md.
  - name: zvolt-database
    parameters: {pool: tank, csi.storage.k8s.io/fstype: ext4, volBlockSize: 16k, compression: lz4, logbias: latency, primarycache: all}
  - name: zvolt-virtual-machines
    parameters: {pool: tank, volBlockSize: 16k, compression: lz4, logbias: latency, attach: per-volume}
  - name: zvolt-large-files
    parameters: {pool: tank, csi.storage.k8s.io/fstype: xfs, volBlockSize: 128k, compression: lz4, attach: per-volume}
  # For claims with ReadWriteMany. The networks are those of the nodes.
  - name: zvolt-shared
    parameters: {pool: tank, type: filesystem, nfsExportCIDRs: "10.0.0.0/8,fd00::/8"}
  # Needs encryption.openbao or encryption.keySecret.
  - name: zvolt-encrypted
    parameters: {pool: tank, csi.storage.k8s.io/fstype: ext4, encryption: transit}
  # Binds a claim before a pod uses it, which saves the pod a second. `helm install` does so for the other classes too, unless there
  # are network domains.
  - name: zvolt-immediate
    volumeBindingMode: Immediate
    parameters: {pool: tank, csi.storage.k8s.io/fstype: ext4}
  # Gives each volume its own connection. Otherwise a node has one for all volumes of a pool: docs/direct-attach.md.
  - name: zvolt-per-volume
    parameters: {pool: tank, csi.storage.k8s.io/fstype: ext4, attach: per-volume}
  # Keeps the data of deleted claims: reclaimPolicy keeps the PersistentVolume, and the parameter of that name the zvol.
  - name: zvolt-kept
    reclaimPolicy: Retain
    parameters: {pool: tank, csi.storage.k8s.io/fstype: ext4, reclaimPolicy: Retain}
snapshotClasses:
  - name: zvolt
    default: true
groupSnapshotClasses:
  - name: zvolt
    default: true
attributesClasses:
  - name: zvolt-latency
    parameters: {logbias: latency, primarycache: all}
  - name: zvolt-throughput
    parameters: {logbias: throughput, compression: zstd}
  - name: zvolt-reserved
    parameters: {refreservation: auto}
  # For block volumes: docs/performance.md.
  - name: zvolt-limited
    parameters: {readIOPS: "5000", writeIOPS: "2000", readBandwidth: 200Mi, writeBandwidth: 100Mi}
  - name: zvolt-unlimited
    parameters: {readIOPS: none, writeIOPS: none, readBandwidth: none, writeBandwidth: none}
