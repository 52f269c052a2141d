//! Errors in the form that clients of the OpenAI API read, with the headers by which they decide on a retry.

use palyra_proto::model::v1::CallModelResponse;
use serde_json::{Value, json};

/// A refusal or failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// The HTTP status.
    pub status: u16,
    /// A word of the OpenAI API where clients know one, or else Palyra's code.
    pub code: String,
    /// Cause and next step.
    pub message: String,
    /// Seconds after which a retry may succeed; none when it would not.
    pub retry_after: Option<u64>,
}

impl ApiError {
    /// An error that only a failing server makes worth a retry.
    pub fn new(status: u16, code: &str, message: impl Into<String>) -> ApiError {
        ApiError {
            status,
            code: code.to_owned(),
            message: message.into(),
            retry_after: (status >= 500).then_some(1),
        }
    }

    /// A request that is wrong.
    pub fn invalid(message: impl Into<String>) -> ApiError {
        ApiError::new(400, "invalid_request", message)
    }

    /// An error of Palyra, by its class. None becomes 409, which clients would retry.
    #[must_use]
    pub fn of_class(class: &str, code: &str, message: &str, next: &str) -> ApiError {
        let status = match class {
            "invalid" | "conflict" | "precondition" => 400,
            "unauthenticated" | "expired" => 401,
            "denied" => 403,
            "not_found" => 404,
            _ => 503,
        };
        ApiError::new(status, code, format!("{code}: {message}; {next}"))
    }

    pub(crate) fn to_json(&self) -> Value {
        let kind = match self.status {
            401 => "authentication_error",
            403 => "permission_error",
            429 if self.retry_after.is_none() => "insufficient_quota",
            429 => "rate_limit_error",
            500.. => "server_error",
            _ => "invalid_request_error",
        };
        json!({"error": {"message": self.message, "type": kind, "param": null, "code": self.code}})
    }

    /// The last event of a stream, which readers of chunks and of responses both understand.
    #[must_use]
    pub fn to_event(&self) -> String {
        let error = &self.to_json()["error"];
        let event = json!({"type": "error", "code": self.code, "message": self.message, "error": error});
        format!("data: {event}\n\n")
    }
}

impl From<ApiError> for CallModelResponse {
    fn from(error: ApiError) -> CallModelResponse {
        let mut response = crate::front::json(error.status, &error.to_json());
        let (name, value) = match error.retry_after {
            Some(seconds) => ("retry-after", seconds.to_string()),
            None => ("x-should-retry", "false".to_owned()),
        };
        response.headers.insert(name.to_owned(), value);
        response
    }
}
