//! Which kind of error a call gets for a failure of the store, of placement or of an agent's query. The kind decides how it is retried.

use crate::model::changed_blocks::Refusal;
use crate::model::error::{Error, ErrorKind};
use crate::model::placement::PlacementError;
use crate::store;

fn kind_of_store(error: &store::Error) -> ErrorKind {
    match error {
        // The object was created or changed during the call: a retry sees its new state.
        store::Error::Exists(..) | store::Error::Conflict(..) => ErrorKind::Aborted,
        store::Error::NotFound(..) => ErrorKind::NotFound,
        store::Error::BadName(_) => ErrorKind::InvalidArgument,
        // The API server is down, starting or overloaded.
        error if error.is_transient() => ErrorKind::Unavailable,
        store::Error::Io { .. }
        | store::Error::Unreadable { .. }
        | store::Error::NoClient(_)
        | store::Error::Refused { .. }
        | store::Error::Failed { .. } => ErrorKind::Internal,
    }
}

impl From<store::Error> for Error {
    fn from(error: store::Error) -> Self {
        Self::new(kind_of_store(&error), error.to_string())
    }
}

impl From<PlacementError> for Error {
    fn from(error: PlacementError) -> Self {
        let kind = match error {
            // Not InvalidArgument, after which the provisioner waits for minutes: the pool's host may be about to report it. Not
            // Unavailable either, which the provisioner keeps retrying even after the claim was deleted.
            PlacementError::UnknownPool { .. } | PlacementError::OldAgent(_) => {
                ErrorKind::FailedPrecondition
            }
            PlacementError::Unusable(_) => ErrorKind::Unavailable,
            // Not OutOfRange: the size itself is valid, and may fit once a quota is raised or a pool grows.
            PlacementError::TooLarge { .. }
            | PlacementError::Full { .. }
            | PlacementError::Overcommitted { .. } => ErrorKind::ResourceExhausted,
            // CSI requires this code. The provisioner then lets the scheduler choose another node.
            PlacementError::OutOfReach { .. } => ErrorKind::ResourceExhausted,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NotFound(message) => Self::not_found(message),
            Refusal::Invalid(message) => Self::invalid(message),
            Refusal::Busy(message) => Self::unavailable(message),
            Refusal::Queued => Self::unavailable(Refusal::Queued.to_string()),
            Refusal::Failed(message) => Self::internal(message),
        }
    }
}
