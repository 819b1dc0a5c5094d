# The values of the chart. values.schema.json refuses any others. docs/kubernetes.md explains the installation, up to a claim
# that is bound.

# The image of the controller and the agents, with the libraries of ZFS, mkfs.xfs and e2fsck. `cargo lab image` builds it and
# nodeImage. Both are in no registry, and no container runtime looks for `localhost/` in one.
image:
  repository: localhost/zvolt
  # If empty, the chart's appVersion.
  tag: ""
  # sha256:…, used instead of the tag.
  digest: ""
  pullPolicy: IfNotPresent

# The image of the nodes: the same program without ZFS.
nodeImage:
  repository: localhost/zvolt-node
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent

# Secrets in the namespace of the release for registries that need a password, as in a pod: {name: SECRET}.
imagePullSecrets: []

# The format of the logs (text or json), and what is logged (RUST_LOG).
log:
  format: text
  filter: info

# An OpenTelemetry collector for spans of operations and their steps, by OTLP over gRPC: http://HOST:PORT.
spans:
  collector: ""

# The custom resource definitions of Volume, Snapshot and StorageNode. An upgrade of the release updates them. `helm uninstall`
# keeps them, because the API server would delete every Volume with its definition.
crds:
  install: true

# How a node gets access to the volumes of its pods (docs/direct-attach.md).
attach:
  # With direct, the controller admits a node as soon as a pod is bound to it. With attacher, pods wait for Kubernetes to attach their
  # volumes. A cluster changes between the two by way of switching. With auto, `helm install` chooses direct, an upgrade keeps the
  # cluster's mode, and a chart that is only rendered (Argo CD, `helm template`) has attacher.
  mode: auto
  # Fences a node that has been dead for this many seconds, and deletes its pods that have volumes (docs/failover.md). If 0, they
  # wait for the node or for an administrator. At least 30, and only with direct attach.
  failoverAfterSeconds: 0

# The controller serves the sidecars, and writes to the API what they request. It needs neither root nor other privileges.
controller:
  replicas: 2
  # More options of `zvolt controller`.
  extraArgs: []
  # The deadline of the sidecars' calls, in seconds. A busy pool needs long to create or destroy a zvol.
  timeout: 60
  # The filesystem of volumes whose class names none. It must be set, because kubelet gives a volume to a pod's fsGroup only if
  # the volume has a filesystem type.
  defaultFsType: ext4
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}

# Where the keys of encrypted volumes come from (docs/encryption.md). Only the agents use it.
encryption:
  openbao:
    # https://HOST:PORT. If empty, there is no OpenBao.
    address: ""
    # The role as which the agents log in, with their service account zvolt-agent.
    role: zvolt
    # The path of the login method.
    login: kubernetes
    # A ConfigMap in the namespace of the release, whose entry ca.crt has the CAs of the server. If empty, the image's are used.
    caConfigMap: ""
    namespace: ""
    # The paths of the transit engine and of the KV store.
    transit: transit
    kv: kv
  # A Secret in the namespace of the release. Each entry is a key file. If empty, there are none.
  keySecret: ""

# For classes with the parameter `authentication` (docs/encryption.md).
authentication:
  # A Secret in the namespace of the release. Agents have it, and kubelet passes it to the nodes that use such volumes.
  secret: ""
  # The port for volumes with `authentication: tls`; those that are also encrypted at rest have the next one. If 0, there is none.
  # All hosts need tlshd.
  tlsPort: 0

# The agents run on storage hosts. They are privileged, because they open /dev/zfs, /dev/nvme-fabrics and zvols, which the
# device rules of a container do not allow, and write to the NVMe target's tree in /sys/kernel/config. They have no Secrets but
# encryption.keySecret and authentication.secret, and no token but their own.
agent:
  # Each set is a DaemonSet. Hosts need a set each if their portals are not the nodes' own addresses, as on a separate storage
  # network.
  sets:
    - name: default
      nodeSelector: {zfs.csi.randomvariable.co.uk/storage: "true"}
      # The portals of one host, as ADDR:PORT or [ADDR]:PORT. If empty, the node's own address with portalPort.
      portals: []
      # Whether nodes connect to all portals, and use those that answer (docs/attach.md). If not, they connect to the first.
      multipath: false
      # Addresses that belong to pools and move with them, as POOL=ADDR/PREFIX (docs/moving-pools.md). The hosts need /etc/hostid.
      poolAddresses: []
      # Whether these hosts take over such a pool when its host does not answer. The pool needs multihost=on.
      takeOver: false
      # Whether these hosts reserve the disks of such a pool before they import it, so that its last host cannot write to it any more.
      # Recommended with takeOver. The disks need SCSI or NVMe reservations.
      reserveDisks: false
      # The name of one of node.networkDomains, whose nodes reach these hosts. If empty, every node does.
      networkDomain: ""
      # The version of ZFS on these hosts: 2.1, 2.2, 2.3 or 2.4. The agents then load the libraries of ZFS from the hosts. If
      # empty, they use those in the image, which has 2.3 and 2.4.
      zfs: ""
  # The folder with these libraries on the hosts.
  libraryDir: /usr/lib/x86_64-linux-gnu
  portalPort: 4420
  # The family of the nodes' own addresses: IPv4 or IPv6.
  addressFamily: IPv4
  # More options of `zvolt agent`.
  extraArgs: []
  resources:
    requests: {cpu: 20m, memory: 64Mi}
  tolerations: [{operator: Exists}]

