//! The error type of CSI calls, in the controller and on a node.

use super::capability::Unsupported;
use super::capacity;
use super::parameters::{BadParameter, BadParameters};
use super::publish::BadContext;

/// The kind of an error. `src/csi/status.rs` maps it to a gRPC code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request cannot be served as it is.
    InvalidArgument,
    /// Something that the request names does not exist.
    NotFound,
    /// The object exists, or the volume is staged or published, but not the way that the request wants.
    AlreadyExists,
    /// Something else must be done first.
    FailedPrecondition,
    /// The volume cannot have the requested size.
    OutOfRange,
    /// Not enough space is left, or the node has too many volumes.
    ResourceExhausted,
    /// Another call for the same volume is running, or the object has changed meanwhile.
    Aborted,
    /// A later retry may succeed.
    Unavailable,
    /// The deadline passed before the work was done.
    DeadlineExceeded,
    /// A bug, or an unexpected failure.
    Internal,
}

/// The error of a call. The message says what to do next.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub kind: ErrorKind,
    pub message: String,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { kind, message }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidArgument, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    pub fn already_exists(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::AlreadyExists, message)
    }

    pub fn failed_precondition(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::FailedPrecondition, message)
    }

    pub fn out_of_range(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::OutOfRange, message)
    }

    pub fn aborted(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Aborted, message)
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, message)
    }

    pub fn deadline_exceeded(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::DeadlineExceeded, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Internal, message)
    }

    /// If the cleanup failed too, appends its error to the message.
    pub fn with_cleanup(self, cleanup: Result<(), Self>) -> Self {
        match cleanup {
            Ok(()) => self,
            Err(error) => Self::new(
                self.kind,
                format!("{self}; the cleanup has not ended: {error}"),
            ),
        }
    }
}

impl From<capacity::Error> for Error {
    fn from(error: capacity::Error) -> Self {
        let kind = match error {
            capacity::Error::Invalid(_) => ErrorKind::InvalidArgument,
            capacity::Error::OutOfRange(_) => ErrorKind::OutOfRange,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<BadParameter> for Error {
    fn from(error: BadParameter) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<BadParameters> for Error {
    fn from(error: BadParameters) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<Unsupported> for Error {
    fn from(error: Unsupported) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<BadContext> for Error {
    fn from(error: BadContext) -> Self {
        Self::invalid(error.to_string())
    }
}

/// The answer for a task that has panicked.
pub fn task_failed(error: &impl std::fmt::Display) -> Error {
    Error::internal(format!("the call failed: {error}; see the log"))
}
