//! The parameters of a StorageClass.

mod table;

use std::collections::HashMap;

use self::table::*;
pub use self::table::{Given, Known, TABLE, help};
use super::authentication;
use super::encryption::{Encryption, retention_seconds};
use super::values::{
    Suffixes, one_of, parse_block_size, parse_compression, parse_label, parse_mode, parse_networks,
    parse_number, parse_object_name, parse_pools, parse_variant,
};
use super::volume::{
    AttachMode, Claim, DeletionPolicy, FsType, Provisioning, RootDirectory, Tuning, VolumeType,
};
use super::{mkfs, quote};

/// Maximum length of all keys and values together, in bytes: the limit of CSI for a map.
pub const MAP_MAX: usize = 4 << 10;
/// Default `volblocksize`: 16 KiB.
pub const DEFAULT_BLOCK: u64 = 16 << 10;

/// The validated parameters of a StorageClass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parameters {
    /// The pools to choose from, in the given order; at least one.
    pub pools: Vec<String>,
    /// Zvol or dataset.
    pub volume_type: VolumeType,
    /// The settings that apply only to a filesystem volume.
    pub sharing: Sharing,
    /// How nodes connect to the volume.
    pub attach: AttachMode,
    /// How nodes authenticate; `None` if they need not.
    pub authentication: Option<authentication::Method>,
    /// The filesystem, if it is set.
    pub fs_type: Option<FsType>,
    /// `volblocksize` in bytes, if it is set.
    pub block: Option<u64>,
    /// Arguments for mkfs, one word each. [`mkfs::parse`] interprets them for a filesystem.
    pub mkfs_options: Vec<String>,
    /// The properties that can be changed later, with defaults for those that are not set.
    pub tuning: Tuning,
    /// The properties in `tuning` that are set explicitly.
    pub explicit: Changes,
    /// What DeleteVolume does with the dataset.
    pub deletion_policy: DeletionPolicy,
    /// Where the key comes from; `None` for a volume that is not encrypted.
    pub encryption: Option<Encryption>,
    /// The PersistentVolumeClaim for which the volume is created.
    pub claim: Option<Claim>,
}

/// How a filesystem volume is exported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sharing {
    /// The networks from which the volume can be mounted.
    pub networks: Vec<String>,
    /// Whether the export is read-only.
    pub is_read_only: bool,
    /// Owner and mode of its root directory.
    pub root_directory: RootDirectory,
}

impl Sharing {
    fn parse(given: &Values<'_>, volume_type: VolumeType) -> Result<Self, BadParameter> {
        let filesystem_keys = [NETWORKS, ACCESS, UID, GID, MODE];
        if volume_type == VolumeType::Block {
            return match filesystem_keys
                .into_iter()
                .find(|key| given.0.contains_key(*key))
            {
                Some(key) => Err(invalid(key, "is only for volumes of type filesystem")),
                None => Ok(Self::default()),
            };
        }
        let number = |text: &str| {
            let number = parse_number(text, Suffixes::None)?;
            u32::try_from(number).ok().filter(|id| *id != u32::MAX)
        };
        let default = RootDirectory::default();
        Ok(Self {
            networks: given.parse(NETWORKS, parse_networks)?.ok_or_else(|| {
                invalid(
                    NETWORKS,
                    "is missing: set it to the networks of the nodes, such as 10.0.0.0/24",
                )
            })?,
            is_read_only: given
                .parse(ACCESS, one_of(&["rw", "ro"]))?
                .is_some_and(|mode| mode == "ro"),
            root_directory: RootDirectory {
                uid: given.parse(UID, number)?.unwrap_or(default.uid),
                gid: given.parse(GID, number)?.unwrap_or(default.gid),
                mode: given.parse(MODE, parse_mode)?.unwrap_or(default.mode),
            },
        })
    }
}

/// Changes to the properties of a volume. Properties that are not given keep their value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    compression: Option<String>,
    sync: Option<String>,
    logbias: Option<String>,
    primarycache: Option<String>,
    provisioning: Option<Provisioning>,
    key_rotation: Option<String>,
    key_retention: Option<String>,
}

