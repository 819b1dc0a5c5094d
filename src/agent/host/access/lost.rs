//! Writes a pool's record again from memory when somebody has destroyed or rolled back its dataset. Otherwise the target would refuse the
//! pool's nodes after the next start of the agent (rule 17).

use super::{Access, dataset_of};
use crate::agent::host::access::record::AccessRecord;
use crate::agent::host::failure::Failure;
use crate::model::names;
use crate::ops::Locked as _;

impl Access {
    /// Notes that a dataset has lost its content. ZFS reports a rename only for the topmost dataset.
    pub(crate) fn note_content_lost(&self, dataset: &str) {
        let state = &mut *self.state.locked();
        for pool in state.pools.values_mut() {
            if pool.record.is_some() && names::is_within(&dataset_of(&pool.name), dataset) {
                pool.is_lost = true;
                // The next report of the pools starts the update. If we started it now, `zfs destroy -r` could never remove the parent.
                state.version += 1;
            }
        }
    }

    pub(super) fn rewrite_if_lost(&self, name: &str, guid: u64) -> Result<(), Failure> {
        let lost = self.with_pool(guid, |pool| {
            let is_lost = std::mem::take(&mut pool.is_lost);
            pool.record.clone().filter(|_| is_lost)
        });
        let Some(record) = lost.filter(|record| **record != AccessRecord::default()) else {
            return Ok(());
        };
        tracing::warn!(
            pool = name,
            "the keys of nodes were destroyed or rolled back: they are written again"
        );
        self.kernel
            .write_record(name, &record)
            .inspect_err(|_| self.with_pool(guid, |pool| pool.is_lost = true))
    }
}
