//! Converts the control plane's errors to gRPC statuses.
//!
//! Each error class has one gRPC code. The message has the form `E0403: cause; next step`, and the trailer
//! `palyra-error-bin` carries the machine-readable detail. The source of an internal error is only logged.

use bytes::Bytes;
use palyra_control::convert::cut;
pub(crate) use palyra_control::convert::detail;
use palyra_control::{Class, Error};
use palyra_proto::common::v1::ErrorDetail;
use prost::Message as _;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

/// The gRPC trailer that carries the encoded `ErrorDetail`.
pub(crate) const TRAILER: &str = "palyra-error-bin";

/// Converts an error to a gRPC status that names `served_by` as the responding replica.
pub(crate) fn status(error: &Error, served_by: u64) -> Status {
    if let Error::Internal(source) = error {
        tracing::error!(source, "internal error");
    }
    with_detail(error.class(), &detail(error, served_by))
}

/// Builds the gRPC status of an error of this class.
pub(crate) fn with_detail(class: Class, detail: &ErrorDetail) -> Status {
    let text = if detail.next.is_empty() {
        format!("{}: {}", detail.code, detail.message)
    } else {
        format!("{}: {}; {}", detail.code, detail.message, detail.next)
    };
    let mut metadata = MetadataMap::new();
    metadata.insert_bin(TRAILER, MetadataValue::from_bytes(&detail.encode_to_vec()));
    Status::with_details_and_metadata(code(class), cut(&text), Bytes::new(), metadata)
}

/// Converts tonic's own errors for oversized or undecodable messages to Palyra errors. Returns `None` for any other
/// status.
pub(crate) fn framing(status: &Status) -> Option<Error> {
    if status.metadata().contains_key(TRAILER) {
        return None;
    }
    match status.code() {
        Code::OutOfRange if status.message().contains("message length too large") => {
            let next = "send less: a payload may have 512 KiB, and lists have pages";
            Some(Error::invalid(
                "request",
                "the message exceeds this listener's size limit",
                next,
            ))
        }
        Code::Internal if status.message().contains("failed to decode Protobuf message") => {
            Some(malformed(status.message()))
        }
        _ => None,
    }
}

/// Builds the error for a request that cannot be decoded.
pub(crate) fn malformed(cause: &str) -> Error {
    Error::invalid(
        "request",
        cut(cause),
        "send a complete message that matches this release's proto files",
    )
}

fn code(class: Class) -> Code {
    match class {
        Class::NotFound => Code::NotFound,
        Class::Conflict => Code::AlreadyExists,
        Class::Precondition | Class::Expired => Code::FailedPrecondition,
        Class::Denied => Code::PermissionDenied,
        Class::Unauthenticated => Code::Unauthenticated,
        Class::Invalid => Code::InvalidArgument,
        Class::Exhausted => Code::ResourceExhausted,
        Class::Unavailable | Class::Stale => Code::Unavailable,
        Class::Unknown => Code::Unknown,
        Class::Internal => Code::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use palyra_control::Refusal;
    use palyra_control::convert::MESSAGE_MAX;

    fn decoded(status: &Status) -> ErrorDetail {
        let bytes = status.metadata().get_bin(TRAILER).unwrap().to_bytes().unwrap();
        ErrorDetail::decode(bytes).unwrap()
    }

    /// Returns one error of each class, with its expected gRPC code and class name.
    fn one_of_each() -> Vec<(Error, Code, &'static str)> {
        let invalid = Error::Invalid {
            field: "device_id",
            cause: "it is no ULID".into(),
            next: "send one".into(),
        };
        vec![
            (Error::not_found("node", "x"), Code::NotFound, "not_found"),
            (
                Refusal::ShownOnce {
                    what: "code C1".into(),
                }
                .into(),
                Code::AlreadyExists,
                "conflict",
            ),
            (
                Refusal::Signing { cause: "over".into() }.into(),
                Code::FailedPrecondition,
                "precondition",
            ),
            (Refusal::UnknownNonce.into(), Code::FailedPrecondition, "expired"),
            (Refusal::WrongJoinProof.into(), Code::PermissionDenied, "denied"),
            (
                Refusal::NotYetValid {
                    not_before_ms: 2,
                    now_ms: 1,
                }
                .into(),
                Code::Unauthenticated,
                "denied",
            ),
            (invalid, Code::InvalidArgument, "invalid"),
            (
                Error::Busy { what: "sessions" },
                Code::ResourceExhausted,
                "exhausted",
            ),
            (
                Error::Unavailable { leader_hint: Some(3) },
                Code::Unavailable,
                "unavailable",
            ),
            (
                Error::Unknown {
                    request_id: "R".into(),
                },
                Code::Unknown,
                "unknown",
            ),
            (Error::Stale { age_ms: 7000 }, Code::Unavailable, "stale"),
            (
                Error::Internal("the secret source".into()),
                Code::Internal,
                "internal",
            ),
        ]
    }

    #[test]
    fn every_error_class_maps_to_grpc_code_and_name() {
        let mut classes: Vec<Class> = Vec::new();
        for (error, expected, word) in one_of_each() {
            let status = status(&error, 2);
            let detail = decoded(&status);
            assert_eq!(status.code(), expected, "{error:?}");
            assert_eq!((detail.class.as_str(), detail.served_by), (word, 2), "{error:?}");
            assert_eq!(detail.code, error.code());
            assert!(
                status.message().starts_with(&format!("{}: ", detail.code)),
                "{}",
                status.message()
            );
            assert!(!detail.message.is_empty() && !detail.next.is_empty(), "{error:?}");
            classes.push(error.class());
        }
        classes.sort_unstable();
        classes.dedup();
        assert_eq!(classes.len(), 12, "a class is missing from the list above");
    }

    #[test]
    fn error_detail_shows_whether_the_call_is_retryable_or_its_outcome_unknown() {
        for (error, _, word) in one_of_each() {
            let detail = decoded(&status(&error, 1));
            assert_eq!(
                detail.retryable,
                matches!(word, "unavailable" | "unknown" | "stale" | "exhausted"),
                "{word}"
            );
            assert_eq!(detail.unknown, word == "unknown");
        }
        assert_eq!(
            decoded(&status(&Error::Unavailable { leader_hint: Some(3) }, 1)).leader_id,
            3
        );
    }

    #[test]
    fn cause_of_an_internal_error_is_not_sent_to_the_client() {
        let status = status(&Error::Internal("the secret source".into()), 1);
        assert!(!status.message().contains("secret") && !decoded(&status).message.contains("secret"));
    }

    #[test]
    fn tonic_decoding_errors_get_palyra_error_code() {
        let large =
            Status::out_of_range("Error, decoded message length too large: found 9 bytes, the limit is: 8");
        let broken = Status::internal("failed to decode Protobuf message: invalid wire type value: 7");
        for refused in [large, broken] {
            let error = framing(&refused).unwrap();
            assert_eq!(decoded(&status(&error, 3)).code, "E1014", "{error:?}");
        }
        assert_eq!(framing(&Status::internal("h2 protocol error")), None);
        assert_eq!(
            framing(&status(
                &Error::Internal("failed to decode Protobuf message".into()),
                1
            )),
            None
        );
    }

    #[test]
    fn long_message_is_truncated_at_character_boundary() {
        let error = Error::not_found("node", "ä".repeat(5000));
        assert!(decoded(&status(&error, 1)).message.len() <= MESSAGE_MAX);
    }
}
