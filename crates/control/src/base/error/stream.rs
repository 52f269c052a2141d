//! [`StreamRefusal`]: why a byte stream is not opened.

use std::fmt;

use palyra_state::Id;

use crate::base::error::{Class, Error, Refusal};

/// Why a byte stream is not opened. Each variant has a page in `docs/errors`.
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
        }
    }

    pub(crate) fn class(&self) -> Class {
        match self {
            StreamRefusal::NotOwner { .. } => Class::Denied,
            StreamRefusal::NodeOffline { .. } => Class::Unavailable,
            StreamRefusal::UnknownTicket => Class::Expired,
            StreamRefusal::NotRunning { .. }
            | StreamRefusal::NodeSilent { .. }
            | StreamRefusal::NodeRefused { .. } => Class::Precondition,
        }
    }

    pub(crate) fn is_retryable(&self) -> bool {
        matches!(
            self,
            StreamRefusal::NodeOffline { .. }
                | StreamRefusal::NodeSilent { .. }
                | StreamRefusal::UnknownTicket
        )
    }

    pub(crate) fn next(&self) -> String {
        match self {
            StreamRefusal::NotOwner { .. } => {
                "use the owner's context, or start a run of your own: palyra run start --help".to_owned()
            }
            StreamRefusal::NotRunning { run_id, .. } => format!("palyra run describe {run_id}"),
            StreamRefusal::NodeOffline { .. } => "try again when `palyra node ls` shows it online".to_owned(),
            StreamRefusal::NodeSilent { address, .. } => {
                format!("upgrade the node's agent, and check that it can open TCP connections to {address}")
            }
            StreamRefusal::NodeRefused { .. } => {
                "see the page of the node's error code in docs/errors".to_owned()
            }
            StreamRefusal::UnknownTicket => "connect to the replica that issued the ticket".to_owned(),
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
            StreamRefusal::NodeOffline { node } => write!(f, "node {node} is not connected to the cluster"),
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
        }
    }
}

impl From<StreamRefusal> for Error {
    fn from(refusal: StreamRefusal) -> Error {
        Error::Refused(Refusal::Stream(refusal))
    }
}
