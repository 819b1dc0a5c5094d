//! What the agent asks the helper process to do. Nothing here is secret.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use zvolt_kernel::zfs::{FilesystemSpec, ZvolSpec};

use crate::agent::host::config::KeySettings;

/// A job, and what it needs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(super) settings: KeySettings,
    /// The time for the job, in milliseconds.
    pub(super) millis: u64,
    pub(super) job: Job,
}

/// A job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Job {
    /// Create a dataset with a new data key. An existing one is left alone, unless it is the blank rest of an earlier try.
    Create {
        /// Its `encryptionKeyRef`.
        reference: String,
        /// The dataset.
        dataset: NewDataset,
    },
    /// Load the keys of these datasets' encryption roots.
    Load(Vec<String>),
    /// Give a dataset's encryption root a new data key. The old one still works.
    Change(String),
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

/// Why a part of a job has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Problem {
    pub(super) kind: ProblemKind,
    pub(super) message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProblemKind {
    /// The source of keys does not answer. Others will have the same problem.
    Away,
    /// The source has not this key yet, or not the newest state of it.
    NotYet,
    /// The source of keys refuses.
    Refused,
    /// The source has not the key or the version, or calls the request wrong for another reason.
    Rejected,
    /// The source refuses the login.
    Login,
    /// The source calls the secret of an AppRole wrong, and counts how often.
    WrongSecret,
    /// There is no space.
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
    pub(super) fn new(kind: ProblemKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { kind, message }
    }

    /// The problem of a request about something that was written just before. A standby server may answer from older data.
    pub(super) fn after_write(self) -> Self {
        match self.kind {
            ProblemKind::Rejected => Self::new(ProblemKind::NotYet, self.message),
            _ => self,
        }
    }
}

/// The outcome of each part of a job: of each dataset, or of the whole.
pub(crate) type Outcomes = Vec<Result<(), Problem>>;
