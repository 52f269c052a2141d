//! The client's error type ([`Error`]), its classes ([`Class`]), and the conversion from gRPC statuses.
//!
//! The class comes from the server's error detail or from the gRPC code, never from the text of a message. A mutation
//! that may have been applied is never reported as rejected.

use std::fmt;

use palyra_pki::ChainError;
use palyra_proto::common::v1::ErrorDetail;
use prost::Message as _;
use tonic::{Code, Status};

use crate::connect::{ConnectError, ConnectErrorKind, Missed};

/// The trailer in which servers send [`ErrorDetail`].
pub const ERROR_TRAILER: &str = "palyra-error-bin";

/// The error code when no replica could be reached.
pub const E_UNREACHABLE: &str = "E9001";
/// The error code when replicas were reached, but none responded before the deadline.
pub const E_NO_ANSWER: &str = "E9002";
/// The error code when a mutation was sent but its outcome is unknown.
pub const E_UNKNOWN_OUTCOME: &str = "E9003";
/// The error code when the server does not belong to the cluster that the client trusts.
pub const E_NOT_THIS_CLUSTER: &str = "E9004";
/// The error code when the server rejected the client's certificate.
pub const E_CERTIFICATE_REFUSED: &str = "E9005";
/// The error code when the server does not implement the call, because it runs a different release.
pub const E_UNSUPPORTED: &str = "E9006";
/// The error code when the server returned an error without details.
pub const E_UNEXPLAINED: &str = "E9007";
/// The error code when the wrong kind of listener responded at the port.
pub const E_WRONG_PORT: &str = "E9011";
/// The error code when a feed delivered rows twice or out of order.
pub const E_OUT_OF_ORDER: &str = "E1074";
/// The error code when a context, credential or other file on this machine is missing or unreadable.
pub const E_LOCAL: &str = "E9010";
/// The hint for a rejected certificate. It suggests an offline command, which needs no valid certificate.
pub(crate) const CERTIFICATE_HINT: &str = "`palyra context show` shows the certificate's owner and \
    expiry date; an admin can issue a new one, and the last admin needs `palyrad admin-recover`";

/// The kind of a failure, which determines the exit code and whether to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Class {
    /// The named object does not exist.
    NotFound,
    /// The request conflicts with an existing object.
    Conflict,
    /// The current state does not allow the request.
    Precondition,
    /// The caller is not authenticated or lacks permission.
    Denied,
    /// The request is malformed or has an invalid value.
    Invalid,
    /// A limit or quota was reached.
    Exhausted,
    /// Something that the request relies on has expired.
    Expired,
    /// The cluster has no quorum, or no replica responded in time. A retry is safe.
    Unavailable,
    /// The outcome of a mutation is unknown.
    Unknown,
    /// The replica's state is too stale to serve the request.
    Stale,
    /// An internal error, which indicates a bug.
    Internal,
    /// No replica can be reached at all.
    Unreachable,
    /// The server does not implement the call.
    Unsupported,
}

impl Class {
    /// Returns the class's stable name, as used in `ErrorDetail.class`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Class::NotFound => "not_found",
            Class::Conflict => "conflict",
            Class::Precondition => "precondition",
            Class::Denied => "denied",
            Class::Invalid => "invalid",
            Class::Exhausted => "exhausted",
            Class::Expired => "expired",
            Class::Unavailable => "unavailable",
            Class::Unknown => "unknown",
            Class::Stale => "stale",
            Class::Internal => "internal",
            Class::Unreachable => "unreachable",
            Class::Unsupported => "unsupported",
        }
    }

    /// Parses a class's name. `unauthenticated` becomes [`Class::Denied`], and an unknown name becomes
    /// [`Class::Internal`].
    #[must_use]
    pub fn parse(text: &str) -> Class {
        const ALL: [Class; 13] = [
            Class::NotFound,
            Class::Conflict,
            Class::Precondition,
            Class::Denied,
            Class::Invalid,
            Class::Exhausted,
            Class::Expired,
            Class::Unavailable,
            Class::Unknown,
            Class::Stale,
            Class::Internal,
            Class::Unreachable,
            Class::Unsupported,
        ];
        if text == "unauthenticated" {
            return Class::Denied;
        }
        ALL.into_iter()
            .find(|class| class.as_str() == text)
            .unwrap_or(Class::Internal)
    }

    /// Returns the exit code of a command that fails with this class.
    #[must_use]
    pub fn exit_code(self) -> u8 {
        match self {
            Class::Internal => 1,
            Class::Invalid => 2,
            Class::Denied => 3,
            Class::Unreachable => 4,
            Class::Unsupported => 5,
            Class::Exhausted => 6,
            Class::Precondition | Class::Expired => 7,
            Class::NotFound => 8,
            Class::Unavailable => 9,
            Class::Stale => 10,
            Class::Conflict => 11,
            Class::Unknown => 13,
        }
    }
}

