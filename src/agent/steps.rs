//! The steps of the agent's plans. Their names are public and do not change.

use uuid::Uuid;
use zvolt_kernel::format::Options;
use zvolt_kernel::zfs::{CloneSpec, Destroy, FilesystemSpec, ZvolSpec};

use super::export::{nfs, nvme};
use super::keys::KeyAct;
use crate::model::snapshot::SnapshotStatus;
use crate::model::volume::{Provisioning, RootDirectory, VolumeMode, VolumeStatus};
use crate::ops;

/// What to do for an object with the status `S`, in whose plans the acts `A` are possible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Work<S, A> {
    /// Run these steps, which belong to this operation.
    Run(&'static str, Vec<Step<S, A>>),
    /// Carry out the last acts of this deletion, and then remove the agent's finalizer, so that the object can go.
    Finish(&'static str, Vec<A>),
}

/// One step of a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step<S, A> {
    /// Change something in the kernel.
    Act(A),
    /// Write the object's status.
    Status(Box<S>),
}

/// The step that removes the agent's finalizer from a deleted object.
#[derive(Debug)]
pub struct Finalize;

/// A step of a volume's plan.
pub type VolumeStep = Step<VolumeStatus, VolumeAct>;
/// A step of a snapshot's plan.
pub type SnapshotStep = Step<SnapshotStatus, SnapshotAct>;

/// What a volume's plan can change in the kernel. Each act is idempotent, so that it can be repeated after a crash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeAct {
    /// Change the NVMe target.
    Nvme(nvme::Act),
    /// Change the NFS server.
    Nfs(nfs::Act),
    /// Change a zvol.
    Zvol(ZvolAct),
    /// Take or destroy snapshots: a volume is cloned by way of one.
    Snapshot(SnapshotAct),
    /// Change or delete a key.
    Key(KeyAct),
}

/// What a snapshot's plan can change in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotAct {
    /// Take snapshots of several zvols at the same moment, in one transaction group.
    Take {
        /// The snapshots, as `dataset@component`.
        names: Vec<String>,
        /// The user properties that each of them gets.
        properties: Vec<(String, String)>,
    },
    /// Set a user property of a snapshot.
    Record {
        /// `dataset@component`.
        snapshot: String,
        /// The full name of the property.
        property: String,
        /// Its value.
        value: String,
    },
    /// Destroy a snapshot, if it exists.
    Destroy {
        /// `dataset@component`.
        snapshot: String,
        /// Whether to fail while it has clones, or to let ZFS destroy it with the last of them.
        when: Destroy,
    },
}

/// What is done to a zvol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ZvolAct {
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
    /// Load the key of the dataset's encryption root.
    LoadKey {
        /// Full dataset name.
        dataset: String,
    },
    /// Give the root directory of a new filesystem its owner and mode.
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
    /// Wait for the zvol's device.
    WaitForDevice {
        /// Full dataset name.
        dataset: String,
    },
    /// Make the filesystem, on a zvol that is blank or that an interrupted `Format` has left.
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
    /// Fail while somebody else exports, mounts or uses a zvol or dataset that is to be imported.
    CheckImportable {
        /// Full dataset name.
        dataset: String,
    },
    /// Fail if an imported zvol ends with data that is not its filesystem's.
    CheckEnd {
        /// Full dataset name.
        dataset: String,
    },
    /// Repair the ext4 of a volume that nobody uses, if its superblock says that it has errors.
    RepairFilesystem {
        /// Full dataset name.
        dataset: String,
        /// The UUID of the volume's filesystem.
        uuid: Uuid,
    },
    /// Destroy the zvol, never recursively.
    Destroy {
        /// Full dataset name.
        dataset: String,
        /// The dataset's GUID. Another dataset of this name is not destroyed.
        guid: u64,
    },
    /// Create a zvol as a clone, with all its properties.
    Clone {
        /// All properties except `refreservation`.
        spec: Box<CloneSpec>,
        /// For a thick zvol, its `volblocksize` in bytes: the space that it takes when it is full is reserved.
        thick: Option<u64>,
    },
    /// Move the origin of a clone, and all older snapshots, to the clone.
    Promote {
        /// The dataset that loses the snapshots.
        from: String,
        /// The clone.
        clone: String,
    },
    /// Remove the space reservation of a zvol.
    Unreserve {
        /// Full dataset name.
        dataset: String,
    },
    /// Roll a zvol that nobody has open back to its newest snapshot.
    Rollback {
        /// `dataset@component`.
        snapshot: String,
    },
    /// Rename the zvol of a deleted volume to keep it for its snapshots. The new parent dataset is made if it is
    /// missing.
    KeepDeleted {
        /// Full dataset name.
        from: String,
        /// The new name, below the parent dataset for deleted volumes.
        to: String,
    },
}

