//! CreateSnapshot and CreateVolumeGroupSnapshot: write the snapshot into the store and wait until the agent has taken
//! it. Other calls for the volumes are not blocked meanwhile.

use std::time::Instant;

use zvolt_proto::csi;

use super::super::holders::{check_not_imported, check_ready, volume_not_found};
use super::super::wait::{
    being_deleted, create_or_get, creation_failed, delete_failed, wait_until, within,
};
use super::{group_to_csi, is_ready, members_to_csi};
use crate::controller::context::{Controller, finish};
use crate::csi::check;
use crate::model::error::Error;
use crate::model::names::{self, is_handle};
use crate::model::object::{Metadata, Object};
use crate::model::quote;
use crate::model::snapshot::{
    FINALIZER, MemberSpec, Snapshot, SnapshotKind, SnapshotSpec, SnapshotState, SnapshotStatus,
    check_parameters,
};
use crate::model::volume::Volume;
use crate::ops::Timeline;
use crate::store::{Objects, Store};

/// A checked CreateSnapshot or CreateVolumeGroupSnapshot request.
#[derive(Debug, Clone)]
pub struct WantedSnapshot {
    name: String,
    /// The name of the object in the store.
    pub object: String,
    kind: SnapshotKind,
    /// Volume IDs, sorted and without duplicates.
    volumes: Vec<String>,
}

impl WantedSnapshot {
    pub fn single(request: &csi::CreateSnapshotRequest) -> Result<Self, Error> {
        check::string("name", &request.name)?;
        // A foreign ID is looked up like any other, and not found.
        check::id("source_volume_id", &request.source_volume_id)?;
        check_parameters(&request.parameters)?;
        let asked = request.accessibility_requirements.as_ref();
        if asked.is_some_and(|asked| !asked.requisite.is_empty() || !asked.preferred.is_empty()) {
            return Err(Error::invalid(
                "accessibility_requirements are not supported: a snapshot stays with its volume, leave them out",
            ));
        }
        Ok(Self {
            object: names::handle_of(&request.name),
            name: request.name.clone(),
            kind: SnapshotKind::Single,
            volumes: vec![request.source_volume_id.clone()],
        })
    }

    pub fn group(request: &csi::CreateVolumeGroupSnapshotRequest) -> Result<Self, Error> {
        check::string("name", &request.name)?;
        if request.source_volume_ids.is_empty() {
            return Err(Error::invalid(
                "source_volume_ids is missing: name the volumes of the group",
            ));
        }
        let mut volumes = request.source_volume_ids.clone();
        for id in &volumes {
            check::id("source_volume_ids", id)?;
        }
        volumes.sort();
        if let Some(twice) = volumes.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(Error::invalid(format!(
                "source_volume_ids has {} twice: name each volume once",
                quote(&twice[0])
            )));
        }
        check_parameters(&request.parameters)?;
        Ok(Self {
            // The prefix avoids a collision with the object of a single snapshot that has the same name.
            object: names::handle_of(&format!("group/{}", request.name)),
            name: request.name.clone(),
            kind: SnapshotKind::Group,
            volumes,
        })
    }

    /// Checks that the existing snapshot with this name has the requested kind and source volumes.
    fn check_matches(&self, existing: &Snapshot) -> Result<(), Error> {
        let spec = &existing.spec;
        let members: Vec<_> = spec.members.iter().map(|m| m.volume_id.as_str()).collect();
        let difference = if spec.kind != self.kind || spec.snap_name != self.name {
            format!(
                "its kind is {:?} and its name {}",
                spec.kind,
                quote(&spec.snap_name)
            )
        } else if members != self.volumes {
            format!(
                "it is of volume {}, not of {}",
                members.join(", "),
                quote(&self.volumes.join(", "))
            )
        } else {
            return Ok(());
        };
        Err(Error::already_exists(format!(
            "snapshot {} exists and differs from the request: {difference}; use another name",
            existing.metadata.name
        )))
    }

    /// The new snapshot, as it is written into the store. All volumes must be ready, on one host and in one pool.
    fn to_object(&self, volumes: &[Volume]) -> Result<Snapshot, Error> {
        let members = volumes
            .iter()
            .map(member_source)
            .collect::<Result<_, _>>()?;
        let first = volumes.first().ok_or_else(|| incomplete(&self.object))?;
        let pool_guid = first.status.pool_guid.clone();
        let pool_guid = pool_guid.ok_or_else(|| incomplete(&self.object))?;
        if let Some(other) = volumes.iter().find(|v| location(v) != location(first)) {
            return Err(Error::failed_precondition(format!(
                "the volumes of a group must be in one pool of one host: {}, and {}",
                describe_location(first),
                describe_location(other)
            )));
        }
        Ok(Snapshot {
            metadata: Metadata {
                name: self.object.clone(),
                finalizers: vec![FINALIZER.to_owned()],
                ..Metadata::default()
            },
            spec: SnapshotSpec {
                has_moved: false,
                snap_name: self.name.clone(),
                kind: self.kind,
                owner_node: first.spec.owner_node.clone(),
                pool: first.spec.pool.clone(),
                pool_guid,
                members,
            },
            status: SnapshotStatus::default(),
        })
    }
}

