//! CreateSnapshot and CreateVolumeGroupSnapshot: write the snapshot into the store and wait until the agent has taken
//! it. Other calls for the volumes are not blocked meanwhile.

use std::time::Instant;

use super::plan::{WantedSnapshot, is_ready};
use crate::controller::context::{Controller, finish};
use crate::controller::holders::{check_not_imported, check_ready, volume_not_found};
use crate::controller::wait::{
    being_deleted, create_or_get, creation_failed, delete_failed, wait_until, within,
};
use crate::model::error::Error;
use crate::model::names::is_handle;
use crate::model::object::Object;
use crate::model::quote;
use crate::model::snapshot::{Snapshot, SnapshotState};
use crate::model::volume::Volume;
use crate::ops::Timeline;
use crate::store::{Objects, Store, time};

impl<S: Store> Controller<S> {
    /// Takes a snapshot, or returns the existing one.
    pub async fn create_snapshot(
        &self,
        wanted: WantedSnapshot,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        let volume = wanted.volumes.first().cloned().unwrap_or_default();
        self.take_snapshot("CreateSnapshot", &volume, &wanted, deadline)
            .await
    }

    /// Takes an atomic snapshot of several volumes, or returns the existing one.
    pub async fn create_group(
        &self,
        wanted: WantedSnapshot,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        self.take_snapshot(
            "CreateVolumeGroupSnapshot",
            &wanted.object,
            &wanted,
            deadline,
        )
        .await
    }

    async fn take_snapshot(
        &self,
        call: &'static str,
        subject: &str,
        wanted: &WantedSnapshot,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        let mut timeline = self.timeline(call, subject);
        let outcome = self.run_snapshot(&mut timeline, wanted, deadline).await;
        finish(timeline, outcome)
    }

    async fn run_snapshot(
        &self,
        timeline: &mut Timeline,
        wanted: &WantedSnapshot,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        let mut resolved = None;
        // Changed blocks may have been on when an earlier call made the object.
        if !wanted.has_unique_name() {
            let existing = within(deadline, self.store.snapshots().list()).await?;
            resolved = Some(wanted.among(&existing.objects, self.lists_changed_blocks));
        }
        let wanted = resolved.as_ref().unwrap_or(wanted);
        let watch = &mut self.store.snapshots().watch(Some(&wanted.object));
        let written = timeline
            .wait("snapshot.create", self.write_snapshot(wanted, deadline))
            .await?;
        let uid = written.metadata.uid.clone();
        let result = |snapshot: Option<&Snapshot>| match snapshot {
            Some(snapshot) if snapshot.metadata.uid == uid && !snapshot.is_deleting() => {
                match snapshot.status.state {
                    SnapshotState::Ready | SnapshotState::Error => Some(Ok(snapshot.clone())),
                    SnapshotState::Pending => None,
                    SnapshotState::Deleting => Some(Err(being_deleted::<Snapshot>(&wanted.object))),
                }
            }
            _ => Some(Err(being_deleted::<Snapshot>(&wanted.object))),
        };
        let ended = timeline
            .wait(
                "snapshot.await-ready",
                wait_until(watch, Some(written), deadline, "is not taken", result),
            )
            .await?;
        if is_ready(&ended) {
            return Ok(ended);
        }
        let refusal = creation_failed(&ended);
        // Delete a snapshot that has failed, so that a retry starts afresh. Keep one that was ready before.
        if ended.status.was_ready || ended.is_restored() {
            return Err(refusal);
        }
        let delete = delete_failed(self.store.snapshots(), watch, ended, deadline);
        let deleted = timeline.wait("snapshot.take-back", delete).await;
        Err(refusal.with_cleanup(deleted))
    }

    /// Writes the new snapshot, unless it exists.
    async fn write_snapshot(
        &self,
        wanted: &WantedSnapshot,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        let snapshots = self.store.snapshots();
        if let Some(existing) = within(deadline, snapshots.get(&wanted.object)).await? {
            return self
                .check_existing_snapshot(wanted, existing, deadline)
                .await;
        }
        let mut volumes = Vec::with_capacity(wanted.volumes.len());
        for id in &wanted.volumes {
            let volume = self.source_volume(id, deadline).await?;
            check_ready(&volume)?;
            check_not_imported(
                &volume,
                "zvolt takes no snapshots of",
                "take them with zfs snapshot",
            )?;
            volumes.push(volume);
        }
        let mut snapshot = wanted.to_object(&volumes)?;
        for volume in &volumes {
            if self.may_have_moved(volume, deadline).await? {
                snapshot.spec.has_moved = true;
                break;
            }
        }
        snapshot.metadata.annotations.requested_at = Some(time::now());
        let written = create_or_get(snapshots, snapshot, deadline).await?;
        wanted.check_matches(&written)?;
        Ok(written)
    }

    /// Returns the existing snapshot if it is the requested one.
    async fn check_existing_snapshot(
        &self,
        wanted: &WantedSnapshot,
        existing: Snapshot,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        if existing.is_deleting() {
            return Err(being_deleted::<Snapshot>(&wanted.object));
        }
        wanted.check_matches(&existing)?;
        for member in &existing.spec.members {
            // A snapshot outlives its volume, so compare UIDs: a newer volume may have reused the name.
            let volume = within(deadline, self.store.volumes().get(&member.volume_id)).await?;
            if volume.is_some_and(|volume| volume.metadata.uid != member.volume_uid) {
                return Err(Error::already_exists(format!(
                    "snapshot {} exists and is of an earlier volume {}: use another name",
                    wanted.object, member.volume_id
                )));
            }
        }
        Ok(existing)
    }

    async fn source_volume(&self, id: &str, deadline: Instant) -> Result<Volume, Error> {
        let volume = match is_handle(id) {
            true => within(deadline, self.store.volumes().get(id)).await?,
            false => None,
        };
        volume.ok_or_else(|| volume_not_found(&quote(id)))
    }
}