/// One failed attempt of a call: the endpoint that was tried, and the cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    /// The `host:port` that was tried.
    pub endpoint: String,
    /// A human-readable cause of the failure.
    pub cause: String,
}

/// The error of a failed call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// A stable error code such as `E0403`. `docs/errors` has a page for each code.
    pub code: String,
    /// A human-readable description of what failed and why.
    pub message: String,
    /// The suggested next step, often a command. May be empty.
    pub next: String,
    /// The kind of failure.
    pub class: Class,
    /// Whether the same request may be retried unchanged.
    pub retryable: bool,
    /// Whether the outcome is unknown. If so, retry with the same request id.
    pub unknown: bool,
    /// Details about the attempts. Boxed to keep `Result` small.
    pub trail: Box<Trail>,
}

/// Details about a failed call: its attempts, its request id, and the server's hints for a retry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trail {
    /// The id of the replica that is believed to be the leader, or 0 if unknown.
    pub leader_id: u64,
    /// The minimum delay before a retry that the replica asked for, in milliseconds.
    pub retry_after_ms: u64,
    /// The maximum random delay to add to `retry_after_ms`, in milliseconds.
    pub spread_ms: u64,
    /// The id of the replica that responded, or 0 if none did.
    pub served_by: u64,
    /// The request id of the mutation. Empty for other calls.
    pub request_id: String,
    /// The failed attempts that preceded this error, oldest first.
    pub attempts: Vec<Attempt>,
}

impl Error {
    /// Creates an error that originates in the client.
    #[must_use]
    pub fn new(class: Class, code: &str, message: impl Into<String>) -> Error {
        Error {
            code: code.to_owned(),
            message: message.into(),
            next: String::new(),
            class,
            retryable: false,
            unknown: false,
            trail: Box::default(),
        }
    }

    /// Creates an error about something on this machine that is missing, unreadable or invalid.
    #[must_use]
    pub fn local(class: Class, message: impl Into<String>, next: impl Into<String>) -> Error {
        Error::new(class, E_LOCAL, message).with_next(next)
    }

    /// Sets the suggested next step.
    #[must_use]
    pub fn with_next(mut self, next: impl Into<String>) -> Error {
        self.next = next.into();
        self
    }

    /// Returns the exit code of a command that fails with this error.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        self.class.exit_code()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}] {}", self.code, self.message)
    }
}

impl std::error::Error for Error {}

/// How one attempt of a call failed.
#[derive(Debug)]
pub enum Failure {
    /// A replica responded with an error.
    Answered(Error),
    /// The connection broke or the attempt timed out, and the request may have been sent.
    Lost {
        /// A human-readable cause of the failure.
        cause: String,
        /// Whether the server rejected the client's certificate, in which case other replicas will too.
        refused: bool,
    },
}

