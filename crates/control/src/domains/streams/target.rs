//! [`Route`]: an authorised target, in the terms that the rest of the stream code needs.
//!
//! To add a kind of target, write a module like `run_port`, and call it in [`Route::resolve`] and [`Route::is_live`].

use palyra_policy::Action;
use palyra_proto::stream::v1::{Target, target::Kind};
use palyra_state::rights::Permission;
use palyra_state::rights::permissions::{CONNECT, LOGS, RUNS};
use palyra_state::{Id, Read};

use super::{node_port, run_port, unit_log};
use crate::base::caller::{Access, Caller};
use crate::base::error::Error;

/// A target that a caller may reach, subject to the access policy.
#[derive(Debug)]
pub(super) struct Route {
    /// The node that opens the target.
    pub(super) device_id: Id,
    /// The target with all its ids resolved, as the node receives it.
    pub(super) target: Target,
    /// The target's name in errors. Streams with the same name share one limit.
    pub(super) name: String,
    /// The run under which the journal lists the stream, if any.
    pub(super) run_id: Option<Id>,
    /// The action, and the tool, port or capability, that the access policy must allow on the node.
    pub(super) needs: (Action, String),
}

/// The right that a stream to this kind of target needs.
pub(super) fn access(target: &Target) -> Access {
    match target.kind {
        Some(Kind::Node(_)) => Access::view(CONNECT),
        Some(Kind::Log(_)) => Access::view(LOGS),
        _ => Access::view(RUNS),
    }
}

impl Route {
    /// The right that the stream needs, on its port, tool or capability.
    pub(super) fn permission(&self) -> Permission<'_> {
        access(&self.target).permission.on(&self.needs.1)
    }

    /// Finds a target in the state, and checks that it is live and that the caller may reach it. May block.
    pub(super) fn resolve(
        state: &dyn Read,
        now_ms: u64,
        caller: &Caller,
        target: &Target,
    ) -> Result<Route, Error> {
        match &target.kind {
            Some(Kind::Run(port)) => run_port::resolve(state, now_ms, caller, port),
            Some(Kind::Node(port)) => node_port::resolve(state, caller, port),
            Some(Kind::Log(log)) => unit_log::resolve(state, caller, log),
            None => Err(Error::invalid(
                "target",
                "it is empty, or of a kind that this replica does not know",
                "compare `palyra version` with the versions in `palyra cluster status`",
            )),
        }
    }

    /// The name of the node's port, if that is the target.
    pub(super) fn port(&self) -> Option<&str> {
        (self.needs.0 == Action::Connect).then_some(&self.needs.1)
    }

    /// The unit, if the target is its log.
    pub(super) fn unit(&self) -> Option<&str> {
        match &self.target.kind {
            Some(Kind::Log(log)) => Some(&log.unit),
            _ => None,
        }
    }

    /// Whether the target still exists. Called several times a second for each stream.
    pub(super) fn is_live(&self, state: &dyn Read, now_ms: u64) -> bool {
        match &self.target.kind {
            Some(Kind::Run(port)) => run_port::is_live(state, now_ms, port),
            // The node closes the streams to a port or a unit that it no longer lists.
            Some(Kind::Node(_) | Kind::Log(_)) => true,
            None => false,
        }
    }
}