fn location(volume: &Volume) -> (&str, &str, Option<&str>) {
    let spec = &volume.spec;
    let guid = volume.status.pool_guid.as_deref();
    (&spec.owner_node, &spec.pool, guid)
}

fn describe_location(volume: &Volume) -> String {
    let (node, pool, _) = location(volume);
    format!(
        "volume {} is in pool {pool} on {node}",
        volume.metadata.name
    )
}

/// Copies the properties of the volume that a restore needs, since the volume may be deleted by then.
fn member_source(volume: &Volume) -> Result<MemberSpec, Error> {
    let (spec, status) = (&volume.spec, &volume.status);
    let has_its_filesystem =
        volume.filesystem_on_zvol().is_none() || status.filesystem_uuid.is_some();
    match &status.dataset_path {
        Some(path) if has_its_filesystem && status.pool_guid.is_some() => Ok(MemberSpec {
            volume_id: volume.metadata.name.clone(),
            volume_uid: volume.metadata.uid.clone(),
            dataset_path: path.clone(),
            volume_mode: spec.volume_mode,
            fs_type: spec.fs_type,
            filesystem_uuid: status.filesystem_uuid,
            vol_block_size: spec.vol_block_size.clone(),
            encryption_key_ref: spec.encryption_key_ref.clone(),
            nfs_root_user: spec.nfs_root_user,
        }),
        _ => Err(incomplete(&volume.metadata.name)),
    }
}

fn incomplete(name: &str) -> Error {
    Error::internal(format!(
        "the status of {name} lacks datasetPath, poolGUID or filesystemUUID: look at its agent's log"
    ))
}

impl<S: Store> Controller<S> {
    /// Takes a snapshot, or returns the existing one.
    pub async fn create_snapshot(
        &self,
        wanted: WantedSnapshot,
        deadline: Instant,
    ) -> Result<csi::CreateSnapshotResponse, Error> {
        let volume = wanted.volumes.first().cloned().unwrap_or_default();
        let snapshot = self
            .take_snapshot("CreateSnapshot", &volume, &wanted, deadline)
            .await?;
        Ok(csi::CreateSnapshotResponse {
            snapshot: members_to_csi(&snapshot)?.into_iter().next(),
        })
    }

    /// Takes an atomic snapshot of several volumes, or returns the existing one.
    pub async fn create_group(
        &self,
        wanted: WantedSnapshot,
        deadline: Instant,
    ) -> Result<csi::CreateVolumeGroupSnapshotResponse, Error> {
        let snapshot = self
            .take_snapshot(
                "CreateVolumeGroupSnapshot",
                &wanted.object,
                &wanted,
                deadline,
            )
            .await?;
        Ok(csi::CreateVolumeGroupSnapshotResponse {
            group_snapshot: Some(group_to_csi(&snapshot)?),
        })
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
