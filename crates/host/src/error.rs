//! [`Error`]: the error type of the agent, the worker and the root runner, with a code, a message and a next step.
//!
//! Codes that start with `N` originate on the node. Codes that start with `E` are passed on from the control plane.

use std::fmt;

/// A result with a node [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// The category of an error, which determines the command's exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A bug, or a fault of the machine such as a full disk or a missing `/proc`.
    Internal,
    /// An argument or the configuration is invalid.
    Usage,
    /// Wrong secret, no credential, or a revoked one.
    Auth,
    /// No replica could be reached.
    Unreachable,
    /// The control plane speaks another protocol, or this machine lacks what is needed.
    Unsupported,
    /// Refused by policy or by a person.
    Policy,
    /// The node is not in the required state: a step is missing or was already done.
    Precondition,
    /// The named thing does not exist.
    NotFound,
    /// The replicas have no quorum.
    NoQuorum,
    /// Another process or node holds the resource.
    Conflict,
    /// The operation may or may not have taken effect.
    Unknown,
    /// The cause is transient, so a supervisor should restart the agent.
    Temporary,
}

/// An error with a stable code, a message and a suggested next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// The error's category.
    pub kind: Kind,
    /// The stable code, such as `N0101` (from the node) or `E0403` (from the control plane).
    pub code: String,
    /// One sentence that names what failed and why.
    pub message: String,
    /// What to do now, often a command. Empty when nothing helps.
    pub next: String,
}

impl Error {
    /// Creates an error.
    pub fn new(kind: Kind, code: &str, message: impl Into<String>, next: impl Into<String>) -> Self {
        Self {
            kind,
            code: code.to_owned(),
            message: message.into(),
            next: next.into(),
        }
    }

    /// Creates an internal error, N0001, with no next step.
    pub fn internal(message: impl fmt::Display) -> Self {
        Self::new(Kind::Internal, "N0001", message.to_string(), "")
    }

    /// The exit code of the command that failed: 1 internal, 2 usage, 3 auth, 4 unreachable, 5 unsupported, 6
    /// policy, 7 precondition, 8 not found, 9 no quorum, 11 conflict, 13 unknown outcome, 75 temporary.
    pub fn exit_code(&self) -> u8 {
        match self.kind {
            Kind::Internal => 1,
            Kind::Usage => 2,
            Kind::Auth => 3,
            Kind::Unreachable => 4,
            Kind::Unsupported => 5,
            Kind::Policy => 6,
            Kind::Precondition => 7,
            Kind::NotFound => 8,
            Kind::NoQuorum => 9,
            Kind::Conflict => 11,
            Kind::Unknown => 13,
            Kind::Temporary => 75,
        }
    }

    /// Creates the error for a failed file operation: "cannot `what` `path`: `error`".
    pub fn io(what: &str, path: &std::path::Path, error: &std::io::Error) -> Self {
        let next = match error.kind() {
            std::io::ErrorKind::StorageFull => "free some space on this disk and try again",
            std::io::ErrorKind::PermissionDenied => {
                "check who owns the directory, or choose another with --data-dir"
            }
            _ => "",
        };
        let kind = match error.kind() {
            // The user's file has the wrong encoding, which a retry cannot fix.
            std::io::ErrorKind::InvalidData => Kind::Usage,
            _ => Kind::Internal,
        };
        Self::new(
            kind,
            "N0001",
            format!("cannot {what} {}: {error}", path.display()),
            next,
        )
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)?;
        if self.next.is_empty() {
            Ok(())
        } else {
            write!(f, ". Next: {}", self.next)
        }
    }
}

impl std::error::Error for Error {}
