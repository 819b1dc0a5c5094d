//! The interface to the NVMe target. Each act is idempotent, and has a public name that does not change.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Instant;

use uuid::Uuid;
use zvolt_kernel::block::Access;
use zvolt_kernel::nvmet::{ObservedNamespace, ObservedSubsystem, SubsystemSpec};

use super::failure::Failure;
use super::port_group::PortGroup;
use crate::model::authentication::{Authentication, Method};
use crate::ops;

/// One act on the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NvmeAct {
    /// Create the subsystem, with no host allowed.
    Subsystem(SubsystemSpec),
    /// Change the controller IDs that the subsystem assigns to new connections.
    ControllerIds {
        /// Subsystem NQN.
        nqn: String,
        /// The IDs.
        ids: RangeInclusive<u16>,
    },
    /// Create and enable a namespace, once the zvol's device has appeared.
    Namespace(ZvolNamespace),
    /// Make the target reread the size of the zvol behind a namespace.
    Revalidate {
        /// Subsystem NQN.
        nqn: String,
        /// Namespace ID.
        nsid: u32,
        /// Full dataset name.
        dataset: String,
        /// The size that the zvol must have: `volsize` in bytes.
        bytes: u64,
    },
    /// Write-protect a namespace. To do so, the agent briefly connects to its own target through a loop port.
    WriteProtect {
        /// Subsystem NQN.
        nqn: String,
        /// Namespace ID.
        nsid: u32,
    },
    /// Add a host to the subsystem's allowed hosts.
    AllowHost {
        /// Subsystem NQN.
        nqn: String,
        /// Host NQN.
        host: String,
        /// How the host must authenticate; `None` if it need not.
        authentication: Option<Authentication>,
    },
    /// Link the subsystem to a port.
    Link {
        /// Subsystem NQN.
        nqn: String,
        /// Port number.
        port: u16,
    },
    /// Refuse all further requests to a namespace, at once. Other namespaces of its subsystem are not affected.
    MakeInaccessible {
        /// Subsystem NQN.
        nqn: String,
        /// Namespace ID.
        nsid: u32,
    },
    /// Make the node queue its requests to a namespace, wait for those that have begun, and disable the namespace. The node must have
    /// another path, or it loses its disk.
    Pause {
        /// Subsystem NQN.
        nqn: String,
        /// Namespace ID.
        nsid: u32,
        /// Full name of the dataset behind it.
        dataset: String,
    },
    /// Remove a host from the allowed hosts. This alone does not disconnect it.
    DisallowHost {
        /// Subsystem NQN.
        nqn: String,
        /// Host NQN.
        host: String,
    },
    /// Unlink the subsystem from a port, which disconnects its controllers there.
    Unlink {
        /// Subsystem NQN.
        nqn: String,
        /// Port number.
        port: u16,
    },
    /// Disconnect every controller by unlinking the ports and linking them again; hosts that are still allowed reconnect.
    Cut {
        /// Subsystem NQN.
        nqn: String,
        /// Numbers of the ports that it is linked to.
        ports: Vec<u16>,
    },
    /// Remove an inaccessible namespace, once the pool has finished the requests that the target accepted for it.
    RemoveNamespace {
        /// Subsystem NQN.
        nqn: String,
        /// Namespace ID.
        nsid: u32,
        /// Full name of the dataset behind it; `None` for a namespace that was never enabled.
        dataset: Option<String>,
    },
    /// Remove a subsystem whose namespaces are inaccessible, once the pool has finished the requests that the target accepted for them.
    /// Also remove the entries of its hosts, unless another subsystem allows them.
    Teardown {
        /// Subsystem NQN.
        nqn: String,
        /// Full name of the dataset behind its namespaces; `None` for a subsystem that has none.
        dataset: Option<String>,
    },
}

