//! The spec of a Volume: its desired state.

use serde::{Deserialize, Serialize};

use super::copies::{Arrival, Place};
use super::failover::FailoverIntent;
use crate::model::authentication;
use crate::model::io_limits::IoLimits;
use crate::model::names;
use crate::model::values::parse_variant;

/// How the storage came to be managed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Provenance {
    /// Created by CSI.
    #[default]
    Dynamic,
    /// An existing dataset that was validated and adopted.
    Imported,
    /// Created by CSI, below the dataset that `baseDataset` names.
    // An earlier release would ignore that field, and look for the volume in the wrong place. It cannot parse this value, so it leaves the
    // whole object alone.
    Nested,
}

/// What happens to the dataset when the Volume is deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum DeletionPolicy {
    /// The dataset is destroyed.
    #[default]
    Delete,
    /// The dataset is kept.
    Retain,
    /// The dataset goes to the trash for `keepDeleted`, and its key stays at least for `keepDeletedKey`.
    // An earlier release would drop those fields, and destroy the data at once. It cannot parse this value, so it leaves the object alone.
    Trash,
}

/// Which kind of dataset backs the volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum VolumeType {
    /// A zvol.
    #[default]
    Block,
    /// A filesystem dataset.
    Filesystem,
}

impl VolumeType {
    /// The full name of the dataset that zvolt creates for a volume of this type.
    pub fn dataset(self, base: &str, handle: &str) -> String {
        match self {
            Self::Block => names::zvol(base, handle),
            Self::Filesystem => names::filesystem(base, handle),
        }
    }
}

/// The protocol by which nodes reach a block volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum BlockTransport {
    /// NVMe/TCP.
    #[default]
    #[serde(rename = "nvme-tcp")]
    NvmeTcp,
}

/// How a node connects to a block volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum AttachMode {
    /// With an NVMe connection for this volume alone.
    #[default]
    PerVolume,
    /// With one NVMe connection for all such volumes of a pool, which the node keeps open.
    Pooled,
}

impl AttachMode {
    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::PerVolume => "per-volume",
            Self::Pooled => "pooled",
        }
    }

    /// Parses the name in the API.
    pub fn parse(name: &str) -> Option<Self> {
        parse_variant(name)
    }
}

/// How a block volume appears in a pod.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum VolumeMode {
    /// A mounted filesystem, which the agent creates.
    #[default]
    Filesystem,
    /// The raw device. No filesystem is ever created on it.
    Block,
}

/// Whether the space of a zvol is reserved.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Provisioning {
    /// Space is allocated when it is written.
    #[default]
    Thin,
    /// `refreservation` covers the whole volume, including the overhead of the pool's layout.
    Thick,
}

/// Properties that can be changed while the volume is in use. An empty one is inherited from the parent dataset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Tuning {
    /// The ZFS property `compression`. If absent, it is inherited.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 16)))]
    #[cfg_attr(
        test,
        schemars(pattern(
            "^(on|off|lz4|gzip|zstd|zstd-[1-9](-fast)?)$|^(lzjb|zle|gzip-[1-9]|zstd-1[0-9]|zstd-([1-9]0|100|500|1000)-fast)$"
        ))
    )]
    pub compression: String,
    /// The ZFS property `sync`. It is never inherited: if absent, a block volume has `always`, and a filesystem volume `standard`.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(extend("enum" = ["standard", "always", "disabled"])))]
    pub sync: String,
    /// The ZFS property `logbias`. If absent, it is inherited.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(extend("enum" = ["latency", "throughput"])))]
    pub logbias: String,
    /// The ZFS property `primarycache`. If absent, it is inherited.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(extend("enum" = ["all", "metadata", "none"])))]
    pub primarycache: String,
    /// Whether all of a zvol's space is reserved (`thick`), or used only as it is written (`thin`).
    pub provisioning: Provisioning,
    /// Any text. An encrypted volume gets a new key whenever it changes.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 63)))]
    pub key_rotation: String,
    /// How long a key stays usable after it was replaced, in hours or days, such as `30d`. If absent, it is not kept.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 5), pattern("^[0-9]{1,4}[hd]$")))]
    pub key_retention: String,
    /// How long the deleted volume can be restored, such as `7d`. It needs the `deletionPolicy` `Trash`, which without it sets no limit.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 10), pattern("^[0-9]{1,9}[smhd]$")))]
    pub keep_deleted: String,
    /// How long the key outlives the deletion of the volume, such as `30d`. It needs the `deletionPolicy` `Trash`.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 10), pattern("^[0-9]{1,9}[smhd]$")))]
    pub keep_deleted_key: String,
    /// The pool or dataset in which the class wants a replica. `replica` says where it is now.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = names::BASE_MAX)))]
    pub replica_pool: String,
    /// The storage host on which the class wants the replica. If absent, any other host that has the pool will do.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 256)))]
    pub replica_host: String,
    /// How often the replica is updated, such as `30s`, `5m`, `2h` or `1d`. If absent, `5m`.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 8), pattern("^[0-9]{1,7}[smhd]$")))]
    pub replica_interval: String,
    /// The volumes of one namespace that have the same group are copied as of one moment.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 63)))]
    pub replica_group: String,
    /// How often nodes trim the filesystem of a block volume, such as `12h` or `7d`, or `off`. If absent, their `--trim-interval` decides.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 8), pattern("^(off|[0-9]{1,7}[smhd])$")))]
    pub trim_interval: String,
    /// How much each node may read from and write to a block volume. If absent, there are no limits.
    #[serde(skip_serializing_if = "IoLimits::is_empty")]
    pub io_limits: IoLimits,
}

