//! The options of the server commands (standalone, controller, agent and node).

pub mod access;
mod changed_blocks;
pub mod copies;
mod io;
pub mod keys;
pub mod values;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use tonic::transport::Endpoint as Collector;
use zvolt_kernel::net::OwnAddress;

use self::access::{AccessOptions, TicketOptions};
use self::changed_blocks::{ChangedBlocksOptions, ChangedBlocksSwitch};
use self::copies::{CopyOptions, parse_peer};
use self::io::IoOptions;
use self::keys::KeyOptions;
use self::values::{
    host_name, parse_config_map, parse_directory, parse_file, parse_namespace,
    parse_network_domain, parse_node_id, parse_pool_address, parse_portal, parse_registration,
};
use super::healthz;
use super::socket::Endpoint;
use crate::agent::{self, AgentConfig};
use crate::channel::peers::Peer;
use crate::controller::Failover;
use crate::node::{KUBELET_DIR, NodeConfig, RULES_DIR};
use crate::telemetry::spans::parse_collector;

/// Options of `zvolt standalone`.
#[derive(Debug, Args)]
pub struct Standalone {
    /// Directory of the embedded store
    #[arg(long, value_name = "DIR", default_value = "/var/lib/zvolt", env = "ZVOLT_STORE", value_parser = parse_directory)]
    pub store: PathBuf,
    #[command(flatten)]
    pub consumers: Consumers,
    #[command(flatten)]
    pub storage: Storage,
    #[command(flatten)]
    pub copies: CopyOptions,
    /// Another standalone host with which this one exchanges replicas and volumes: its --node-id, the key that `zvolt host identity`
    /// prints there, and its address. Can be given several times. Each host must name the other. Implies --copy-port 4418
    #[arg(long = "peer", value_name = "NAME=KEY@ADDR[:PORT]", env = "ZVOLT_PEERS", value_delimiter = ',', value_parser = parse_peer)]
    pub peers: Vec<Peer>,
    #[command(flatten)]
    pub changed_blocks: ChangedBlocksSwitch,
    #[command(flatten)]
    pub node: Node,
}

/// Options of `zvolt controller`.
#[derive(Debug, Args)]
pub struct Controller {
    #[command(flatten)]
    pub cluster: Cluster,
    #[command(flatten)]
    pub consumers: Consumers,
    /// Place volumes according to the --network-domain of nodes and agents, and report that topology to the orchestrator. Without
    /// this flag, zvolt assumes that every node can reach every storage host
    #[arg(long, env = "ZVOLT_TOPOLOGY")]
    pub topology: bool,
    /// ConfigMap in which the controller publishes the portals of all storage hosts, for --discover-from of the nodes. It must
    /// exist. Default: none
    #[arg(long, value_name = "NAME", env = "ZVOLT_PORTALS_CONFIG_MAP", value_parser = parse_config_map)]
    pub portals_config_map: Option<String>,
    /// PodTemplate of the pods that keep autoscalers and Cluster API from removing storage hosts with data. Default: no such pods
    #[arg(long, value_name = "NAME", env = "ZVOLT_GUARD_TEMPLATE", value_parser = parse_config_map)]
    pub guard_template: Option<String>,
    /// Turn on direct attach, and listen for the nodes' channel connections on this address (:PORT means every address). A node
    /// then gets access as soon as a pod is bound to it, without Kubernetes' attach step. Needs the Service, Secret and ConfigMap
    /// named zvolt-channel. Default: off
    #[arg(long, value_name = "ADDR:PORT", env = "ZVOLT_DIRECT_ATTACH")]
    pub direct_attach: Option<healthz::Address>,
    /// Without direct attach, give nodes their tickets for closed storage hosts on this address. --direct-attach includes that, and needs the
    /// same objects. Default: off
    #[arg(
        long,
        value_name = "ADDR:PORT",
        env = "ZVOLT_CHANNEL_ADDRESS",
        conflicts_with = "direct_attach"
    )]
    pub channel: Option<healthz::Address>,
    /// Fence a node and delete its pods that have volumes, once it has been neither Ready nor connected to its storage hosts for
    /// this many seconds (at least 30). Also restart pods whose volume has lost its write cache. Agents need --report-connections.
    /// Default: off
    #[arg(long, value_name = "SECONDS", env = "ZVOLT_FAILOVER_AFTER", overrides_with = "failover_after", requires = "direct_attach", value_parser = clap::value_parser!(u64).range(Failover::LEAST_SECONDS..=86_400))]
    pub failover_after: Option<u64>,
    /// Let --failover-after delete only those pods of a dead node that Kubernetes has evicted
    #[arg(long, env = "ZVOLT_FAILOVER_ONLY_EVICTED", requires = "failover_after")]
    pub failover_only_evicted: bool,
    /// Fence a node that is not Ready from each volume for which it has no pod any more, once the volume's storage host has not heard
    /// it for this many seconds (at least 30). Agents need --report-connections. Default: off
    #[arg(long, value_name = "SECONDS", env = "ZVOLT_FENCE_ENDING_AFTER", requires = "direct_attach", overrides_with = "fence_ending_after", value_parser = clap::value_parser!(u64).range(Failover::LEAST_SECONDS..=86_400))]
    pub fence_ending_after: Option<u64>,
    /// Delete the pods of a mount that its node reports as dead, so that they start again
    #[arg(long, env = "ZVOLT_HEAL", requires = "direct_attach")]
    pub heal: bool,
    /// The kinds of owners whose pods --heal deletes, separated by commas. Other pods must opt in
    #[arg(long, value_name = "KIND.GROUP", env = "ZVOLT_HEAL_OWNERS", value_delimiter = ',', default_value = crate::model::healing::OWNERS)]
    pub heal_owners: Vec<String>,
    #[command(flatten)]
    pub changed_blocks: ChangedBlocksSwitch,
    /// Socket on which CSI calls are served
    #[arg(
        long,
        value_name = "SOCKET",
        default_value = "${CSI_ENDPOINT:-unix:///run/zvolt/controller.sock}",
        env = "ZVOLT_ENDPOINT"
    )]
    pub endpoint: CsiEndpoint,
    #[command(flatten)]
    pub health: Health,
    #[command(flatten)]
    pub telemetry: Telemetry,
    #[command(flatten)]
    pub timeouts: Timeouts,
}

