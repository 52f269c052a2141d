//! [`Failure`]: a failed command's message for standard error, and its exit code.
//!
//! Exit codes come from typed error classes, never from message texts: 0 ok, 1 internal, 2 usage, 3 auth, 4
//! unreachable, 5 unsupported, 6 policy, 7 precondition, 8 not found, 9 no quorum, 10 stale, 11 conflict, 12 partial,
//! 13 unknown outcome, 14 a check found problems.

use std::fmt;

use palyra_client::{Class, Error, Trail};
use palyra_host::text::shorten;
use serde::Serialize;

/// The exit code when some targets failed, or are not yet known to have succeeded.
pub const PARTIAL: u8 = 12;
/// The exit code when it is unknown whether the action took effect.
pub const UNKNOWN: u8 = 13;
/// The exit code when a check found problems.
pub const PROBLEMS: u8 = 14;

/// The result of a command.
pub type Result<T = ()> = std::result::Result<T, Failure>;

/// The reason why a command failed.
#[derive(Debug)]
pub enum Failure {
    /// An error to print on standard error.
    Report(Box<Report>),
    /// Only an exit code: the command has already printed its result.
    Silent(u8),
}

/// The contents of an error message.
#[derive(Debug)]
pub struct Report {
    code: String,
    message: String,
    next: String,
    class: &'static str,
    exit: u8,
    retryable: bool,
    trail: Trail,
}

impl Failure {
    /// An error detected on this machine. `next` suggests what to do.
    pub fn local(class: Class, message: impl fmt::Display, next: impl fmt::Display) -> Failure {
        Error::local(class, message.to_string(), next.to_string()).into()
    }

    /// An error from this machine that has a code of its own.
    pub fn coded(code: String, message: String, next: String, exit: u8) -> Failure {
        Failure::Report(Box::new(Report {
            code,
            message,
            next,
            class: class_of(exit),
            exit,
            retryable: false,
            trail: Trail::default(),
        }))
    }

    /// A usage error, such as invalid or conflicting arguments.
    pub fn usage(message: impl fmt::Display, next: impl fmt::Display) -> Failure {
        Failure::local(Class::Invalid, message, next)
    }

    /// A failed file operation.
    pub fn file(what: &str, path: &std::path::Path, error: &std::io::Error) -> Failure {
        let class = match error.kind() {
            std::io::ErrorKind::NotFound => Class::NotFound,
            std::io::ErrorKind::PermissionDenied => Class::Denied,
            std::io::ErrorKind::InvalidData => Class::Invalid,
            _ => Class::Internal,
        };
        let next = match class {
            Class::Invalid => "fix the file, and run the command again",
            _ => "check the path, its permissions and the free disk space",
        };
        Failure::local(class, format!("cannot {what} {}: {error}", path.display()), next)
    }

    /// The process's exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            Failure::Report(report) => report.exit,
            Failure::Silent(code) => *code,
        }
    }

    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Failure::Report(report) if report.retryable)
    }

    /// The error's code, or an empty string if it has none.
    pub fn code(&self) -> &str {
        match self {
            Failure::Report(report) => &report.code,
            Failure::Silent(_) => "",
        }
    }

    /// The error's one-line message.
    pub fn words(&self) -> &str {
        match self {
            Failure::Report(report) => &report.message,
            Failure::Silent(_) => "",
        }
    }

    /// If the outcome is unknown, replaces the suggested next step with the result of `command(request_id)`.
    pub fn with_recheck(mut self, command: impl FnOnce(&str) -> String) -> Failure {
        if let Failure::Report(report) = &mut self
            && report.exit == UNKNOWN
        {
            report.next = command(&report.trail.request_id);
        }
        self
    }

    /// Adds the agent's `--data-dir` to the commands that the error suggests.
    pub fn with_data_dir(mut self, folder: Option<&std::path::Path>) -> Failure {
        if let Failure::Report(report) = &mut self {
            report.next = crate::hint::with_data_dir(&report.next, folder);
        }
        self
    }

    /// The text for standard error, as JSON or for people. `None` for a silent failure.
    pub fn render(self, json: bool) -> Option<String> {
        let Failure::Report(mut report) = self else {
            return None;
        };
        // Shorten the texts, because a parser's error quotes a whole input line, which may be very long.
        let shown = |text| shorten(&crate::hint::localised(text));
        (report.message, report.next) = (
            shown(&report.message),
            crate::hint::attributed(shown(&report.next)),
        );
        Some(if json { report.to_json() } else { report.to_text() })
    }
}

impl Report {
    fn to_text(&self) -> String {
        let mut text = format!("error[{}]: {}\n", self.code, self.message);
        if !self.next.is_empty() {
            text += &format!("  next: {}\n", self.next);
        }
        let mut reference = Vec::new();
        if !self.trail.request_id.is_empty() {
            reference.push(format!("request {}", self.trail.request_id));
        }
        if self.trail.served_by != 0 {
            reference.push(format!("replica {}", self.trail.served_by));
        }
        if self.code.starts_with('E') {
            reference.push(format!("palyra explain {}", self.code));
        }
        if !reference.is_empty() {
            text += &format!("  ref: {}\n", reference.join(", "));
        }
        text
    }

