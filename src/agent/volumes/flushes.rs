//! Decides for which volumes nodes may skip flushes, and makes them flush again before a zvol gets a write cache (rule 14).

use super::plan::changes::wants_write_through;
use super::plan::observed::ObservedVolume;
use super::plan::write_cache::begins_cache;
use crate::agent::host::Host;
use crate::agent::host::access::volume_io::Flushes;
use crate::agent::host::dataset::Storage;
use crate::agent::host::failure::Failure;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::VolumeStep;
use crate::agent::reconcile::{Reconciler, operation};
use crate::model::volume::{Volume, VolumeMode};
use crate::model::write_cache::CacheMode;
use crate::store::Store;

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Makes the next reconcile compare the zvol's `sync` with the spec.
    pub(crate) fn note_sync_relaxed(&self, volume: &Volume) {
        if wants_write_through(volume) {
            self.unchecked.request_check(&volume.metadata.name);
        }
    }

    /// Notes what the nodes of a volume have to be told about its reads and writes.
    pub(super) fn note_volume_io(&self, volume: &Volume) {
        let Some(access) = &self.access else {
            return;
        };
        // The agent of another host may be too old to ask the nodes before it changes `sync`.
        let involves_another_host = volume.relocation().moves_to().is_some()
            || self.site.pool_addresses.contains_key(&volume.spec.pool)
            || volume.namespaces().iter().any(|a| a.guest.is_some());
        let flushes = match wants_write_through(volume)
            && !always_flushes(volume)
            && !volume.has_write_cache()
            && !involves_another_host
        {
            true => Flushes::MayBeSkipped,
            false => Flushes::Kept,
        };
        access.note_volume(volume, flushes);
    }
}

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Returns the steps that may run now. Those that give a write-through zvol a cache are left out until all its nodes have confirmed that
    /// they flush. If no others are left, it returns `None` and asks for a retry, or fails once the nodes have had enough time.
    pub(super) fn restore_flushes_before(
        &mut self,
        mut steps: Vec<VolumeStep>,
        volume: &Volume,
        seen: &ObservedVolume,
    ) -> Result<Option<Vec<VolumeStep>>, Failure> {
        let Err(failure) = self.ask_for_flushes(&steps, volume, seen) else {
            return Ok(Some(steps));
        };
        steps.retain(|step| !begins_cache(step));
        if !steps.is_empty() {
            return Ok(Some(steps));
        }
        let reconciler = self.reconciler;
        if let Some(access) = &reconciler.access
            && access.has_just_asked(&volume.metadata.name)
        {
            self.needs_retry = true;
            return Ok(None);
        }
        self.operation
            .switch_to(operation::MODIFY, &reconciler.journal);
        Err(failure)
    }

    /// Fails if these steps give the zvol a cache while a node may be skipping its flushes.
    fn ask_for_flushes(
        &mut self,
        steps: &[VolumeStep],
        volume: &Volume,
        seen: &ObservedVolume,
    ) -> Result<(), Failure> {
        let reconciler = self.reconciler;
        if let Some(access) = &reconciler.access
            && let Some(Storage {
                pool: Some(pool),
                dataset: Some(dataset),
            }) = &seen.storage
            && dataset.cache == CacheMode::WriteThrough
            && !always_flushes(volume)
            && steps.iter().any(begins_cache)
        {
            let nodes = access.end_skipping(volume, pool.guid)?;
            if !nodes.is_empty() {
                let restore = || access.restore_flushes(&volume.metadata.name, &nodes);
                self.operation.timeline.step("flushes.restore", restore)?;
            }
        }
        Ok(())
    }
}

/// Raw volumes never skip flushes. Some of their users, such as LIO and md, look only once whether a disk has a write cache.
fn always_flushes(volume: &Volume) -> bool {
    volume.spec.volume_mode == VolumeMode::Block
}
