//! The objects of the target, as wanted and as observed, and the errors.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use uuid::Uuid;

use crate::error::SysError;

/// Whether a converging call had anything to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The object already had the wanted state.
    Unchanged,
    /// Something was written.
    Changed,
}

/// Why the target could not be brought to the wanted state.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A system call failed.
    #[error(transparent)]
    Sys(#[from] SysError),
    /// A name, address or number is invalid.
    #[error("{what} {value:?} is not usable: {why}")]
    BadName {
        /// What the value is: NQN, host NQN, serial number, …
        what: &'static str,
        /// The value.
        value: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// An attribute read back differs from what was written.
    #[error("{path} reads {found:?} after {wanted:?} was written")]
    ReadBack {
        /// Path of the attribute.
        path: PathBuf,
        /// What was written.
        wanted: String,
        /// What was read back.
        found: String,
    },
    /// The object exists with different attributes that cannot be changed right now, for example because it is a port in use.
    #[error("{path} is {found:?}, not {wanted:?}: {remedy}")]
    Foreign {
        /// Path of the attribute.
        path: PathBuf,
        /// What was wanted.
        wanted: String,
        /// What it is.
        found: String,
        /// What to do.
        remedy: &'static str,
    },
}

/// The wanted state of a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortSpec {
    /// Port ID, the name of its directory below `ports/`.
    pub id: u16,
    /// Address of a TCP port; `None` for an nvme-loop port, whose address is its ID.
    pub address: Option<SocketAddr>,
    /// Whether the port accepts only connections with TLS.
    pub has_tls: bool,
}

/// The wanted state of a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceSpec {
    /// Namespace ID, from 1.
    pub nsid: u32,
    /// The backing block device.
    pub device: PathBuf,
    /// UUID.
    pub uuid: Uuid,
    /// NGUID.
    pub nguid: [u8; 16],
    /// Whether hosts see it, but must keep their requests ([`super::Target::pause_namespace`]).
    pub is_paused: bool,
}

/// All controller IDs that a target can assign (`NVME_CNTLID_MIN`, `NVME_CNTLID_MAX`).
pub const CONTROLLER_IDS: RangeInclusive<u16> = 1..=0xffef;

/// The wanted state of a subsystem, except for its hosts, namespaces and ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubsystemSpec {
    /// NQN.
    pub nqn: String,
    /// Serial number, at most 20 printable ASCII characters.
    pub serial: String,
    /// Model, at most 40 printable ASCII characters.
    pub model: String,
    /// The controller IDs that it assigns. A host rejects a second controller with the same ID, so two machines that take turns serving one
    /// subsystem need separate ranges.
    pub controller_ids: RangeInclusive<u16>,
}

/// The observed state of a subsystem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedSubsystem {
    /// NQN.
    pub nqn: String,
    /// `attr_serial`.
    pub serial: String,
    /// Host NQNs that are allowed, sorted.
    pub allowed_hosts: Vec<String>,
    /// Namespaces, by nsid.
    pub namespaces: Vec<ObservedNamespace>,
    /// Ports that it is linked to, sorted.
    pub ports: Vec<u16>,
}

/// The observed state of a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedNamespace {
    /// Namespace ID.
    pub nsid: u32,
    /// `device_path`.
    pub device: PathBuf,
    /// `device_uuid`.
    pub uuid: Uuid,
    /// `device_nguid`.
    pub nguid: [u8; 16],
    /// `enable`.
    pub enabled: bool,
    /// Whether it is inaccessible, so that requests of all hosts are refused
    /// ([`super::Target::make_inaccessible`]).
    pub is_inaccessible: bool,
    /// Whether it is paused ([`super::Target::pause_namespace`]). It is never both paused and inaccessible.
    pub is_paused: bool,
}

impl ObservedNamespace {
    /// The state of a new namespace (`nvmet_ns_alloc`). The kernel gives it a random UUID, which we represent as nil.
    pub(super) fn new(nsid: u32) -> Self {
        Self {
            nsid,
            device: PathBuf::new(),
            uuid: Uuid::nil(),
            nguid: [0; 16],
            enabled: false,
            is_inaccessible: false,
            is_paused: false,
        }
    }
}
