# The values of the chart. values.schema.json rejects all others. docs/kubernetes.md explains the installation.

# The ZFS pool, or a dataset in it, for the StorageClass `zvolt`. With snapshots, there is also a VolumeSnapshotClass of that name.
# A new installation creates zvolt's own datasets there at once. If empty, the chart creates only the classes that you list.
pool: ""

# Whether that StorageClass is the cluster's default. With `auto`, it becomes the default if Helm finds no other.
defaultClass: auto

# The image for the controller and the agents. It includes the ZFS libraries, mkfs.xfs and e2fsck. A released chart names the images
# that were published with it. From a checkout, `cargo lab image --push REGISTRY` builds this image and nodeImage.
image:
  # The name of the image, without a tag. If empty, it is the published one, or localhost/zvolt in a checkout. `helm upgrade`
  # keeps localhost/zvolt.
  repository: ""
  # If empty, the chart's appVersion.
  tag: ""
  # A digest (sha256:…). If set, it is used instead of the tag.
  digest: ""
  pullPolicy: IfNotPresent

# The image for the nodes. It has the same program, but no ZFS.
nodeImage:
  # The name of the image. If empty, it is chosen like that of `image`, with zvolt-node for zvolt.
  repository: ""
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent

# Pull secrets for registries that need a password, each as {name: SECRET}. They must be in the release's namespace.
imagePullSecrets: []

# The format of the logs (text or json), and what is logged (RUST_LOG).
log:
  format: text
  filter: info

# The OpenTelemetry collector that receives spans for operations and their steps, as http://HOST:PORT. The protocol is OTLP over
# gRPC.
spans:
  collector: ""

# The custom resource definitions of Volume, Snapshot, StorageNode, Pool and VolumeImport. `helm upgrade` updates them. `helm
# uninstall` keeps them, because deleting a definition would delete all of its objects, including every Volume.
crds:
  install: true

# How many seconds a new pod of the controller, an agent or a node must stay ready before an upgrade replaces the next one
# (docs/maintenance.md).
minReadySeconds: 10

# How a node gets access to the volumes of its pods (docs/direct-attach.md).
attach:
  # With `direct`, the controller gives a node access as soon as a pod is bound to it. With `attacher`, pods wait for Kubernetes to
  # attach their volumes. Use `switching` while you change from one to the other. With `auto`, `helm install` chooses `direct`, an
  # upgrade keeps the cluster's current mode, and tools that only render the chart (Argo CD, `helm template`) get `attacher`.
  mode: auto
  # After a node has been dead for this many seconds, zvolt fences it and deletes its pods that have volumes (docs/healing.md).
  # Must be at least 30, and needs direct attach. 0 turns this off: the pods then wait for the node or for an administrator.
  # `auto` is 300 if `unattended` is on, and otherwise 0. With `auto`, zvolt deletes only pods that Kubernetes has evicted.
  failoverAfterSeconds: auto
  # Whether a chart that is only rendered has the sidecar csi-attacher in the mode `direct`. It cleans up after the other modes, so
  # an installation that never had one can do without. Helm keeps it only while a VolumeAttachment or PersistentVolume needs it.
  keepAttacher: true

# Whether pods come back without a person (docs/healing.md). zvolt then deletes the pods of dead mounts and of dead nodes, and fences
# a dead node that has not released a volume after six minutes. `true` needs direct attach. With `auto`, `helm install` turns it on,
# an upgrade or a reinstall keeps what the cluster had, and tools that only render the chart leave it off.
unattended: auto

# Which pods are deleted when their mount is dead.
healing:
  # The kinds of owners, as `Kind.group`, whose pods come back unharmed. Other pods must opt in.
  owners: [ReplicaSet.apps, StatefulSet.apps, DaemonSet.apps, Cluster.postgresql.cnpg.io]

