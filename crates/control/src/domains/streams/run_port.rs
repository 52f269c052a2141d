//! Authorises streams to the port of a run.
//!
//! Only the operator who started a run may connect, because the port may expose a signed-in browser or the run's
//! secrets. An admin can cancel another operator's run, but cannot connect to it. A stream belongs to one lease.

use palyra_policy::Action;
use palyra_proto::stream::v1::{RunPort, Target, target::Kind};
use palyra_state::runs::{self, Lease, LeaseState};
use palyra_state::{Id, Read};

use super::target::Route;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::error::stream::StreamRefusal;
use crate::base::selector;

pub(super) fn resolve(
    state: &dyn Read,
    now_ms: u64,
    caller: &Caller,
    port: &RunPort,
) -> Result<Route, Error> {
    let run_id = selector::run_id(state, &port.run_id)?;
    let run = runs::run(state, run_id).ok_or_else(|| Error::not_found("run", &port.run_id))?;
    if run.requested_by != caller.actor().to_string() {
        let owner = run.requested_by;
        return Err(StreamRefusal::NotOwner { run_id, owner }.into());
    }
    let Some(lease) = active(state, now_ms, run.lease_id) else {
        let state = run.state().as_str();
        return Err(StreamRefusal::NotRunning { run_id, state }.into());
    };
    let kind = Some(Kind::Run(RunPort {
        run_id: run_id.to_string(),
        lease_id: lease.id.to_string(),
        fence: lease.fence,
    }));
    Ok(Route {
        device_id: lease.worker_id,
        target: Target { kind },
        name: format!("run {run_id}"),
        run_id: Some(run_id),
        needs: (Action::Run, run.tool),
    })
}

pub(super) fn is_live(state: &dyn Read, now_ms: u64, port: &RunPort) -> bool {
    active(state, now_ms, Id::parse(&port.lease_id)).is_some()
}

fn active(state: &dyn Read, now_ms: u64, lease_id: Option<Id>) -> Option<Lease> {
    runs::lease(state, lease_id?)
        .filter(|lease| lease.state() == LeaseState::Active && now_ms < lease.deadline_at)
}
