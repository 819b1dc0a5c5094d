//! The parameters of a StorageClass and of a VolumeAttributesClass.

mod deletion;
mod faults;
mod foreign;
mod keys;
mod limits;
mod reader;
mod replica;
mod table;

use std::collections::HashMap;

pub use self::faults::{BadParameter, BadParameters, printable};
pub use self::foreign::is_of_another_driver;
pub use self::keys::{Meaning, closest, is_secret_key, meaning};
use self::limits::LimitChanges;
use self::reader::Reader;
pub use self::replica::ReplicaChanges;
use self::table::*;
pub use self::table::{Given, Known, TABLE, help};
use super::authentication;
use super::encryption::{Encryption, retention_seconds};
use super::mkfs;
use super::network::OF_NODES;
use super::values::{
    any_case, one_of, parse_block_size, parse_compression, parse_id, parse_label, parse_mode,
    parse_networks, parse_object_name, parse_pools, parse_stored_block_size, parse_variant,
};
pub use super::values::{parse_bytes_per_second, parse_truth};
use super::volume::{
    AttachMode, Claim, DeletionPolicy, FsType, Provisioning, RootDirectory, Tuning, VolumeType,
};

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
    /// Whether the NFS server maps root to `nobody`; `None` if the parameter is not set, which means that it does.
    pub nfs_root_squash: Option<bool>,
    /// How nodes connect to the volume.
    pub attach: AttachMode,
    /// Whether the class names it.
    pub is_attach_explicit: bool,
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
    fn read(given: &mut Reader<'_>, volume_type: VolumeType) -> Self {
        if volume_type == VolumeType::Block {
            return Self::default();
        }
        let default = RootDirectory::default();
        Self {
            networks: given
                .parse(NETWORKS, parse_networks)
                .unwrap_or_else(|| OF_NODES.map(str::to_owned).into()),
            is_read_only: given
                .parse(ACCESS, one_of(&["rw", "ro"]))
                .is_some_and(|mode| mode == "ro"),
            root_directory: RootDirectory {
                uid: given.parse(UID, parse_id).unwrap_or(default.uid),
                gid: given.parse(GID, parse_id).unwrap_or(default.gid),
                mode: given.parse(MODE, parse_mode).unwrap_or(default.mode),
            },
        }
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
    limits: LimitChanges,
    trim_interval: Option<String>,
    /// The changes that concern the replica, and not the dataset.
    pub replica: ReplicaChanges,
}

impl Changes {
    /// Parses `mutable_parameters`. The error has all that is wrong.
    pub fn parse(map: &HashMap<String, String>) -> Result<Self, BadParameters> {
        let mut given = Reader::new(map, Given::Later);
        let reservation = any_case(|text| match text {
            "auto" => Some(Provisioning::Thick),
            "none" => Some(Provisioning::Thin),
            _ => None,
        });
        let changes = Self {
            provisioning: given.parse(REFRESERVATION, reservation),
            key_rotation: given.parse(KEY_ROTATION, parse_label),
            ..Self::read_any_time(&mut given)
        };
        given.finish().or_ok(changes)
    }

    /// Reads the parameters that may be set at any time.
    fn read_any_time(given: &mut Reader<'_>) -> Self {
        Self {
            compression: given.parse(COMPRESSION, parse_compression),
            sync: given.parse(SYNC, one_of(&["standard", "always", "disabled"])),
            logbias: given.parse(LOGBIAS, one_of(&["latency", "throughput"])),
            primarycache: given.parse(PRIMARYCACHE, one_of(&["all", "metadata", "none"])),
            provisioning: None,
            key_rotation: None,
            limits: LimitChanges::read(given),
            trim_interval: given.parse(TRIM_INTERVAL, parse_trim_interval),
            replica: ReplicaChanges::read(given),
            key_retention: given.parse(KEY_RETENTION, |text| {
                let text = text
                    .to_ascii_lowercase()
                    .replace(" h", "h")
                    .replace(" d", "d");
                retention_seconds(&text).map(|_| text)
            }),
        }
    }