/// A namespace of a subsystem and the zvol behind it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZvolNamespace {
    /// Subsystem NQN.
    pub nqn: String,
    /// Namespace ID.
    pub nsid: u32,
    /// Full dataset name.
    pub dataset: String,
    /// The namespace's UUID.
    pub uuid: Uuid,
    /// The namespace's NGUID.
    pub nguid: [u8; 16],
    /// Whether the node gets a path that it cannot use yet.
    pub is_paused: bool,
    /// How nodes mount the namespace; `None` for a raw volume, and in a move.
    pub mounts: Option<Access>,
    /// Whether a pod of the storage host is admitted, and so may be about to mount the zvol.
    pub is_admitted_here: bool,
    /// Whether a node may have the namespace mounted already, as after a boot of this host.
    pub is_resumed: bool,
}

impl ops::Step for NvmeAct {
    fn name(&self) -> &'static str {
        match self {
            Self::Subsystem(_) => "nvmet.subsystem",
            Self::ControllerIds { .. } => "nvmet.controller-ids",
            Self::Namespace(_) => "nvmet.namespace",
            Self::Revalidate { .. } => "nvmet.revalidate",
            Self::WriteProtect { .. } => "nvme.write-protect",
            Self::AllowHost { .. } => "nvmet.allow-host",
            Self::Link { .. } => "nvmet.link",
            Self::MakeInaccessible { .. } => "nvmet.make-inaccessible",
            Self::Pause { .. } => "nvmet.pause",
            Self::DisallowHost { .. } => "nvmet.disallow-host",
            Self::Unlink { .. } => "nvmet.unlink",
            Self::Cut { .. } => "nvmet.cut",
            Self::RemoveNamespace { .. } => "nvmet.remove-namespace",
            Self::Teardown { .. } => "nvmet.teardown",
        }
    }
}

/// The error message for a volume that needs authentication on a storage host without node secrets.
pub const NO_NODE_SECRETS: &str = "this storage host has no secrets for nodes, and the volume asks them to authenticate: set --access closed, or --node-secrets";

/// The storage host's NVMe target. All calls block.
pub trait NvmeTarget {
    /// The numbers of the ports of this group to which subsystems can be linked, because their addresses exist.
    fn ports(&self, group: &PortGroup) -> Vec<u16>;
    /// The number of the port through which the agent connects to its own target.
    fn loop_port(&self) -> u16;
    /// Creates the target's ports for the configured portals, and for other addresses that nodes still use.
    fn converge_ports(&self, in_use: &[SocketAddr]) -> Result<(), Failure>;
    /// Holds the ports of this group that are not listening yet: their replies are dropped until `open_ports`. Returns whether any port is
    /// held.
    fn hold_ports(&self, group: &PortGroup) -> Result<bool, Failure>;
    /// Lets all held ports of this group answer.
    fn open_ports(&self, group: &PortGroup) -> Result<(), Failure>;
    /// Observes a subsystem, and lists only this one of its namespaces.
    fn observe_subsystem(&self, nqn: &str, nsid: u32)
    -> Result<Option<ObservedSubsystem>, Failure>;
    /// Observes all subsystems of zvolt with all their namespaces. This is slow, and only for start-up.
    fn subsystems(&self) -> Result<Vec<ObservedSubsystem>, Failure>;
    /// Allocates a namespace ID that no other namespace of this pool (by name and GUID) has ever had.
    fn allocate_namespace_id(&self, pool: &str, guid: u64) -> Result<u32, Failure>;
    /// The authentication settings for a new admission.
    fn new_authentication(&self, method: Method) -> Result<Authentication, Failure>;
    /// The dataset of the zvol behind a namespace (`BLKZNAME`); `None` when its device does not exist.
    fn zvol_behind(&self, namespace: &ObservedNamespace) -> Result<Option<String>, Failure>;
    /// Tells this host's node driver through which namespace (NQN and ID) another node has a volume for itself, if one has.
    fn note_sole_user(&self, handle: &str, namespace: Option<(&str, u32)>) -> Result<(), Failure>;
    /// Carries out an act on the target. Every wait inside it ends by `deadline`.
    fn act_on_target(&self, act: &NvmeAct, deadline: Instant) -> Result<(), Failure>;
}
