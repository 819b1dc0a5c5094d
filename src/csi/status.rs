//! The one place where errors get their gRPC codes.

use tonic::{Code, Status};

use crate::model::error::{Error, ErrorKind};
use crate::model::truncate;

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

impl From<Error> for Status {
    fn from(refusal: Error) -> Self {
        let message = truncate(&refusal.message, MESSAGE_MAX);
        Self::new(code_of(refusal.kind), message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::capacity;
    use crate::model::placement::PlacementError;
    use crate::store;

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
