//! The one place where errors get their gRPC codes.

use std::fmt;

use tonic::{Code, Status};

use crate::model::capability::Unsupported;
use crate::model::parameters::BadParameter;
use crate::model::placement::PlacementError;
use crate::model::publish::BadContext;
use crate::model::{capacity, truncate, volume};
use crate::{node, store};

/// Longest message in bytes: a status travels in HTTP/2 headers, whose size is limited.
const MESSAGE_MAX: usize = 2 << 10;

/// The kind of an error; each has its gRPC code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The request is malformed, whatever the state of the system.
    InvalidArgument,
    NotFound,
    /// The object exists, but differs from the request.
    AlreadyExists,
    /// Something else must be done first.
    FailedPrecondition,
    /// No volume can have the requested size.
    OutOfRange,
    /// Not enough space is left, or the node has too many volumes.
    ResourceExhausted,
    /// Another call for the same volume is running, or the object has changed meanwhile.
    Aborted,
    /// A later retry may succeed.
    Unavailable,
    DeadlineExceeded,
    /// A bug, or an unexpected failure.
    Internal,
}

impl Kind {
    fn code(self) -> Code {
        match self {
            Self::InvalidArgument => Code::InvalidArgument,
            Self::NotFound => Code::NotFound,
            Self::AlreadyExists => Code::AlreadyExists,
            Self::FailedPrecondition => Code::FailedPrecondition,
            Self::OutOfRange => Code::OutOfRange,
            Self::ResourceExhausted => Code::ResourceExhausted,
            Self::Aborted => Code::Aborted,
            Self::Unavailable => Code::Unavailable,
            Self::DeadlineExceeded => Code::DeadlineExceeded,
            Self::Internal => Code::Internal,
        }
    }

    fn of_node(kind: node::ErrorKind) -> Self {
        match kind {
            node::ErrorKind::InvalidArgument => Self::InvalidArgument,
            node::ErrorKind::FailedPrecondition => Self::FailedPrecondition,
            node::ErrorKind::NotFound => Self::NotFound,
            node::ErrorKind::AlreadyExists => Self::AlreadyExists,
            node::ErrorKind::OutOfRange => Self::OutOfRange,
            node::ErrorKind::Unavailable => Self::Unavailable,
            node::ErrorKind::DeadlineExceeded => Self::DeadlineExceeded,
            node::ErrorKind::Internal => Self::Internal,
        }
    }

    fn of_store(error: &store::Error) -> Self {
        match error {
            // The object was created or changed during the call: a retry sees its new state.
            store::Error::Exists(..) | store::Error::Conflict(..) => Self::Aborted,
            store::Error::NotFound(..) => Self::NotFound,
            store::Error::BadName(_) => Self::InvalidArgument,
            // The API server is down, starting or overloaded.
            error if error.is_transient() => Self::Unavailable,
            store::Error::Io { .. }
            | store::Error::Unreadable { .. }
            | store::Error::NoClient(_)
            | store::Error::Refused { .. }
            | store::Error::Failed { .. } => Self::Internal,
        }
    }

    /// The kind for the reason of a condition that is false. The agent retries what is `Internal`.
    pub(super) fn of_reason(reason: &str) -> Self {
        match reason {
            volume::reason::POOL_NOT_FOUND | volume::reason::BAD_PROPERTY => Self::InvalidArgument,
            volume::reason::NO_SPACE => Self::ResourceExhausted,
            volume::reason::SOURCE_MISSING => Self::NotFound,
            volume::reason::POOL_REPLACED
            | volume::reason::DATASET_MISSING
            | volume::reason::DATASET_FOREIGN
            | volume::reason::FOREIGN_DATA
            | volume::reason::KEY_REFUSED
            | volume::reason::NODE_SECRET => Self::FailedPrecondition,
            _ => Self::Internal,
        }
    }
}

/// An error answer. The message says what to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) kind: Kind,
    pub(super) message: String,
}

impl Refusal {
    pub(super) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
        }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Kind::InvalidArgument, message)
    }

    /// Adds that the cleanup has failed, if it has.
    pub(super) fn with_cleanup(self, cleanup: Result<(), Self>) -> Self {
        match cleanup {
            Ok(()) => self,
            Err(error) => Self::new(
                self.kind,
                format!("{self}; the cleanup has not ended: {error}"),
            ),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let message = truncate(&refusal.message, MESSAGE_MAX);
        Self::new(refusal.kind.code(), message)
    }
}

impl From<node::Error> for Refusal {
    fn from(error: node::Error) -> Self {
        Self::new(Kind::of_node(error.kind()), error.to_string())
    }
}

impl From<store::Error> for Refusal {
    fn from(error: store::Error) -> Self {
        Self::new(Kind::of_store(&error), error.to_string())
    }
}

impl From<capacity::Error> for Refusal {
    fn from(error: capacity::Error) -> Self {
        let kind = match error {
            capacity::Error::Invalid(_) => Kind::InvalidArgument,
            capacity::Error::OutOfRange(_) => Kind::OutOfRange,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<PlacementError> for Refusal {
    fn from(error: PlacementError) -> Self {
        let kind = match error {
            PlacementError::UnknownPool { .. } => Kind::InvalidArgument,
            PlacementError::Unusable(_) => Kind::Unavailable,
            // Quotas are raised and pools grow: the size itself is valid.
            PlacementError::TooLarge { .. } | PlacementError::Full { .. } => {
                Kind::ResourceExhausted
            }
            // CSI requires this code. The provisioner then lets the scheduler choose another node.
            PlacementError::OutOfReach { .. } => Kind::ResourceExhausted,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<BadParameter> for Refusal {
    fn from(error: BadParameter) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<Unsupported> for Refusal {
    fn from(error: Unsupported) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<BadContext> for Refusal {
    fn from(error: BadContext) -> Self {
        Self::invalid(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(refusal: impl Into<Refusal>) -> Code {
        Status::from(refusal.into()).code()
    }

    #[test]
    fn every_node_error_has_its_code() {
        use node::ErrorKind as E;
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
            assert_eq!(code(node::Error::new(kind, "x")), expected, "{kind:?}");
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
            (reason::POOL_NOT_FOUND, Kind::InvalidArgument),
            (reason::BAD_PROPERTY, Kind::InvalidArgument),
            (reason::NO_SPACE, Kind::ResourceExhausted),
            (reason::SOURCE_MISSING, Kind::NotFound),
            (reason::BUSY, Kind::Internal),
            (reason::POOL_REPLACED, Kind::FailedPrecondition),
            (reason::DATASET_MISSING, Kind::FailedPrecondition),
            (reason::DATASET_FOREIGN, Kind::FailedPrecondition),
            (reason::KERNEL, Kind::Internal),
            ("SomethingElse", Kind::Internal),
        ] {
            assert_eq!(Kind::of_reason(reason), expected, "{reason}");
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
                Code::InvalidArgument,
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
        let status = Status::from(Refusal::invalid("é".repeat(4000)));
        assert!(status.message().len() <= MESSAGE_MAX && status.message().ends_with('…'));
    }
}
