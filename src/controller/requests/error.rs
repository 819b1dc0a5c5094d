//! Why an administrator's request was not recorded.

use crate::store;

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It cannot be met as things are. The text says what to do.
    #[error("{0}")]
    Refused(String),
    /// The store could not be read or written.
    #[error(transparent)]
    Store(#[from] store::Error),
}

impl Error {
    /// The refusal that follows from this one.
    pub fn leads_to(self, consequence: &str) -> Self {
        Self::Refused(format!("{consequence}: {self}"))
    }
}

/// The result of a request, or of its plan.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Returns [`Error::Refused`] with a formatted text.
macro_rules! refuse {
    ($($text:tt)+) => {
        return Err($crate::controller::requests::Error::Refused(format!($($text)+)))
    };
}

/// Refuses unless the condition holds.
macro_rules! require {
    ($condition:expr, $($text:tt)+) => {
        match $condition {
            true => {}
            false => $crate::controller::requests::refuse!($($text)+),
        }
    };
}

pub(crate) use {refuse, require};
