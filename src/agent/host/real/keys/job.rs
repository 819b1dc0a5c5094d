//! The messages between the agent and the key helper process. They contain no secrets.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use zvolt_kernel::zfs::{FilesystemSpec, ZvolSpec};

use crate::agent::host::config::KeySettings;

/// The input of the helper process: a job, its settings and its time limit.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JobRequest {
    pub(super) settings: KeySettings,
    /// The time limit of the job, in milliseconds.
    pub(super) millis: u64,
    pub(super) job: Job,
}

/// An operation for the helper process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Job {
    /// Create a dataset with a new data key. An existing dataset is left alone, unless it is an empty leftover of an earlier attempt.
    Create {
        /// Its `encryptionKeyRef`.
        reference: String,
        /// The dataset.
        dataset: NewDataset,
    },
    /// Load the keys of these datasets' encryption roots.
    Load(Vec<String>),
    /// Give a dataset's encryption root a new data key. The old key stays available at its source.
    Change(String),
    /// Copy the record in an encryption root's `keylocation` to its user property, if ZFS accepts that key.
    Repair(String),
    /// Destroy the versions of a key that are older than the one in a record.
    Retire {
        /// The newest record that ZFS has.
        record: String,
        /// The versions that stay.
        kept: BTreeSet<u64>,
    },
    /// Delete a key that belongs to one volume.
    Shred(String),
    /// Renew the token in a file, unless it is not renewable.
    RenewToken,
}

/// A dataset to create, with its native and its user properties.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NewDataset {
    pub(super) name: String,
    /// `volsize` and `volblocksize` in bytes; `None` for a filesystem.
    pub(super) sizes: Option<(u64, u64)>,
    pub(super) properties: Vec<(String, String)>,
    pub(super) user_properties: Vec<(String, String)>,
}

impl From<&ZvolSpec> for NewDataset {
    fn from(spec: &ZvolSpec) -> Self {
        Self {
            name: spec.dataset.clone(),
            sizes: Some((spec.volsize, spec.volblocksize)),
            properties: spec.properties.clone(),
            user_properties: spec.user_properties.clone(),
        }
    }
}

impl From<&FilesystemSpec> for NewDataset {
    fn from(spec: &FilesystemSpec) -> Self {
        Self {
            name: spec.dataset.clone(),
            sizes: None,
            properties: spec.properties.clone(),
            user_properties: spec.user_properties.clone(),
        }
    }
}

/// Why a job, or a part of it, has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Problem {
    pub(super) kind: ProblemKind,
    pub(super) message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProblemKind {
    /// The key source is unavailable, so other jobs will fail too.
    Away,
    /// The source does not have this key yet, or does not have its newest state yet.
    NotYet,
    /// The source refuses the request, for example because of a policy or a wrong setting.
    Refused,
    /// The source does not have the key or the version, or considers the request invalid for another reason.
    Rejected,
    /// The source refuses the login.
    Login,
    /// The source rejects the secret of an AppRole. It counts these failures, and locks the role after too many.
    WrongSecret,
    /// The pool is out of space.
    NoSpace,
    /// ZFS does not accept a property.
    BadProperty,
    /// The dataset is not zvolt's, or has another key.
    Foreign,
    /// Anything else.
    Kernel,
}

impl ProblemKind {
    /// Whether a job on another key of the source would have the same problem.
    pub(super) fn concerns_all_keys(self) -> bool {
        matches!(self, Self::Away | Self::Login | Self::WrongSecret)
    }
}

impl Problem {
    pub(crate) fn new(kind: ProblemKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { kind, message }
    }

    /// Turns `Rejected` into `NotYet`, for a request about something that was just written. A standby server may answer from stale data.
    pub(super) fn after_write(self) -> Self {
        match self.kind {
            ProblemKind::Rejected => Self::new(ProblemKind::NotYet, self.message),
            _ => self,
        }
    }
}

/// A job's results: one for each dataset, or a single one for the whole job.
pub(crate) type Outcomes = Vec<Result<(), Problem>>;