    /// Refuses the changes that a volume of this type cannot have.
    pub fn check_type(&self, volume_type: VolumeType) -> Result<(), BadParameters> {
        self.limits.check_type(volume_type)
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
        let old = self.replica.apply(tuning.clone());
        Tuning {
            compression: self.compression.unwrap_or(old.compression),
            sync: self.sync.unwrap_or(old.sync),
            logbias: self.logbias.unwrap_or(old.logbias),
            primarycache: self.primarycache.unwrap_or(old.primarycache),
            provisioning: self.provisioning.unwrap_or(old.provisioning),
            key_rotation: self.key_rotation.unwrap_or(old.key_rotation),
            key_retention: self.key_retention.unwrap_or(old.key_retention),
            io_limits: self.limits.apply(old.io_limits),
            trim_interval: self.trim_interval.unwrap_or(old.trim_interval),
            ..old
        }
    }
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

/// Checks `mkfsOptions` for a filesystem.
pub fn check_mkfs_options(fs_type: FsType, words: &[String]) -> Result<(), BadParameter> {
    let parsed = mkfs::parse(fs_type, words);
    parsed.map(drop).map_err(|why| invalid(MKFS_OPTIONS, why))
}

impl Parameters {
    /// Parses the parameters of a request. The error has all that is wrong.
    pub fn parse(map: &HashMap<String, String>) -> Result<Self, BadParameters> {
        let (parameters, faults) = Self::read(map, VolumeType::default());
        faults.or_ok(parameters)
    }

    /// Reads the parameters as far as possible, for callers that have more to check before they answer. A parameter with a fault gets
    /// its default, so no volume may be made from the result unless the list of faults is empty.
    ///
    /// `default_type` applies if the parameters do not decide the type. Kubernetes removes `csi.storage.k8s.io/fstype` from them, so a
    /// `zfs` or `nfs` in that key reaches the driver only through the volume's capability.
    pub fn read(map: &HashMap<String, String>, default_type: VolumeType) -> (Self, BadParameters) {
        let mut given = Reader::new(map, Given::AtCreation);
        given.require(POOL, "is missing: set it to the ZFS pool for the volume");
        let pools = given.parse(POOL, parse_pools).unwrap_or_default();
        let (volume_type, fs_type) = read_type(&mut given, default_type);
        given.parse(TRANSPORT, one_of(&["nvme-tcp"]));
        given.parse(PV_NAME, parse_object_name);
        let namespace = given.parse(CLAIM_NAMESPACE, parse_object_name);
        let claim = namespace.zip(given.parse(CLAIM_NAME, parse_object_name));
        let explicit = Changes {
            provisioning: given.parse(PROVISIONING, any_case(parse_variant)),
            ..Changes::read_any_time(&mut given)
        };
        if let Err(fault) = explicit.replica.check(&Tuning::default()) {
            given.require(REPLICA_POOL, &fault.problem);
        }
        let (attach, authentication) = read_connection(&mut given, volume_type);
        let mut tuning = explicit.clone().apply(&Tuning::default());
        let parameters = Self {
            pools,
            volume_type,
            sharing: Sharing::read(&mut given, volume_type),
            nfs_root_squash: given.parse(ROOT_SQUASH, parse_truth),
            attach,
            is_attach_explicit: given.has(ATTACH),
            authentication,
            fs_type,
            block: given.parse(BLOCK_SIZE, parse_block_size),
            mkfs_options: given.parse(MKFS_OPTIONS, mkfs::words).unwrap_or_default(),

            explicit,
            deletion_policy: deletion::read(&mut given, &mut tuning),
            tuning,
            encryption: given.parse(ENCRYPTION, parse_encryption).flatten(),
            claim: claim.map(|(namespace, name)| Claim { namespace, name }),
        };
        (parameters, given.finish())
    }

