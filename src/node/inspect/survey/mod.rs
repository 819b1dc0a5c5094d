//! Lists all volumes of this node from the kernel's state and kubelet's directories. It asks neither the API server nor the
//! running driver, because it must work when those do not.
//!
//! It makes one pass each over sysfs, the mount table and kubelet's directories. The cost per volume does not grow with
//! the number of volumes.

mod collect;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::PathBuf;

use serde::Serialize;
use uuid::Uuid;

use crate::node::kubelet::{Pod, Role};

pub use collect::survey;

/// The volumes and connections of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// The volumes, sorted by handle.
    pub volumes: Vec<Volume>,
    /// This node's connections to storage hosts.
    pub connections: Vec<Connection>,
}

/// One volume on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    /// The volume handle. `None` if nothing on this node identifies the volume, which can happen for a pooled volume or a dead mount.
    pub volume: Option<String>,
    /// Its block device; `None` if it is not attached.
    pub device: Option<Device>,
    /// The NFS server of a filesystem volume, which has no device.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<IpAddr>,
    /// Where it is mounted, and where kubelet wants it mounted.
    pub places: Vec<VolumePath>,
}

/// A volume's block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Device {
    /// Kernel name, `nvme0n1` or `zd16`.
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Whether the kernel refuses writes to it.
    pub read_only: bool,
    /// Errors that an ext4 on it has counted since it was last checked.
    pub errors: u64,
    /// How the volume is attached.
    #[serde(flatten)]
    pub link: Link,
}

impl Device {
    /// Whether the device has no controller left. Such a device never responds again.
    pub fn is_dead(&self) -> bool {
        matches!(&self.link, Link::Tcp { connections, .. } if connections.is_empty())
    }
}

/// How a volume is attached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "transport", rename_all = "camelCase")]
pub enum Link {
    /// By NVMe/TCP.
    #[serde(rename_all = "camelCase")]
    Tcp {
        /// Subsystem NQN.
        nqn: String,
        /// Namespace ID.
        nsid: u32,
        /// The namespace's UUID.
        uuid: Option<Uuid>,
        /// The controllers through which the namespace is reached.
        connections: Vec<Connection>,
    },
    /// Directly as a zvol, because its pool is on this machine.
    Zvol {
        /// Its dataset.
        dataset: String,
    },
}

/// A controller of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Connection {
    /// Kernel name, `nvme0`.
    pub controller: String,
    /// The kernel's name of its state, such as `live` or `connecting`.
    pub state: String,
    /// The kernel's form of the address: `traddr=…,trsvcid=…`.
    pub address: String,
    /// Subsystem NQN.
    pub nqn: String,
    /// The node ID in the host NQN.
    pub node: String,
    /// Whether its subsystem is shared by pooled volumes.
    pub pooled: bool,
}

/// A path at which a volume is mounted, or at which kubelet wants it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumePath {
    /// The path.
    pub path: PathBuf,
    /// What kubelet uses the path for.
    pub role: Role,
    /// The pod that the path belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<Pod>,
    /// What is there.
    pub state: State,
    /// The filesystem's type; empty for a raw device node and where nothing is mounted.
    pub fs_type: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
}

/// What is at a path of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// The volume.
    Mounted,
    /// The volume, whose filesystem the kernel has made read-only after an error.
    Remounted,
    /// The volume, whose filesystem has shut down: every access fails.
    Shut,
    /// The volume, hidden by a mount of something else on top of it.
    Covered,
    /// A mount whose device is gone.
    Gone,
    /// A mount of something else.
    Foreign,
    /// Nothing.
    Empty,
}