/// Options of `zvolt node`.
#[derive(Debug, Args)]
pub struct NodeCommand {
    #[command(flatten)]
    pub node: Node,
    /// Folder for direct attach, with three files: the `address` and `key` of the controller's channel, and this node's `token`.
    /// Without it, every call must include a publish context
    #[arg(long, value_name = "DIR", env = "ZVOLT_CHANNEL", value_parser = parse_directory)]
    pub channel: Option<PathBuf>,
}

/// Options of `zvolt agent`.
#[derive(Debug, Args)]
pub struct Agent {
    /// Name of this host's node in the cluster; the agent serves the volumes with this `ownerNode`. Default: the host
    /// name
    #[arg(long, value_name = "ID", env = "ZVOLT_NODE_ID", value_parser = parse_node_id, default_value_t = host_name(), hide_default_value = true)]
    pub node_id: String,
    #[command(flatten)]
    pub cluster: Cluster,
    #[command(flatten)]
    pub storage: Storage,
    #[command(flatten)]
    pub copies: CopyOptions,
    #[command(flatten)]
    pub network: Network,
    #[command(flatten)]
    pub priority: Priority,
    /// Report in the agent's Lease which nodes have volumes here but have gone silent. The controller's --failover-after and
    /// --fence-ending-after need this
    #[arg(long, env = "ZVOLT_REPORT_CONNECTIONS")]
    pub report_connections: bool,
    #[command(flatten)]
    pub changed_blocks: ChangedBlocksOptions,
    /// Socket that `zvolt trace` connects to
    #[arg(
        long,
        value_name = "SOCKET",
        default_value = "unix:///run/zvolt/agent.sock",
        env = "ZVOLT_ENDPOINT"
    )]
    pub endpoint: Endpoint,
    #[command(flatten)]
    pub health: Health,
    #[command(flatten)]
    pub telemetry: Telemetry,
    #[command(flatten)]
    pub timeouts: Timeouts,
}

/// The cluster whose API server stores the volumes.
#[derive(Debug, Args)]
pub struct Cluster {
    /// Kubernetes namespace of the driver's objects, such as Volumes, Snapshots and StorageNodes
    #[arg(long, value_name = "NAMESPACE", env = "ZVOLT_NAMESPACE", value_parser = parse_namespace)]
    pub namespace: String,
    /// kubeconfig for the API server. Default: the cluster that this pod runs in, or the one that kubectl would use
    #[arg(long, value_name = "FILE", env = "ZVOLT_KUBECONFIG", value_parser = parse_file)]
    pub kubeconfig: Option<PathBuf>,
}

