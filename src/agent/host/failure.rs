//! Why something could not be done, as the status of an object reports it.

use zvolt_kernel::{SysError, nvmet};

use crate::model::reason::is_declared;
use crate::model::volume::reason;

/// Whether a failure may pass by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// Somebody has to act, and the volume's state becomes Error.
    Permanent,
    /// The next try may succeed.
    Transient,
}

/// Why a volume or snapshot is not what its spec asks for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The reason of the `Ready` condition, one of [`reason`].
    pub reason: &'static str,
    /// What was found, and what to do.
    pub message: String,
    /// Whether it may pass by itself.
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

    /// A failure that may pass by itself.
    pub fn transient(reason: &'static str, message: impl Into<String>) -> Self {
        Self::new(Class::Transient, reason, message)
    }

    /// The failure of a system call, or of something else for which the API has no reason.
    pub fn kernel(error: impl std::fmt::Display) -> Self {
        Self::transient(reason::KERNEL, error.to_string())
    }
}

// There is none for ZFS' errors: what they mean for a volume depends on the call.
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
