//! Looks up and checks the content source of a new volume: a snapshot or another volume. A volume with a source is called a copy.

use std::time::Instant;

use zvolt_proto::csi;
use zvolt_proto::csi::volume_content_source::{SnapshotSource, Type, VolumeSource};

use super::wanted::WantedVolume;
use crate::controller::context::Controller;
use crate::controller::holders::{changing_pools, check_not_imported, check_ready};
use crate::controller::placement::replica::is_grouped;
use crate::controller::wait::within;
use crate::csi::check;
use crate::model::error::{Error, ErrorKind};
use crate::model::names::{self, is_handle};
use crate::model::object::Object;
use crate::model::parameters::{DEFAULT_BLOCK, block_bytes, vol_block_size};
use crate::model::quote;
use crate::model::snapshot::{self, SnapshotKind, SnapshotState};
use crate::model::volume::{FsType, NfsRootUser, Volume, VolumeMode, VolumeSpec, VolumeType};
use crate::store::{Objects, Store};

/// How many copies of copies are searched for a move. Names can be used again, so sources can form a circle.
const ANCESTORS_MAX: usize = 16;

/// The source that a request names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// By snapshot ID.
    Snapshot(String),
    /// By volume ID.
    Volume(String),
}

impl Source {
    pub fn parse(given: Option<&csi::VolumeContentSource>) -> Result<Option<Self>, Error> {
        let Some(given) = given else {
            return Ok(None);
        };
        let source = match &given.r#type {
            Some(Type::Snapshot(SnapshotSource { snapshot_id })) => {
                check::string("volume_content_source.snapshot_id", snapshot_id)?;
                Self::Snapshot(snapshot_id.clone())
            }
            Some(Type::Volume(VolumeSource { volume_id })) => {
                check::string("volume_content_source.volume_id", volume_id)?;
                Self::Volume(volume_id.clone())
            }
            None => {
                return Err(Error::invalid(
                    "volume_content_source is empty: name a snapshot or a volume",
                ));
            }
        };
        Ok(Some(source))
    }

    /// The source that is recorded for a volume.
    pub fn of(spec: &VolumeSpec) -> Option<Self> {
        let snapshot = spec.source_snapshot_id.clone().map(Self::Snapshot);
        snapshot.or(spec.source_volume_id.clone().map(Self::Volume))
    }

    pub fn into_csi(self) -> csi::VolumeContentSource {
        let source = match self {
            Self::Snapshot(snapshot_id) => Type::Snapshot(SnapshotSource { snapshot_id }),
            Self::Volume(volume_id) => Type::Volume(VolumeSource { volume_id }),
        };
        csi::VolumeContentSource {
            r#type: Some(source),
        }
    }

    /// The source by kind and ID, for messages.
    pub fn describe(&self) -> String {
        match self {
            Self::Snapshot(id) => format!("snapshot {}", quote(id)),
            Self::Volume(id) => format!("volume {}", quote(id)),
        }
    }

    fn not_found(&self) -> Error {
        Error::not_found(format!(
            "volume_content_source: {} does not exist",
            self.describe()
        ))
    }
}

/// What a copy inherits from its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceInfo {
    pub owner_node: String,
    /// The source's pool, or the dataset that it is below.
    pub base: String,
    /// Whether the source may have left the pools of its class. A copy with that class then follows it.
    may_have_moved: bool,
    /// The block size from the source's spec; empty if none is recorded.
    vol_block_size: String,
    volume_type: VolumeType,
    volume_mode: VolumeMode,
    pub fs_type: FsType,
    /// In bytes.
    pub size: u64,
    pub encryption_key_ref: Option<String>,
    pub nfs_root_user: NfsRootUser,
}

impl SourceInfo {
    /// Checks that the source can be copied into the wanted volume, and returns the copy's volblocksize in bytes.
    pub fn check_copy(&self, wanted: &WantedVolume, source: &Source) -> Result<u64, Error> {
        let source = source.describe();
        let refuse = |why: String| Err(Error::invalid(format!("volume_content_source: {why}")));
        if !self.may_have_moved && !wanted.pools.contains(&self.base) {
            return refuse(format!(
                "{source} is in pool {}, and a copy stays there: parameter pool is {}",
                self.base,
                wanted.pools.join(",")
            ));
        }
        if wanted.volume_type != self.volume_type {
            return refuse(format!(
                "{source} is of the other type (block, filesystem), which a copy inherits"
            ));
        }
        if wanted.encryption.is_some() && self.encryption_key_ref.is_none() {
            return refuse(format!(
                "{source} is not encrypted, and a copy shares its data: leave out parameter encryption, or copy the files into a \
                 new volume"
            ));
        }
        if wanted.volume_type == VolumeType::Filesystem {
            return Ok(wanted.block.unwrap_or(DEFAULT_BLOCK));
        }
        if wanted.volume_mode == VolumeMode::Filesystem {
            if self.volume_mode == VolumeMode::Block {
                return refuse(format!(
                    "{source} is a raw device of unknown content, and a copy is not formatted: ask for a raw device"
                ));
            }
            if let Some(asked) = wanted.fs_type.filter(|asked| *asked != self.fs_type) {
                return refuse(format!(
                    "{source} has {}, and a copy inherits it: fsType is {}",
                    self.fs_type.as_str(),
                    asked.as_str()
                ));
            }
        }
        let recorded = Some(self.vol_block_size.as_str()).filter(|text| !text.is_empty());
        let Some(block) = recorded.and_then(block_bytes) else {
            return Err(Error::failed_precondition(format!(
                "volume_content_source: no volBlockSize is recorded for {source}, and a copy inherits it: record it \
                 there first"
            )));
        };
        match wanted.block.filter(|asked| *asked != block) {
            Some(asked) => refuse(format!(
                "{source} has volBlockSize {}, and a copy inherits it: volBlockSize {} is not possible",
                self.vol_block_size,
                vol_block_size(asked)
            )),
            None => Ok(block),
        }
    }
}

fn is_displaced(spec: &VolumeSpec) -> bool {
    spec.arrival.is_some() || is_grouped(&spec.tuning)
}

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
        {
            let arrival = volume.spec.arrival.as_ref();
            if volume.is_changing_pools() || arrival.is_some_and(|a| !a.has_snapshots) {
                return Err(changing_pools(volume));
            }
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