/// Where CSI calls are served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CsiEndpoint {
    /// The command line names this socket.
    Explicit(Endpoint),
    /// The command line names no socket. Use `CSI_ENDPOINT`, which the CSI specification lets the orchestrator set. If that is not set, use
    /// this socket.
    Default(Endpoint),
}

impl CsiEndpoint {
    /// The socket to serve on. A `CSI_ENDPOINT` that is not a Unix socket is an error. We do not fall back to the default, because the
    /// orchestrator would not look there.
    pub fn resolve(&self) -> anyhow::Result<Endpoint> {
        self.resolve_with(std::env::var_os("CSI_ENDPOINT"))
    }

    fn resolve_with(&self, csi_endpoint: Option<OsString>) -> anyhow::Result<Endpoint> {
        match (self, csi_endpoint.filter(|text| !text.is_empty())) {
            (Self::Explicit(endpoint), _) | (Self::Default(endpoint), None) => Ok(endpoint.clone()),
            (Self::Default(_), Some(text)) => {
                let endpoint = text.to_string_lossy().parse();
                endpoint.map_err(|problem: String| anyhow!("CSI_ENDPOINT: {problem}"))
            }
        }
    }
}

impl FromStr for CsiEndpoint {
    type Err = String;

    /// Parses an endpoint, or the default in the syntax of a shell: `${CSI_ENDPOINT:-unix:///path}`.
    fn from_str(text: &str) -> Result<Self, String> {
        let default = text
            .strip_prefix("${CSI_ENDPOINT:-")
            .and_then(|rest| rest.strip_suffix('}'));
        match default {
            Some(default) => default.parse().map(Self::Default),
            None => text.parse().map(Self::Explicit),
        }
    }
}

/// The nodes that may use volumes.
#[derive(Debug, Args)]
pub struct Consumers {
    /// ID of a node that may use volumes; can be given several times. If set, all other nodes are refused, but a standalone host
    /// can always use its own volumes. Default: all nodes
    #[arg(
        long = "consumer",
        value_name = "NODE_ID",
        env = "ZVOLT_CONSUMERS",
        value_delimiter = ',',
        value_parser = parse_node_id
    )]
    pub consumers: Vec<String>,
}

/// The network domain of this host.
#[derive(Debug, Args)]
pub struct Network {
    /// Network domain of this host; must be a valid label value. A node can reach the storage hosts in its own domain, and those
    /// that have no domain. A node without a domain can reach only storage hosts without one
    #[arg(long, value_name = "NAME", env = "ZVOLT_NETWORK_DOMAIN", value_parser = parse_network_domain)]
    pub network_domain: Option<String>,
}

/// The endpoint for kubelet's probes.
#[derive(Debug, Args)]
pub struct Health {
    /// Address on which to answer GET /healthz over HTTP, for a liveness probe: 200 when the driver answers the CSI
    /// call Probe on its socket, else 503 with the reason. `zvolt agent` also answers GET /readyz: 200 once it has exported
    /// every volume that is in use. :PORT listens on every address. Default: not served
    #[arg(long, value_name = "ADDR:PORT", env = "ZVOLT_HEALTHZ")]
    pub healthz: Option<healthz::Address>,
}

/// Where metrics and spans go.
#[derive(Debug, Args)]
pub struct Telemetry {
    /// Address on which to answer GET /metrics over HTTP, for Prometheus: how long operations and their steps took,
    /// connections by state, pools. :PORT listens on every address. Default: not served
    #[arg(long, value_name = "ADDR:PORT", env = "ZVOLT_METRICS")]
    pub metrics: Option<healthz::Address>,
    /// OpenTelemetry collector that receives spans for operations and their steps, by OTLP over gRPC. All operations on a volume
    /// form one trace, across all processes. Default: no spans are sent
    #[arg(long, value_name = "http://HOST:PORT", env = "ZVOLT_OTLP", value_parser = parse_collector)]
    pub otlp: Option<Collector>,
}

/// How long calls may take, while the process serves and when it stops.
#[derive(Debug, Args)]
pub struct Timeouts {
    /// Deadline in seconds for calls whose client sets none
    #[arg(long, value_name = "SECONDS", default_value_t = 60, env = "ZVOLT_RPC_TIMEOUT", value_parser = clap::value_parser!(u32).range(1..=3600))]
    rpc_timeout: u32,
    /// Seconds to wait for running calls when the process is stopped
    #[arg(long, value_name = "SECONDS", default_value_t = 25, env = "ZVOLT_STOP_TIMEOUT", value_parser = clap::value_parser!(u32).range(0..=3600))]
    stop_timeout: u32,
}

