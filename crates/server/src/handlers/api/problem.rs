//! [`Problem`] is an HTTP error response: RFC 9457 problem details plus Palyra's error code and next step.
//!
//! The messages are the same as in the gRPC errors.

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use palyra_control::Error;
use palyra_proto::common::v1::ErrorDetail;
use palyra_state::Code as Refused;
use prost::Message as _;
use serde_json::{Value as Json, json};
use tonic::{Code, Status};

use super::json::BadRequest;
use crate::base::status;

/// The errors that mean the credential is invalid (HTTP 401). Other access errors mean a missing permission (403).
const UNAUTHENTICATED: [Refused; 5] = [
    Refused::OperatorRemoved,
    Refused::TokenUnknown,
    Refused::TokenExpired,
    Refused::BrowserSessionEnded,
    Refused::SignInUnknown,
];

/// An HTTP error response.
#[derive(Debug)]
pub(super) struct Problem {
    status: StatusCode,
    detail: Box<ErrorDetail>,
}

impl Problem {
    pub(super) fn new(error: &Error, served_by: u64) -> Problem {
        Problem::from_status(&status::status(error, served_by), served_by)
    }

    pub(super) fn into_detail(self) -> Box<ErrorDetail> {
        self.detail
    }

    /// Overrides the HTTP status that was derived from the error's class.
    pub(super) fn with_status(self, status: StatusCode) -> Problem {
        Problem { status, ..self }
    }

    pub(super) fn wrong(wrong: &BadRequest, served_by: u64) -> Problem {
        let cause = match wrong.at.as_str() {
            "" => wrong.cause.clone(),
            at => format!("{at}: {}", wrong.cause),
        };
        let next = "see the call's parameters in GET /openapi.json";
        Problem::new(&Error::invalid("request", cause, next), served_by)
    }

    /// An error that only the HTTP listener reports. It is retryable if the status is 429.
    pub(super) fn of(status: StatusCode, code: &str, message: &str, next: &str, served_by: u64) -> Problem {
        let detail = Box::new(ErrorDetail {
            code: code.to_owned(),
            message: message.to_owned(),
            next: next.to_owned(),
            retryable: status == StatusCode::TOO_MANY_REQUESTS,
            served_by,
            ..ErrorDetail::default()
        });
        Problem { status, detail }
    }

    pub(super) fn cross_site(served_by: u64) -> Problem {
        let detail = ErrorDetail {
            code: "E1005".to_owned(),
            message: "a page of another site may not write with this browser session".to_owned(),
            next: "if the page is yours, add its origin to `http.trusted_origins` in palyrad.toml".to_owned(),
            served_by,
            ..ErrorDetail::default()
        };
        Problem {
            status: StatusCode::FORBIDDEN,
            detail: Box::new(detail),
        }
    }

    pub(super) fn foreign_origin(served_by: u64) -> Problem {
        let mut problem = Problem::cross_site(served_by);
        "E2282".clone_into(&mut problem.detail.code);
        "a web page may not use the MCP endpoint".clone_into(&mut problem.detail.message);
        problem
    }

    /// Changes a `stale` error to HTTP 412. This replica is up to date, so the cause is a `min_index` that is too high.
    pub(super) fn on_fresh_replica(mut self, min_index: u64) -> Problem {
        if self.detail.class == "stale" && min_index > 0 {
            self.status = StatusCode::PRECONDITION_FAILED;
            self.detail.message = format!("this replica has not reached min_index {min_index}");
            "send an index that this cluster has returned".clone_into(&mut self.detail.next);
        }
        self
    }

    pub(super) fn from_status(found: &Status, served_by: u64) -> Problem {
        let told = found.metadata().get_bin(status::TRAILER);
        let told = told.and_then(|bytes| ErrorDetail::decode(bytes.to_bytes().ok()?).ok());
        let detail = told.or_else(|| status::framing(found).map(|error| status::detail(&error, served_by)));
        let detail = detail.unwrap_or_else(|| {
            // The gRPC status has no details. If Palyra produced it, its message starts with the error code.
            let (code, message) = found
                .message()
                .split_once(": ")
                .filter(|(code, _)| code.len() == 5 && code.starts_with('E'))
                .unwrap_or(("E1015", found.message()));
            ErrorDetail {
                code: code.to_owned(),
                message: message.to_owned(),
                served_by,
                ..ErrorDetail::default()
            }
        });
        Problem {
            status: status_of(found.code(), &detail),
            detail: Box::new(detail),
        }
    }

    pub(super) fn to_json(&self) -> Json {
        let detail = &self.detail;
        json!({
            "type": format!("urn:palyra:error:{}", detail.code),
            "title": self.status.canonical_reason().unwrap_or("Refused"),
            "status": self.status.as_u16(),
            "detail": detail.message,
            "code": detail.code,
            "next": detail.next,
            "retryable": detail.retryable,
            "unknown": detail.unknown,
            "retry_after_ms": detail.retry_after_ms,
            "leader_id": detail.leader_id,
            "served_by": detail.served_by,
        })
    }
}

fn status_of(code: Code, detail: &ErrorDetail) -> StatusCode {
    match code {
        _ if UNAUTHENTICATED
            .iter()
            .any(|known| known.to_string() == detail.code) =>
        {
            StatusCode::UNAUTHORIZED
        }
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::FailedPrecondition if detail.class == "expired" => StatusCode::GONE,
        Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted => StatusCode::CONFLICT,
        Code::OutOfRange => StatusCode::PAYLOAD_TOO_LARGE,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        // The outcome is unknown: the request may have taken effect.
        Code::Unknown | Code::DeadlineExceeded | Code::Cancelled => StatusCode::GATEWAY_TIMEOUT,
        Code::Ok | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let kind = [
            (header::CONTENT_TYPE, "application/problem+json"),
            (header::CACHE_CONTROL, "no-store"),
        ];
        let mut response = (self.status, kind, self.to_json().to_string()).into_response();
        let headers = response.headers_mut();
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(
                header::WWW_AUTHENTICATE,
                HeaderValue::from_static("Bearer realm=\"palyra\""),
            );
        }
        if self.detail.retryable {
            let seconds = self.detail.retry_after_ms.div_ceil(1000).max(1);
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}
