//! Answers the rollback of a volume that is in use (rule 14). `zfs rollback` does not refuse that.
//!
//! A running agent gets an event, and then raises the counter of the pool's progress. So a rollback after the last rise is one that no agent
//! has answered.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;

use super::Reconciler;
use super::progress::check_readable;
use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::model::volume::{Admission, Volume};
use crate::model::{event, names};
use crate::ops::Locked as _;
use crate::store::{Objects as _, Store, time};

/// The admissions in the last status that was sent for each volume.
///
/// A node can mount as soon as the store has its admission. The event loop learns of it only when the reconcile ends, and even later if
/// the store's reply is lost.
#[derive(Debug, Default)]
pub(crate) struct SentAdmissions(Mutex<HashMap<String, Vec<Admission>>>);

impl SentAdmissions {
    pub(crate) fn note(&self, volume: &Volume) {
        let name = volume.metadata.name.clone();
        self.0.locked().insert(name, volume.admissions());
    }

    pub(crate) fn forget(&self, name: &str) {
        self.0.locked().remove(name);
    }

    /// The admissions of this state of a volume, and those that the store may have got since.
    fn join(&self, volume: &Volume) -> Vec<Admission> {
        let mut admissions = volume.admissions();
        let all = self.0.locked();
        for sent in all.get(&volume.metadata.name).into_iter().flatten() {
            if !admissions.contains(sent) {
                admissions.push(sent.clone());
            }
        }
        admissions
    }
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Notes that the volume's dataset was just rolled back. This does not wait for the store.
    pub(crate) fn note_rolled_back(&self, volume: &Volume) {
        let admissions = self.sent_admissions.join(volume);
        self.record_stale_mounts(volume, &admissions, &cause(volume));
        self.warn_local_pods(volume);
    }

    /// Declares the mounts of these datasets stale, which were rolled back without an answer. Returns whether any of them is a volume.
    pub(super) fn declare_rolled_back(
        &self,
        pool: &str,
        guid: u64,
        datasets: &BTreeSet<String>,
    ) -> Result<bool, Failure> {
        if datasets.is_empty() {
            return Ok(false);
        }
        let listed = self.runtime.block_on(self.store.volumes().list());
        let listed = listed.map_err(Failure::kernel)?;
        let mut volumes = listed.objects;
        volumes.retain(|volume| datasets.contains(&volume.dataset()));
        let mut has_declared = false;
        for volume in volumes {
            if volume.is_in_pool(&self.site.node, (pool, guid)) {
                self.warn_local_pods(&volume);
                self.declare_stale_mounts(volume.clone(), &cause(&volume))?;
                has_declared = true;
            } else if self.has_come_without_guid(&volume, pool, guid)? {
                self.declare_in_dataset(&volume, &cause(&volume))?;
                has_declared = true;
            }
        }
        // Replicas and backups have the name of their volume, but no mounts.
        let was_rolled_back = |handle: &&String| {
            datasets.iter().any(|dataset| {
                names::is_dataset_of(dataset, pool, handle)
                    || names::import_handle(dataset).as_ref() == Some(handle)
            })
        };
        check_readable(pool, listed.unreadable.iter().find(was_rolled_back))?;
        Ok(has_declared)
    }

    fn warn_local_pods(&self, volume: &Volume) {
        if volume
            .local_consumer()
            .is_some_and(|local| volume.is_published(&local))
        {
            let message = format!(
                "{}, and pods on the storage host cannot be cut off: stop them at once, and then repeat the rollback",
                cause(volume)
            );
            let mut warned = volume.clone();
            warned
                .status
                .set_writes_lost(&message, volume.metadata.generation, &time::now());
            for event in event::of_volume(volume, &warned) {
                self.store.publish_event(event);
            }
        }
    }
}

fn cause(volume: &Volume) -> String {
    format!("{} was rolled back while it was in use", volume.dataset())
}
