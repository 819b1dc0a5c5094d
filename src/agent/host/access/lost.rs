//! Writes a pool's record again from memory when somebody has destroyed, renamed or rolled back its dataset. Otherwise the target would
//! refuse the pool's nodes after the next start of the agent (rule 17).

use super::{Access, PoolAccess, dataset_of};
use crate::agent::host::access::record::AccessRecord;
use crate::agent::host::failure::Failure;
use crate::model::names;
use crate::ops::Locked as _;

/// What the record in force was worth when its dataset was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    /// Nodes may be connected with it, so it replaces whatever is on disk now.
    Used,
    /// No volume had needed it. What is on disk now may have come with volumes, and stays.
    Unused,
    /// The pool has had no container since. Mounts outlive its rename, so the record waits for the next one while nodes are admitted.
    NoContainer,
}

impl PoolAccess {
    fn note_loss(&mut self) {
        // An export from before our start has not needed the keys, but its node does.
        let is_used = self.is_in_use || !self.attached.is_empty();
        self.loss.get_or_insert(match is_used {
            true => Loss::Used,
            false => Loss::Unused,
        });
    }

    pub(super) fn lose_container(&mut self) {
        self.loss = Some(Loss::NoContainer);
        self.is_applied = false;
        self.forget_unused_record();
    }

    pub(super) fn forget_unused_record(&mut self) {
        let is_unused = match self.loss {
            Some(Loss::Unused) => true,
            Some(Loss::NoContainer) => self.attached.is_empty(),
            Some(Loss::Used) | None => false,
        };
        if is_unused {
            self.loss = None;
            self.record = None;
            self.is_applied = false;
        }
    }
}

impl Access {
    /// Notes the pool of a volume to which nodes are admitted; `None` if there are none.
    pub(crate) fn note_attached(&self, handle: &str, guid: Option<u64>) {
        let pools = &mut self.state.locked().pools;
        for pool in pools.values_mut() {
            pool.attached.remove(handle);
        }
        if let Some(guid) = guid {
            let pool = pools.entry(guid).or_default();
            pool.attached.insert(handle.to_owned());
        }
    }

    /// Notes that a dataset has lost its content. ZFS reports a rename only for the topmost dataset.
    pub(crate) fn note_content_lost(&self, dataset: &str) {
        let state = &mut *self.state.locked();
        for pool in state.pools.values_mut() {
            if pool.record.is_some() && names::is_within(&dataset_of(&pool.name), dataset) {
                pool.note_loss();
                // The next report of the pools starts the update. If we started it now, `zfs destroy -r` could never remove the parent.
                state.version += 1;
            }
        }
    }

    pub(super) fn rewrite_if_lost(&self, name: &str, guid: u64) -> Result<(), Failure> {
        let lost = self.with_pool(guid, |pool| {
            pool.loss.take_if(|loss| *loss != Loss::Unused)?;
            pool.record.clone()
        });
        let Some(record) = lost.filter(|record| **record != AccessRecord::default()) else {
            return Ok(());
        };
        tracing::warn!(
            pool = name,
            "the keys of nodes were destroyed, renamed or rolled back: they are written again"
        );
        self.kernel
            .write_record(name, &record)
            .inspect_err(|_| self.with_pool(guid, PoolAccess::note_loss))
    }
}
