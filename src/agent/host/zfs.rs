//! The interface to ZFS pools and datasets, and to the block devices of zvols.

use std::time::Instant;

use uuid::Uuid;
use zvolt_kernel::format::Options;
use zvolt_kernel::zfs::{CloneSpec, FilesystemSpec, PoolState, ZvolSpec};

use super::dataset::{Dataset, Storage};
use super::failure::Failure;
use super::space::Room;
use crate::model::storage_node::PoolStatus;
use crate::model::volume::{Provisioning, RootDirectory, VolumeMode};
use crate::ops;
use crate::zvols::Opened;

/// The block devices of zvols. All calls block.
pub trait ZvolDevices {
    /// Whether udev has created the symlink to the zvol's device.
    fn is_linked(&self, dataset: &str) -> bool;
    /// Opens a zvol; `None` if its device is neither at its last known path nor where its symlink points.
    fn open_zvol(&self, dataset: &str) -> Option<Opened>;
    /// Opens a zvol to keep it open while it is being admitted or formatted. Also returns `None` while a pool is suspended, because the
    /// open might hang.
    fn hold_zvol(&self, dataset: &str) -> Option<Opened>;
}

/// Operations on ZFS pools and datasets. All calls block. If the pool is not imported, a call fails instead of reporting a missing dataset.
pub trait Datasets {
    /// The pool; `None` if no pool of that name is imported.
    fn pool(&self, name: &str) -> Result<Option<PoolState>, Failure>;
    /// All imported pools, with their free space.
    fn pools(&self) -> Result<Vec<PoolStatus>, Failure>;
    /// A dataset; `None` when it does not exist.
    fn dataset(&self, dataset: &str) -> Result<Option<Dataset>, Failure>;
    /// The full names of the datasets of deleted volumes that are kept for their snapshots, in all bases of the pool.
    fn deleted_zvols(&self, pool: &str) -> Result<Vec<String>, Failure>;
    /// The full names of the datasets of all volumes and copies in the pool, including those that are deleted or set aside.
    fn own_datasets(&self, pool: &str) -> Result<Vec<String>, Failure>;
    /// Observes the dataset and its pool.
    fn storage(&self, dataset: &str) -> Result<Storage, Failure>;
    /// Adds an entry to the dataset's record of ended admissions. Observations include it at once, and it is written to disk soon after.
    fn record_ended(&self, dataset: &str, entry: String);
    /// Waits until the entries from `record_ended` are on disk, or their pools have failed to write them.
    fn flush_ended(&self, deadline: Instant);
    /// Carries out an act on a zvol or a filesystem. Every wait inside it ends by `deadline`.
    fn act_on_dataset(&self, act: &DatasetAct, deadline: Instant) -> Result<(), Failure>;
}