impl Changes {
    /// Parses `mutable_parameters`.
    pub fn parse(map: &HashMap<String, String>) -> Result<Self, BadParameter> {
        check_map(map, |known| known.given != Given::AtCreation)?;
        let values = Values(map);
        Ok(Self {
            provisioning: values.parse(REFRESERVATION, |text| match text {
                "auto" => Some(Provisioning::Thick),
                "none" => Some(Provisioning::Thin),
                _ => None,
            })?,
            key_rotation: values.parse(KEY_ROTATION, parse_label)?,
            ..Self::parse_any_time(&values)?
        })
    }

    /// Parses the parameters that may be set at any time.
    fn parse_any_time(values: &Values<'_>) -> Result<Self, BadParameter> {
        Ok(Self {
            compression: values.parse(COMPRESSION, parse_compression)?,
            sync: values.parse(SYNC, one_of(&["standard", "always", "disabled"]))?,
            logbias: values.parse(LOGBIAS, one_of(&["latency", "throughput"]))?,
            primarycache: values.parse(PRIMARYCACHE, one_of(&["all", "metadata", "none"]))?,
            provisioning: None,
            key_rotation: None,
            key_retention: values.parse(KEY_RETENTION, |text| {
                retention_seconds(text).map(|_| text.to_owned())
            })?,
        })
    }

    /// Whether there is nothing to change.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether a volume with the properties `tuning` already has all these values.
    pub fn is_satisfied_by(&self, tuning: &Tuning) -> bool {
        self.clone().apply(tuning) == *tuning
    }

    /// Returns the properties `tuning` with these changes.
    #[must_use]
    pub fn apply(self, tuning: &Tuning) -> Tuning {
        let old = tuning.clone();
        Tuning {
            compression: self.compression.unwrap_or(old.compression),
            sync: self.sync.unwrap_or(old.sync),
            logbias: self.logbias.unwrap_or(old.logbias),
            primarycache: self.primarycache.unwrap_or(old.primarycache),
            provisioning: self.provisioning.unwrap_or(old.provisioning),
            key_rotation: self.key_rotation.unwrap_or(old.key_rotation),
            key_retention: self.key_retention.unwrap_or(old.key_retention),
        }
    }
}

/// A parameter that is invalid or not supported.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("parameter {key}: {problem}")]
pub struct BadParameter {
    /// The key, safe to print.
    pub key: String,
    /// What is wrong, and what is allowed.
    pub problem: String,
}

/// Checks the length of all keys and values together.
pub(super) fn check_length(map: &HashMap<String, String>) -> Result<(), BadParameter> {
    let bytes: usize = map.iter().map(|(key, value)| key.len() + value.len()).sum();
    match bytes > MAP_MAX {
        true => Err(invalid(
            "map",
            format!("all keys and values together are longer than {MAP_MAX} bytes"),
        )),
        false => Ok(()),
    }
}

/// Checks the total length, and that all keys are in the [`TABLE`] and accepted by `fits`.
fn check_map(
    map: &HashMap<String, String>,
    fits: impl Fn(&Known) -> bool,
) -> Result<(), BadParameter> {
    check_length(map)?;
    let known: Vec<_> = TABLE
        .iter()
        .filter(|known| fits(known))
        .map(|known| known.key)
        .collect();
    let unknown = map.keys().filter(|key| !known.contains(&key.as_str()));
    let Some(key) = unknown.min() else {
        return Ok(());
    };
    let problem = match TABLE.iter().find(|known| known.key == *key) {
        Some(known) if known.given == Given::AtCreation => "cannot be changed",
        Some(_) => "can only be changed later, in mutable_parameters",
        None => "is not known",
    };
    Err(BadParameter {
        key: quote(key),
        problem: format!(
            "{problem}: the parameters allowed here are {}",
            known.join(", ")
        ),
    })
}

/// Checks `mkfsOptions` for a filesystem.
pub fn check_mkfs_options(fs_type: FsType, words: &[String]) -> Result<(), BadParameter> {
    let parsed = mkfs::parse(fs_type, words);
    parsed.map(drop).map_err(|why| invalid(MKFS_OPTIONS, why))
}

