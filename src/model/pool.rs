//! The Pool API: which storage host owns a pool, since when, and which host should own it. The controller updates these objects from
//! the reports of the storage hosts. To move a pool, change `ownerNode`.

use serde::{Deserialize, Serialize};

use super::object::{Metadata, Object, object_parts};

/// A pool with volumes, and the storage host that has it. The controller creates and updates this object, and names it after the
/// GUID of the pool. To move a pool that has an address of its own, change `spec.ownerNode`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct Pool {
    /// Name and versions.
    pub metadata: Metadata,
    /// Which storage host should have the pool.
    pub spec: PoolSpec,
    /// Which storage host has the pool, as the hosts report it.
    #[serde(default)]
    pub status: PoolOwnership,
}

impl Pool {
    /// A new Pool object whose desired owner is `owner`.
    pub fn new(guid: &str, owner: &str) -> Self {
        Self {
            metadata: Metadata {
                name: name_of(guid),
                ..Metadata::default()
            },
            spec: PoolSpec {
                pool_guid: guid.to_owned(),
                owner_node: owner.to_owned(),
                hosts: Vec::new(),
            },
            status: PoolOwnership::default(),
        }
    }

    /// The host that has the pool, or was the last to have it.
    pub fn last_host(&self) -> &str {
        match self.status.node.as_str() {
            "" => &self.spec.owner_node,
            node => node,
        }
    }

    /// Whether the spec names this host, either as `ownerNode` or in the administrator's list `hosts`.
    pub fn names(&self, node: &str) -> bool {
        self.spec.owner_node == node || self.spec.hosts.iter().any(|host| host == node)
    }

    /// Whether this host is allowed to own the pool. Every host is allowed, unless the administrator has set `hosts`.
    pub fn admits(&self, node: &str) -> bool {
        self.spec.hosts.is_empty() || self.names(node)
    }
}

/// The name of a pool's object.
pub fn name_of(guid: &str) -> String {
    format!("pool-{guid}")
}

/// Which host should have the pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct PoolSpec {
    /// The GUID of the pool, in decimal.
    #[serde(rename = "poolGUID")]
    #[cfg_attr(test, schemars(length(max = 20), pattern("^[0-9]+$")))]
    pub pool_guid: String,
    /// The CSI node ID of the storage host that should have the pool. A change moves the pool, if it has an address of its own.
    #[cfg_attr(test, schemars(length(min = 1, max = 256)))]
    pub owner_node: String,
    /// The CSI node IDs of all storage hosts that may have the pool, including the one that has it now. The administrator writes
    /// them. If absent, any host may have the pool once the last one has stopped reporting it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 64), inner(length(min = 1, max = 256))))]
    pub hosts: Vec<String>,
}

/// Which host has the pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct PoolOwnership {
    /// The name of the pool in ZFS.
    #[cfg_attr(test, schemars(length(max = 255)))]
    pub name: String,
    /// The CSI node ID of the storage host that has the pool. Empty if none has it.
    #[cfg_attr(test, schemars(length(max = 256)))]
    pub node: String,
    /// Since when that host has the pool.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub since: String,
    /// A counter in the pool that rises whenever the pool gets another host.
    pub tenure: u64,
    /// The health that ZFS reports, such as `ONLINE`, `DEGRADED` or `SUSPENDED`.
    #[cfg_attr(test, schemars(length(max = 32)))]
    pub health: String,
    /// The address that moves with the pool, if it has one.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub address: String,
    /// The storage host that is importing the pool. No other one begins an import meanwhile. This is the only field that agents
    /// write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub importer: Option<Importer>,
}

/// The name of [`PoolOwnership::importer`] in the API.
pub const IMPORTER: &str = "importer";

/// The one host that may import a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Importer {
    /// Its CSI node ID.
    #[cfg_attr(test, schemars(length(min = 1, max = 256)))]
    pub node: String,
    /// When it began. The time tells one attempt from the next.
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub since: String,
}

impl Object for Pool {
    const KIND: &'static str = "pool";
    const PLURAL: &'static str = "pools";

    object_parts!();
}
