//! [`Outcome`]: how a job ended, and the result that the node reports for it.

use palyra_client::new_ulid;
use palyra_worker::output::text::plain;

use crate::jobs::ledger::StoredResult;

/// The maximum length of an error message, in bytes.
const MESSAGE_MAX: usize = 4_000;

/// The outcome of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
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
    pub(crate) fn failed(code: &str, message: impl Into<String>) -> Self {
        Self::Failed {
            code: code.to_owned(),
            message: message.into(),
            output: String::new(),
        }
    }

    pub(crate) fn rejected(code: &str, message: impl Into<String>) -> Self {
        Self::Rejected {
            code: code.to_owned(),
            message: message.into(),
        }
    }

    pub(crate) fn cancelled(code: &str, message: impl Into<String>) -> Self {
        Self::Cancelled {
            code: code.to_owned(),
            message: message.into(),
        }
    }

    /// The result to report; `None` when there is none to report.
    pub(crate) fn into_result(self, id: &str) -> Option<StoredResult> {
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