# Who may connect to the storage hosts (docs/access.md).
access:
  # With `closed`, each node needs its own keys, which zvolt makes and hands out. `tls` also encrypts the connections of block
  # volumes, and needs tlshd on all hosts. With `open`, the name of a node is enough. You can change between these three while pods
  # run. `none` is as open, and also leaves out the ports and permissions for handing out keys. With `auto`, `helm install` chooses
  # `closed`, an upgrade keeps the cluster's current mode, and tools that only render the chart (Argo CD, `helm template`) get `none`.
  mode: auto
  # Any change of this text, such as a new date, replaces the keys of all nodes while their pods run. It is not a secret.
  keyRotation: ""
  # The port of the storage hosts on which nodes get their keys.
  port: 4419
  # The port for block volumes in the mode `tls`. Volumes that are encrypted at rest use the next port.
  tlsPort: 4424

# How storage hosts copy volumes to each other, for replicas and moves. Hosts in agent.externalHosts have these settings in their
# file agent.env.
copies:
  # The port on which the agents reach each other, at the addresses of their portals. 0 turns it off. It is also off if it is 4418
  # and another value of this chart uses that port.
  port: 4418
  # The limit for all that one host sends, in bytes per second with a unit, such as 100M or 1Gi. If empty, there is none.
  bandwidth: ""
  # With false, the data goes over plain TCP. That is faster, but whoever is on its path can read and change it.
  tls: true

# The controller answers the CSI sidecars, and records their requests in the Kubernetes API. It runs without root or other
# privileges.
controller:
  # `auto` is 2, or 1 if Helm finds only one node that can run the controller.
  replicas: auto
  # Additional options for `zvolt controller`.
  extraArgs: []
  # The timeout for the sidecars' calls, in seconds. Creating or destroying a zvol can take a long time on a busy pool.
  timeout: 60
  # The filesystem for volumes whose StorageClass does not set one. It is required, because kubelet applies a pod's fsGroup only to
  # volumes that have a filesystem type.
  defaultFsType: ext4
  resources:
    requests: {cpu: 50m, memory: 32Mi}
  nodeSelector: {}
  # The chart adds tolerations of 15 s for a dead node, and one for the control plane if all images come from registries. Your own
  # tolerations of those taints replace them.
  tolerations: []
  # If empty, the replicas prefer nodes outside the control plane. If a pod affinity leaves them only one node, set `replicas` to 1.
  affinity: {}

# Where the keys of encrypted volumes come from (docs/access.md). Only the agents use these settings.
encryption:
  openbao:
    # The server's address, as https://HOST:PORT. If empty, OpenBao is not used.
    address: ""
    # The OpenBao role that the agents log in with. They authenticate with their service account, zvolt-agent.
    role: zvolt
    # The path of the login method.
    login: kubernetes
    # A ConfigMap in the release's namespace, with the server's CA certificates in the entry ca.crt. If empty, the image's CA
    # certificates are used.
    caConfigMap: ""
    namespace: ""
    # The paths of the transit engine and of the KV store.
    transit: transit
    kv: kv
  # A Secret in the release's namespace, with one key file in each entry. If empty, no key files are used.
  keySecret: ""

# For classes with the parameter `authentication` (docs/access.md).
authentication:
  # The Secret with which nodes authenticate, in the release's namespace. The agents mount it, and kubelet passes it to the nodes
  # that use such volumes. It is not needed if access.mode is `closed` or `tls`, and new classes then do not name it. Keep it for
  # as long as a PersistentVolume names it.
  secret: ""
  # The port for volumes with `authentication: tls`. Volumes that are also encrypted at rest use the next port. 0 turns TLS off. TLS
  # needs tlshd on all hosts.
  tlsPort: 0

