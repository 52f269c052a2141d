//! [`BrowserRefusal`]: why a browser session cannot be created or used.

use std::fmt;

use palyra_state::Id;

use crate::base::error::{Class, Error, Refusal};

/// Why a request about a browser session is refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BrowserRefusal {
    /// No worker could run the session.
    NoWorker {
        /// The session's tool.
        tool: String,
        /// Whether workers offer the tool, but lack the requested labels, evidence or isolation.
        is_offered: bool,
    },
    /// The session has not started, or has ended.
    NotRunning {
        /// The session.
        id: Id,
        /// Its state, with the cause if there is one.
        state: String,
    },
    /// The session's browser did not respond as Chromium does.
    BadResponse {
        /// The session.
        id: Id,
        /// The cause. It contains no text from the browser.
        cause: &'static str,
    },
    /// A web page tried to connect to a session.
    FromWebPage,
}

impl BrowserRefusal {
    /// Returns the stable error code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            BrowserRefusal::NoWorker { .. } => "E2240",
            BrowserRefusal::NotRunning { .. } => "E2241",
            BrowserRefusal::BadResponse { .. } => "E2242",
            BrowserRefusal::FromWebPage => "E2243",
        }
    }

    /// Returns the error class.
    #[must_use]
    pub fn class(&self) -> Class {
        match self {
            BrowserRefusal::FromWebPage => Class::Denied,
            _ => Class::Precondition,
        }
    }

    /// Returns the suggested next step for the user.
    #[must_use]
    pub fn next(&self) -> String {
        match self {
            BrowserRefusal::NoWorker { is_offered: true, .. } => {
                "ask for less, or compare with the workers: palyra worker ls".to_owned()
            }
            BrowserRefusal::NoWorker { .. } => {
                "add a tool with builtin = \"browser\" to a worker, and trust it in the \
                worker policy; palyra worker ls shows the workers"
                    .to_owned()
            }
            BrowserRefusal::NotRunning { id, .. } => format!("palyra browser get {id}"),
            BrowserRefusal::BadResponse { id, .. } => {
                format!("try again, or read its log: palyra run logs {id}")
            }
            BrowserRefusal::FromWebPage => "connect from a program, without an Origin header".to_owned(),
        }
    }
}

impl fmt::Display for BrowserRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BrowserRefusal::NoWorker {
                tool,
                is_offered: true,
            } => {
                write!(
                    f,
                    "no worker that offers the tool {tool} has the requested labels, evidence and isolation"
                )
            }
            BrowserRefusal::NoWorker { tool, .. } => write!(f, "no admitted worker offers the tool {tool}"),
            BrowserRefusal::NotRunning { id, state } => {
                write!(f, "browser session {id} is not running; its state is {state}")
            }
            BrowserRefusal::BadResponse { id, cause } => write!(f, "the browser of session {id} {cause}"),
            BrowserRefusal::FromWebPage => f.write_str("a web page may not connect to a browser session"),
        }
    }
}

impl From<BrowserRefusal> for Error {
    fn from(refusal: BrowserRefusal) -> Error {
        Error::Refused(Refusal::Browser(refusal))
    }
}
