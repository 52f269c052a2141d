//! [`Outcome`]: how a job ended, and the result that the node reports for it.

use palyra_host::ids::new_ulid;
use serde::{Deserialize, Serialize};

use crate::text::plain;

/// The maximum length of an error message, in bytes.
const MESSAGE_MAX: usize = 4_000;

/// The outcome of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The job succeeded, with this JSON output.
    Succeeded(Vec<u8>),
    /// The job failed or could not be started.
    Failed {
        /// A stable error code.
        code: String,
        /// A human-readable explanation.
        message: String,
        /// The program's standard output as JSON; empty if there is none.
        output: String,
    },
    /// The node declined to run the job.
    Rejected {
        /// A stable error code.
        code: String,
        /// A human-readable explanation.
        message: String,
    },
    /// The job was cancelled, before or after it started.
    Cancelled {
        /// A stable error code.
        code: String,
        /// A human-readable explanation.
        message: String,
    },
    /// The agent stopped before the job started, so the next agent may run it.
    NotBegun,
    /// The job goes on without this agent, as a reboot, an upgrade or in the root runner. The next agent reports it.
    Detached,
    /// The job has run, and this is its result with its output files.
    Stored(Box<StoredResult>),
}

impl Outcome {
    /// The outcome of a check that has run: its exit code and its output.
    pub fn of_check(code: i32, output: &str) -> Self {
        Self::Succeeded(serde_json::json!([code, output]).to_string().into_bytes())
    }

    /// A failure without output.
    pub fn failed(code: &str, message: impl Into<String>) -> Self {
        Self::Failed {
            code: code.to_owned(),
            message: message.into(),
            output: String::new(),
        }
    }

    /// A refusal to run the job.
    pub fn rejected(code: &str, message: impl Into<String>) -> Self {
        Self::Rejected {
            code: code.to_owned(),
            message: message.into(),
        }
    }

    /// A cancellation.
    pub fn cancelled(code: &str, message: impl Into<String>) -> Self {
        Self::Cancelled {
            code: code.to_owned(),
            message: message.into(),
        }
    }

    /// The result to report; `None` when there is none to report.
    pub fn into_result(self, id: &str) -> Option<StoredResult> {
        let (outcome, payload, error_code, error_message) = match self {
            // Successful output has been validated as JSON, so it is UTF-8.
            Self::Succeeded(bytes) => (
                "succeeded",
                String::from_utf8_lossy(&bytes).into_owned(),
                String::new(),
                String::new(),
            ),
            Self::Failed {
                code,
                message,
                output,
            } => ("failed", output, code, message),
            Self::Rejected { code, message } => ("rejected", String::new(), code, message),
            Self::Cancelled { code, message } => ("cancelled", String::new(), code, message),
            Self::NotBegun | Self::Detached => return None,
            Self::Stored(result) => return Some(*result),
        };
        Some(StoredResult {
            id: id.to_owned(),
            request_id: new_ulid(),
            outcome: outcome.to_owned(),
            payload,
            error_code,
            // Replace control characters such as newlines, because the control plane rejects a result that contains
            // them.
            error_message: plain(&error_message, MESSAGE_MAX),
            log_tail: String::new(),
            attempt: 0,
            files: None,
        })
    }
}

/// A result that the control plane hasn't accepted yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredResult {
    /// The job's id.
    pub id: String,
    /// The idempotency key, reused each time the result is sent.
    pub request_id: String,
    /// `succeeded`, `failed`, `rejected` or `cancelled`.
    pub outcome: String,
    /// The job's JSON output. Empty unless the job succeeded.
    pub payload: String,
    /// The error code. Empty if the job succeeded.
    pub error_code: String,
    /// The error message. Empty if the job succeeded.
    pub error_message: String,
    /// The last lines that the program wrote.
    #[serde(default)]
    pub log_tail: String,
    /// The attempt that produced this result, or 0 if unknown.
    #[serde(default)]
    pub attempt: u32,
    /// The output files, if the job's capability declares any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<Sent>,
}

/// The outputs of a result in the ledger.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    /// The name, digest and size of each uploaded file.
    pub files: Vec<(String, String, u64)>,
    /// Why other files were not uploaded.
    pub error: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_error_message_is_one_line_of_limited_length() {
        let result = Outcome::failed("c", format!("a\nb\t\u{1b}[31m{}", "ü".repeat(5000))).into_result("A");
        let message = result.unwrap().error_message;
        assert!(
            message.starts_with("a b  [31mü") && message.len() <= MESSAGE_MAX,
            "{}",
            message.len()
        );
        assert!(!message.chars().any(char::is_control));
    }
}
