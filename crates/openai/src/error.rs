//! Error responses in the OpenAI API's format, including the headers that tell clients whether to retry.

use palyra_proto::model::v1::CallModelResponse;
use serde_json::{Value, json};

use crate::{Route, responses};

/// An error response in the OpenAI API's format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// The HTTP status.
    pub status: u16,
    /// The OpenAI API's error code if there is a matching one, otherwise Palyra's.
    pub code: String,
    /// A message that names the cause and the next step.
    pub message: String,
    /// The delay in seconds before a retry, or `None` if a retry cannot succeed.
    pub retry_after: Option<u64>,
    /// Further fields of the error object, from a provider.
    pub fields: Vec<(String, Value)>,
}

impl ApiError {
    /// Creates an error. It is retryable only if the status is 500 or higher.
    pub fn new(status: u16, code: &str, message: impl Into<String>) -> ApiError {
        ApiError {
            status,
            code: code.to_owned(),
            message: message.into(),
            retry_after: (status >= 500).then_some(1),
            fields: Vec::new(),
        }
    }

    /// Creates a 400 error for an invalid request.
    pub fn invalid(message: impl Into<String>) -> ApiError {
        ApiError::new(400, "invalid_request", message)
    }

    /// Converts a Palyra error by its class. Never uses status 409, which clients would retry.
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
        let mut error = json!({"message": self.message, "type": kind, "param": null, "code": self.code});
        for (name, value) in &self.fields {
            error[name] = value.clone();
        }
        json!({"error": error})
    }
}

/// Tracks a response stream, so that the stream can be ended with an error event at any point.
#[derive(Debug)]
pub struct StreamEnd {
    is_response: bool,
    /// The response object from the stream's first event.
    response: Value,
    /// The number of the next event.
    sequence: u64,
}

impl StreamEnd {
    /// Creates an observer for a stream on `route`.
    #[must_use]
    pub fn new(route: Option<Route>) -> StreamEnd {
        StreamEnd {
            is_response: route == Some(Route::Responses),
            response: json!({"object": "response", "output": []}),
            sequence: 0,
        }
    }

    /// Records a chunk that is sent to the client.
    pub fn observe(&mut self, piece: &[u8]) {
        if !self.is_response {
            return;
        }
        let piece = String::from_utf8_lossy(piece);
        let first = piece
            .strip_prefix("event: response.created\ndata: ")
            .and_then(|rest| rest.lines().next());
        if let Some(first) = first.and_then(|data| serde_json::from_str::<Value>(data).ok())
            && first["response"].is_object()
        {
            self.response = first["response"].clone();
        }
        let number = |line: &str| {
            line.strip_suffix('}')?
                .rsplit_once("\"sequence_number\":")?
                .1
                .parse::<u64>()
                .ok()
        };
        if let Some(last) = piece.lines().rev().find_map(number) {
            self.sequence = last.saturating_add(1);
        }
    }

    /// Returns the final error events. They carry the error's status, because the stream already sent status 200.
    #[must_use]
    pub fn fail(&self, error: &ApiError) -> String {
        let details = &error.to_json()["error"];
        let event = json!({
            "type": "error", "code": error.code, "message": error.message, "param": details["param"],
            "status": error.status, "retry_after": error.retry_after, "error": details,
        });
        if !self.is_response {
            return format!("data: {event}\n\n");
        }
        let mut response = self.response.clone();
        response["status"] = "failed".into();
        response["error"] = json!({"code": error.code, "message": error.message});
        let failed = responses::event(
            "response.failed",
            json!({"response": response}),
            self.sequence.saturating_add(1),
        );
        responses::event("error", event, self.sequence) + &failed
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
