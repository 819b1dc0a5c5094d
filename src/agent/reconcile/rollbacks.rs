//! Answers the rollback of a volume that is in use (rule 14). `zfs rollback` does not refuse that.
//!
//! A running agent gets an event, and then raises the counter of the pool's progress. So a rollback after the last rise is one that no agent
//! has answered.

use std::collections::{BTreeSet, HashMap};
use std::mem;
use std::sync::Mutex;

use super::Reconciler;
use super::progress::check_readable;
use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::model::volume::{Admission, Volume, VolumeMode};
use crate::model::{event, names};
use crate::ops::Locked as _;
use crate::store::{Objects as _, Store, time};

/// Who is admitted by the last status that was sent for each volume.
///
/// A node can mount as soon as the store has its admission. The event loop learns of it only when the reconcile ends, and even later if
/// the store's reply is lost.
#[derive(Debug, Default)]
pub(crate) struct SentAdmissions(Mutex<HashMap<String, Sent>>);

#[derive(Debug)]
struct Sent {
    admissions: Vec<Admission>,
    has_local_pods: bool,
    /// Whether a rollback has declared one of the admissions stale, although the store may never have got it.
    is_spoiled: bool,
}

impl SentAdmissions {
    pub(crate) fn note(&self, volume: &Volume) {
        let sent = Sent {
            admissions: volume.admissions(),
            has_local_pods: has_local_pods(volume),
            is_spoiled: false,
        };
        self.0.locked().insert(volume.metadata.name.clone(), sent);
    }

    pub(crate) fn admits_anybody(&self, name: &str) -> bool {
        let all = self.0.locked();
        all.get(name)
            .is_some_and(|sent| sent.has_local_pods || !sent.admissions.is_empty())
    }

    pub(crate) fn forget(&self, name: &str) {
        self.0.locked().remove(name);
    }
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Notes that the volume's dataset was just rolled back. This does not wait for the store, which may have a newer state.
    pub(crate) fn note_rolled_back(&self, volume: &Volume) {
        let mut admissions = volume.admissions();
        let mut is_used_here = has_local_pods(volume);
        if let Some(sent) = self
            .sent_admissions
            .0
            .locked()
            .get_mut(&volume.metadata.name)
        {
            for admission in &sent.admissions {
                if !admissions.contains(admission) {
                    admissions.push(admission.clone());
                    sent.is_spoiled = true;
                }
            }
            is_used_here |= sent.has_local_pods;
        }
        self.record_stale_mounts(volume, &admissions, &cause(volume));
        if is_used_here {
            // Only now is the mount known to be older than the rollback: pods mount here without the agent.
            if volume.spec.volume_mode == VolumeMode::Filesystem {
                self.host.end_local_mount(&volume.dataset());
            }
            self.warn_local_pods(volume);
        }
    }

    /// Drops the pending admissions that a rollback has spoiled. Otherwise they would be sent again, only to be ended at once.
    pub(crate) fn drop_spoiled_admissions(&self, volume: &Volume) {
        let mut all = self.sent_admissions.0.locked();
        let sent = all.get_mut(&volume.metadata.name);
        let is_spoiled = sent.is_some_and(|sent| mem::take(&mut sent.is_spoiled));
        drop(all);
        if is_spoiled {
            self.namespaces.drop_pending(volume);
            self.host.drop_pending_shares(volume);
        }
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
                if has_local_pods(&volume) {
                    self.warn_local_pods(&volume);
                }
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
        let message = format!(
            "{}, and pods on the storage host can have damaged it since: stop them at once, and then repeat the rollback",
            cause(volume)
        );
        let mut warned = volume.clone();
        // This copy can be from before its first reconcile, and the claim gets no Events of a volume that was never Ready.
        warned.status.was_ready = true;
        warned
            .status
            .set_writes_lost(&message, volume.metadata.generation, &time::now());
        for event in event::of_volume(volume, &warned) {
            self.store.publish_event(event);
        }
    }
}

fn has_local_pods(volume: &Volume) -> bool {
    volume
        .local_consumer()
        .is_some_and(|local| volume.is_published(&local))
}

fn cause(volume: &Volume) -> String {
    format!("{} was rolled back while it was in use", volume.dataset())
}
