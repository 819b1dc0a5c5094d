//! The StorageNode API: the pools of one storage host, as its agent last observed them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::failover_check::{Check, FailoverReport};
use super::host_access::AccessStatus;
use super::names;
use super::object::{Metadata, Object, object_parts};

/// The pools of a storage host, as its agent last saw them.
///
/// The object is named after the handle of the node ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct StorageNode {
    /// Name and versions.
    pub metadata: Metadata,
    /// Which host it is.
    pub spec: StorageNodeSpec,
    /// The observed state. The agent writes it.
    #[serde(default)]
    pub status: StorageNodeStatus,
}

impl StorageNode {
    /// The object of a host that has not reported anything yet.
    pub fn new(node_name: &str) -> Self {
        Self {
            metadata: Metadata {
                name: names::handle_of(node_name),
                ..Metadata::default()
            },
            spec: StorageNodeSpec {
                node_name: node_name.to_owned(),
                unschedulable: false,
                drain: None,
                failover_checks: Vec::new(),
            },
            status: StorageNodeStatus::default(),
        }
    }

    /// The drain that is under way.
    pub fn drain(&self) -> Option<&DrainIntent> {
        let drain = self.spec.drain.as_ref();
        drain.filter(|drain| self.spec.unschedulable && drain.uid == self.metadata.uid)
    }

    /// Whether the host has ever reported its pools.
    pub fn has_reported(&self) -> bool {
        !self.status.observed_at.is_empty()
    }
}

/// Which host it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct StorageNodeSpec {
    /// The CSI node ID of the host, as in a Volume's `ownerNode`.
    #[cfg_attr(test, schemars(length(min = 1, max = 256)))]
    pub node_name: String,
    /// Whether the host gets no new volumes, and only replicas that no other host can take. `zvolt host drain` sets it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unschedulable: bool,
    /// The drain that `zvolt host drain` has asked for. It counts only while the host is unschedulable, and is removed when it is done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainIntent>,
    /// The failovers to this host that its agent is asked to check. Whoever has asked removes the entry.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = Check::MOST)))]
    pub failover_checks: Vec<Check>,
}

/// A request to move all volumes and replicas away from a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DrainIntent {
    /// The UID of this StorageNode. So an object that an agent or a backup tool creates starts no drain.
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub uid: String,
    /// The pool or dataset to which the volumes go. If absent, each goes to one with the name of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(min = 1, max = names::BASE_MAX)))]
    pub pool: Option<String>,
    /// The CSI node ID of the host to which they go. If absent, any other host will do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(min = 1, max = 256)))]
    pub node: Option<String>,
}

/// What the agent has observed. Only the agent writes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct StorageNodeStatus {
    /// All pools that the host has imported.
    #[cfg_attr(test, schemars(length(max = 256)))]
    pub pools: Vec<PoolStatus>,
    /// The network domain that reaches the host. If absent, every node does.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 63)))]
    #[cfg_attr(test, schemars(pattern("^[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$")))]
    pub network_domain: Option<String>,
    /// The number of the range from which the host assigns NVMe controller IDs.
    ///
    /// See [`controller_ids`].
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(range(max = CONTROLLER_RANGES - 1)))]
    pub controller_range: Option<u16>,
    /// The addresses and ports on which the host serves NVMe/TCP.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 64), inner(length(max = 64))))]
    pub portals: Vec<String>,
    /// The GUIDs of the pools that this host does not have but could take over: it sees their disks, and knows their address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 256), inner(length(max = 20))))]
    pub standby: Vec<String>,
    /// How far each pool has come on this host. An entry stays while its pool is away.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = PoolProgress::MOST)))]
    pub progress: Vec<PoolProgress>,
    /// How the host checks who connects. Absent if its agent runs without `--access`, and so checks only the names of nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access: Option<AccessStatus>,
    /// How other agents reach this one to copy volumes. Absent if it runs without `--copy-port`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<CopyEndpoint>,
    /// How the controllers reach this agent to list the blocks of snapshots. Absent if it is standalone, or runs without `--changed-blocks`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changed_blocks: Option<CopyEndpoint>,
    /// What the agent reports for failovers. Absent if it checks none: it is too old, or runs without `--copy-port`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failovers: Option<FailoverReport>,
    /// When the agent last observed the host. Absent before its first report.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub observed_at: String,
}

/// What shows whether a pool has lost confirmed writes while it was away.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct PoolProgress {
    /// The GUID of the pool, in decimal.
    #[cfg_attr(test, schemars(length(max = 20)))]
    pub guid: String,
    /// A counter in the pool that rises while the pool is written to. A pool that has a lower one has gone back to an older state.
    pub count: u64,
    /// The ID of the host's boot in which the pool's log devices worked. Absent if the pool has none, or one is missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub log_worked_in: Option<String>,
}

impl PoolProgress {
    /// For how many pools a host keeps an entry.
    pub const MOST: usize = 256;
}

