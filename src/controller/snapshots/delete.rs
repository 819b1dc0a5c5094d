//! DeleteSnapshot, DeleteVolumeGroupSnapshot and GetVolumeGroupSnapshot. A snapshot with clones can be deleted: the agent keeps its data
//! until the clones are gone.

use std::time::Instant;

use super::plan::check_members;
use crate::controller::context::{Controller, finish};
use crate::controller::deletions;
use crate::controller::wait::{delete_and_wait, within};
use crate::model::error::Error;
use crate::model::names::is_handle;
use crate::model::quote;
use crate::model::snapshot::{Snapshot, SnapshotKind};
use crate::ops::Timeline;
use crate::store::{Objects, Store};

impl<S: Store> Controller<S> {
    /// Deletes the snapshot of `volume` in `object` and waits until it is gone. Succeeds if it does not exist.
    pub async fn delete_snapshot(
        &self,
        (volume, object): (&str, &str),
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut timeline = self.timeline("DeleteSnapshot", volume);
        let is_wanted = |snapshot: &Snapshot| {
            if snapshot.member(volume).is_none() {
                return Ok(false);
            }
            match snapshot.spec.kind {
                SnapshotKind::Single => Ok(true),
                SnapshotKind::Group => Err(Error::invalid(format!(
                    "snapshot {} belongs to a group: call DeleteVolumeGroupSnapshot for {object}",
                    snapshot.member_id(volume)
                ))),
            }
        };
        let outcome = self
            .run_snapshot_delete(&mut timeline, object, is_wanted, deadline)
            .await;
        finish(timeline, outcome)
    }

    /// Deletes the group and waits until it is gone. Succeeds if it does not exist.
    pub async fn delete_group(
        &self,
        object: &str,
        snapshot_ids: &[String],
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut timeline = self.timeline("DeleteVolumeGroupSnapshot", object);
        let is_wanted = |snapshot: &Snapshot| match snapshot.spec.kind {
            SnapshotKind::Single => Ok(false),
            SnapshotKind::Group => check_members(snapshot, snapshot_ids).map(|()| true),
        };
        let outcome = self
            .run_snapshot_delete(&mut timeline, object, is_wanted, deadline)
            .await;
        finish(timeline, outcome)
    }

    pub async fn get_group(
        &self,
        id: &str,
        snapshot_ids: &[String],
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        let found = match is_handle(id) {
            true => within(deadline, self.store.snapshots().get(id)).await?,
            false => None,
        };
        let group = found
            .filter(|snapshot| snapshot.spec.kind == SnapshotKind::Group)
            .ok_or_else(|| {
                Error::not_found(format!("group snapshot {} does not exist", quote(id)))
            })?;
        check_members(&group, snapshot_ids)?;
        Ok(group)
    }

    /// Deletes the object if `is_wanted` says that it is the snapshot, or the group, that the caller means.
    async fn run_snapshot_delete(
        &self,
        timeline: &mut Timeline,
        object: &str,
        is_wanted: impl Fn(&Snapshot) -> Result<bool, Error>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let snapshots = self.store.snapshots();
        let (Some(snapshot), mut watch) = within(deadline, snapshots.get_and_watch(object)).await?
        else {
            return Ok(());
        };
        if !is_wanted(&snapshot)? {
            return Ok(());
        }
        within(
            deadline,
            deletions::record_snapshot(&*self.store, &snapshot),
        )
        .await?;
        let delete = delete_and_wait(snapshots, &mut watch, snapshot, |_| Ok(()), deadline);
        timeline.wait("snapshot.delete", delete).await
    }
}