/// Returns whether a failed request was certainly not sent, because the connection had already closed.
#[must_use]
pub fn never_sent(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        let canceled = |error: &hyper::Error| error.is_canceled();
        if error.is::<tonic::ConnectError>() || error.downcast_ref().is_some_and(canceled) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Classifies a gRPC status as an error from the replica or as a lost connection.
#[must_use]
pub fn classify(status: &Status) -> Failure {
    if let Some(detail) = detail_of(status) {
        return Failure::Answered(from_detail(detail));
    }
    if let Some(source) = std::error::Error::source(status) {
        let refusal = refusal_in(source);
        let cause = refusal.map_or_else(|| describe(source), str::to_owned);
        return Failure::Lost {
            cause,
            refused: refusal.is_some(),
        };
    }
    match status.code() {
        // Without an error detail, these codes come from the transport, so the request may or may not have been
        // applied.
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded | Code::Unknown | Code::Aborted => {
            Failure::Lost {
                cause: plain(status),
                refused: false,
            }
        }
        _ => Failure::Answered(from_code(status)),
    }
}

fn detail_of(status: &Status) -> Option<ErrorDetail> {
    let bytes = status.metadata().get_bin(ERROR_TRAILER)?.to_bytes().ok()?;
    ErrorDetail::decode(bytes).ok()
}

pub(crate) fn from_detail(detail: ErrorDetail) -> Error {
    Error {
        class: Class::parse(&detail.class),
        code: detail.code,
        message: detail.message,
        next: detail.next,
        retryable: detail.retryable,
        unknown: detail.unknown,
        trail: Box::new(Trail {
            leader_id: detail.leader_id,
            retry_after_ms: detail.retry_after_ms,
            spread_ms: detail.spread_ms,
            served_by: detail.served_by,
            ..Trail::default()
        }),
    }
}

fn from_code(status: &Status) -> Error {
    let (class, code) = match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => (Class::Denied, E_UNEXPLAINED),
        Code::Unimplemented => (Class::Unsupported, E_UNSUPPORTED),
        Code::NotFound => (Class::NotFound, E_UNEXPLAINED),
        Code::AlreadyExists => (Class::Conflict, E_UNEXPLAINED),
        Code::FailedPrecondition => (Class::Precondition, E_UNEXPLAINED),
        Code::InvalidArgument | Code::OutOfRange => (Class::Invalid, E_UNEXPLAINED),
        Code::ResourceExhausted => (Class::Exhausted, E_UNEXPLAINED),
        _ => (Class::Internal, E_UNEXPLAINED),
    };
    let error = Error::new(class, code, plain(status));
    if class == Class::Unsupported {
        return error
            .with_next("compare `palyra version` with the replica's version in `palyra cluster status`");
    }
    error
}

fn plain(status: &Status) -> String {
    if status.message().is_empty() {
        return format!("the server answered {:?}", status.code());
    }
    format!("the server answered {:?}: {}", status.code(), status.message())
}

/// Returns the message of the innermost error in a chain. The outer errors only say "transport error".
fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let mut current = Some(error);
    let mut words = String::new();
    while let Some(inner) = current {
        if let Some(io) = inner.downcast_ref::<std::io::Error>() {
            return crate::connect::plain_io(io);
        }
        words = inner.to_string();
        current = inner.source();
    }
    // Match on the text, because the HTTP/2 error does not expose its source. This only affects the message shown.
    if words.contains("close_notify") {
        return "the connection ended early".to_owned();
    }
    if words.is_empty() || words.contains("broken pipe") {
        return "the connection broke".to_owned();
    }
    words
}

/// Returns the explanation of a TLS alert about the client's certificate, if the error chain has one.
fn refusal_in(error: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
    let mut current = Some(error);
    while let Some(inner) = current {
        let tls = inner.downcast_ref::<rustls::Error>().or_else(|| {
            let io = inner.downcast_ref::<std::io::Error>()?;
            io.get_ref()?.downcast_ref::<rustls::Error>()
        });
        if let Some(words) = tls.and_then(palyra_pki::tls::explain_alert) {
            return Some(words);
        }
        current = inner.source();
    }
    None
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Error {
        let message = format!("{}: {}", error.address, error.cause);
        let is_about_time = error.chain.as_ref().is_some_and(ChainError::is_about_time);
        match error.kind {
            ConnectErrorKind::Unreachable => Error::new(Class::Unreachable, E_UNREACHABLE, message)
                .with_next("is the replica running, and is the address right? see `palyra context show`"),
            _ if is_about_time => Error::new(Class::Denied, E_NOT_THIS_CLUSTER, message)
                .with_next(
                "set the clock that is wrong: compare `date -u` here and on the replica; if both are right, the \
                 replica's log and `palyra explain E9004` name the repair"),
            ConnectErrorKind::WrongServer if error.cause.starts_with(crate::connect::API_CERTIFICATE) => {
                Error::new(Class::Denied, E_NOT_THIS_CLUSTER, message).with_next(
                    "check the address, and specify the listener's CA: --cacert FILE or PALYRA_CACERT",
                )
            }
            ConnectErrorKind::WrongServer => Error::new(Class::Denied, E_NOT_THIS_CLUSTER, message)
                .with_next("check the address, and which cluster the context is for: `palyra context show`"),
            ConnectErrorKind::Refused => {
                Error::new(Class::Denied, E_CERTIFICATE_REFUSED, message).with_next(CERTIFICATE_HINT)
            }
        }
    }
}