/// The filesystem on a block volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum FsType {
    /// ext4.
    #[default]
    Ext4,
    /// XFS.
    Xfs,
}

impl FsType {
    /// The name in the kernel.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    /// Parses the name in the kernel.
    pub fn parse(name: &str) -> Option<Self> {
        parse_variant(name)
    }
}

/// Desired state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct VolumeSpec {
    /// Whether zvolt has created the dataset in the pool (`Dynamic`) or below `baseDataset` (`Nested`), or an existing one was imported.
    #[serde(default)]
    pub provenance: Provenance,
    /// The ZFS name of an imported dataset. Absent if zvolt has created the dataset.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 255)))]
    pub backend_path: String,
    /// Whether the dataset is destroyed, kept, or put into the trash when the Volume is deleted.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
    /// The name of the ZFS pool.
    #[cfg_attr(test, schemars(length(min = 1, max = 63)))]
    #[cfg_attr(test, schemars(pattern("^[A-Za-z][A-Za-z0-9_.:-]*$")))]
    pub pool: String,
    /// The full name of the dataset that the volume was created below. Absent if the parameter `pool` named the pool itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(min = 1, max = names::BASE_MAX)))]
    pub base_dataset: Option<String>,
    /// The size in bytes. For a block volume it is the `volsize`, a multiple of `volBlockSize`. For a filesystem volume it is the
    /// `refquota`.
    #[cfg_attr(test, schemars(range(min = 1)))]
    pub capacity: u64,
    /// Whether the volume is a zvol (`block`), or a dataset that is mounted over NFS (`filesystem`).
    #[serde(rename = "type", default)]
    pub volume_type: VolumeType,
    /// The filesystem on a block volume. A filesystem volume ignores it.
    #[serde(default)]
    pub fs_type: FsType,
    /// The ZFS property `volblocksize` or `recordsize`, where `k` is 1024. The controller sets it for every block volume, by
    /// default to `16k`. A copy has that of its source.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 16), pattern("^([0-9]+[kKmMgG]?)?$")))]
    pub vol_block_size: String,
    /// Whether pods get a block volume as a mounted filesystem or as the raw device.
    #[serde(default)]
    pub volume_mode: VolumeMode,
    /// Set when a node is to mount a raw volume. If the agent finds ext4 or XFS on it, the controller changes `volumeMode`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wants_filesystem: bool,
    /// The properties that can be changed after creation.
    #[serde(flatten)]
    pub tuning: Tuning,
    /// The values of the changeable properties before the change that is in progress. They are restored if ZFS rejects the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tuning_before: Option<Tuning>,
    /// The options of mkfs, one word in each item.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 32), inner(length(max = 4096))))]
    pub mkfs_options: Vec<String>,
    /// The key: `transit/NAME` or `kv/PATH` in OpenBao, or `file/NAME` for a key file. A copy has that of its source. If absent,
    /// the volume is not encrypted.
    ///
    /// [`KeyRef`](crate::model::encryption::KeyRef) parses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 512)))]
    #[cfg_attr(test, schemars(pattern("^(transit/[^/]+|kv/.+|file/[^/]+)$")))]
    pub encryption_key_ref: Option<String>,
    /// The protocol by which nodes reach a block volume. A filesystem volume ignores it.
    #[serde(default)]
    pub transport: BlockTransport,
    /// Whether the volume has its own NVMe subsystem, or shares one with the node's other pooled volumes.
    #[serde(default, skip_serializing_if = "is_default")]
    #[cfg_attr(test, schemars(extend("default" = AttachMode::default())))]
    pub attach: AttachMode,
    /// How nodes authenticate before they are connected. If absent, they do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication: Option<authentication::Method>,
    /// The CSI node ID of the storage host that has the volume.
    #[cfg_attr(test, schemars(length(min = 1, max = 256)))]
    pub owner_node: String,
    /// The network domain that reaches the volume. If absent, every node does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 63)))]
    #[cfg_attr(test, schemars(pattern("^[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$")))]
    pub network_domain: Option<String>,
    /// The CSI volume name.
    #[cfg_attr(test, schemars(length(min = 1, max = 128)))]
    pub vol_name: String,
    /// The CSI volume handle.
    #[serde(rename = "volumeID")]
    #[cfg_attr(test, schemars(length(min = 1, max = 128)))]
    pub volume_id: String,
    /// The CSI handle of the snapshot from which the volume was restored.
    #[serde(
        rename = "sourceSnapshotID",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    #[cfg_attr(test, schemars(length(max = 128)))]
    pub source_snapshot_id: Option<String>,
    /// The CSI handle of the volume from which this one was cloned.
    #[serde(
        rename = "sourceVolumeID",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    #[cfg_attr(test, schemars(length(max = 128)))]
    pub source_volume_id: Option<String>,
    /// The networks, IPv4 or IPv6, from which a filesystem volume may be mounted. If the class names none, these are the two
    /// unspecified addresses, which stand for those that the admitted nodes report.
    #[serde(
        rename = "nfsExportCIDRs",
        default,
        skip_serializing_if = "Vec::is_empty"
    )]
    #[cfg_attr(test, schemars(length(max = 64)))]
    #[cfg_attr(test, schemars(extend("items" = {"type": "string", "format": "cidr", "maxLength": 43})))]
    pub nfs_export_cidrs: Vec<String>,
    /// Whether NFS clients may write.
    #[serde(default = "rw", skip_serializing_if = "is_rw")]
    #[cfg_attr(test, schemars(extend("enum" = ["rw", "ro"], "default" = rw())))]
    pub nfs_export_access_mode: String,
    /// Who a node's root user is in a filesystem volume: `nobody`, the `owner` in `rootDirectory`, or `root`. If absent, `nobody`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nfs_root_user: NfsRootUser,
    /// The owner and mode that the root directory of a filesystem volume gets when it is created.
    #[serde(default, skip_serializing_if = "is_default")]
    pub root_directory: RootDirectory,
    /// The PersistentVolumeClaim for which the volume was created, if the provisioner has passed its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<Claim>,
    /// Where the volume's replica is to be. If absent, it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<Place>,
    /// Where the volume is to move. `zvolt volume move` sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_to: Option<Place>,
    /// The failovers that `zvolt volume failover` has asked for, of this volume and of those that go with it. Each is removed when it is done.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = FailoverIntent::MOST)))]
    pub failovers: Vec<FailoverIntent>,
    /// The last move or failover. Absent if the volume is still in the pool in which it was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrival: Option<Arrival>,
    /// `zvolt volume resync` raises this number. The agent then destroys the copies that have diverged.
    #[serde(default, skip_serializing_if = "is_default")]
    pub resyncs: u64,
}

