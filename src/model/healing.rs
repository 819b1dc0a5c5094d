//! Faults of mounts, what a Volume records of them, and which pods may be deleted to replace a dead mount.

use serde::{Deserialize, Serialize};

use super::volume::Volume;
use super::workload::{Pod, PodRef};

/// The annotation by which a pod allows (`"true"`) or forbids (any other value) its deletion for a dead mount.
pub const ANNOTATION: &str = "zfs.csi.randomvariable.co.uk/heal";
/// The kinds of owners whose pods come back unharmed, as `Kind.group`.
pub const OWNERS: &str =
    "ReplicaSet.apps,StatefulSet.apps,DaemonSet.apps,Cluster.postgresql.cnpg.io";
/// The field of a Volume's status that has its [`Restarts`].
pub const RESTARTS: &str = "restarts";
/// The words with which a node refuses to mount an ext4 that needs a check.
pub const HAS_ERRORS: &str = "its superblock says that the filesystem has errors";

/// What a node's kernel says is wrong with a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Cause {
    /// An ext4 has met an error. It may still work, but needs a check before the next pod gets it.
    FilesystemErrors,
    /// The filesystem has shut down, or has aborted its journal.
    FilesystemShutDown,
    /// The NFS server no longer knows the root of the mount.
    StaleRoot,
    /// The kernel has removed the disk.
    DeviceGone,
}

impl Cause {
    /// Whether pods get only errors from the mount.
    pub fn is_dead(self) -> bool {
        self != Self::FilesystemErrors
    }

    /// Whether the filesystem itself is damaged. The next stage replaces any other dead mount by itself.
    pub fn is_of_filesystem(self) -> bool {
        matches!(self, Self::FilesystemErrors | Self::FilesystemShutDown)
    }

    /// The name in the API, in metrics and in `zvolt explain`.
    pub fn name(self) -> &'static str {
        match self {
            Self::FilesystemErrors => "FilesystemErrors",
            Self::FilesystemShutDown => "FilesystemShutDown",
            Self::StaleRoot => "StaleRoot",
            Self::DeviceGone => "DeviceGone",
        }
    }

    /// A clause for a message about the mount.
    pub fn describe(self) -> &'static str {
        match self {
            Self::FilesystemErrors => "its filesystem has met errors",
            Self::FilesystemShutDown => "its filesystem has shut down",
            Self::StaleRoot => "its NFS root is stale",
            Self::DeviceGone => "its disk is gone",
        }
    }
}

/// What a node has seen of its mount of one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountState {
    /// `None` if the mount has answered without an error.
    pub cause: Option<Cause>,
    /// The UIDs of the pods that have the mount.
    pub pods: Vec<String>,
}

/// The mark of an admission whose mount has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MountFault {
    /// What the node's kernel says.
    pub cause: Cause,
    /// When the node first reported this cause.
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub since: String,
    /// The pods that have the mount.
    #[serde(default)]
    #[cfg_attr(test, schemars(length(max = 1024)))]
    pub pods: Vec<PodRef>,
}

impl MountFault {
    /// The maximum number of pods in a report and in a mark.
    pub const MOST_PODS: usize = 1024;
}

impl Volume {
    /// Whether an admission is marked with a dead mount.
    pub fn has_dead_mount(&self) -> bool {
        let mapped = self.status.mapped_initiators.iter();
        let mut faults = mapped.filter_map(|mapping| mapping.direct.as_ref()?.fault.as_ref());
        faults.any(|fault| fault.cause.is_dead())
    }
}

/// How often the mounts of a volume were replaced after a fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Restarts {
    /// The number of restarts. Each doubles the pause before the next one. After a day without any, it begins anew.
    #[cfg_attr(test, schemars(range(min = 1, max = u32::MAX)))]
    pub count: u32,
    /// When the last one began.
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub last: String,
}

/// Whose pods may be deleted without having opted in, unless they have an ephemeral claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owners {
    /// Those of these kinds (`Kind.group`).
    Kinds(Vec<String>),
    /// Those of any controller. This is for restarts that an administrator has asked for, by a command or by the failover policy.
    Any,
}

impl Owners {
    /// Why the pod must not be deleted, as words that follow its name; `None` if it may be.
    pub fn obstacle(&self, pod: &Pod) -> Option<String> {
        if let Some(is_allowed) = pod.allows_healing {
            return (!is_allowed).then(|| format!("has opted out by the annotation {ANNOTATION}"));
        }
        match (self, &pod.owner_kind) {
            (_, None) => Some("has no controller that would replace it".into()),
            (Self::Kinds(kinds), Some(kind)) if !kinds.contains(kind) => {
                Some(format!("belongs to a {kind}, which its deletion may harm"))
            }
            _ if pod.claims.iter().any(|claim| claim.is_ephemeral) => {
                Some("has an ephemeral claim, which would be deleted with it".into())
            }
            _ => None,
        }
    }
}