# The driver on every node that uses volumes. It is privileged, because its mounts must reach the host (Bidirectional, which the
# API server allows only for privileged containers), and because it opens /dev/nvme-fabrics and the namespaces' devices, and
# writes to /sys. The chart drops no capabilities, because a privileged container keeps all of them.
node:
  # The value of kubelet's option --root-dir, even if that is a symbolic link. If empty, the default of the distribution
  # (docs/systems.md).
  kubeletDir: ""
  # The port for kubelet's probe, on the loopback address of the host.
  healthPort: 9809
  # Whether nodes connect to storage hosts before a pod needs them (docs/attach.md).
  connectAhead: true
  # More options of `zvolt node`.
  extraArgs: []
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  nodeSelector: {}
  # For clusters in which not every node reaches every storage host: the parts of the network, each with its name and the labels
  # of its nodes, {name: rack1, nodeSelector: {…}}. Each gets a DaemonSet. A node must be in only one of them; a node in none has
  # no driver. examples/network-domains.yaml has two.
  networkDomains: []
  tolerations: [{operator: Exists}]

# OpenShift assigns user IDs to each namespace, and admits pods by SecurityContextConstraints. This creates the constraints for
# agents and nodes, and leaves the user ID of the controller to OpenShift. With auto, the API server tells whether it is one.
openshift:
  enabled: auto

# Snapshots need their custom resource definitions and the snapshot controller. A cluster has them once for all drivers, so they
# are not in this chart: install them first, or disable snapshots here.
snapshots:
  enabled: true

# The CSI sidecars that Kubernetes publishes.
sidecars:
  # Set this to the registry in which Kubernetes publishes the images, or to a mirror of it. With the default, the images must be
  # on the nodes already, like those of the driver.
  repository: localhost/sig-storage
  pullPolicy: IfNotPresent
  tags:
    provisioner: v6.4.0
    attacher: v4.13.0
    resizer: v2.3.0
    snapshotter: v8.7.0
  # How many requests each sidecar may send to the API server in a second, and in a burst. Their own defaults, 5 and 10, make many
  # claims or pods wait for each other.
  kubeApiQps: 50
  kubeApiBurst: 100
  resources:
    requests: {cpu: 10m, memory: 32Mi}

# Fields of the CSIDriver object that a cluster may need to change.
csiDriver:
  # How often kubelet reads the limit of volumes of its node again, in seconds; at least 10.
  nodeAllocatableUpdatePeriodSeconds: 60
  # Schedules no pod with a volume to a node without the driver. Needs the Kubernetes feature VolumeLimitScaling (alpha).
  preventPodSchedulingIfMissing: false

# Restricts each agent to the volumes of its own host, and to Events in its own name, by the name of the node in its token.
admissionPolicy:
  enabled: true

# Lets only the controller delete Volumes and Snapshots, and nobody their definitions, unless the object has an annotation that
# allows it (docs/kubernetes.md).
dataPolicy:
  enabled: true

# Restricts the traffic of the controller's pods. Agents and nodes use the network of their host, to which no policy applies.
networkPolicy:
  enabled: true
  # The networks of the API server. If empty, the controller may connect to these ports anywhere.
  apiServerCIDRs: []
  apiServerPorts: [443, 6443]

# Metrics for Prometheus: the durations of operations and of their steps, connections by state, and pools. Also a dashboard for
# Grafana.
metrics:
  enabled: false
  # The ports of node and agent are open on every address of their hosts, and no network policy protects them.
  ports: {controller: 9810, node: 9811, agent: 9812}
  # Creates a ServiceMonitor and a PrometheusRule (monitoring/alerts.yaml), for clusters with the Prometheus operator.
  operator: false
  # Labels for these two, by which your Prometheus selects them.
  labels: {}

# Classes. There are none by default, because the chart does not know your pools. examples/classes.yaml has one of each kind.
storageClasses: []
snapshotClasses: []
groupSnapshotClasses: []
attributesClasses: []