    /// How nodes connect to a new volume with this tuning. A failover from a dead host ends the volume's connection. So by default, a
    /// volume with a replica shares it with no other.
    pub fn attach_with(&self, tuning: &Tuning) -> AttachMode {
        let has_replica = self.volume_type == VolumeType::Block && !tuning.replica_pool.is_empty();
        match has_replica && !self.is_attach_explicit {
            true => AttachMode::PerVolume,
            false => self.attach,
        }
    }
}

/// Reads the type of the volume and the filesystem on a zvol, and refuses the parameters that are for the other type.
fn read_type(given: &mut Reader<'_>, default_type: VolumeType) -> (VolumeType, Option<FsType>) {
    let explicit = given.parse(TYPE, any_case(parse_variant));
    let filesystem = any_case(|text| match text {
        "zfs" | "nfs" | "nfs4" => Some((VolumeType::Filesystem, None)),
        name => FsType::parse(name).map(|fs_type| (VolumeType::Block, Some(fs_type))),
    });
    let implied = match explicit {
        // Nothing is formatted, so the filesystem does not matter.
        Some(VolumeType::Filesystem) => None,
        _ => given.parse(FS_TYPE, filesystem),
    };
    let implied_type = implied.map(|(volume_type, _)| volume_type);
    if explicit == Some(VolumeType::Block) && implied_type == Some(VolumeType::Filesystem) {
        given.refuse(
            FS_TYPE,
            "asks for a dataset, but type is block: write type: filesystem, or choose ext4 or xfs",
        );
    }
    let volume_type = explicit.or(implied_type).unwrap_or(default_type);
    // If the type is misspelled, advice that depends on it could be wrong.
    if explicit.is_some() || !given.has(TYPE) {
        given.refuse_those_of_other_type(volume_type);
    }
    (volume_type, implied.and_then(|(_, fs_type)| fs_type))
}

/// Reads how nodes connect and authenticate.
fn read_connection(
    given: &mut Reader<'_>,
    volume_type: VolumeType,
) -> (AttachMode, Option<authentication::Method>) {
    let authentication = given.parse(AUTHENTICATION, any_case(authentication::Method::parse));
    let attach = given.parse(ATTACH, any_case(AttachMode::parse));
    let problem = match (authentication, volume_type) {
        (Some(authentication::Method::Tls) | None, VolumeType::Filesystem) => None,
        (Some(_), VolumeType::Filesystem) => Some("can only be tls for volumes of type filesystem"),
        (Some(_), VolumeType::Block) if attach == Some(AttachMode::Pooled) => {
            Some("needs attach: per-volume, because each volume has keys of its own")
        }
        _ => None,
    };
    if let Some(problem) = problem {
        given.refuse(AUTHENTICATION, problem);
    }
    // Pooled is the default because it is faster: a node that is already connected starts a pod without connecting again
    // (bench/README.md).
    let default_attach = match authentication {
        None => AttachMode::Pooled,
        Some(_) => AttachMode::PerVolume,
    };
    (attach.unwrap_or(default_attach), authentication)
}

/// Parses `encryption`; the inner `None` stands for `off`. The name of a key keeps its letter case, because OpenBao and filesystems
/// tell cases apart.
fn parse_encryption(text: &str) -> Option<Option<Encryption>> {
    if parse_truth(text) == Some(false) {
        return Some(None);
    }
    let (source, name) = text.split_at(text.find('/').unwrap_or(text.len()));
    Encryption::parse(&(source.to_ascii_lowercase() + name)).map(Some)
}

/// Parses `trimInterval` into its one form in the Volume API.
pub(super) fn parse_trim_interval(text: &str) -> Option<String> {
    let is_off = parse_truth(text) == Some(false)
        || ["never", "none", "0"]
            .iter()
            .any(|word| word.eq_ignore_ascii_case(text));
    match is_off {
        true => Some(super::trim::OFF.to_owned()),
        false => replica::parse_interval(text),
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
        text => parse_stored_block_size(text),
    }
}

fn invalid(key: &str, problem: impl Into<String>) -> BadParameter {
    BadParameter {
        key: key.to_owned(),
        problem: problem.into(),
    }
}

#[cfg(test)]
mod spelling_tests;
#[cfg(test)]
mod tests;