impl Timeouts {
    pub fn deadline(&self) -> Duration {
        Duration::from_secs(self.rpc_timeout.into())
    }

    pub fn grace(&self) -> Duration {
        Duration::from_secs(self.stop_timeout.into())
    }
}

/// The scheduling priority of the process.
#[derive(Debug, Args)]
pub struct Priority {
    /// Nice value of all threads, from -20 (highest priority) to 19; see setpriority(2). The default gives them priority over udev,
    /// which processes the same devices while a pod is waiting
    #[arg(long, value_name = "N", default_value_t = -10, env = "ZVOLT_NICE", allow_negative_numbers = true, value_parser = clap::value_parser!(i32).range(-20..=19))]
    pub nice: i32,
}

/// Options of a storage host.
#[derive(Debug, Args)]
pub struct Storage {
    /// Address on which the NVMe/TCP target listens; can be given several times. Nodes connect to the first, or to all with
    /// --multipath
    #[arg(
        long = "portal",
        value_name = "ADDR:PORT",
        required = true,
        env = "ZVOLT_PORTAL",
        value_delimiter = ',',
        value_parser = parse_portal
    )]
    pub portals: Vec<SocketAddr>,
    /// Make nodes connect to all portals, and use all that answer. Default: nodes connect only to the first
    #[arg(long, env = "ZVOLT_MULTIPATH")]
    pub multipath: bool,
    /// Address that moves with a pool from host to host, as in tank=10.0.0.50/24, or tank=10.0.0.50/24@eth1 to name the interface.
    /// Can be given several times, even for the same pool. Set it on every storage host that may import the pool. Nodes reach the
    /// pool's volumes only through this address
    #[arg(
        long = "pool-address",
        value_name = "POOL=ADDR/PREFIX",
        env = "ZVOLT_POOL_ADDRESS",
        value_delimiter = ',',
        value_parser = parse_pool_address
    )]
    pub pool_addresses: Vec<(String, OwnAddress)>,
    /// Automatically take over a pool named in --pool-address when its host does not answer. ZFS checks whether that host is still
    /// using the pool, so the pool needs multihost=on
    #[arg(long, env = "ZVOLT_TAKE_OVER")]
    pub take_over: bool,
    /// Reserve the disks of a pool named in --pool-address before importing it, so that its previous host can no longer write to
    /// it. Uses SCSI or NVMe persistent reservations. Set it on every storage host that may import the pool
    #[arg(long, env = "ZVOLT_RESERVE_DISKS")]
    pub reserve_disks: bool,
    /// Number of the first portal in /sys/kernel/config/nvmet/ports; further portals get the numbers after it
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        env = "ZVOLT_PORT_ID_BASE"
    )]
    pub port_id_base: u16,
    /// How many volumes of a pool can be created or deleted at the same time. The same limit applies separately to other changes
    #[arg(long, value_name = "N", default_value_t = 8, env = "ZVOLT_PARALLEL", value_parser = clap::value_parser!(u16).range(1..))]
    pub parallel: u16,
    /// How many seconds after a boot the portals stay silent for the pool, zvol or key of an attached volume, if other attached volumes
    /// need them. Otherwise they wait without a limit, because a node that is refused loses its mounts. With 0 they do not wait
    #[arg(long, value_name = "SECONDS", default_value_t = 60, env = "ZVOLT_AWAIT_POOLS", value_parser = clap::value_parser!(u32).range(0..=3600))]
    pub await_pools: u32,
    /// Pool, or dataset in a pool, in which to create zvolt's own datasets before the first volume needs them. This is done only at the
    /// host's first start, and only if there are no volumes on any host
    #[arg(long, value_name = "POOL", env = "ZVOLT_PREPARE_POOL")]
    pub prepare_pool: Option<String>,
    /// Refuse new volumes and expansions with which the sizes of a pool's volumes would add up to more than this many percent of the
    /// pool, such as 150. Default: no limit
    #[arg(long, value_name = "PERCENT", env = "ZVOLT_OVERCOMMIT_LIMIT", value_parser = clap::value_parser!(u32).range(10..=10_000))]
    pub overcommit_limit: Option<u32>,
    /// Maximum number of pooled volumes in one subsystem of a node; further volumes go into another subsystem, with its
    /// own connection. When a volume is added, the node's kernel scans all others of its subsystem, which takes longer
    /// the more there are
    #[arg(long, value_name = "N", default_value_t = 32, env = "ZVOLT_NAMESPACES", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub namespaces: u32,
    /// Folder in which the kernel's NFS server records its clients, so that they keep their locks across a reboot. It is created
    /// with the first filesystem volume
    #[arg(long, value_name = "DIR", default_value = "/var/lib/zvolt/nfs", env = "ZVOLT_NFS_STATE", value_parser = parse_directory)]
    pub nfs_state: PathBuf,
    #[command(flatten)]
    pub access: AccessOptions,
    #[command(flatten)]
    pub keys: KeyOptions,
}

