//! Decides for which volumes nodes may skip flushes, and makes them flush again before a zvol gets a write cache (rule 14).

use super::plan::changes::wants_write_through;
use super::plan::observed::ObservedVolume;
use crate::agent::host::Host;
use crate::agent::host::dataset::Storage;
use crate::agent::host::failure::Failure;
use crate::agent::host::real::access::volume_io::Flushes;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::{Step, VolumeAct, VolumeStep};
use crate::agent::reconcile::{Reconciler, operation};
use crate::model::volume::Volume;
use crate::model::write_cache::CacheMode;
use crate::store::Store;

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Notes what the nodes of a volume have to be told about its reads and writes.
    pub(super) fn note_volume_io(&self, volume: &Volume) {
        let Some(access) = &self.access else {
            return;
        };
        // The agent of another host may be too old to ask the nodes before it changes `sync`.
        let involves_another_host = volume.spec.move_to.is_some()
            || self.site.pool_addresses.contains_key(&volume.spec.pool)
            || volume.namespaces().iter().any(|a| a.guest.is_some());
        let flushes = match wants_write_through(volume)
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
    /// If these steps give a write-through zvol a write cache, waits until all its nodes have confirmed that they flush.
    pub(super) fn restore_flushes_before(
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
            && steps.iter().any(allows_write_cache)
        {
            let nodes = access.end_skipping(volume, pool.guid)?;
            if !nodes.is_empty() {
                self.operation
                    .switch_to(operation::MODIFY, &reconciler.journal);
                let restore = || access.restore_flushes(&volume.metadata.name, &nodes);
                self.operation.timeline.step("flushes.restore", restore)?;
            }
        }
        Ok(())
    }
}

fn allows_write_cache(step: &VolumeStep) -> bool {
    matches!(
        step,
        Step::Act(VolumeAct::Dataset(DatasetAct::Set { property, value, .. })) if property == "sync" && value != "always"
    )
}
