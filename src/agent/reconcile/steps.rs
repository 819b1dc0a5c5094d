//! The steps of the agent's plans. Their names are public and do not change.

use crate::agent::host::aside::Aside;
use crate::agent::host::dataset::Dataset;
use crate::agent::host::nfs::NfsAct;
use crate::agent::host::nvme::NvmeAct;
use crate::agent::host::snapshots::SnapshotAct;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::keys::acts::KeyAct;
use crate::model::snapshot::SnapshotStatus;
use crate::model::volume::VolumeStatus;
use crate::ops;

/// The work to do for an object. `S` is the type of its status, and `A` is the type of the acts in its plans.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Work<S, A> {
    /// Run these steps, which belong to this operation.
    Run(&'static str, Vec<Step<S, A>>),
    /// Carry out the last acts of this deletion. Then remove the agent's finalizer, so that the store can delete the object.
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
    Nvme(NvmeAct),
    /// Change the NFS server.
    Nfs(NfsAct),
    /// Change a zvol or a filesystem.
    Dataset(DatasetAct),
    /// Take or destroy snapshots. Cloning a volume needs one.
    Snapshot(SnapshotAct),
    /// Change or delete a key.
    Key(KeyAct),
    /// Put a dataset into the trash.
    SetAside {
        /// Full dataset name.
        dataset: String,
        /// The dataset as it was observed.
        found: Box<Dataset>,
        /// Why, and for how long.
        record: Aside,
    },
}

impl<S, A> Step<S, A> {
    /// The step that carries out this act.
    pub fn of(act: impl Into<A>) -> Self {
        Self::Act(act.into())
    }

    /// The step that writes this status.
    pub fn status(status: S) -> Self {
        Self::Status(Box::new(status))
    }
}

impl From<NvmeAct> for VolumeAct {
    fn from(act: NvmeAct) -> Self {
        Self::Nvme(act)
    }
}

impl From<NfsAct> for VolumeAct {
    fn from(act: NfsAct) -> Self {
        Self::Nfs(act)
    }
}

impl From<DatasetAct> for VolumeAct {
    fn from(act: DatasetAct) -> Self {
        Self::Dataset(act)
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
            Self::Dataset(act) => act.name(),
            Self::Snapshot(act) => act.name(),
            Self::Key(act) => act.name(),
            Self::SetAside { .. } => "zfs.set-aside",
        }
    }
}