impl<S, A> Step<S, A> {
    /// The step that carries out this act.
    pub fn of(act: impl Into<A>) -> Self {
        Self::Act(act.into())
    }
}

impl From<nvme::Act> for VolumeAct {
    fn from(act: nvme::Act) -> Self {
        Self::Nvme(act)
    }
}

impl From<nfs::Act> for VolumeAct {
    fn from(act: nfs::Act) -> Self {
        Self::Nfs(act)
    }
}

impl From<ZvolAct> for VolumeAct {
    fn from(act: ZvolAct) -> Self {
        Self::Zvol(act)
    }
}

impl From<KeyAct> for VolumeAct {
    fn from(act: KeyAct) -> Self {
        Self::Key(act)
    }
}

impl From<SnapshotAct> for VolumeAct {
    fn from(act: SnapshotAct) -> Self {
        Self::Snapshot(act)
    }
}

impl<S, A: ops::Step> ops::Step for Step<S, A> {
    fn name(&self) -> &'static str {
        match self {
            Self::Act(act) => act.name(),
            Self::Status(_) => "store.status",
        }
    }
}

impl ops::Step for Finalize {
    fn name(&self) -> &'static str {
        "store.finalize"
    }
}

impl ops::Step for VolumeAct {
    fn name(&self) -> &'static str {
        match self {
            Self::Nvme(act) => act.name(),
            Self::Nfs(act) => act.name(),
            Self::Zvol(act) => act.name(),
            Self::Snapshot(act) => act.name(),
            Self::Key(act) => act.name(),
        }
    }
}

impl ops::Step for SnapshotAct {
    fn name(&self) -> &'static str {
        match self {
            Self::Take { .. } => "zfs.snapshot",
            Self::Record { .. } => "zfs.record-snapshot",
            Self::Destroy { .. } => "zfs.destroy-snapshot",
        }
    }
}

impl ops::Step for ZvolAct {
    fn name(&self) -> &'static str {
        match self {
            Self::Create { .. } | Self::CreateFilesystem { .. } => "zfs.create",
            Self::LoadKey { .. } => "zfs.load-key",
            Self::SetRoot { .. } => "zfs.set-root",
            Self::Set { .. } => "zfs.set",
            Self::WaitForDevice { .. } => "zvol.appear",
            Self::Format { .. } => "zvol.format",
            Self::RecordFormat { .. } => "zfs.record-format",
            Self::ReplayJournal { .. } => "zvol.replay",
            Self::CheckUnused { .. } => "zvol.released",
            Self::CheckImportable { .. } => "import.check-users",
            Self::CheckEnd { .. } => "import.check-end",
            Self::RepairFilesystem { .. } => "zvol.mend",
            Self::Destroy { .. } => "zfs.destroy",
            Self::Clone { .. } => "zfs.clone",
            Self::Promote { .. } => "zfs.promote",
            Self::Unreserve { .. } => "zfs.unreserve",
            Self::Rollback { .. } => "zfs.rollback",
            Self::KeepDeleted { .. } => "zfs.bury",
        }
    }
}
