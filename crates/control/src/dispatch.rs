//! Dispatches: submit, wait, look, cancel, and what nodes report.
//!
//! What never lives here: delivery (`feed` and `sessions`) and deadlines (`reconcile`).
//! Invariants: accepted means committed; a wait is answered from the state and never from memory; payloads
//! and results are JSON before they reach the log.

pub(crate) mod info;
mod logs;

use std::time::Duration;

use bytes::Bytes;
use palyra_proto::common::v1::WriteInfo;
use palyra_proto::dispatch::v1 as wire;
use palyra_replica::View;
use palyra_state::dispatch::{
    self as records, AwaitMediation, Cancel, Complete, Dispatch, Failure, Outcome, Priority,
    ResumeFromMediation, State, Submit,
};
use palyra_state::reply::Submitted;
use palyra_state::{Code, Id, Read, Reject, Reply, limits, tables};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::DISPATCH_WAIT_MAX;
use crate::base::selector;
use crate::components::lists::{Query, kinds};
use crate::control::{Control, bounded_wait};
use crate::dispatch::info::{dispatch_info, record_of, whole_dispatch};

/// What a dispatch may take beside the time of its program, where that decides about its deadline, in milliseconds.
const ON_ITS_WAY: u64 = 5_000;

/// What a node reports at the end of a dispatch.
#[derive(Debug, Clone)]
pub struct Completion {
    /// A ULID, the same for each try; empty for a fresh one.
    pub request_id: String,
    /// The dispatch.
    pub dispatch_id: String,
    /// The session in which the node has it.
    pub epoch: u64,
    /// `succeeded`, `failed`, `rejected` or `cancelled`.
    pub outcome: String,
    /// The result, JSON; may be empty unless it succeeded.
    pub payload: Bytes,
    /// Short and stable, when it failed.
    pub error_code: String,
    /// For people, when it failed.
    pub error_message: String,
    /// The last lines that the program wrote.
    pub log_tail: Bytes,
    /// The attempt that it is of; 0: the present one.
    pub attempt: u32,
}

