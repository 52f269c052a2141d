//! Handlers for dispatches (jobs): submit, wait, get, list and cancel, and the results that nodes report.
//!
//! Delivery is in `loops::feed` and `sessions`, deadlines in `loops::reconcile`. A job is accepted only once committed.
//! Waits read their result from the state. Payloads and results are validated as JSON before they reach the log.

pub(crate) mod info;
mod logs;

use std::time::Duration;

use bytes::Bytes;
use palyra_platform as platform;
use palyra_proto::common::v1::WriteInfo;
use palyra_proto::dispatch::v1 as wire;
use palyra_replica::View;
use palyra_state::dispatch::{
    self as records, AwaitMediation, Cancel, Complete, Dispatch, Failure, Outcome, Priority,
    ResumeFromMediation, State, Submit,
};
use palyra_state::files::{File, allowance};
use palyra_state::reply::Submitted;
use palyra_state::{Code, Id, Read, Reject, Reply, limits, tables};
use tokio::sync::oneshot;

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::DISPATCH_WAIT_MAX;
use crate::base::{files, selector};
use crate::components::lists::{Query, kinds};
use crate::components::rollouts::Sender;
use crate::control::{Control, bounded_wait};
use crate::domains::work::dispatch::info::{dispatch_info, record_of, whole_dispatch};
use crate::domains::work::rollouts::bundles;
use crate::domains::work::rollouts::changes;
use crate::domains::work::rollouts::jobs;
use crate::domains::work::rollouts::reports::already_recorded;

/// The milliseconds allowed for delivering a job. They are added to the capability's timeout to get the deadline.
const ON_ITS_WAY: u64 = 5_000;

/// A node's report that a dispatch has finished.
#[derive(Debug, Clone)]
pub struct Completion {
    /// A ULID that stays the same across retries. If empty, a fresh one is used.
    pub request_id: String,
    /// The dispatch.
    pub dispatch_id: String,
    /// The epoch of the session in which the node holds the dispatch.
    pub epoch: u64,
    /// `succeeded`, `failed`, `rejected` or `cancelled`.
    pub outcome: String,
    /// The result as JSON. May be empty unless the job succeeded.
    pub payload: Bytes,
    /// A short, stable error code, if the job failed.
    pub error_code: String,
    /// A human-readable error message, if the job failed.
    pub error_message: String,
    /// The last lines that the program wrote.
    pub log_tail: Bytes,
    /// The attempt that this result belongs to. 0 means the current attempt.
    pub attempt: u32,
    /// The output files that the node has uploaded.
    pub files: Option<Box<palyra_proto::files::v1::JobFiles>>,
}