# The agents run on storage hosts. They are privileged for two reasons: a container's device rules would not let them open /dev/zfs,
# /dev/nvme-fabrics and zvols, and they configure the NVMe target in /sys/kernel/config. Their only credentials are
# encryption.keySecret, authentication.secret and their own service account token.
agent:
  # Each set becomes a DaemonSet. If the portals are not the nodes' own addresses, as on a separate storage network, each host needs
  # its own set.
  sets:
    - name: default
      nodeSelector: {zfs.csi.randomvariable.co.uk/storage: "true"}
      # The addresses on which one host serves NVMe/TCP, as ADDR:PORT or [ADDR]:PORT. If empty, the node's own address and
      # portalPort are used.
      portals: []
      # Whether nodes connect to all portals, and use those that answer (docs/direct-attach.md). If not, they connect to the first.
      multipath: false
      # Addresses that move with a pool from host to host, as POOL=ADDR/PREFIX (docs/moving-pools.md). The hosts need /etc/hostid.
      poolAddresses: []
      # Whether these hosts take over a pool in poolAddresses when its current host does not answer. The pool needs multihost=on.
      takeOver: false
      # Whether these hosts reserve the disks of a pool in poolAddresses before they import it, so that its previous host can no
      # longer write to it. Recommended with takeOver. The disks must support SCSI or NVMe reservations.
      reserveDisks: false
      # The network domain of these hosts, from node.networkDomains. Only nodes in that domain can reach them. If empty, all nodes
      # can.
      networkDomain: ""
      # The ZFS version on these hosts: 2.1, 2.2, 2.3 or 2.4. If set, the agents load the ZFS libraries from the hosts. If empty,
      # they use the libraries in the image, which are for 2.3 and 2.4.
      zfs: ""
  # The names of storage hosts that run the agent from the package instead of in a pod (docs/packages.md). They need not be
  # nodes of the cluster. Each gets a service account and a Secret with its token, both named zvolt-host-NAME.
  externalHosts: []
  # The folder on the hosts that has the ZFS libraries. It is used by sets that have a value for `zfs`.
  libraryDir: /usr/lib/x86_64-linux-gnu
  portalPort: 4420
  # The family of the nodes' own addresses: IPv4 or IPv6.
  addressFamily: IPv4
  # The port for kubelet's readiness probe, on the loopback address of the host. 0 turns the probe off, so that an upgrade does not
  # wait until an agent has restored its exports (docs/maintenance.md).
  healthPort: 9814
  # To how many percent of a pool the sizes of its volumes may add up, such as 150 (docs/space.md). 0 sets no limit.
  overcommitLimit: 0
  # Whether a small pod on each host with data keeps autoscalers and Cluster API from removing it (docs/maintenance.md). `auto` is on
  # with `unattended`, unless admissionPolicy is off: without that, the controller could create any pod in the release's namespace.
  guard: auto
  # Additional options for `zvolt agent`.
  extraArgs: []
  # The CPU request decides the agent's share of a busy host (docs/kubernetes.md).
  resources:
    requests: {cpu: 250m, memory: 64Mi}
  tolerations: [{operator: Exists}]

# The driver on every node that uses volumes. It is privileged for two reasons. Its mounts must propagate to the host
# (Bidirectional), which Kubernetes allows only for privileged containers. It also opens /dev/nvme-fabrics and NVMe block devices,
# and writes to /sys. The chart drops no capabilities, because that has no effect on a privileged container.
node:
  # The exact value of kubelet's --root-dir, even if that is a symbolic link. If empty, the distribution's default is used
  # (docs/production.md).
  kubeletDir: ""
  # The port for kubelet's probe, on the loopback address of the host.
  healthPort: 9809
  # Whether nodes connect to storage hosts before a pod needs them (docs/direct-attach.md).
  connectAhead: true
  # Whether nodes skip the flushes of write-through volumes. Commits get faster, at a risk (docs/guarantees.md).
  skipFlushes: false
  # Whether nodes send every flush, whatever `skipFlushes` says.
  keepFlushes: false
  # How often nodes trim the volumes that an earlier release has created, such as `1d`. If empty, they do not. New volumes follow their
  # class (docs/space.md).
  trimInterval: ""
  # Additional options for `zvolt node`.
  extraArgs: []
  # The CPU request decides the driver's share of a busy node, and so how fast pods get their volumes there (docs/kubernetes.md).
  resources:
    requests: {cpu: 100m, memory: 32Mi}
  nodeSelector: {}
  # The network domains, for clusters in which some nodes cannot reach some storage hosts. Each has a name and the labels of its
  # nodes, as in {name: rack1, nodeSelector: {…}}, and gets its own DaemonSet. A node must not be in more than one domain. The
  # driver does not run on nodes that are in none. See examples/network-domains.yaml.
  networkDomains: []
  tolerations: [{operator: Exists}]

# Support for OpenShift. If enabled, the chart creates SecurityContextConstraints for agents and nodes, and lets OpenShift choose
# the controller's user ID. With `auto`, the chart asks the API server whether the cluster is OpenShift.
openshift:
  enabled: auto

