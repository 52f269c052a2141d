//! [`WorkerRefusal`]: why the control plane does not accept a worker's message.

use std::fmt;

use crate::base::error::{Class, Error, Refusal};

/// Why a worker's message is refused before anything is proposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WorkerRefusal {
    /// The worker sent a lease message before reporting its leases in this session.
    NotReported,
    /// The session uses long polling, which workers cannot use.
    Polls,
}

impl WorkerRefusal {
    /// Returns the stable error code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            WorkerRefusal::NotReported => "E1080",
            WorkerRefusal::Polls => "E1081",
        }
    }

    /// Returns the error class.
    #[must_use]
    pub fn class(&self) -> Class {
        match self {
            WorkerRefusal::NotReported | WorkerRefusal::Polls => Class::Precondition,
        }
    }

    /// Returns the suggested next step for the user.
    #[must_use]
    pub fn next(&self) -> String {
        match self {
            WorkerRefusal::NotReported => "send Report first, and wait for Reconciled".to_owned(),
            WorkerRefusal::Polls => {
                "let the worker open a stream, or QUIC, to a replica; a proxy on the way must pass HTTP/2"
                    .to_owned()
            }
        }
    }
}

impl fmt::Display for WorkerRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            WorkerRefusal::NotReported => "the worker has not reported its leases in this session yet",
            WorkerRefusal::Polls => "a worker cannot use a long-polling session",
        })
    }
}

impl From<WorkerRefusal> for Error {
    fn from(refusal: WorkerRefusal) -> Error {
        Error::Refused(Refusal::Worker(refusal))
    }
}