/// How other agents or the controllers reach an agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CopyEndpoint {
    /// Its public key.
    #[cfg_attr(test, schemars(length(max = 128)))]
    pub key: String,
    /// The addresses and ports on which it listens.
    #[cfg_attr(test, schemars(length(max = 64), inner(length(max = 64))))]
    pub addresses: Vec<String>,
}

/// The health that is reported for a pool that is still imported, though another host has taken it over.
pub const LOST: &str = "LOST";

/// The health that is reported for a pool with volumes of another cluster, and for one that was forgotten.
pub const FOREIGN: &str = "FOREIGN";

/// A pool or a quota is nearly full when this many percent are used or reserved. The alert `ZvoltPoolNearlyFull` has the same figure.
pub const NEARLY_FULL: u64 = 80;

/// The default port for block volumes that are encrypted at rest.
pub const ENCRYPTED_PORT: u16 = 4421;

/// The most datasets that are reported for one pool.
pub const DATASETS_MAX: usize = 128;

/// The number of ranges of controller IDs.
pub const CONTROLLER_RANGES: u16 = 16;
const IDS_IN_RANGE: u16 = 4094;
/// At how many IDs of its range a subsystem can begin.
const STARTS: u16 = 1024;
/// The step is odd, so every start value occurs. It is near 1024 divided by the golden ratio, so successive starts are far apart.
const STEP: u16 = 633;

/// The NVMe controller IDs in a range. A node rejects a controller whose ID it already knows in the same subsystem. Storage hosts that
/// serve the same pool in turn use the same NQNs, so they need different ranges. A range has 4,094 IDs. Each connected node needs one,
/// and so does each volume with its own subsystem.
pub fn controller_ids(range: u16) -> RangeInclusive<u16> {
    let first = 1 + (range % CONTROLLER_RANGES) * IDS_IN_RANGE;
    first..=first + IDS_IN_RANGE - 1
}

/// The controller IDs that a pooled subsystem may assign after it gets the namespace `nsid`. Each admission moves the first ID.
///
/// The target assigns the lowest free ID, and frees the ID of a lost connection after the keep-alive timeout. But the node's kernel
/// keeps reconnecting for much longer, and meanwhile rejects a new controller with the same ID. A stage that connects to another
/// address of the storage host follows an admission, so moving the first ID avoids this clash. The lowest quarter of the range is left for
/// per-volume subsystems. At least half of the range lies above the first ID, so that the IDs do not run out.
pub fn controller_ids_with(nsid: u32, range: u16) -> RangeInclusive<u16> {
    let ids = controller_ids(range);
    let offset = nsid.wrapping_mul(STEP.into()) % u32::from(STARTS);
    let first = ids.start() + STARTS - 1 + u16::try_from(offset).unwrap_or_default();
    first..=*ids.end()
}

/// The IDs that follow `ids` in the order of [`controller_ids_with`], for a node that meets the clash without a new admission.
pub fn controller_ids_after(ids: &RangeInclusive<u16>) -> RangeInclusive<u16> {
    let lowest = controller_ids_with(0, ids.start().saturating_sub(1) / IDS_IN_RANGE);
    let offset = ids.start().wrapping_sub(*lowest.start()).wrapping_add(STEP) % STARTS;
    lowest.start() + offset..=*ids.end()
}

/// One imported pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
#[cfg_attr(test, schemars(extend("required" = ["name"])))]
pub struct PoolStatus {
    /// Its name in ZFS.
    #[cfg_attr(test, schemars(length(max = 255)))]
    pub name: String,
    /// Its GUID, in decimal.
    #[cfg_attr(test, schemars(length(max = 20)))]
    pub guid: String,
    /// The health that ZFS reports, such as `ONLINE`, `DEGRADED` or `SUSPENDED`.
    #[cfg_attr(test, schemars(length(max = 32)))]
    pub health: String,
    /// The bytes that the parent dataset of the block volumes can still allocate, after quotas and reservations.
    pub available: u64,
    /// The bytes that are used below the parent dataset of the block volumes.
    pub used: u64,
    /// The bytes that the pool can hold, or a smaller quota above the block volumes.
    #[serde(skip_serializing_if = "is_zero")]
    pub size: u64,
    /// The bytes to which the sizes of the pool's volumes may add up. Absent if the agent runs without `--overcommit-limit`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit_limit: Option<u64>,
    /// A counter in the pool that rises whenever the pool gets another host. It is 0 before the first volume. If two hosts report
    /// the same pool, the one with the higher number has it.
    #[serde(skip_serializing_if = "is_zero")]
    pub tenure: u64,
    /// Since when this host serves the pool.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub since: String,
    /// The address that moves with the pool.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub address: String,
    /// The bytes that 1 GiB of a fully written zvol allocates, for each `volblocksize` in bytes. On raidz it is more than 1 GiB,
    /// because of padding.
    #[cfg_attr(test, schemars(with = "BTreeMap<String, u64>"))]
    #[cfg_attr(test, schemars(extend("maxProperties" = 64)))]
    pub cost_of_gib: BTreeMap<u64, u64>,
    /// The datasets that the parameter `pool` can name. If there are too many, those with volumes come first, and then those nearest to
    /// the pool's root. Absent if the pool is not usable, or if the agent is too old to create volumes below datasets.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = DATASETS_MAX)))]
    pub datasets: Option<Vec<DatasetSpace>>,
}

