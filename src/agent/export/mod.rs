//! How other machines reach volumes: one folder for each kind of export, behind one trait.
//!
//! A plan asks the trait for acts and puts them in order; it knows nothing of subsystems or namespaces. Each kind of export
//! has its own acts on the kernel, which the host carries out.

pub(crate) mod nfs;
pub(crate) mod nvme;

use std::collections::BTreeSet;

use crate::model::volume::Admission;

/// Compares a volume's export with what it should be. Pure.
pub trait Export {
    /// What this kind of export can change in the kernel.
    type Act;
    /// Cuts off the hosts that must not have the volume any more. It does not need to observe the storage, and
    /// waits for no disk.
    fn fence(&self) -> Fence<Self::Act>;
    /// Removes what fenced hosts have left, once the pool has finished the requests that the target accepted from them. No
    /// other host is admitted before that. Afterwards a deleted volume has no export at all.
    fn remove_fenced(&self) -> Vec<Self::Act>;
    /// Whether every host that should have the volume is recorded in the status and reaches it.
    fn is_converged(&self) -> bool;
    /// Builds what is missing for these hosts.
    fn build(&self, hosts: HostPhase) -> Vec<Self::Act>;
    /// Links these hosts' exports to the ports; only after everything is built.
    fn link(&self, hosts: HostPhase) -> Vec<Self::Act>;
    /// Announces a new size, in bytes, to the admitted hosts.
    fn resize(&self, bytes: u64) -> Vec<Self::Act>;
    /// The admissions that the status is to record: those that remain and those that are new.
    fn admissions(&self) -> Vec<Admission>;
}

/// The end of some hosts' access.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence<A> {
    /// The acts that cut the hosts off.
    pub acts: Vec<A>,
    /// Their host NQNs.
    pub hosts: BTreeSet<String>,
}

/// How far the admission of a host has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostPhase {
    /// The status records it.
    Admitted,
    /// The host is being admitted, and the status does not record it yet.
    Pending,
}
