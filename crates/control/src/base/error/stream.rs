//! [`StreamRefusal`]: why a byte stream is not opened, or a blob's bytes are not transferred.

use std::fmt;

use palyra_state::Id;

use crate::base::error::{Class, Error, Refusal};

/// Why a byte stream or a blob transfer fails. Each variant has a page in `docs/errors`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamRefusal {
    /// The caller did not start the run.
    NotOwner {
        /// The run.
        run_id: Id,
        /// The actor that started the run.
        owner: String,
    },
    /// The run has no active lease.
    NotRunning {
        /// The run.
        run_id: Id,
        /// The run's state.
        state: &'static str,
    },
    /// The node has no session through which it can be asked to connect.
    NodeOffline {
        /// The node's name.
        node: String,
        /// Whether the node has only just lost its session, so that a retry may find it connected.
        may_return: bool,
    },
    /// The node was asked to connect, but did not in time.
    NodeSilent {
        /// The node's name.
        node: String,
        /// The advertised address of this replica.
        address: String,
    },
    /// The node could not open the target.
    NodeRefused {
        /// The node's name.
        node: String,
        /// The node's error code and message.
        cause: String,
    },
    /// No operator waits at this replica for this node with this ticket.
    UnknownTicket,
    /// No responding replica has the bytes of a recorded blob.
    NoCopy {
        /// The blob's digest.
        digest: String,
        /// The number of replicas that did not respond.
        silent: usize,
    },
    /// The uploaded bytes do not have the digest that the caller gave.
    WrongDigest {
        /// The caller's digest.
        expected: String,
        /// The digest of the bytes.
        found: String,
        /// Whether some of the bytes came from an earlier attempt.
        is_resumed: bool,
    },
    /// This replica cannot write a blob's file.
    CannotStore {
        /// The lack of space, or the disk's error.
        cause: String,
    },
    /// Too few voters can store the blob.
    NoMajority {
        /// The replicas that failed, each with its cause.
        causes: String,
    },
    /// A blob transfer broke off.
    Interrupted {
        /// Why it broke off.
        cause: String,
    },
    /// Removing the replica would lose the bytes of blobs.
    LastCopy {
        /// The replica's name.
        replica: String,
        /// The number of blobs that no other responding replica has.
        count: usize,
        /// Whether the replica responds. If not, it may lack the blobs too.
        responds: bool,
    },
}