impl Control {
    /// Submits a job. Requires the operator role. Fails with [`Error::Invalid`] for bad JSON or a bad device id.
    pub async fn invoke(
        &self,
        caller: &Caller,
        request: wire::InvokeRequest,
    ) -> Result<wire::InvokeResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let submit = self
            .submit_with(&request, files::inputs_of(&request.files)?)
            .await?;
        let dispatch_id = self.fresh_id();
        let mut submit = Submit {
            dispatch_id,
            ..submit
        };
        // Others only get a warning. A team must not be able to halt the cluster's deployment with a higher version.
        let claim = |_| self.replica().look(|state| bundles::claim_of_job(state, &submit));
        if let Some((cause, next)) = self.teams().and_then(claim) {
            return Err(Error::invalid("capability", cause, next));
        }
        let warnings;
        (submit.supersedes, warnings) = self.replica().look(|state| changes::order_job(state, &submit));
        let written = self
            .propose_governed(request_id, caller.actor(), submit.clone())
            .await?;
        let Reply::Submitted(submitted) = written.reply else {
            return Err(self.unexpected_reply("dispatch.submit"));
        };
        self.applied(written.receipt).await?;
        let id = submitted.dispatch_id;
        // A caller at its limit of waiting calls gets the job's current state without waiting.
        let permit = (request.wait_ms > 0).then(|| self.pools().waits.take(self.holder_of(caller)));
        let view = match request.wait_ms {
            _ if !matches!(permit, Some(Ok(_))) => self.replica().view(),
            // If waiting fails, return the job's current state: it is committed, and an error would suggest otherwise.
            wait_ms => self.wait_for(id, wait_ms, None).await.unwrap_or_else(|error| {
                tracing::debug!(dispatch = %id, %error, "the wait for a dispatch was cut short");
                self.replica().view()
            }),
        };
        let duplicate = written.info.duplicate || id != dispatch_id;
        // For a duplicate request, always return the stored payload, because it may differ from the one just sent.
        let omit_payload = request.omit_payload && !duplicate;
        // Deduplication records outlive finished jobs. A late retry must still see "accepted", because "not found"
        // could make the caller submit the job twice.
        let seen = whole_dispatch(&view, id, omit_payload)
            .unwrap_or_else(|_| dispatch_info(&view, as_submitted(&submitted, submit)));
        Ok(wire::InvokeResponse {
            dispatch: Some(seen),
            warnings,
            write: Some(WriteInfo {
                duplicate,
                ..written.info
            }),
        })
    }

    async fn submit_with(&self, request: &wire::InvokeRequest, files: Vec<File>) -> Result<Submit, Error> {
        let mut submit = submit_without_node(request, files)?;
        submit.device_id = self.resolve_node(&request.device_id).await?;
        if submit.timeout_ms == 0 {
            submit.timeout_ms = own_timeout(&self.replica().view(), &submit);
        }
        submit.parameters = self
            .replica()
            .look(|view| super::parameters::of_job(view, &submit));
        Ok(submit)
    }

    /// Resolves a device id, id prefix or name. Anything but a full id needs a linearizable read.
    pub(crate) async fn resolve_device(&self, device: &str) -> Result<Id, Error> {
        self.resolve(device, selector::device).await
    }

    /// Like [`Control::resolve_device`], but among devices with the same name, prefers the one that is in use.
    pub(crate) async fn resolve_node(&self, node: &str) -> Result<Id, Error> {
        self.resolve(node, selector::node).await
    }

    /// Returns a full id as it is. Resolves any other selector with `find`, after a read barrier.
    pub(crate) async fn resolve(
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

    /// Waits up to `wait_ms` (at most 300,000) until a job finishes or leaves the given `known_state`, and returns it.
    ///
    /// Fails with [`Error::Busy`], or with [`Error::Stale`] as soon as this replica is partitioned and could miss the
    /// result.
    pub async fn wait_dispatch(
        &self,
        _caller: &Caller,
        request: wire::WaitRequest,
    ) -> Result<wire::WaitResponse, Error> {
        let known = match request.known_state.as_str() {
            "" => None,
            text => Some(State::parse(text).ok_or_else(|| bad_state(text))?),
        };
        // If the caller gives the index of its own write, waiting for that index is enough, and saves a read barrier.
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
        // A batch of results has one journal row, which names the rollout instead of its jobs.
        let of = self.replica().look(|state| records::dispatch(state, id)?.rollout);
        let seen = self.waiters().until(of.map_or(id, |of| of.rollout_id), wait, || {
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

    /// Returns one job, by id or id prefix.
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

    /// Returns one page of the matching jobs. Fails with [`Error::Invalid`] for a bad query or page.
    pub async fn list_dispatches(
        &self,
        caller: &Caller,
        request: wire::ListRequest,
    ) -> Result<wire::ListResponse, Error> {
        let mut query = Query::new(&kinds::JOBS, request.query, request.page.as_ref(), &request.state)?;
        crate::base::viewer::check_selector(caller, &query.selector)?;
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

    /// Cancels an unfinished job. If the node already has the job, it may still be running when this returns.
    pub async fn cancel_dispatch(
        &self,
        caller: &Caller,
        request: wire::CancelRequest,
    ) -> Result<wire::CancelResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let dispatch_id = self.resolve(&request.id, selector::dispatch_id).await?;
        let cancel = Cancel {
            dispatch_id,
            reason: request.reason,
        };
        let before = self.replica().look(|state| records::dispatch(state, dispatch_id));
        let written = match self.write(request_id, caller.actor(), cancel).await {
            Err(Error::Rejected(reject)) if reject.kind() == Code::NoSuchDispatch => {
                let state = jobs::finished(&self.replica().view(), dispatch_id)?
                    .record
                    .state();
                return Err(Reject::new(Code::DispatchEnded, [&dispatch_id, &state.as_str()]).into());
            }
            written => written?,
        };
        let view = self.replica().view();
        let dispatch = whole_dispatch(&view, dispatch_id, false).or_else(|error| {
            // A rollout's job that is cancelled before its node got it leaves no trace in its target.
            let mut record = before.filter(|job| job.rollout.is_some()).ok_or(error)?;
            record.set_state(State::Cancelled);
            Ok::<_, Error>(dispatch_info(&view, record))
        });
        Ok(wire::CancelResponse {
            dispatch: Some(dispatch?),
            write: Some(written.info),
        })
    }

    /// Commits a job's result from an authenticated node. Returns true if the job had already ended, in which case the
    /// result is only recorded.
    ///
    /// Fails for invalid JSON, an unknown outcome, a duplicate, or a result from another node, session or attempt.
    pub async fn complete(&self, caller: &Caller, completion: Completion) -> Result<bool, Error> {
        let (request_id, complete) = self.check_completion(completion)?;
        let (call, answer) = oneshot::channel();
        if !self.queue_result(caller, &complete, || Sender::Call(call)) {
            return self.commit_result(caller, request_id, complete).await;
        }
        // The batch loop ends when this replica stops, and then answers nothing.
        let answer = platform::timeout(self.timings().call_timeout * 2, answer).await;
        answer.ok().and_then(Result::ok).unwrap_or_else(|| {
            let request_id = request_id.to_string();
            Err(Error::Unknown { request_id })
        })
    }

    /// Validates a node's result, and returns its request id and its command.
    pub(crate) fn check_completion(&self, completion: Completion) -> Result<(Id, Complete), Error> {
        let request_id = self.request_id(&completion.request_id)?;
        let dispatch_id = selector::parse_id("dispatch_id", &completion.dispatch_id)?;
        let outcome = Outcome::parse(&completion.outcome).ok_or_else(|| {
            Error::bad_value(
                "outcome",
                &completion.outcome,
                "an outcome",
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
            outputs: completion.files.map(|sent| files::outputs_of(*sent)),
        };
        Ok((request_id, complete))
    }

    /// Commits one result in a log entry of its own. Returns true if the job had already ended.
    pub(crate) async fn commit_result(
        &self,
        caller: &Caller,
        request_id: Id,
        complete: Complete,
    ) -> Result<bool, Error> {
        let job = complete.dispatch_id;
        match (self.propose(request_id, caller.actor(), complete).await, caller) {
            (Err(Error::Rejected(reject)), Caller::Node { device_id, .. })
                if reject.kind() == Code::NoSuchDispatch
                    && jobs::may_have_run(&self.replica().view(), *device_id, job) =>
            {
                self.forget_job(*device_id, job);
                Err(already_recorded(job))
            }
            (written, _) => Ok(matches!(written?.reply, Reply::Late(_))),
        }
    }

    /// Records that a job waits for a person at the node (`asked` has the prompt and host), or that the wait is over.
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

/// Validates a request, and builds its command without the job's id and node.
fn submit_without_node(request: &wire::InvokeRequest, files: Vec<File>) -> Result<Submit, Error> {
    check_size(request.payload.len())?;
    crate::base::json::check("payload", &request.payload)?;
    let priority = Priority::parse(&request.priority).ok_or_else(|| bad_priority(&request.priority))?;
    Ok(Submit {
        parameters: String::new(),
        dispatch_id: Id::ZERO,
        device_id: Id::ZERO,
        capability: request.capability.clone(),
        payload: request.payload.clone(),
        timeout_ms: request.timeout_ms,
        priority: priority as i32,
        max_attempts: request.max_attempts,
        deliver_within_ms: request.deliver_within_ms,
        policy_decision: None,
        files,
        supersedes: Vec::new(),
    })
}

/// Builds the command, without an id, for a job that a schedule or a task stores and starts later.
pub(crate) fn stored_submit(view: &dyn Read, request: &wire::InvokeRequest) -> Result<Submit, Error> {
    files::refuse_stored(&request.files)?;
    let mut submit = submit_without_node(request, Vec::new())?;
    submit.device_id = selector::node(view, &request.device_id)?;
    if submit.timeout_ms == 0 {
        submit.timeout_ms = own_timeout(view, &submit);
    }
    Ok(submit)
}

/// Returns the timeout for a job whose request has none: 0, meaning the default. If the capability's own timeout is
/// longer than the default, returns it plus a margin, so that the node can report the timeout first. The time
/// for transferring files counts as part of the capability's timeout.
fn own_timeout(view: &dyn Read, submit: &Submit) -> u64 {
    let node = palyra_state::nodes::node(view, submit.device_id);
    let found = node.as_ref().and_then(|node| node.capability(&submit.capability));
    let own = found.map(|found| found.timeout_ms + allowance(found, &submit.files));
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
    Error::bad_value("priority", text, "a priority", "use low, normal or high")
}

fn bad_state(text: &str) -> Error {
    let names: Vec<&str> = State::ALL.iter().map(|state| state.as_str()).collect();
    Error::bad_value(
        "state",
        text,
        "a state",
        format!("use one of {}", names.join(", ")),
    )
}

/// Reconstructs a deleted dispatch record from its submit command and reply.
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
