//! The observed state of a volume, which is the input of its plan.

use super::source::Source;
use crate::agent::export::nvme::namespaces::ObservedExport;
use crate::agent::host::dataset::{Dataset, Storage};
use crate::agent::host::nfs::ObservedShares;
use crate::agent::host::snapshots::Dependents;

/// The observed state of a volume. A plan depends only on this and on the Volume.
#[derive(Debug, Clone, Default)]
pub struct ObservedVolume {
    /// The namespaces through which nodes reach a block volume.
    pub export: ObservedExport,
    /// The paths through which nodes reach a filesystem volume.
    pub shares: ObservedShares,
    /// Its pool and dataset; `None` when they were not observed, since a fence does not need them.
    pub storage: Option<Storage>,
    /// The dataset that it is to be created below; `None` when that does not exist, or the volume needs none.
    pub base: Option<Dataset>,
    /// The snapshot or volume that it is cloned from; `None` when that was not observed.
    pub source: Option<Source>,
    /// Its zvol's snapshots; `None` when they were not observed, since only a deletion needs them.
    pub dependents: Option<Dependents>,
    /// Whether a deleted volume may have data although it was never Ready, as after a restore of the store.
    pub may_be_used: bool,
    /// Whether to observe the dataset even if the export is in order, because the write-cache state may differ from the status.
    pub must_check_write_cache: bool,
    /// Why the data may be older than what the admitted nodes have cached; `None` if it is not.
    pub stale_mounts: Option<String>,
    /// Namespace IDs that were never used; empty unless the plan has asked for some.
    pub new_namespace_ids: Vec<u32>,
    /// The time of the observation, RFC 3339.
    pub now: String,
}