impl Parameters {
    /// Parses the parameters of a CreateVolume request. A key that is not in the [`TABLE`] is an error that names it.
    pub fn parse(map: &HashMap<String, String>) -> Result<Self, BadParameter> {
        check_map(map, |known| known.given != Given::Later)?;
        let given = Values(map);
        let pools = given
            .parse(POOL, parse_pools)?
            .ok_or_else(|| invalid(POOL, "is missing: set it to the ZFS pool for the volume"))?;
        let volume_type = given.parse(TYPE, parse_variant)?.unwrap_or_default();
        given.parse(TRANSPORT, |text| (text == "nvme-tcp").then_some(()))?;
        given.parse(PV_NAME, parse_object_name)?;
        let claim = match (
            given.parse(CLAIM_NAMESPACE, parse_object_name)?,
            given.parse(CLAIM_NAME, parse_object_name)?,
        ) {
            (Some(namespace), Some(name)) => Some(Claim { namespace, name }),
            _ => None,
        };
        let explicit = Changes {
            provisioning: given.parse(PROVISIONING, parse_variant)?,
            ..Changes::parse_any_time(&given)?
        };
        let authentication = given.parse(AUTHENTICATION, authentication::Method::parse)?;
        let attach = given.parse(ATTACH, AttachMode::parse)?;
        let problem = match (authentication, volume_type) {
            (Some(authentication::Method::Tls) | None, VolumeType::Filesystem) => None,
            (Some(_), VolumeType::Filesystem) => {
                Some("can only be tls for volumes of type filesystem")
            }
            (Some(_), VolumeType::Block) if attach == Some(AttachMode::Pooled) => {
                Some("needs attach: per-volume, because each volume has keys of its own")
            }
            _ => None,
        };
        if let Some(problem) = problem {
            return Err(invalid(AUTHENTICATION, problem));
        }
        // Pooled is the default because it is faster: a node that is already connected starts a pod without connecting again
        // (bench/README.md).
        let default_attach = match authentication {
            None => AttachMode::Pooled,
            Some(_) => AttachMode::PerVolume,
        };
        Ok(Self {
            pools,
            volume_type,
            sharing: Sharing::parse(&given, volume_type)?,
            attach: attach.unwrap_or(default_attach),
            authentication,
            fs_type: match volume_type {
                VolumeType::Block => given.parse_aliased(FS_TYPE, K8S_FS_TYPE, FsType::parse)?,
                VolumeType::Filesystem => None,
            },
            block: given.parse_aliased(BLOCK_SIZE, BLOCK_SIZE_ALIAS, parse_block_size)?,
            mkfs_options: given.parse(MKFS_OPTIONS, mkfs::words)?.unwrap_or_default(),
            tuning: explicit.clone().apply(&Tuning::default()),
            explicit,
            deletion_policy: given
                .parse(RECLAIM_POLICY, parse_variant)?
                .unwrap_or_default(),
            encryption: given.parse(ENCRYPTION, Encryption::parse)?,
            claim,
        })
    }
}

/// Formats a block size for the Volume API, such as `16k`.
pub fn vol_block_size(block: u64) -> String {
    if block < 1024 {
        block.to_string()
    } else {
        format!("{}k", block >> 10)
    }
}

/// Parses a block size of the Volume API into bytes. An empty one means the default; `None` means that it is invalid.
pub fn block_bytes(text: &str) -> Option<u64> {
    match text {
        "" => Some(DEFAULT_BLOCK),
        text => parse_block_size(text),
    }
}

/// The values of a request, by key.
struct Values<'a>(&'a HashMap<String, String>);

impl Values<'_> {
    fn parse<T>(
        &self,
        key: &'static str,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, BadParameter> {
        let Some(text) = self.0.get(key) else {
            return Ok(None);
        };
        let values = TABLE
            .iter()
            .find(|known| known.key == key)
            .map_or("", |known| known.values);
        match read(text) {
            Some(value) => Ok(Some(value)),
            None => Err(invalid(key, format!("is {}: {values}", quote(text)))),
        }
    }

    /// Parses a parameter that has two names. Both may be set if their values are the same.
    fn parse_aliased<T: PartialEq>(
        &self,
        key: &'static str,
        alias: &'static str,
        read: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, BadParameter> {
        match (self.parse(key, &read)?, self.parse(alias, &read)?) {
            (Some(one), Some(other)) if one != other => Err(invalid(
                key,
                format!("differs from {alias}: set only one of them"),
            )),
            (one, other) => Ok(one.or(other)),
        }
    }
}

fn invalid(key: &str, problem: impl Into<String>) -> BadParameter {
    BadParameter {
        key: key.to_owned(),
        problem: problem.into(),
    }
}

#[cfg(test)]
mod tests;