impl VolumeSpec {
    /// Where the volume is, as the parameter `pool` names it: its pool, or a dataset in it.
    pub fn base(&self) -> &str {
        self.base_dataset.as_deref().unwrap_or(&self.pool)
    }

    /// Places a volume that zvolt creates in this pool, or below this dataset.
    pub fn set_base(&mut self, base: &str) {
        names::pool_of(base).clone_into(&mut self.pool);
        (self.provenance, self.base_dataset) = match base == self.pool {
            true => (Provenance::Dynamic, None),
            false => (Provenance::Nested, Some(base.to_owned())),
        };
    }
}

/// Who a node's root user is in a filesystem volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum NfsRootUser {
    /// The user and the group `nobody`.
    #[default]
    Nobody,
    /// The `uid` and `gid` of `rootDirectory`. An ID that is 0 is replaced by `nobody`.
    Owner,
    /// Root, with all its rights.
    Root,
}

/// Owner and mode of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct RootDirectory {
    /// The user ID.
    #[cfg_attr(test, schemars(range(max = u32::MAX - 1)))]
    pub uid: u32,
    /// The group ID.
    #[cfg_attr(test, schemars(range(max = u32::MAX - 1)))]
    pub gid: u32,
    /// The mode as a decimal number: 511 is `rwxrwxrwx`.
    #[cfg_attr(test, schemars(range(max = 0o7777), extend("format" = "int32")))]
    pub mode: u32,
}

impl Default for RootDirectory {
    /// Every user in a pod may write, as in a Kubernetes emptyDir.
    fn default() -> Self {
        Self {
            uid: 0,
            gid: 0,
            mode: 0o777,
        }
    }
}

/// The PersistentVolumeClaim for which a volume was created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Claim {
    /// Its namespace.
    #[cfg_attr(test, schemars(length(max = 63)))]
    pub namespace: String,
    /// Its name.
    #[cfg_attr(test, schemars(length(max = 253)))]
    pub name: String,
}

pub(in crate::model) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

pub(in crate::model) fn rw() -> String {
    "rw".into()
}

pub(in crate::model) fn is_rw(mode: &str) -> bool {
    mode == "rw"
}