    fn to_json(&self) -> String {
        let attempts = self.trail.attempts.iter().map(|attempt| Attempt {
            endpoint: &attempt.endpoint,
            cause: &attempt.cause,
        });
        let error = ErrorObject {
            code: &self.code,
            message: &self.message,
            next: &self.next,
            class: self.class,
            exit_code: self.exit,
            request_id: Some(self.trail.request_id.as_str()).filter(|id| !id.is_empty()),
            served_by: Some(self.trail.served_by).filter(|id| *id != 0),
            leader_id: Some(self.trail.leader_id).filter(|id| *id != 0),
            attempts: attempts.collect(),
        };
        serde_json::to_string(&Envelope { error }).map_or_else(|_| self.to_text(), |text| text + "\n")
    }
}

#[derive(Serialize)]
struct Envelope<'a> {
    error: ErrorObject<'a>,
}

#[derive(Serialize)]
struct ErrorObject<'a> {
    code: &'a str,
    message: &'a str,
    next: &'a str,
    class: &'a str,
    exit_code: u8,
    request_id: Option<&'a str>,
    served_by: Option<u64>,
    leader_id: Option<u64>,
    attempts: Vec<Attempt<'a>>,
}

#[derive(Serialize)]
struct Attempt<'a> {
    endpoint: &'a str,
    cause: &'a str,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let exit = error.exit_code();
        let class = error.class.as_str();
        let Error {
            code,
            message,
            next,
            retryable,
            trail,
            ..
        } = error;
        let next = if exit == UNKNOWN && next.is_empty() && !trail.request_id.is_empty() {
            format!(
                "repeat the command with --request-id {}: this retry cannot act twice",
                trail.request_id
            )
        } else {
            next
        };
        Failure::Report(Box::new(Report {
            code,
            message,
            next,
            class,
            exit,
            retryable,
            trail: *trail,
        }))
    }
}

fn class_of(exit: u8) -> &'static str {
    match exit {
        2 => "invalid",
        3 => "denied",
        4 => "unreachable",
        5 => "unsupported",
        6 => "exhausted",
        7 | 14 | 75 => "precondition",
        8 => "not_found",
        9 => "unavailable",
        11 => "conflict",
        13 => "unknown",
        _ => "internal",
    }
}

impl From<palyra_node::Error> for Failure {
    fn from(error: palyra_node::Error) -> Failure {
        let exit = error.exit_code();
        Failure::coded(error.code, error.message, error.next, exit)
    }
}

impl From<std::io::Error> for Failure {
    /// Converts a failed write to standard output. A closed pipe (`| head`) counts as success.
    fn from(error: std::io::Error) -> Failure {
        if error.kind() == std::io::ErrorKind::BrokenPipe {
            return Failure::Silent(0);
        }
        Failure::local(
            Class::Internal,
            format!("cannot write the output: {error}"),
            "check the free space at the output's destination",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(error: Error) -> Box<Report> {
        match Failure::from(error) {
            Failure::Report(report) => report,
            Failure::Silent(code) => panic!("silent {code}"),
        }
    }

    #[test]
    fn printed_error_includes_its_code_cause_next_step_and_doc_link() {
        let mut error =
            Error::new(Class::NotFound, "E0403", "node web-1 is unknown").with_next("palyra node ls");
        error.trail.served_by = 2;
        let report = report(error);
        assert_eq!(
            report.to_text(),
            "error[E0403]: node web-1 is unknown\n  next: palyra node ls\n  \
             ref: replica 2, palyra explain E0403\n"
        );
        assert_eq!(report.exit, 8);
    }

    #[test]
    fn error_with_an_unknown_outcome_prints_the_request_id_for_a_retry() {
        let mut error = Error::new(Class::Unknown, "E9003", "no answer came");
        error.trail.request_id = "01ARZ3NDEKTSV4RRFFQ69G5FAV".to_owned();
        let failure = Failure::from(error);
        assert_eq!(failure.exit_code(), 13);
        let Failure::Report(report) = failure else {
            panic!("silent")
        };
        let text = report.to_text();
        assert!(text.contains("--request-id 01ARZ3NDEKTSV4RRFFQ69G5FAV"), "{text}");
        assert!(text.contains("ref: request 01ARZ3NDEKTSV4RRFFQ69G5FAV"), "{text}");
    }

    #[test]
    fn json_error_output_has_stable_field_names() {
        let mut error = Error::new(Class::Unreachable, "E9001", "no replica");
        let attempt = palyra_client::Attempt {
            endpoint: "a:1".to_owned(),
            cause: "refused".to_owned(),
        };
        error.trail.attempts.push(attempt);
        let value: serde_json::Value = serde_json::from_str(&report(error).to_json()).unwrap();
        assert_eq!(value["error"]["code"], "E9001");
        assert_eq!(value["error"]["exit_code"], 4);
        assert_eq!(value["error"]["attempts"][0]["endpoint"], "a:1");
        assert_eq!(value["error"]["request_id"], serde_json::Value::Null);
    }

    #[test]
    fn each_error_class_maps_to_its_exit_code() {
        let expected = [
            (Class::Internal, 1),
            (Class::Invalid, 2),
            (Class::Denied, 3),
            (Class::Unreachable, 4),
            (Class::Unsupported, 5),
            (Class::Exhausted, 6),
            (Class::Precondition, 7),
            (Class::Expired, 7),
            (Class::NotFound, 8),
            (Class::Unavailable, 9),
            (Class::Stale, 10),
            (Class::Conflict, 11),
            (Class::Unknown, 13),
        ];
        for (class, code) in expected {
            assert_eq!(
                Failure::from(Error::new(class, "E1", "x")).exit_code(),
                code,
                "{class:?}"
            );
        }
    }

    #[test]
    fn command_exits_with_zero_when_its_output_pipe_is_closed() {
        let gone = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        assert_eq!(Failure::from(gone).exit_code(), 0);
    }
}