impl Control {
    /// Submits a dispatch. The caller has been admitted as operator.
    ///
    /// # Errors
    /// [`Error::Invalid`] for what is no JSON or no device, and what the state machine refuses.
    pub async fn invoke(
        &self,
        caller: &Caller,
        request: wire::InvokeRequest,
    ) -> Result<wire::InvokeResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let submit = self.submit_of(&request).await?;
        let dispatch_id = self.fresh_id();
        let submit = Submit {
            dispatch_id,
            ..submit
        };
        let written = self
            .propose_governed(request_id, caller.actor(), submit.clone())
            .await?;
        let Reply::Submitted(submitted) = written.reply else {
            return Err(self.odd_reply("dispatch.submit"));
        };
        self.applied(written.receipt).await?;
        let id = submitted.dispatch_id;
        // A caller that has its share of waiting calls gets the job as it is now.
        let permit = (request.wait_ms > 0).then(|| self.pools().waits.take(self.holder_of(caller)));
        let view = match request.wait_ms {
            _ if !matches!(permit, Some(Ok(_))) => self.replica().view(),
            // The dispatch is committed: an answer without its end is better than an error that looks like a refusal.
            wait_ms => self.wait_for(id, wait_ms, None).await.unwrap_or_else(|error| {
                tracing::debug!(dispatch = %id, %error, "the wait for a dispatch was cut short");
                self.replica().view()
            }),
        };
        let duplicate = written.info.duplicate || id != dispatch_id;
        // The first try of a request may have had another payload.
        let omit_payload = request.omit_payload && !duplicate;
        // Requests are remembered for longer than dispatches that have ended. Who asks again after that hears that it
        // was accepted: that there is none would have it done twice.
        let seen = whole_dispatch(&view, id, omit_payload)
            .unwrap_or_else(|_| dispatch_info(&view, as_submitted(&submitted, submit)));
        Ok(wire::InvokeResponse {
            dispatch: Some(seen),
            write: Some(WriteInfo {
                duplicate,
                ..written.info
            }),
        })
    }

    /// The command of a request, without its id.
    pub(crate) async fn submit_of(&self, request: &wire::InvokeRequest) -> Result<Submit, Error> {
        check_size(request.payload.len())?;
        crate::base::json::check("payload", &request.payload)?;
        let priority = Priority::parse(&request.priority).ok_or_else(|| bad_priority(&request.priority))?;
        let device_id = self.resolve_node(&request.device_id).await?;
        let timeout_ms = match request.timeout_ms {
            0 => own_timeout(&self.replica().view(), device_id, &request.capability),
            named => named,
        };

        Ok(Submit {
            dispatch_id: Id::ZERO,
            device_id,
            capability: request.capability.clone(),
            payload: request.payload.clone(),
            timeout_ms,
            priority: priority as i32,
            max_attempts: request.max_attempts,
            policy_decision: None,
        })
    }

    /// The device that a selector names. What is no full id is looked up in a linearizable view.
    pub(crate) async fn resolve_device(&self, device: &str) -> Result<Id, Error> {
        self.resolve(device, selector::device).await
    }

    /// As [`Control::resolve_device`], for who gives the node something to do.
    pub(crate) async fn resolve_node(&self, node: &str) -> Result<Id, Error> {
        self.resolve(node, selector::node).await
    }

    async fn resolve(
        &self,
        given: &str,
        find: impl FnOnce(&dyn Read, &str) -> Result<Id, Error>,
    ) -> Result<Id, Error> {
        if let Some(id) = Id::parse(given) {
            return Ok(id);
        }
        self.barrier().await?;
        find(&self.replica().view(), given)
    }

    /// Waits until a dispatch has ended, or `wait_ms` (at most 300,000) are over; answers it as it is then. With a
    /// `known` state it also waits no longer than until it is in another one.
    ///
    /// # Errors
    /// [`Error::Rejected`] when there is no such dispatch; [`Error::Busy`]; [`Error::Stale`] as soon as this
    /// replica is cut off, for it would not hear of the end.
    pub async fn wait_dispatch(
        &self,
        _caller: &Caller,
        request: wire::WaitRequest,
    ) -> Result<wire::WaitResponse, Error> {
        let known = match request.known_state.as_str() {
            "" => None,
            text => Some(State::parse(text).ok_or_else(|| bad_state(text))?),
        };
        // A replica that has applied the caller's own write knows the dispatch, and need not ask the leader.
        match request.min_index {
            0 => self.barrier().await?,
            index => self.arrived(index).await?,
        }
        let id = selector::dispatch_id(&self.replica().view(), &request.id)?;
        let view = self.wait_for(id, request.wait_ms, known).await?;
        Ok(wire::WaitResponse {
            dispatch: Some(whole_dispatch(&view, id, request.omit_payload)?),
            read: Some(self.read_info(view.index())),
        })
    }

    async fn wait_for(&self, id: Id, wait_ms: u32, known: Option<State>) -> Result<View, Error> {
        let moved = |state: State| state.is_terminal() || known.is_some_and(|known| known != state);
        let wait = bounded_wait(wait_ms.into(), Duration::ZERO, DISPATCH_WAIT_MAX);
        let seen = self.waiters().until(id, wait, || {
            let view = self.replica().view();
            let found = records::dispatch(&view, id);
            let over = found.is_none_or(|dispatch| moved(dispatch.state()));
            (view, over || self.check_fresh().is_err())
        });
        let view = seen.await?;
        if !moved(record_of(&view, id)?.state()) {
            self.check_fresh()?;
        }
        Ok(view)
    }

    /// One dispatch, by id or prefix.
    ///
    /// # Errors
    /// [`Error::Rejected`] when there is no such dispatch, and what a read can say.
    pub async fn get_dispatch(
        &self,
        _caller: &Caller,
        request: wire::GetRequest,
    ) -> Result<wire::GetResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let id = selector::dispatch_id(&view, &request.id)?;
        Ok(wire::GetResponse {
            dispatch: Some(whole_dispatch(&view, id, false)?),
            read: Some(info),
        })
    }

    /// One page of the dispatches that match.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad query or page, and what a read can say.
    pub async fn list_dispatches(
        &self,
        _caller: &Caller,
        request: wire::ListRequest,
    ) -> Result<wire::ListResponse, Error> {
        let mut query = Query::new(&kinds::JOBS, request.query, request.page.as_ref(), &request.state)?;
        let (view, info) = self.read(request.read).await?;
        query.node = selector::node_if_named(&view, &request.device_id)?;
        let mut found = self.search(&view, query).await;
        let records = found.records(&view, &tables::DISPATCHES).into_iter();
        let dispatches = records.map(|record| dispatch_info(&view, record)).collect();
        Ok(wire::ListResponse {
            dispatches,
            page: Some(found.page),
            read: Some(info),
        })
    }

    /// Takes an open dispatch back. One that is with its node is not over with this answer: wait for its end.
    ///
    /// # Errors
    /// What the state machine refuses: it has ended, or there is none.
    pub async fn cancel_dispatch(
        &self,
        caller: &Caller,
        request: wire::CancelRequest,
    ) -> Result<wire::CancelResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let dispatch_id = match Id::parse(&request.id) {
            Some(id) => id,
            None => {
                self.barrier().await?;
                selector::dispatch_id(&self.replica().view(), &request.id)?
            }
        };
        let cancel = Cancel {
            dispatch_id,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), cancel).await?;
        self.applied(written.receipt).await?;
        Ok(wire::CancelResponse {
            dispatch: Some(whole_dispatch(&self.replica().view(), dispatch_id, false)?),
            write: Some(written.info),
        })
    }

    /// Commits what a node reports. The caller has been admitted as node. `true` when it came too late and was only
    /// noted.
    ///
    /// # Errors
    /// [`Error::Invalid`] for what is no JSON or no outcome; what the state machine refuses: foreign, twice, of
    /// another session, of another attempt.
    pub async fn complete(&self, caller: &Caller, completion: Completion) -> Result<bool, Error> {
        let request_id = self.request_id(&completion.request_id)?;
        let dispatch_id = selector::parse_id("dispatch_id", &completion.dispatch_id)?;
        let outcome = Outcome::parse(&completion.outcome).ok_or_else(|| {
            let shown: String = completion.outcome.chars().take(32).collect();
            Error::invalid(
                "outcome",
                format!("{shown:?} is no outcome"),
                "send succeeded, failed, rejected or cancelled",
            )
        })?;
        check_size(completion.payload.len())?;
        if outcome == Outcome::Succeeded || !completion.payload.is_empty() {
            crate::base::json::check("payload", &completion.payload)?;
        }
        let error = (outcome != Outcome::Succeeded).then_some(Failure {
            code: completion.error_code,
            message: completion.error_message,
        });
        let complete = Complete {
            dispatch_id,
            epoch: completion.epoch,
            outcome: outcome as i32,
            result: completion.payload,
            error,
            log_tail: completion.log_tail,
            attempt: completion.attempt,
        };
        let written = self.propose(request_id, caller.actor(), complete).await?;
        Ok(matches!(written.reply, Reply::Late(_)))
    }

    /// Commits that a person must act, with what they are asked and at which machine; or that they have acted.
    pub(crate) async fn mediate(
        &self,
        caller: &Caller,
        request_id: &str,
        dispatch_id: &str,
        epoch: u64,
        asked: Option<(String, String)>,
    ) -> Result<(), Error> {
        let request_id = self.request_id(request_id)?;
        let dispatch_id = selector::parse_id("dispatch_id", dispatch_id)?;
        if let Some((prompt, host)) = asked {
            let wait = AwaitMediation {
                dispatch_id,
                epoch,
                prompt,
                host,
            };
            self.propose(request_id, caller.actor(), wait).await?;
        } else {
            self.propose(
                request_id,
                caller.actor(),
                ResumeFromMediation { dispatch_id, epoch },
            )
            .await?;
        }
        Ok(())
    }
}

