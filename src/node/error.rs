//! Error conversions and constructors that the node calls share.

use std::path::Path;

use zvolt_kernel::{SysError, nvme};

use crate::model::error::{Error, ErrorKind};
use crate::ops::RunError;

impl From<SysError> for Error {
    fn from(error: SysError) -> Self {
        Self::internal(error.to_string())
    }
}

impl From<nvme::Error> for Error {
    fn from(error: nvme::Error) -> Self {
        let kind = match &error {
            // A write to /dev/nvme-fabrics fails with EIO when the target refuses, and otherwise because of the network.
            // Only the kernel log has the exact reason.
            nvme::Error::Sys(sys) if sys.call == "write" => ErrorKind::Unavailable,
            nvme::Error::BadOption { .. } => ErrorKind::InvalidArgument,
            nvme::Error::Sys(_)
            | nvme::Error::AlreadyConnected { .. }
            | nvme::Error::BadReply { .. } => ErrorKind::Internal,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<RunError<Error>> for Error {
    fn from(stopped: RunError<Error>) -> Self {
        match stopped {
            RunError::Deadline { .. } => Self::deadline_exceeded(stopped.to_string()),
            RunError::Failed { step, error } => {
                Self::new(error.kind, format!("{step}: {}", error.message))
            }
        }
    }
}

pub(super) fn not_found_at(volume: &str, path: &Path) -> Error {
    Error::not_found(format!("volume {volume} is not at {}", path.display()))
}

pub(super) fn not_a_directory_error(what: &str, path: &Path) -> Error {
    Error::invalid(format!("{what} {} is not a directory", path.display()))
}
