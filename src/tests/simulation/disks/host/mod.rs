//! The host's traits on simulated disks. Each act makes the same changes in the same order as in `agent::host::real`.

mod create;
mod datasets;
mod devices;
mod keys;
mod pools;
mod snapshots;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use zvolt_sim_zfs::Change;

use super::Disks;
use crate::agent::host::failure::Failure;
use crate::agent::host::locks::PoolLocks;
use crate::agent::host::real::nvme::namespace_ids::NamespaceIds;
use crate::agent::host::real::zfs::ended_admissions::EndedAdmissions;
use crate::agent::host::real::zfs_errors::zfs_failure;

/// What one agent process has in its memory about the disks.
#[derive(Debug)]
pub(crate) struct DiskHost {
    disks: Arc<Disks>,
    namespace_ids: Arc<NamespaceIds>,
    ended_admissions: Arc<EndedAdmissions>,
    key_locks: PoolLocks,
    has_complete_key_records: AtomicBool,
}

impl DiskHost {
    pub(crate) fn new(disks: Arc<Disks>) -> Self {
        Self {
            namespace_ids: NamespaceIds::new(disks.clone()),
            ended_admissions: EndedAdmissions::new(disks.clone()),
            key_locks: PoolLocks::default(),
            has_complete_key_records: AtomicBool::new(false),
            disks,
        }
    }

    pub(crate) fn allocate_namespace_id(&self, pool: &str, guid: u64) -> Result<u32, Failure> {
        self.namespace_ids.allocate(pool, guid)
    }

    /// Sets a property. An empty value lets the dataset inherit it.
    fn set(&self, subject: &str, property: &str, value: &str) -> Result<(), Failure> {
        let change = match value {
            "" => Change::Inherit(subject.into(), property.into()),
            _ => Change::set(subject, property, value),
        };
        self.disks.change(subject, change).map_err(zfs_failure)
    }
}