/// The deadline of a dispatch for which nobody names one; 0 for that of the state. A program that may run for longer
/// has its own time, and some for the way: then its node says how it ended.
fn own_timeout(view: &dyn Read, device_id: Id, capability: &str) -> u64 {
    let node = palyra_state::nodes::node(view, device_id);
    let own = node.and_then(|node| node.capability(capability).map(|found| found.timeout_ms));
    match own {
        Some(own) if own > limits::DEADLINE => (own + ON_ITS_WAY).min(limits::DEADLINE_MAX),
        _ => 0,
    }
}

fn check_size(size: usize) -> Result<(), Error> {
    if size > limits::PAYLOAD {
        return Err(Reject::new(Code::PayloadTooLarge, [&size, &limits::PAYLOAD]).into());
    }
    Ok(())
}

fn bad_priority(text: &str) -> Error {
    let shown: String = text.chars().take(32).collect();
    Error::invalid(
        "priority",
        format!("{shown:?} is no priority"),
        "use low, normal or high",
    )
}

fn bad_state(text: &str) -> Error {
    let names: Vec<&str> = State::ALL.iter().map(|state| state.as_str()).collect();
    let shown: String = text.chars().take(32).collect();
    Error::invalid(
        "state",
        format!("{shown:?} is no state"),
        format!("use one of {}", names.join(", ")),
    )
}

/// What is known of a dispatch that is forgotten.
fn as_submitted(reply: &Submitted, submit: Submit) -> Dispatch {
    Dispatch {
        id: reply.dispatch_id,
        device_id: submit.device_id,
        capability: submit.capability,
        state: reply.state,
        epoch: reply.epoch,
        replica_id: reply.replica_id,
        deadline_at: reply.deadline_at,
        payload_size: u32::try_from(submit.payload.len()).unwrap_or(u32::MAX),
        priority: submit.priority,
        ..Dispatch::default()
    }
}