impl StreamRefusal {
    pub(crate) fn code(&self) -> &'static str {
        match self {
            StreamRefusal::NotOwner { .. } => "E2200",
            StreamRefusal::NotRunning { .. } => "E2201",
            StreamRefusal::NodeOffline { .. } => "E2202",
            StreamRefusal::NodeSilent { .. } => "E2203",
            StreamRefusal::NodeRefused { .. } => "E2204",
            StreamRefusal::UnknownTicket => "E2205",
            StreamRefusal::NoCopy { .. } => "E2520",
            StreamRefusal::WrongDigest { .. } => "E2521",
            StreamRefusal::CannotStore { .. } => "E2522",
            StreamRefusal::NoMajority { .. } => "E2523",
            StreamRefusal::Interrupted { .. } => "E2524",
            StreamRefusal::LastCopy { .. } => "E2525",
        }
    }

    pub(crate) fn class(&self) -> Class {
        match self {
            StreamRefusal::NotOwner { .. } => Class::Denied,
            StreamRefusal::NoCopy { silent: 0, .. } => Class::NotFound,
            StreamRefusal::WrongDigest { .. } => Class::Invalid,
            StreamRefusal::CannotStore { .. } => Class::Exhausted,
            StreamRefusal::NodeOffline {
                may_return: false, ..
            } => Class::Precondition,
            StreamRefusal::NodeOffline { .. }
            | StreamRefusal::NoCopy { .. }
            | StreamRefusal::NoMajority { .. }
            | StreamRefusal::Interrupted { .. } => Class::Unavailable,
            StreamRefusal::UnknownTicket => Class::Expired,
            StreamRefusal::NotRunning { .. }
            | StreamRefusal::NodeSilent { .. }
            | StreamRefusal::LastCopy { .. }
            | StreamRefusal::NodeRefused { .. } => Class::Precondition,
        }
    }

    pub(crate) fn is_retryable(&self) -> bool {
        matches!(
            self,
            StreamRefusal::NodeOffline { may_return: true, .. }
                | StreamRefusal::NodeSilent { .. }
                | StreamRefusal::UnknownTicket
                | StreamRefusal::NoCopy { silent: 1.., .. }
                | StreamRefusal::WrongDigest { is_resumed: true, .. }
                | StreamRefusal::CannotStore { .. }
                | StreamRefusal::NoMajority { .. }
                | StreamRefusal::Interrupted { .. }
        )
    }

    pub(crate) fn next(&self) -> String {
        match self {
            StreamRefusal::NotOwner { .. } => {
                "use the owner's context, or start a run of your own: palyra run start --help".to_owned()
            }
            StreamRefusal::NotRunning { run_id, .. } => format!("palyra run describe {run_id}"),
            StreamRefusal::NodeOffline { node, .. } => format!(
                "try again when `palyra node ls` shows it online; for its last failures: palyra node health {node} \
                 --history"
            ),
            StreamRefusal::NodeSilent { address, .. } => {
                format!(
                    "check that the node's agent runs, is up to date, and can open TCP connections to {address}"
                )
            }
            StreamRefusal::NodeRefused { cause, .. } => {
                // The code is the node's own text, and must not become part of a command unless it is a plain word.
                let code = cause.strip_prefix('[').and_then(|rest| rest.split_once(']'));
                let code = code
                    .map(|(code, _)| code)
                    .filter(|code| code.bytes().all(|byte| byte.is_ascii_alphanumeric()))
                    .unwrap_or("CODE");
                format!("look up the node's error code: palyra explain {code}")
            }
            StreamRefusal::UnknownTicket => "connect to the replica that issued the ticket".to_owned(),
            StreamRefusal::NoCopy { silent: 0, .. } => {
                "upload the file again: palyra blob put FILE".to_owned()
            }
            StreamRefusal::NoCopy { .. } | StreamRefusal::NoMajority { .. } => {
                "see which replicas are down or short of space: palyra cluster status".to_owned()
            }
            StreamRefusal::WrongDigest { .. } => {
                "upload the file again when nothing writes to it; `sha256sum FILE` prints its digest"
                    .to_owned()
            }
            StreamRefusal::CannotStore { .. } => {
                "free some space there, or remove blobs: palyra blob ls".to_owned()
            }
            StreamRefusal::Interrupted { .. } => "repeat the command".to_owned(),
            StreamRefusal::LastCopy { responds: true, .. } => {
                "repeat when the others have copied them: palyra blob ls --degraded".to_owned()
            }
            StreamRefusal::LastCopy { .. } => {
                "start it again, or repeat with --force to give them up: palyra blob ls --missing".to_owned()
            }
        }
    }
}

impl fmt::Display for StreamRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StreamRefusal::NotOwner { run_id, owner } => {
                write!(f, "only {owner}, who started run {run_id}, may connect to it")
            }
            StreamRefusal::NotRunning { run_id, state } => {
                write!(
                    f,
                    "run {run_id} has no active lease to connect to; its state is {state}"
                )
            }
            StreamRefusal::NodeOffline { node, .. } => {
                write!(f, "node {node} is not connected to the cluster")
            }
            StreamRefusal::NodeSilent { node, address } => write!(
                f,
                "node {node} did not connect to {address}: it cannot reach that address, or its agent is too old for \
                 streams"
            ),
            StreamRefusal::NodeRefused { node, cause } => {
                write!(f, "node {node} refused the stream: {cause}")
            }
            StreamRefusal::UnknownTicket => f.write_str(
                "the ticket was not issued to this node by this replica, is already used, or has expired",
            ),
            StreamRefusal::NoCopy { digest, silent: 0 } => {
                write!(f, "no replica has the bytes of blob {digest}")
            }
            StreamRefusal::NoCopy { digest, silent } => write!(
                f,
                "no responding replica has the bytes of blob {digest}; {silent} did not respond"
            ),
            StreamRefusal::WrongDigest { expected, found, .. } => write!(
                f,
                "the uploaded bytes have the digest {found}, not {expected}, and were discarded"
            ),
            StreamRefusal::CannotStore { cause } => write!(f, "the replica cannot store the blob: {cause}"),
            StreamRefusal::NoMajority { causes } => {
                write!(f, "too few replicas can store the blob ({causes})")
            }
            StreamRefusal::Interrupted { cause } => write!(f, "the transfer was interrupted: {cause}"),
            StreamRefusal::LastCopy {
                replica,
                count,
                responds,
            } => {
                let has = if *responds {
                    "has"
                } else {
                    "does not respond, and may have"
                };
                let blobs = if *count == 1 { "blob" } else { "blobs" };
                write!(f, "replica {replica} {has} the only copy of {count} {blobs}")
            }
        }
    }
}

impl From<StreamRefusal> for Error {
    fn from(refusal: StreamRefusal) -> Error {
        Error::Refused(Refusal::Stream(refusal))
    }
}