/// The space for volumes below one dataset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
#[cfg_attr(test, schemars(extend("required" = ["name"])))]
pub struct DatasetSpace {
    /// Its full name in ZFS.
    #[cfg_attr(test, schemars(length(max = 255)))]
    pub name: String,
    /// The bytes that volumes below it can still allocate, after quotas and reservations.
    pub available: u64,
    /// The bytes that its volumes use.
    pub used: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl PoolStatus {
    /// The size in bytes. If the agent is too old to report it, only the block volumes and the free space count.
    pub fn total(&self) -> u64 {
        self.size.max(self.available.saturating_add(self.used))
    }

    /// The dataset of this name, if it is reported.
    pub fn dataset(&self, name: &str) -> Option<&DatasetSpace> {
        self.datasets.iter().flatten().find(|d| d.name == name)
    }

    /// The bytes that are available to the volumes of a base, and the bytes that they use. For a dataset that is not reported, we assume
    /// that it has no volumes, and as much space as the nearest reported one above it.
    pub fn space_below(&self, base: &str) -> (u64, u64) {
        let nearest = names::ancestors(base).find_map(|name| self.dataset(name));
        let (name, available, used) = match nearest {
            Some(dataset) => (&dataset.name, dataset.available, dataset.used),
            None => (&self.name, self.available, self.used),
        };
        (available, if name == base { used } else { 0 })
    }

    /// The pool's health in words that follow its name. `zpool status` shows a foreign or lost pool as ONLINE, so it is no help for those.
    pub fn describe_health(&self) -> String {
        match self.health.as_str() {
            FOREIGN => "was forgotten, or has volumes of another cluster, which `zvolt adopt` can take over".into(),
            LOST => "was taken over by another host (see `zvolt pool list`)".into(),
            health => format!("is {health} (see `zpool status {}`)", self.name),
        }
    }

    /// The size of the largest zvol with `volblocksize` `block` that fits into `space` bytes of the pool, a multiple of
    /// `block`. Both are in bytes.
    pub fn largest_zvol(&self, space: u64, block: u64) -> u64 {
        const GIB: u128 = 1 << 30;
        let cost = self.cost_of_gib.get(&block).copied().unwrap_or(1 << 30);
        let bytes = u128::from(space) * GIB / u128::from(cost.max(1));
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        bytes - bytes % block.max(1)
    }

    /// The bytes that a fully written zvol of `bytes` allocates, with `volblocksize` `block`.
    pub fn cost(&self, bytes: u64, block: u64) -> u64 {
        let cost = self.cost_of_gib.get(&block).copied().unwrap_or(1 << 30);
        let bytes = u128::from(bytes) * u128::from(cost) / (1 << 30);
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// The pool's health as a CamelCase reason for an Event or a volume condition: `DEGRADED` becomes `PoolDegraded`.
    pub fn health_reason(&self) -> String {
        let mut chars = self.health.chars().filter(char::is_ascii_alphanumeric);
        let first = chars.next().map(|c| c.to_ascii_uppercase());
        let rest = chars.map(|c| c.to_ascii_lowercase());
        "Pool".chars().chain(first).chain(rest).collect()
    }

    /// Whether volumes can be created in the pool: it is `ONLINE` or `DEGRADED`.
    pub fn is_usable(&self) -> bool {
        matches!(self.health.as_str(), "ONLINE" | "DEGRADED")
    }
}

impl Object for StorageNode {
    const KIND: &'static str = "storage node";
    const PLURAL: &'static str = "storagenodes";

    object_parts!();
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn shifted_controller_ids_stay_in_their_range() {
        for range in [0, 3, CONTROLLER_RANGES - 1] {
            let mut ids = controller_ids(range);
            let mut starts = std::collections::BTreeSet::from([*ids.start()]);
            for _ in 0..STARTS {
                ids = controller_ids_after(&ids);
                assert!(starts.insert(*ids.start()));
                assert!(controller_ids(range).contains(ids.start()) && ids.len() >= 2047);
            }
        }
    }

    #[test]
    fn successive_admissions_begin_at_other_controller_ids_of_the_range() {
        let range = controller_ids(3);
        let starts: BTreeSet<u16> = (5000..6024)
            .map(|nsid| {
                let ids = controller_ids_with(nsid, 3);
                assert!(range.contains(ids.start()) && ids.end() == range.end());
                assert!(ids.len() >= 2048, "{ids:?}");
                *ids.start()
            })
            .collect();
        assert_eq!(starts.len(), 1024);
    }
}