impl Storage {
    /// The configuration of the agent.
    pub fn config(self, node_id: &str, network: &Network) -> AgentConfig {
        let mut pool_addresses: BTreeMap<String, Vec<OwnAddress>> = BTreeMap::new();
        for (pool, address) in self.pool_addresses {
            pool_addresses.entry(pool).or_default().push(address);
        }
        AgentConfig {
            node_name: node_id.to_owned(),
            portals: self.portals,
            pool_addresses,
            take_over: self.take_over,
            reserve_disks: self.reserve_disks,
            has_multipath: self.multipath,
            port_id_base: self.port_id_base,
            roots: agent::Roots::default(),
            parallel: self.parallel.into(),
            await_pools: Duration::from_secs(self.await_pools.into()),
            prepare_pool: self.prepare_pool,
            overcommit_limit: self.overcommit_limit,
            namespaces: self.namespaces,
            network_domain: network.network_domain.clone(),
            nfs_state: self.nfs_state,
            encrypted_port: self.keys.encrypted_port,
            tls_port: self.keys.tls_port,
            node_secrets: self.keys.node_secrets.clone(),
            keys: self.keys.settings(),
            access: self.access.settings(),
        }
    }
}

/// Options of a machine that uses volumes.
#[derive(Debug, Args)]
pub struct Node {
    /// CSI node ID, 1 to 256 bytes. On Kubernetes, use the name of the node. Default: the host name
    #[arg(long, value_name = "ID", env = "ZVOLT_NODE_ID", value_parser = parse_node_id, default_value_t = host_name(), hide_default_value = true)]
    pub node_id: String,
    /// Socket on which CSI calls are served
    #[arg(
        long,
        value_name = "SOCKET",
        default_value = "${CSI_ENDPOINT:-unix:///run/zvolt/csi.sock}",
        env = "ZVOLT_ENDPOINT"
    )]
    pub endpoint: CsiEndpoint,
    /// kubelet's --root-dir; all staging and target paths must be below it. The default directory is created if it is
    /// missing
    #[arg(long, value_name = "DIR", default_value = KUBELET_DIR, env = "ZVOLT_KUBELET_DIR", value_parser = parse_directory)]
    pub kubelet_dir: PathBuf,
    /// kubelet's directory for plugin registration, usually /var/lib/kubelet/plugins_registry. The driver registers
    /// itself there, without node-driver-registrar; kubelet must find --endpoint under the same path. Default: it does
    /// not register
    #[arg(long, value_name = "DIR", env = "ZVOLT_KUBELET_REGISTRATION", value_parser = parse_registration)]
    pub kubelet_registration: Option<Endpoint>,
    #[command(flatten)]
    pub health: Health,
    #[command(flatten)]
    pub telemetry: Telemetry,
    #[command(flatten)]
    pub network: Network,
    /// I/O queues per NVMe controller, at most one per CPU; 0: the kernel's default
    #[arg(
        long,
        value_name = "N",
        default_value_t = 4,
        env = "ZVOLT_NR_IO_QUEUES"
    )]
    pub nr_io_queues: u32,
    /// Seconds after which I/O to a lost target fails. With -1, I/O waits until the target is back
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = -1,
        env = "ZVOLT_FAST_IO_FAIL_TMO",
        allow_negative_numbers = true,
        value_parser = clap::value_parser!(i32).range(-1..)
    )]
    pub fast_io_fail_tmo: i32,
    /// NVMe keep-alive timeout in seconds: how soon the loss of a target is noticed
    #[arg(long, value_name = "SECONDS", default_value_t = 5, env = "ZVOLT_KEEP_ALIVE_TMO", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep_alive_tmo: u32,
    /// Seconds between attempts to reconnect to a lost target
    #[arg(long, value_name = "SECONDS", default_value_t = 2, env = "ZVOLT_RECONNECT_DELAY", value_parser = clap::value_parser!(u32).range(1..))]
    pub reconnect_delay: u32,
    /// Source address of connections to storage hosts. Default: chosen by the routing table
    #[arg(long, value_name = "ADDR", env = "ZVOLT_HOST_TRADDR")]
    pub host_traddr: Option<IpAddr>,
    /// Network interface for connections to storage hosts; needed when their portals are link-local
    #[arg(long, value_name = "IFNAME", env = "ZVOLT_HOST_IFACE")]
    pub host_iface: Option<String>,
    /// Portal of a storage host to query by NVMe discovery; can be given several times. The node connects to its subsystems there
    /// before a volume needs them. Default: it connects when the first volume is staged
    #[arg(long, value_name = "ADDR:PORT", env = "ZVOLT_DISCOVER", value_delimiter = ',', value_parser = parse_portal)]
    pub discover: Vec<SocketAddr>,
    /// Folder with lists of portals for --discover, one per line. All nodes read the file `everywhere`, and the nodes of a network
    /// domain also read `domain.NAME`. Changes apply without a restart. The Helm chart mounts a ConfigMap there
    #[arg(long, value_name = "DIR", env = "ZVOLT_DISCOVER_FROM", value_parser = parse_directory)]
    pub discover_from: Option<PathBuf>,
    #[command(flatten)]
    pub tickets: TicketOptions,
    /// Maximum number of volumes on this node. Default: derived from its range of local TCP ports
    #[arg(long, value_name = "N", env = "ZVOLT_MAX_VOLUMES", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_volumes: Option<u32>,
    #[command(flatten)]
    pub priority: Priority,
    /// Do not install udev rules. By default, the driver installs rules that last until the next boot. They stop udev from probing
    /// or watching zvolt's NVMe namespaces, so these get no links in /dev/disk, and LVM activates nothing on them. They also stop
    /// udev from watching zvolt's zvols
    #[arg(long, env = "ZVOLT_STOCK_UDEV")]
    pub stock_udev: bool,
    #[command(flatten)]
    pub io: IoOptions,
    #[command(flatten)]
    pub timeouts: Timeouts,
}