/// One act on a zvol or a ZFS filesystem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DatasetAct {
    /// Create the zvol with all its properties, and its parent datasets if they are missing.
    Create {
        /// All properties except `refreservation`.
        spec: Box<ZvolSpec>,
        /// Whether to reserve the space that the zvol takes when it is full.
        provisioning: Provisioning,
        /// The `encryptionKeyRef` of its key; `None` for a zvol that is not encrypted.
        key: Option<String>,
    },
    /// Create a filesystem with all its properties, and its parent datasets if they are missing.
    CreateFilesystem {
        /// All properties.
        spec: Box<FilesystemSpec>,
        /// The `encryptionKeyRef` of its key; `None` for a filesystem that is not encrypted.
        key: Option<String>,
    },
    /// Create a filesystem that is never mounted, unless it exists. Its parent must exist.
    CreateEmpty {
        /// Full dataset name.
        dataset: String,
    },
    /// Create zvolt's own datasets below a pool or dataset, as its first zvol would.
    Prepare {
        /// The pool or dataset.
        base: String,
    },
    /// Load the key of the dataset's encryption root.
    LoadKey {
        /// Full dataset name.
        dataset: String,
    },
    /// Set the owner and mode of a new filesystem's root directory.
    SetRoot {
        /// Full dataset name.
        dataset: String,
        /// Owner and mode.
        root: RootDirectory,
    },
    /// Set one property and read it back.
    Set {
        /// Full dataset name.
        dataset: String,
        /// The dataset's GUID. Another dataset of this name is not changed.
        guid: u64,
        /// The property's name in ZFS.
        property: String,
        /// The value in ZFS; an empty one lets the dataset inherit it.
        value: String,
    },
    /// Reserve the space that a zvol is going to take when it has grown and is full.
    Reserve {
        /// Full dataset name.
        dataset: String,
        /// The zvol's GUID. Another zvol of this name is not changed.
        guid: u64,
        /// Its new `volsize` in bytes.
        volsize: u64,
        /// Its `volblocksize` in bytes.
        block: u64,
    },
    /// Fail unless the datasets above a filesystem leave it room to grow.
    CheckRoom {
        /// Full dataset name.
        dataset: String,
        /// What it needs.
        room: Room,
    },
    /// Wait for the zvol's device.
    WaitForDevice {
        /// Full dataset name.
        dataset: String,
    },
    /// Make the filesystem, on a zvol that is blank or contains the remains of an interrupted `Format`.
    Format {
        /// Full dataset name.
        dataset: String,
        /// The kind of filesystem, and its mkfs options.
        options: Options,
        /// The UUID to give it.
        uuid: Uuid,
    },
    /// Record that the filesystem has been made.
    RecordFormat {
        /// Full dataset name.
        dataset: String,
        /// The record.
        record: String,
    },
    /// Replay the journal of a filesystem that was cloned while it was in use.
    ReplayJournal {
        /// Full dataset name.
        dataset: String,
        /// The UUID of the filesystem.
        uuid: Uuid,
    },
    /// Fail while somebody on this host uses the zvol: while it is mounted or held by another device, or while a
    /// process has the device of a raw volume open.
    CheckUnused {
        /// Full dataset name.
        dataset: String,
        /// How the volume is used.
        mode: VolumeMode,
    },
    /// Fail while `zvolt attach` has this raw zvol, or while something in it is mounted on this host.
    CheckNotUsedByHand {
        /// Full dataset name.
        dataset: String,
    },
    /// Fail while somebody else exports, mounts or uses a zvol or dataset that is to be imported.
    CheckImportable {
        /// Full dataset name.
        dataset: String,
    },
    /// Fail while an imported filesystem is mounted on this host, even at its own `mountpoint`.
    CheckUnmounted {
        /// Full dataset name.
        dataset: String,
    },
    /// Fail if an imported zvol has data after the end of its filesystem.
    CheckEnd {
        /// Full dataset name.
        dataset: String,
    },
    /// Destroy the dataset, never recursively.
    Destroy {
        /// Full dataset name.
        dataset: String,
        /// The dataset's GUID. Another dataset of this name is not destroyed.
        guid: u64,
    },
    /// Create a dataset as a clone, with all its properties.
    Clone {
        /// All properties except `refreservation`.
        spec: Box<CloneSpec>,
        /// For a thick zvol, its `volblocksize` in bytes, from which the reservation is computed. `None` for a thin one.
        thick: Option<u64>,
    },
    /// Move the origin of a clone, and all older snapshots, to the clone.
    Promote {
        /// The dataset that loses the snapshots.
        from: String,
        /// The clone.
        clone: String,
    },
    /// Remove the space reservation of a dataset.
    Unreserve {
        /// Full dataset name.
        dataset: String,
    },
    /// Roll a dataset that nobody has open back to its newest snapshot.
    Rollback {
        /// `dataset@component`.
        snapshot: String,
    },
    /// Rename a dataset that enters or leaves the trash, or was imported. If it becomes a volume, its parent is made if that is missing.
    Rename {
        /// Full dataset name.
        from: String,
        /// The new name.
        to: String,
    },
    /// Rename the dataset of a deleted volume to keep it for its snapshots. The new parent dataset is made if it is
    /// missing.
    KeepDeleted {
        /// Full dataset name.
        from: String,
        /// The new name, below the parent dataset for deleted volumes.
        to: String,
    },
}

impl ops::Step for DatasetAct {
    fn name(&self) -> &'static str {
        match self {
            Self::Create { .. } | Self::CreateFilesystem { .. } | Self::CreateEmpty { .. } => {
                "zfs.create"
            }
            Self::Prepare { .. } => "zfs.prepare",
            Self::LoadKey { .. } => "zfs.load-key",
            Self::SetRoot { .. } => "zfs.set-root",
            Self::Set { .. } => "zfs.set",
            Self::Reserve { .. } => "zfs.reserve",
            Self::CheckRoom { .. } => "zfs.check-room",
            Self::WaitForDevice { .. } => "zvol.appear",
            Self::Format { .. } => "zvol.format",
            Self::RecordFormat { .. } => "zfs.record-format",
            Self::ReplayJournal { .. } => "zvol.replay",
            Self::CheckUnused { .. } | Self::CheckNotUsedByHand { .. } => "zvol.released",
            Self::CheckImportable { .. } | Self::CheckUnmounted { .. } => "import.check-users",
            Self::CheckEnd { .. } => "import.check-end",
            Self::Destroy { .. } => "zfs.destroy",
            Self::Clone { .. } => "zfs.clone",
            Self::Promote { .. } => "zfs.promote",
            Self::Unreserve { .. } => "zfs.unreserve",
            Self::Rollback { .. } => "zfs.rollback",
            Self::Rename { .. } => "zfs.rename",
            Self::KeepDeleted { .. } => "zfs.bury",
        }
    }
}
