//! The facts about this storage host that plans need, such as its portals and its boot ID.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use zvolt_kernel::zfs::FlushDefect;

use super::Host;
use super::config::AgentConfig;
use super::port_group::{PortGroup, PortKind};
use crate::model::names;
use crate::model::volume::{Admission, Volume};

/// The facts about this storage host that plans need. Some of them are copied to the statuses of Volumes.
#[derive(Debug, Clone, Default)]
pub struct Site {
    /// Name of the storage host's node.
    pub node: String,
    /// The portals of each group of ports that this host has: `address:port`. Statuses of Volumes record the first.
    pub portals: BTreeMap<PortGroup, Vec<String>>,
    /// The addresses that belong to pools and move with them, by the pool's name.
    pub pool_addresses: BTreeMap<String, Vec<String>>,
    /// Whether nodes use all portals of a group, and not only the first.
    pub has_multipath: bool,
    /// Whether this host has secrets for nodes that must authenticate.
    pub has_node_secrets: bool,
    /// Whether the drivers of nodes can connect to this host, and so report their addresses.
    pub hears_drivers: bool,
    /// Whether a deleted snapshot leaves a bookmark, so that it can still be the base of a delta.
    pub keeps_bookmarks: bool,
    /// To how many percent of its size the volumes of a pool may add up.
    pub overcommit_limit: Option<u32>,
    /// Number of the target's port through which the agent itself connects (nvme-loop).
    pub loop_port: u16,
    /// The network domain that reaches the portals; `None` when every domain does.
    pub network_domain: Option<String>,
    /// Which range of NVMe controller IDs this host's target assigns.
    pub controller_range: u16,
    /// The unique ID of this host's current boot.
    pub boot_id: String,
    /// Why this host's ZFS ignores the flushes of zvols; `None` if it does not.
    pub flush_defect: Option<FlushDefect>,
}

impl Site {
    pub(crate) fn new(config: &AgentConfig, host: &impl Host, controller_range: u16) -> Self {
        Self {
            node: config.node_name.clone(),
            portals: config
                .all_portals()
                .into_iter()
                .map(|(group, portals)| (group, portals.iter().map(ToString::to_string).collect()))
                .collect(),
            pool_addresses: config
                .pool_addresses
                .iter()
                .map(|(pool, addresses)| {
                    let addresses = addresses.iter().map(|address| address.ip.to_string());
                    (pool.clone(), addresses.collect())
                })
                .collect(),
            has_multipath: config.has_multipath,
            overcommit_limit: config.overcommit_limit,
            hears_drivers: config.access.mode.is_some(),
            has_node_secrets: config.node_secrets.is_some() || config.access.mode.is_some(),
            keeps_bookmarks: false,
            loop_port: host.loop_port(),
            network_domain: config.network_domain.clone(),
            controller_range,
            boot_id: host.boot_id(),
            flush_defect: host.flush_defect(),
        }
    }

    /// The ports through which nodes reach a volume.
    pub(crate) fn port_group(&self, volume: &Volume) -> PortGroup {
        let pool = &volume.spec.pool;
        let has_own_ports = self.port_groups().any(|g| g.pool.as_ref() == Some(pool));
        PortGroup {
            pool: has_own_ports.then(|| pool.clone()),
            kind: PortKind::of(volume),
        }
    }

    /// Whether a node still reaches the volume through a storage host's address, although the pool now has its own address. The node keeps
    /// using the old address until it is fenced.
    pub(crate) fn has_former_portal(&self, volume: &Volume) -> bool {
        let Some(addresses) = self.pool_addresses.get(&volume.spec.pool) else {
            return false;
        };
        let admissions = volume.admissions();
        let mut portals = admissions.iter().filter_map(Admission::portal);
        portals.any(|portal| {
            let portal = portal.parse::<SocketAddr>();
            portal.is_ok_and(|portal| !addresses.contains(&portal.ip().to_string()))
        })
    }

    /// The ports that the volume's admitted nodes connect to.
    pub(crate) fn ports_in_use(&self, volume: &Volume) -> PortGroup {
        match self.has_former_portal(volume) {
            true => PortGroup::shared(PortKind::of(volume)),
            false => self.port_group(volume),
        }
    }

    /// The groups of ports that this host has.
    pub(crate) fn port_groups(&self) -> impl Iterator<Item = &PortGroup> {
        self.portals.keys()
    }

    /// The portal at which nodes find a volume.
    pub(crate) fn portal(&self, volume: &Volume) -> String {
        let portals = self.portals.get(&self.port_group(volume));
        portals
            .and_then(|portals| portals.first())
            .cloned()
            .unwrap_or_default()
    }

    /// The portals of a zvol other than the first; empty without multipath.
    pub(crate) fn other_portals(&self, volume: &Volume) -> Vec<String> {
        let portals = self.portals.get(&self.port_group(volume));
        let portals = portals.filter(|_| self.has_multipath);
        portals.into_iter().flatten().skip(1).cloned().collect()
    }

    /// The host NQN of the agent itself.
    pub(crate) fn agent(&self) -> String {
        names::agent_nqn(&self.node)
    }
}
