//! Looks up and checks the content source of a new volume: a snapshot or another volume. A volume with a source is called a copy.

use std::time::Instant;

use super::plan::source::{Source, SourceInfo, is_displaced};
use crate::controller::context::Controller;
use crate::controller::holders::{changing_pools, check_not_imported, check_ready};
use crate::controller::wait::within;
use crate::model::error::{Error, ErrorKind};
use crate::model::names::{self, is_handle};
use crate::model::object::Object;
use crate::model::snapshot::{self, SnapshotKind, SnapshotState};
use crate::model::volume::{Volume, VolumeType};
use crate::store::{Objects, Store};

/// How many copies of copies are searched for a move. Names can be used again, so sources can form a circle.
const ANCESTORS_MAX: usize = 16;

impl<S: Store> Controller<S> {
    /// Looks up the source, which must exist and be ready. `pools` are those of the copy's class.
    pub async fn look_up_source(
        &self,
        source: &Source,
        pools: &[String],
        deadline: Instant,
    ) -> Result<SourceInfo, Error> {
        let mut info = match source {
            Source::Snapshot(id) => self.look_up_snapshot(source, id, deadline).await,
            Source::Volume(id) => self.look_up_volume(source, id, deadline).await,
        }?;
        if !pools.contains(&info.base) && self.shows_move(source.clone(), deadline).await? {
            // Nothing moves to a host that does not copy volumes.
            let mut hosts = self.storage_nodes(deadline).await?.into_iter();
            info.may_have_moved =
                hosts.any(|h| h.spec.node_name == info.owner_node && h.status.copies.is_some());
        }
        Ok(info)
    }

    /// Whether a volume may be outside of the pools of its class.
    pub async fn may_have_moved(&self, volume: &Volume, deadline: Instant) -> Result<bool, Error> {
        match Source::of(&volume.spec) {
            _ if is_displaced(&volume.spec) => Ok(true),
            Some(source) => self.shows_move(source, deadline).await,
            None => Ok(false),
        }
    }

    /// Whether the source, or something that it was copied from, has moved or may have followed its replica group.
    async fn shows_move(&self, mut source: Source, deadline: Instant) -> Result<bool, Error> {
        for _ in 0..ANCESTORS_MAX {
            let handle = match &source {
                Source::Volume(id) => id.as_str(),
                Source::Snapshot(id) => {
                    let Some((volume, object)) = snapshot::parse_id(id) else {
                        break;
                    };
                    let snapshot = within(deadline, self.store.snapshots().get(object)).await?;
                    // Its spec changes when it gets another pool or host.
                    if snapshot.is_some_and(|s| s.spec.has_moved || s.metadata.generation > 1) {
                        return Ok(true);
                    }
                    volume
                }
            };
            let volume = within(deadline, self.store.volumes().get(handle)).await?;
            let Some(volume) = volume else { break };
            if is_displaced(&volume.spec) {
                return Ok(true);
            }
            let Some(earlier) = Source::of(&volume.spec) else {
                break;
            };
            source = earlier;
        }
        Ok(false)
    }

    async fn look_up_snapshot(
        &self,
        source: &Source,
        id: &str,
        deadline: Instant,
    ) -> Result<SourceInfo, Error> {
        let (volume, object) = snapshot::parse_id(id).ok_or_else(|| source.not_found())?;
        let snapshot = within(deadline, self.store.snapshots().get(object)).await?;
        let snapshot = snapshot
            .filter(|snapshot| !snapshot.is_deleting())
            .ok_or_else(|| source.not_found())?;
        let (member, taken) = snapshot.member(volume).ok_or_else(|| source.not_found())?;
        let taken = match (snapshot.status.state, taken) {
            (SnapshotState::Ready, Some(taken)) => taken,
            (state, _) => {
                let (_, why) = snapshot
                    .why_not_ready()
                    .unwrap_or(("", "its agent is still taking it: try again"));
                let kind = match state {
                    SnapshotState::Error => ErrorKind::FailedPrecondition,
                    _ => ErrorKind::Unavailable,
                };
                return Err(Error::new(
                    kind,
                    format!(
                        "volume_content_source: {} is not ready: {why}",
                        source.describe()
                    ),
                ));
            }
        };
        let volume = within(deadline, self.store.volumes().get(volume)).await?;
        let volume = volume.filter(|volume| volume.metadata.uid == member.volume_uid);
        if let Some(volume) = &volume
            && snapshot.spec.kind == SnapshotKind::Single
            && (volume.is_changing_pools() || volume.awaits_snapshots())
        {
            return Err(changing_pools(volume));
        }
        Ok(SourceInfo {
            may_have_moved: false,
            owner_node: snapshot.spec.owner_node.clone(),
            base: names::base_of(&member.dataset_path).to_owned(),
            vol_block_size: member.vol_block_size.clone(),
            volume_type: match names::is_filesystem(&member.dataset_path) {
                true => VolumeType::Filesystem,
                false => VolumeType::Block,
            },
            volume_mode: member.volume_mode,
            fs_type: member.fs_type,
            size: taken.size,
            encryption_key_ref: member.encryption_key_ref.clone(),
            nfs_root_user: member.nfs_root_user,
        })
    }

    async fn look_up_volume(
        &self,
        source: &Source,
        id: &str,
        deadline: Instant,
    ) -> Result<SourceInfo, Error> {
        if !is_handle(id) {
            return Err(source.not_found());
        }
        let volume = within(deadline, self.store.volumes().get(id)).await?;
        let volume = volume
            .filter(|volume| !volume.is_deleting())
            .ok_or_else(|| source.not_found())?;
        check_ready(&volume)?;
        check_not_imported(&volume, "zvolt does not clone", "copy it into a new volume")?;
        let spec = &volume.spec;
        Ok(SourceInfo {
            owner_node: spec.owner_node.clone(),
            base: spec.base().to_owned(),
            may_have_moved: false,
            vol_block_size: spec.vol_block_size.clone(),
            volume_type: spec.volume_type,
            volume_mode: spec.volume_mode,
            fs_type: spec.fs_type,
            // Include a pending expansion. It may finish before the agent clones the volume, and the copy cannot be smaller than its
            // source.
            size: spec
                .capacity
                .max(volume.status.actual_capacity.unwrap_or(0)),
            encryption_key_ref: spec.encryption_key_ref.clone(),
            nfs_root_user: spec.nfs_root_user,
        })
    }
}
