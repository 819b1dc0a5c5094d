//! The VolumeImport API: makes a volume of a zvol or dataset that zvolt has not created. Its data and its properties stay as they
//! are, and it is never destroyed.

use serde::{Deserialize, Serialize};

use super::object::{Condition, Metadata, Object, object_parts};
use super::volume::{
    BlockTransport, Claim, DeletionPolicy, FsType, VolumeMode, VolumeType, is_default, is_rw, rw,
};

/// One import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeImport {
    /// Name and versions.
    pub metadata: Metadata,
    /// What to import. Immutable.
    pub spec: VolumeImportSpec,
    /// What came of it.
    #[serde(default)]
    pub status: VolumeImportStatus,
}

/// What to import, and how to use it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeImportSpec {
    /// Full ZFS name of the zvol or dataset.
    pub backend_path: String,
    /// CSI node ID of the storage host that has its pool.
    pub owner_node: String,
    /// Its pool. It is the first part of `backendPath` if absent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pool: String,
    /// What it must be; `None` accepts both.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub volume_type: Option<VolumeType>,
    /// The smallest size that it may have, in bytes; 0 accepts any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub capacity: u64,
    /// Whether a zvol is mounted, or used as a raw device. A raw device may contain anything.
    #[serde(default)]
    pub volume_mode: VolumeMode,
    /// The filesystem that a zvol must have; `None` accepts all that zvolt knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fs_type: Option<FsType>,
    /// The protocol by which nodes reach a zvol.
    #[serde(default)]
    pub transport: BlockTransport,
    /// The networks from which a dataset can be mounted.
    #[serde(
        rename = "nfsExportCIDRs",
        default,
        skip_serializing_if = "Vec::is_empty"
    )]
    pub nfs_export_cidrs: Vec<String>,
    /// Access for NFS clients: `rw` or `ro`.
    #[serde(default = "rw", skip_serializing_if = "is_rw")]
    pub nfs_export_access_mode: String,
    /// `Retain`: nothing that was imported is ever destroyed.
    #[serde(default = "retain")]
    pub deletion_policy: DeletionPolicy,
    /// The PersistentVolumeClaim that is to get the volume; anybody's if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<Claim>,
    /// StorageClass of the PersistentVolume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub storage_class_name: String,
}

fn retain() -> DeletionPolicy {
    DeletionPolicy::Retain
}

impl VolumeImportSpec {
    /// The name of the pool.
    pub fn pool(&self) -> &str {
        match self.pool.as_str() {
            "" => self.backend_path.split('/').next().unwrap_or_default(),
            pool => pool,
        }
    }
}

/// How far an import has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportState {
    /// Its pool is missing, or its agent has not looked at it yet.
    #[default]
    Pending,
    /// The volume can be used.
    Ready,
    /// It cannot be imported as it is; the `Ready` condition says why.
    Failed,
}

/// What came of an import. Its agent writes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeImportStatus {
    /// The condition `Ready`.
    pub conditions: Vec<Condition>,
    /// How far it has come.
    pub state: ImportState,
    /// The generation that was last looked at.
    pub observed_generation: i64,
    /// The CSI volume handle.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub volume_handle: String,
    /// Name of the Volume.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub volume_ref: String,
    /// The size that was found, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actual_capacity: Option<u64>,
}

impl VolumeImport {
    /// The `Ready` condition.
    pub fn ready_condition(&self) -> Option<&Condition> {
        self.status.conditions.iter().find(|c| c.kind == "Ready")
    }
}

/// The reasons of the `Ready` condition that only imports have. The others are those of Volumes.
pub mod reason {
    use crate::model::reason::reasons;

    reasons! {
        /// `backendPath` cannot be imported.
        BACKEND_PATH = "InvalidBackendPath", on "VolumeImport",
            remedy "give the full name, as `zfs list` prints it";
        /// There is no such zvol or dataset.
        BACKEND_NOT_FOUND = "BackendNotFound", on "VolumeImport",
            remedy "give the full name, as `zfs list` prints it";
        /// Another import has the zvol or dataset already.
        BACKEND_CONFLICT = "BackendConflict", on "VolumeImport",
            remedy "nothing: it is imported";
        /// Somebody else exports, shares, mounts or uses it on the storage host.
        BACKEND_IN_USE = "BackendInUse", on "VolumeImport",
            remedy "[end the use](import.md#nobody-else-may-use-it) that the message names, and import it again";
        /// It is a zvol and a filesystem was wanted, or the reverse.
        WRONG_KIND = "WrongKind", on "VolumeImport",
            remedy "correct `type`, or leave it out";
        /// The dataset has no quota, which would be the volume's size.
        REFQUOTA_REQUIRED = "RefquotaRequired", on "VolumeImport",
            remedy "`zfs set refquota=SIZE DATASET`";
        /// It is smaller than `capacity`.
        INSUFFICIENT_CAPACITY = "InsufficientCapacity", on "VolumeImport",
            remedy "correct `capacity`, or enlarge it";
        /// The networks that may mount the dataset are missing or wrong.
        NFS_EXPORT = "InvalidNFSExportIntent", on "VolumeImport",
            remedy "`--nfs-network`";
        /// The zvol has no device, or it cannot be read. The agent tries again.
        PROBE_FAILED = "FormatProbeFailed", on "VolumeImport",
            remedy "see the message, if it lasts";
        /// There is no ext4 or XFS on the zvol, or not the one that `fsType` says.
        FORMAT_MISMATCH = "FormatMismatch", on "VolumeImport",
            remedy "`--raw`, or correct `fsType`";
        /// The volume was given back: the Volume that was made has been deleted.
        VOLUME_MISSING = "MaterializedVolumeMissing", on "VolumeImport",
            remedy "import it again";
        /// Another volume has the name that this one would get.
        VOLUME_CONFLICT = "VolumeConflict", on "VolumeImport",
            remedy "delete that Volume, if it is not needed";
    }
}

impl Object for VolumeImport {
    const KIND: &'static str = "volume import";
    const PLURAL: &'static str = "volumeimports";

    object_parts!();
}
