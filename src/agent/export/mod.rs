//! Exports volumes to other machines. There is one module for each protocol (NVMe/TCP and NFS), and both implement the `Export` trait.
//!
//! A volume's plan gets acts (changes to the kernel) from the trait and puts them in order, so it needs to know nothing about subsystems or
//! namespaces. Each protocol has its own type of act, which the storage host carries out. In the trait, "host" means a client, as in NVMe.

pub(crate) mod nfs;
pub(crate) mod nvme;

use std::collections::BTreeSet;

use crate::model::volume::Admission;

/// Compares a volume's export with what it should be. Pure.
pub trait Export {
    /// A change that this protocol can make in the kernel.
    type Act;
    /// Cuts off the hosts that must lose access to the volume. This needs no observation of the storage, and does not wait for any disk.
    fn fence(&self) -> Fence<Self::Act>;
    /// Removes the exports of fenced hosts, once the pool has finished the requests that the target accepted from them. No other host is
    /// admitted before that. For a deleted volume, this removes the last of its exports.
    fn remove_fenced(&self) -> Vec<Self::Act>;
    /// Whether every host that should have access is recorded in the status and can reach the volume.
    fn is_converged(&self) -> bool;
    /// Creates the missing parts of these hosts' exports.
    fn build(&self, hosts: HostPhase) -> Vec<Self::Act>;
    /// Links these hosts' exports to the ports. These acts must run after all acts of `build`.
    fn link(&self, hosts: HostPhase) -> Vec<Self::Act>;
    /// Announces a new size, in bytes, to the admitted hosts.
    fn resize(&self, bytes: u64) -> Vec<Self::Act>;
    /// The admissions to record in the status: the ones that remain and the new ones.
    fn admissions(&self) -> Vec<Admission>;
}

/// The plan for fencing some hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence<A> {
    /// The acts that cut the hosts off.
    pub acts: Vec<A>,
    /// Their host NQNs.
    pub hosts: BTreeSet<String>,
}

/// Whether a host's admission is already recorded in the status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostPhase {
    /// The status records the admission.
    Admitted,
    /// The host is being admitted, and the status does not record it yet.
    Pending,
}
