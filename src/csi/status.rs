//! The one place where errors get their gRPC codes.

use tonic::{Code, Status};

use crate::model::capability::Unsupported;
use crate::model::changed_blocks::Refusal;
use crate::model::error::{Error, ErrorKind};
use crate::model::parameters::{BadParameter, BadParameters};
use crate::model::placement::PlacementError;
use crate::model::publish::BadContext;
use crate::model::{capacity, truncate, volume};
use crate::store;

/// Longest message in bytes: a status travels in HTTP/2 headers, whose size is limited.
const MESSAGE_MAX: usize = 2 << 10;

fn code_of(kind: ErrorKind) -> Code {
    match kind {
        ErrorKind::InvalidArgument => Code::InvalidArgument,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::AlreadyExists => Code::AlreadyExists,
        ErrorKind::FailedPrecondition => Code::FailedPrecondition,
        ErrorKind::OutOfRange => Code::OutOfRange,
        ErrorKind::ResourceExhausted => Code::ResourceExhausted,
        ErrorKind::Aborted => Code::Aborted,
        ErrorKind::Unavailable => Code::Unavailable,
        ErrorKind::DeadlineExceeded => Code::DeadlineExceeded,
        ErrorKind::Internal => Code::Internal,
    }
}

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

/// Maps the reason of a false condition to an error kind. The agent keeps retrying the failures that map to `Internal`.
pub fn kind_of_reason(reason: &str) -> ErrorKind {
    match reason {
        volume::reason::POOL_NOT_FOUND
        | volume::reason::BASE_MISSING
        | volume::reason::BAD_PROPERTY => ErrorKind::InvalidArgument,
        volume::reason::NO_SPACE => ErrorKind::ResourceExhausted,
        volume::reason::SOURCE_MISSING => ErrorKind::NotFound,
        volume::reason::POOL_REPLACED
        | volume::reason::DATASET_MISSING
        | volume::reason::DATASET_FOREIGN
        | volume::reason::FOREIGN_DATA
        | volume::reason::KEY_REFUSED
        | volume::reason::NODE_SECRET => ErrorKind::FailedPrecondition,
        _ => ErrorKind::Internal,
    }
}

impl From<Error> for Status {
    fn from(refusal: Error) -> Self {
        let message = truncate(&refusal.message, MESSAGE_MAX);
        Self::new(code_of(refusal.kind), message)
    }
}

impl From<store::Error> for Error {
    fn from(error: store::Error) -> Self {
        Self::new(kind_of_store(&error), error.to_string())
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
            PlacementError::TooLarge { .. } | PlacementError::Full { .. } => {
                ErrorKind::ResourceExhausted
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn code(refusal: impl Into<Error>) -> Code {
        Status::from(refusal.into()).code()
    }

    #[test]
    fn every_node_error_has_its_code() {
        use ErrorKind as E;
        for (kind, expected) in [
            (E::InvalidArgument, Code::InvalidArgument),
            (E::FailedPrecondition, Code::FailedPrecondition),
            (E::NotFound, Code::NotFound),
            (E::AlreadyExists, Code::AlreadyExists),
            (E::OutOfRange, Code::OutOfRange),
            (E::Unavailable, Code::Unavailable),
            (E::DeadlineExceeded, Code::DeadlineExceeded),
            (E::Internal, Code::Internal),
        ] {
            assert_eq!(code(Error::new(kind, "x")), expected, "{kind:?}");
        }
    }

    #[test]
    fn every_store_error_has_its_code() {
        let io = store::Error::Io {
            call: "rename",
            path: "/x".into(),
            source: std::io::Error::other("no"),
        };
        let refused = |code| store::Error::Refused {
            verb: "PUT".into(),
            path: "/x".into(),
            code,
            reason: "x".into(),
            message: "no".into(),
        };
        let failed = store::Error::Failed {
            verb: "GET".into(),
            path: "/x".into(),
            problem: "connection refused".into(),
        };
        for (error, expected) in [
            (store::Error::Exists("volume", "v".into()), Code::Aborted),
            (store::Error::Conflict("volume", "v".into()), Code::Aborted),
            (store::Error::NotFound("volume", "v".into()), Code::NotFound),
            (store::Error::BadName("v".into()), Code::InvalidArgument),
            (io, Code::Internal),
            (store::Error::NoClient("x".into()), Code::Internal),
            (refused(422), Code::Internal),
            (refused(403), Code::Unavailable),
            (refused(429), Code::Unavailable),
            (refused(503), Code::Unavailable),
            (failed, Code::Unavailable),
        ] {
            let message = error.to_string();
            assert_eq!(code(error), expected, "{message}");
        }
    }

    #[test]
    fn every_condition_reason_has_its_kind() {
        use volume::reason;
        for (reason, expected) in [
            (reason::POOL_NOT_FOUND, ErrorKind::InvalidArgument),
            (reason::BAD_PROPERTY, ErrorKind::InvalidArgument),
            (reason::NO_SPACE, ErrorKind::ResourceExhausted),
            (reason::SOURCE_MISSING, ErrorKind::NotFound),
            (reason::BUSY, ErrorKind::Internal),
            (reason::POOL_REPLACED, ErrorKind::FailedPrecondition),
            (reason::DATASET_MISSING, ErrorKind::FailedPrecondition),
            (reason::DATASET_FOREIGN, ErrorKind::FailedPrecondition),
            (reason::KERNEL, ErrorKind::Internal),
            ("SomethingElse", ErrorKind::Internal),
        ] {
            assert_eq!(kind_of_reason(reason), expected, "{reason}");
        }
    }

    #[test]
    fn every_capacity_error_has_its_code() {
        assert_eq!(
            code(capacity::Error::OutOfRange("x".into())),
            Code::OutOfRange
        );
        assert_eq!(
            code(capacity::Error::Invalid("x".into())),
            Code::InvalidArgument
        );
    }

    #[test]
    fn every_placement_error_has_its_code() {
        for (error, expected) in [
            (
                PlacementError::UnknownPool {
                    asked: "a".into(),
                    known: "b".into(),
                },
                Code::FailedPrecondition,
            ),
            (
                PlacementError::OutOfReach {
                    from: "a".into(),
                    pools: "b".into(),
                },
                Code::ResourceExhausted,
            ),
            (PlacementError::Unusable("a".into()), Code::Unavailable),
            (
                PlacementError::TooLarge {
                    bytes: 2,
                    totals: "a".into(),
                },
                Code::ResourceExhausted,
            ),
            (
                PlacementError::Full {
                    bytes: 1,
                    free: "a".into(),
                },
                Code::ResourceExhausted,
            ),
        ] {
            let message = error.to_string();
            assert_eq!(code(error), expected, "{message}");
        }
    }

    #[test]
    fn a_message_fits_into_a_header() {
        let status = Status::from(Error::invalid("é".repeat(4000)));
        assert!(status.message().len() <= MESSAGE_MAX && status.message().ends_with('…'));
    }
}
