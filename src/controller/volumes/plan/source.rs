//! The content source of a new volume, and what a copy inherits from it.

use super::wanted::WantedVolume;
use crate::controller::placement::replica::is_grouped;
use crate::model::error::Error;
use crate::model::parameters::{DEFAULT_BLOCK, block_bytes, vol_block_size};
use crate::model::quote;
use crate::model::volume::{FsType, NfsRootUser, VolumeMode, VolumeSpec, VolumeType};

/// The source that a request names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// By snapshot ID.
    Snapshot(String),
    /// By volume ID.
    Volume(String),
}

impl Source {
    /// The source that is recorded for a volume.
    pub fn of(spec: &VolumeSpec) -> Option<Self> {
        let snapshot = spec.source_snapshot_id.clone().map(Self::Snapshot);
        snapshot.or(spec.source_volume_id.clone().map(Self::Volume))
    }

    /// The source by kind and ID, for messages.
    pub fn describe(&self) -> String {
        match self {
            Self::Snapshot(id) => format!("snapshot {}", quote(id)),
            Self::Volume(id) => format!("volume {}", quote(id)),
        }
    }

    pub fn not_found(&self) -> Error {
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
    pub may_have_moved: bool,
    /// The block size from the source's spec; empty if none is recorded.
    pub vol_block_size: String,
    pub volume_type: VolumeType,
    pub volume_mode: VolumeMode,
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

pub fn is_displaced(spec: &VolumeSpec) -> bool {
    spec.has_relocated() || is_grouped(&spec.tuning)
}