impl From<Missed> for Error {
    fn from(missed: Missed) -> Error {
        let Some(wrong_port) = missed.wrong_port else {
            return missed.error.into();
        };
        let message = format!("{}: {}", missed.error.address, wrong_port.cause);
        let next = match wrong_port.instead {
            Some(instead) => {
                format!("--endpoint {instead}, or permanently: palyra context add NAME --endpoints {instead}")
            }
            None => "`palyra context show` lists the addresses in use".to_owned(),
        };
        Error::new(Class::Unreachable, E_WRONG_PORT, message).with_next(next)
    }
}

impl From<Error> for palyra_host::error::Error {
    fn from(error: Error) -> Self {
        use palyra_host::error::Kind;

        let kind = match error.class {
            Class::NotFound => Kind::NotFound,
            Class::Conflict => Kind::Conflict,
            Class::Precondition | Class::Expired => Kind::Precondition,
            Class::Denied => Kind::Auth,
            Class::Invalid => Kind::Usage,
            Class::Exhausted => Kind::Policy,
            Class::Unavailable | Class::Stale => Kind::NoQuorum,
            Class::Unknown => Kind::Unknown,
            Class::Unreachable => Kind::Unreachable,
            Class::Unsupported => Kind::Unsupported,
            Class::Internal => Kind::Internal,
        };
        Self {
            kind,
            code: error.code,
            message: error.message,
            next: error.next,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::metadata::{MetadataMap, MetadataValue};

    fn status_with(detail: &ErrorDetail) -> Status {
        let mut metadata = MetadataMap::new();
        metadata.insert_bin(ERROR_TRAILER, MetadataValue::from_bytes(&detail.encode_to_vec()));
        Status::with_metadata(Code::FailedPrecondition, "words", metadata)
    }

    #[test]
    fn server_error_detail_takes_precedence_over_the_grpc_status_code() {
        let detail = ErrorDetail {
            code: "E0403".to_owned(),
            message: "node X is unknown".to_owned(),
            next: "palyra node ls".to_owned(),
            class: "not_found".to_owned(),
            served_by: 2,
            leader_id: 3,
            ..ErrorDetail::default()
        };
        let Failure::Answered(error) = classify(&status_with(&detail)) else {
            panic!("not answered")
        };
        assert_eq!((error.class, error.exit_code()), (Class::NotFound, 8));
        assert_eq!(
            (error.code.as_str(), error.trail.served_by, error.trail.leader_id),
            ("E0403", 2, 3)
        );
        assert_eq!(error.next, "palyra node ls");
    }

    #[test]
    fn grpc_transport_error_without_details_counts_as_a_lost_connection() {
        for code in [
            Code::Unavailable,
            Code::Cancelled,
            Code::DeadlineExceeded,
            Code::Unknown,
        ] {
            assert!(
                matches!(
                    classify(&Status::new(code, "x")),
                    Failure::Lost { refused: false, .. }
                ),
                "{code:?}"
            );
        }
        let Failure::Answered(error) = classify(&Status::unimplemented("no")) else {
            panic!("not answered")
        };
        assert_eq!(error.exit_code(), 5);
        let Failure::Answered(error) = classify(&Status::permission_denied("no")) else {
            panic!("not answered")
        };
        assert_eq!(error.exit_code(), 3);
    }

    #[test]
    fn tls_certificate_alert_is_detected_inside_a_nested_error() {
        let alert = rustls::Error::AlertReceived(rustls::AlertDescription::UnknownCA);
        let io = std::io::Error::new(std::io::ErrorKind::InvalidData, alert);
        let Failure::Lost { cause, refused } = classify(&Status::from_error(Box::new(io))) else {
            panic!("answered")
        };
        assert!(refused, "{cause}");
        assert!(cause.contains("another cluster"), "{cause}");
    }

    #[test]
    fn unexpected_eof_is_reported_as_a_connection_that_ended_early() {
        let io = std::io::Error::new(
            std::io::ErrorKind::UnexpectedEof,
            "peer closed: https://docs.rs/rustls",
        );
        let Failure::Lost { cause, .. } = classify(&Status::from_error(Box::new(io))) else {
            panic!("answered")
        };
        assert_eq!(cause, "the connection ended early");
    }

    #[test]
    fn error_class_is_parsed_from_its_name_and_defaults_to_internal() {
        for class in [
            Class::NotFound,
            Class::Conflict,
            Class::Stale,
            Class::Unknown,
            Class::Unreachable,
        ] {
            assert_eq!(Class::parse(class.as_str()), class);
        }
        assert_eq!(Class::parse("unauthenticated"), Class::Denied);
        assert_eq!(Class::parse("something newer"), Class::Internal);
    }
}
