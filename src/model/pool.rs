//! The Pool API: which storage host has a pool, since when, and which one should have it. The controller keeps these objects in line
//! with what the storage hosts report. Whoever wants a pool to move changes `ownerNode`.

use serde::{Deserialize, Serialize};

use super::object::{Metadata, Object, object_parts};

/// One pool that has volumes, whichever host serves it. The object is named after its GUID, which a pool keeps when it moves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pool {
    /// Name and versions.
    pub metadata: Metadata,
    /// Which host should have it.
    pub spec: PoolSpec,
    /// Which host has it.
    #[serde(default)]
    pub status: PoolOwnership,
}

impl Pool {
    /// The object of a pool that `owner` has.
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

    /// Whether the pool is meant for this host, or the administrator has listed it as one that may have the pool.
    pub fn names(&self, node: &str) -> bool {
        self.spec.owner_node == node || self.spec.hosts.iter().any(|host| host == node)
    }

    /// Whether this host may ever have the pool. Any host may, unless the administrator has listed some.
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
#[serde(rename_all = "camelCase")]
pub struct PoolSpec {
    /// GUID of the pool, decimal. Immutable.
    #[serde(rename = "poolGUID")]
    pub pool_guid: String,
    /// CSI node ID of the storage host that should serve it. A change moves the pool, if it has an address of its own.
    pub owner_node: String,
    /// CSI node IDs of the storage hosts that may have it, besides `owner_node`. The administrator writes them; empty allows any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
}

/// Which host has the pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PoolOwnership {
    /// Its name in ZFS.
    pub name: String,
    /// CSI node ID of the storage host that serves it; empty while no host does.
    pub node: String,
    /// Since when that host serves it, RFC 3339, UTC.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub since: String,
    /// How often the pool has got another host, which is counted in the pool itself.
    pub tenure: u64,
    /// `ONLINE`, `DEGRADED`, `SUSPENDED`, …
    pub health: String,
    /// The address that moves with the pool; empty if it has none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The host that imports the pool at this moment. This is the only field that agents write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub importer: Option<Importer>,
}

/// The name of [`PoolOwnership::importer`] in the API.
pub const IMPORTER: &str = "importer";

/// The one host that may import a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Importer {
    /// Its CSI node ID.
    pub node: String,
    /// When it began, RFC 3339, UTC. It tells one attempt from the next.
    pub since: String,
}

impl Object for Pool {
    const KIND: &'static str = "pool";
    const PLURAL: &'static str = "pools";

    object_parts!();
}