# Snapshots need the snapshot controller and its custom resource definitions. All drivers of a cluster share these, so the chart
# does not include them. With `auto`, snapshots are on if the cluster has their API, or if the chart is not told the cluster's APIs.
snapshots:
  enabled: auto

# Tells backup tools which blocks of a snapshot have changed (docs/replicas.md). This needs the custom resource definition of
# SnapshotMetadataService, which all drivers of a cluster share. Install it first.
changedBlocks:
  enabled: false
  # The port on which the controller reaches the agents, at the addresses of their nodes.
  agentPort: 4417
  # Where backup tools connect, as HOST:PORT. If empty, they use the Service zvolt-snapshot-metadata.
  address: ""
  # Your own certificate for that address. Without it, Helm makes one. Tools that only render the chart (Argo CD, `helm template`)
  # would make a new one each time.
  tls:
    # A Secret in the release's namespace, with the entries tls.crt and tls.key.
    secret: ""
    # The certificate of its authority in PEM form, as it is or in Base64.
    caCert: ""

# The CSI sidecars that Kubernetes publishes.
sidecars:
  # The registry and path of the images. If empty, an upgrade or a reinstall with Helm keeps them, and in all other cases it is
  # registry.k8s.io/sig-storage.
  repository: ""
  pullPolicy: IfNotPresent
  tags:
    provisioner: v6.4.0
    attacher: v4.13.0
    resizer: v2.3.0
    snapshotter: v8.7.0
    snapshotMetadata: v1.1.0
  # How many requests each sidecar may send to the API server per second (kubeApiQps) and in a burst (kubeApiBurst). The sidecars'
  # own defaults, 5 and 10, cause delays when many claims or pods are created at once.
  kubeApiQps: 50
  kubeApiBurst: 100
  resources:
    requests: {cpu: 10m, memory: 32Mi}

# Fields of the CSIDriver object that a cluster may need to change.
csiDriver:
  # How often kubelet refreshes its node's volume limit, in seconds. Must be at least 10. It is set only on Kubernetes 1.35
  # and later.
  nodeAllocatableUpdatePeriodSeconds: 60
  # Keeps pods with volumes from being scheduled to nodes on which the driver does not run. Needs Kubernetes 1.35 or
  # later, with the feature VolumeLimitScaling (alpha).
  preventPodSchedulingIfMissing: false

# Admission policies. They keep each agent to the volumes and Events of its own host, and limit what the controller does to pods.
# Without them, hosts get no guards by default, some Jobs do not fail over, and a rollback gets no warning.
admissionPolicy:
  enabled: true

# An admission policy against accidental deletion. Only the controller may delete Volumes and Snapshots, and nobody may delete their
# custom resource definitions. An annotation on the object lifts this protection (docs/kubernetes.md).
dataPolicy:
  enabled: true

# Restricts the traffic of the controller's pods. Agents and nodes use the host network, to which network policies do not apply.
networkPolicy:
  enabled: true
  # The networks of the API server. If empty, the controller may connect to apiServerPorts at any address. With Cilium,
  # leave this empty: by default, its rules for networks match neither nodes nor the API server (docs/kubernetes.md).
  apiServerCIDRs: []
  # The ports on which the API server itself listens, as `kubectl get endpointslice kubernetes` shows them. 8443 is that of minikube,
  # and 16443 that of MicroK8s.
  apiServerPorts: [443, 6443, 8443, 16443]

# Metrics for Prometheus: the durations of operations and of their steps, connections by state, and pools. Also a dashboard for
# Grafana.
metrics:
  enabled: false
  # The node and agent ports listen on every address of their hosts, and no network policy protects them.
  ports: {controller: 9810, node: 9811, agent: 9812}
  # Creates a ServiceMonitor and a PrometheusRule (monitoring/alerts.yaml), for clusters with the Prometheus operator. Needs
  # metrics.enabled.
  operator: false
  # Labels for the ServiceMonitor and the PrometheusRule, so that your Prometheus selects them.
  labels: {}

# More classes to create. examples/classes.yaml has one of each kind.
storageClasses: []
snapshotClasses: []
groupSnapshotClasses: []
# VolumeAttributesClasses. They are created only on Kubernetes 1.34 and later.
attributesClasses: []
