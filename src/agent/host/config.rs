//! The settings of an agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zvolt_kernel::net::OwnAddress;

use super::port_group::{PortGroup, PortKind};
use crate::model::host_access::AccessLevel;

/// The standard TCP port for NVMe/TCP.
const DEFAULT_PORT: u16 = 4420;

/// The paths of the kernel's pseudo-filesystems.
#[derive(Debug, Clone)]
pub struct Roots {
    /// `/sys`.
    pub sys: PathBuf,
    /// `/dev`.
    pub dev: PathBuf,
    /// `/sys/kernel/config/nvmet`.
    pub nvmet: PathBuf,
}

impl Default for Roots {
    fn default() -> Self {
        Self {
            sys: "/sys".into(),
            dev: "/dev".into(),
            nvmet: "/sys/kernel/config/nvmet".into(),
        }
    }
}

/// An agent's settings.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// The node's name: the agent serves Volumes with this `spec.ownerNode`.
    pub node_name: String,
    /// The addresses on which the target listens, at least one. Nodes get the first for new volumes.
    pub portals: Vec<SocketAddr>,
    /// Whether nodes connect to all portals, and not only to the first.
    pub has_multipath: bool,
    /// The addresses that belong to pools and move with them, by the pool's name.
    pub pool_addresses: BTreeMap<String, Vec<OwnAddress>>,
    /// Whether to take over a pool in `pool_addresses` when its host does not answer.
    pub take_over: bool,
    /// Whether to reserve the disks of a pool in `pool_addresses` before importing it.
    pub reserve_disks: bool,
    /// The configfs ID of the first portal's port. The other portals get the following IDs.
    pub port_id_base: u16,
    /// The paths of the kernel's pseudo-filesystems.
    pub roots: Roots,
    /// How many volumes of a pool are reconciled at a time.
    pub parallel: usize,
    /// How long start-up keeps the ports closed while an attached volume cannot be exported, because its pool is missing or a kernel call
    /// fails.
    pub await_pools: Duration,
    /// The pool or dataset to set up at the first start of a new installation.
    pub prepare_pool: Option<String>,
    /// To how many percent of its size the volumes of a pool may add up.
    pub overcommit_limit: Option<u32>,
    /// The maximum number of namespaces in a node's pooled subsystem, 1 to 1,024. A node with more volumes gets several subsystems.
    pub namespaces: u32,
    /// The network domain from which the portals can be reached; `None` means from everywhere.
    pub network_domain: Option<String>,
    /// The folder in which the kernel's NFS server records its clients.
    pub nfs_state: PathBuf,
    /// Where the keys of encrypted volumes come from.
    pub keys: KeySettings,
    /// The folder with the secrets from which the nodes' authentication keys are derived.
    pub node_secrets: Option<PathBuf>,
    /// The TCP port on which the target serves encrypted volumes, at the addresses of the portals.
    pub encrypted_port: u16,
    /// The TCP port for volumes with TLS. Volumes that are also encrypted at rest use this port plus one.
    pub tls_port: Option<u16>,
    /// How the host checks who connects.
    pub access: AccessSettings,
}

/// How a storage host checks who connects.
#[derive(Debug, Clone, Default)]
pub struct AccessSettings {
    /// `None` is like `Open`, but nodes are not told, so those that have keys keep using them.
    pub mode: Option<AccessLevel>,
    /// The TCP port on which nodes get their keys.
    pub port: u16,
    /// The TCP port for logins with TLS. Volumes that are encrypted at rest use this port plus one.
    pub tls_port: u16,
    /// All keys are replaced when this changes.
    pub rotation: String,
}

impl AccessSettings {
    /// Whether nodes need more than their names.
    pub fn is_closed(&self) -> bool {
        self.mode.is_some_and(|mode| mode != AccessLevel::Open)
    }
}

impl AgentConfig {
    /// Where nodes get their keys: at the addresses of the host, and then at those of its pools.
    pub fn access_addresses(&self) -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        for mut address in self.all_portals().into_values().flatten() {
            address.set_port(self.access.port);
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// The portals of each group of ports. A group that is not configured has none.
    pub(crate) fn all_portals(&self) -> BTreeMap<PortGroup, Vec<SocketAddr>> {
        let has_keys = self.keys != KeySettings::default();
        // The TCP port number for a kind; `None` if the kind is not configured, or is `Plain`, whose portals already have a number.
        let own_port = |kind| match kind {
            PortKind::Plain => None,
            PortKind::Tls => self.tls_port,
            PortKind::Encrypted => has_keys.then_some(self.encrypted_port),
            PortKind::EncryptedTls => self.tls_port.filter(|_| has_keys)?.checked_add(1),
        };
        let mut all = BTreeMap::new();
        let plain_port = self.portals.first().map_or(DEFAULT_PORT, SocketAddr::port);
        let pool_portals = self.pool_addresses.iter().map(|(pool, addresses)| {
            let portals = addresses
                .iter()
                .map(|address| SocketAddr::new(address.ip, plain_port));
            (Some(pool.clone()), portals.collect())
        });
        // Each kind uses the addresses of the plain portals: those of the host, and those of each pool that has its own.
        for (pool, plain) in [(None, self.portals.clone())]
            .into_iter()
            .chain(pool_portals)
        {
            for kind in PortKind::ALL {
                let mut portals = plain.clone();
                match own_port(kind) {
                    Some(port) => portals.iter_mut().for_each(|portal| portal.set_port(port)),
                    None if kind == PortKind::Plain => {}
                    None => continue,
                }
                let pool = pool.clone();
                all.insert(PortGroup { pool, kind }, portals);
            }
        }
        all
    }
}

/// Where keys come from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySettings {
    /// For the references `transit/…` and `kv/…`.
    pub openbao: Option<OpenBao>,
    /// The folder with the key files, for the references `file/…`.
    pub folder: Option<PathBuf>,
}

/// The settings of an OpenBao server, or of a HashiCorp Vault server, which has the same API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenBao {
    /// Its URL, without a path.
    pub address: String,
    /// How to log in.
    pub login: Login,
    /// The certificates of the CAs to trust, as PEM; `None` means those of the system.
    pub ca: Option<PathBuf>,
    /// The OpenBao namespace that contains the `transit` and `kv` paths.
    pub namespace: Option<String>,
    /// The path of the transit engine.
    pub transit: String,
    /// The path of the KV store, version 2.
    pub kv: String,
}

/// How to log in to OpenBao.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Login {
    /// With the token of a service account.
    Kubernetes {
        /// The path of the login method.
        mount: String,
        /// The role.
        role: String,
        /// The file with the token.
        token: PathBuf,
    },
    /// With the files `role-id` and `secret-id` in this folder.
    AppRole {
        /// The path of the login method.
        mount: String,
        /// The folder.
        folder: PathBuf,
    },
    /// With the token in this file.
    TokenFile(PathBuf),
}
