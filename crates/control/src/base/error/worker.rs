//! Why a worker's message is not taken in.

use std::fmt;

use crate::base::error::{Class, Error, Refusal};

/// Why a worker's message is not taken in, before the state machine is asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WorkerRefusal {
    /// It speaks of leases before it has reported what it has of them.
    NotReported,
    /// A session of polls, which carries no work.
    Polls,
}

impl WorkerRefusal {
    /// The stable code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            WorkerRefusal::NotReported => "E1080",
            WorkerRefusal::Polls => "E1081",
        }
    }

    /// What kind of trouble it is.
    #[must_use]
    pub fn class(&self) -> Class {
        match self {
            WorkerRefusal::NotReported | WorkerRefusal::Polls => Class::Precondition,
        }
    }

    /// What to do now.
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
            WorkerRefusal::NotReported => {
                "in this session the worker has not reported yet what it has of leases"
            }
            WorkerRefusal::Polls => "a worker's messages do not come in a session of polls",
        })
    }
}

impl From<WorkerRefusal> for Error {
    fn from(refusal: WorkerRefusal) -> Error {
        Error::Refused(Refusal::Worker(refusal))
    }
}
