//! The errors of a reconcile, and those of the whole agent.

use std::fmt;

use tokio::task::JoinError;

use crate::agent::host::failure::{Class, Failure};
use crate::ops::RunError;
use crate::store;

/// Why the agent cannot start, or has ended.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting is not valid.
    #[error("{0}")]
    Config(&'static str),
    /// ZFS, the NVMe target or the kernel's events cannot be used.
    #[error(transparent)]
    Host(#[from] Failure),
    /// The store cannot be used.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The store's watch has ended.
    #[error("the store's watch has ended: start the agent again")]
    WatchEnded,
    /// A thread of the agent has panicked.
    #[error("the agent failed: {0}")]
    Panic(#[from] JoinError),
}

/// Why a reconcile could not carry out its plan.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    #[error(transparent)]
    Failure(#[from] Failure),
    #[error("a change was refused: {0}")]
    Refused(Failure),
    #[error("somebody else wrote the object first")]
    Conflict,
    #[error("the object has vanished")]
    Vanished,
}

impl ReconcileError {
    /// Whether the next try may succeed although nobody has changed anything.
    pub(super) fn is_transient(&self) -> bool {
        !matches!(self, Self::Failure(failure) if failure.class == Class::Permanent)
    }
}

impl From<store::Error> for ReconcileError {
    fn from(error: store::Error) -> Self {
        match error {
            store::Error::Conflict(..) => Self::Conflict,
            store::Error::NotFound(..) => Self::Vanished,
            error => Self::Failure(Failure::kernel(format!("the store: {error}"))),
        }
    }
}

impl<E: fmt::Display + Into<ReconcileError>> From<RunError<E>> for ReconcileError {
    fn from(stopped: RunError<E>) -> Self {
        match stopped {
            RunError::Failed { error, .. } => error.into(),
            RunError::Deadline { .. } => Failure::kernel(stopped).into(),
        }
    }
}