impl Node {
    /// The configuration of the node.
    pub fn config(&self) -> NodeConfig {
        NodeConfig {
            node_id: self.node_id.clone(),
            kubelet_dir: self.kubelet_dir.clone(),
            nr_io_queues: Some(self.nr_io_queues).filter(|queues| *queues != 0),
            fast_io_fail_tmo: self.fast_io_fail_tmo,
            keep_alive_tmo: self.keep_alive_tmo,
            reconnect_delay: self.reconnect_delay,
            host_traddr: self.host_traddr,
            host_iface: self.host_iface.clone(),
            max_volumes: self.max_volumes,
            udev_rules: (!self.stock_udev).then(|| RULES_DIR.into()),
            roots: Default::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csi_endpoint_is_used_unless_the_option_names_a_socket() {
        let resolve = |option: &str, csi_endpoint: Option<&str>| {
            let option: CsiEndpoint = option.parse().unwrap();
            let endpoint = option.resolve_with(csi_endpoint.map(OsString::from));
            endpoint.map(|endpoint| endpoint.to_string())
        };
        let variable = Some("unix:///csi/csi.sock");
        let explicit = resolve("unix:///a.sock", variable);
        assert_eq!(explicit.unwrap(), "unix:///a.sock");
        for mode in ["standalone", "node", "controller"] {
            let command = crate::cli::command();
            let mode = command.find_subcommand(mode).unwrap();
            let option = mode.get_arguments().find(|arg| arg.get_id() == "endpoint");
            let default = option.unwrap().get_default_values()[0].to_str().unwrap();
            let used = resolve(default, variable).unwrap();
            assert_eq!(used, "unix:///csi/csi.sock");
            for unset in [None, Some("")] {
                let used = resolve(default, unset).unwrap();
                assert!(used.starts_with("unix:///run/zvolt/"), "{used}");
            }
            let error = resolve(default, Some("tcp://10.0.0.1:1")).unwrap_err();
            assert!(error.to_string().starts_with("CSI_ENDPOINT: "), "{error}");
        }
    }
}
