//! The agent's error type, which is reported in the status of an object.

use zvolt_kernel::{SysError, nvmet};

use crate::model::reason::is_declared;
use crate::model::volume::reason;

/// What a failure says of a zvol that has a local user.
pub const USED_HERE: &str = "is still used on this host, the storage host";

/// Whether a failure may be temporary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// Somebody has to act, and the volume's state becomes Error.
    Permanent,
    /// The next try may succeed.
    Transient,
}

/// Why a volume or snapshot does not match its spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The reason of the `Ready` condition, one of [`reason`].
    pub reason: &'static str,
    /// What was found, and what to do.
    pub message: String,
    /// Whether the failure may be temporary.
    pub class: Class,
}

impl Failure {
    fn new(class: Class, reason: &'static str, message: impl Into<String>) -> Self {
        debug_assert!(
            is_declared(reason),
            "{reason}: declare it with the other reasons, so that the documentation has it"
        );
        Self {
            reason,
            message: message.into(),
            class,
        }
    }

    /// A failure that lasts until somebody acts.
    pub fn permanent(reason: &'static str, message: impl Into<String>) -> Self {
        Self::new(Class::Permanent, reason, message)
    }

    /// A failure that may go away on a retry.
    pub fn transient(reason: &'static str, message: impl Into<String>) -> Self {
        Self::new(Class::Transient, reason, message)
    }

    /// The failure of a system call, or any other failure that has no specific reason code in the API.
    pub fn kernel(error: impl std::fmt::Display) -> Self {
        Self::transient(reason::KERNEL, error.to_string())
    }
}

// ZFS errors have no such conversion, because their meaning for a volume depends on the call.
impl From<SysError> for Failure {
    fn from(error: SysError) -> Self {
        Self::kernel(error)
    }
}

impl From<nvmet::Error> for Failure {
    fn from(error: nvmet::Error) -> Self {
        Self::kernel(error)
    }
}
