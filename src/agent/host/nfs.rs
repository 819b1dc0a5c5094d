//! The interface to the storage host's NFS server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use zvolt_kernel::nfsd::{Rights, RootMapping};

use super::failure::Failure;
use crate::model::network::Network;
use crate::model::share::Share;
use crate::model::volume::{ShareAdmission, Volume};
use crate::ops;

/// The addresses from which a node's shares in a pool may be used, within the networks of each volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Clients {
    /// All addresses. The host is open, or the node was admitted before it was closed and has not reported its addresses yet.
    Anybody,
    /// Those that the node has reported, which may be none.
    Only(BTreeSet<IpAddr>),
    /// The pool's record of its nodes is not loaded yet.
    Unknown,
}

/// How a node may use a filesystem volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedVolume {
    /// The path by which the node mounts the volume.
    pub share: Share,
    /// The full name of its dataset.
    pub dataset: String,
    /// The GUID of its pool.
    pub pool_guid: u64,
    /// The label of the node that the share was made for.
    pub node: String,
    /// The client networks that may mount it. If `None`, only the addresses of the node may.
    pub networks: Option<Vec<Network>>,
    /// Whether the node may write.
    pub rights: Rights,
    /// Who the node's root user is on the server.
    pub root: RootMapping,
    /// Whether the node must connect with TLS and present its own certificate.
    pub needs_tls: bool,
}

/// One act on the kernel's NFS server. Each is idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NfsAct {
    /// Mount the dataset at the path of a share, and admit clients to it.
    Export(SharedVolume),
    /// Start the server, unless it is running, and add the listeners that it lacks.
    Serve,
    /// Refuse all further requests for these shares, and only then wait for the work that the server has accepted for them.
    Withdraw(Vec<Share>),
    /// Unmount a share that was withdrawn.
    Remove(Share),
    /// Make the kernel drop its references to datasets that it has served, so that they can be unmounted or destroyed.
    Release,
}

impl ops::Step for NfsAct {
    fn name(&self) -> &'static str {
        match self {
            Self::Export(_) => "nfs.export",
            Self::Serve => "nfs.serve",
            Self::Withdraw(_) => "nfs.withdraw",
            Self::Remove(_) => "nfs.remove",
            Self::Release => "nfs.release",
        }
    }
}

/// The observed state of a volume's shares.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedShares {
    /// The shares that clients can mount.
    pub exported: BTreeMap<Share, SharedVolume>,
    /// Shares without a recorded admission, such as those of an earlier agent. The kernel may still serve them.
    pub stale: BTreeSet<Share>,
    /// Withdrawn shares that must be removed.
    pub left: BTreeSet<Share>,
    /// Admissions that the status does not record yet.
    pub pending: Vec<ShareAdmission>,
    /// Whether `Serve` is unnecessary: the kernel's server is already running for this agent, or it must not be started yet.
    pub is_served: bool,
}

/// The storage host's NFS server. All calls block.
pub trait NfsServer {
    /// At start-up, loads the admissions of filesystem volumes.
    fn load_shares(&self, volumes: &[&Volume]) -> Result<(), Failure>;
    /// Observes how nodes reach a filesystem volume.
    fn shares(&self, volume: &Volume) -> ObservedShares;
    /// Drops a volume's pending admissions. The next observation makes new ones, with other shares.
    fn drop_pending_shares(&self, volume: &Volume);
    /// Carries out an act on the NFS server.
    fn act_on_shares(&self, act: &NfsAct) -> Result<(), Failure>;
}
