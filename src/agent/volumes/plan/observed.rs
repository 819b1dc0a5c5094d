//! What a plan knows of a volume.

use super::source::Source;
use crate::agent::export::nvme::namespaces::ObservedExport;
use crate::agent::host::dataset::Storage;
use crate::agent::host::nfs::ObservedShares;
use crate::agent::host::snapshots::Dependents;

/// What was observed of a volume: together with the Volume, all that a plan depends on.
#[derive(Debug, Clone, Default)]
pub struct ObservedVolume {
    /// The namespaces through which nodes reach a block volume.
    pub export: ObservedExport,
    /// The paths through which nodes reach a filesystem volume.
    pub shares: ObservedShares,
    /// Its pool and dataset; `None` when they were not observed, since a fence does not need them.
    pub storage: Option<Storage>,
    /// What it is made from; `None` when that was not observed.
    pub source: Option<Source>,
    /// Its zvol's snapshots; `None` when they were not observed, since only a deletion needs them.
    pub dependents: Option<Dependents>,
    /// Whether its dataset must be observed although all looks fine, because the write cache may not be as the status says.
    pub must_check_write_cache: bool,
    /// Namespace IDs that were never used; empty unless the plan has asked for some.
    pub new_namespace_ids: Vec<u32>,
    /// The time of the observation, RFC 3339.
    pub now: String,
}
