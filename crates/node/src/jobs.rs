//! [`Jobs`]: the table of this node's running jobs and unaccepted results, which persists across sessions. It takes
//! messages in and returns messages to send. On the wire, a job is called a dispatch.
//!
//! Invariants: a job in the table is never started again by a redelivery; its result is resent in every session until
//! it is accepted or rejected for good; every message carries its session's epoch; the table is bounded in bytes and in
//! entries, so it always fits in an Attach message.

pub(crate) mod builtin;
pub(crate) mod disruption;
pub(crate) mod executor;
pub(crate) mod files;
pub(crate) mod ledger;
pub(crate) mod mediation;
pub(crate) mod open_url;
mod os_upgrade;
pub(crate) mod reboot;
pub(crate) mod review;
pub(crate) mod slots;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use palyra_capability::{Effect, Outcome, Stop, StoredResult, deadline_in};
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_worker::output::Output;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::base::status::AgentStatus;
use crate::base::task::{Event, Task};
use crate::jobs::executor::Executor;
use crate::jobs::ledger::{Ledger, MAX_HELD};

/// The timeout after which an unanswered result is resent.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The delay before resending a result after a retryable error.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long the acknowledgement of a job waits. A result within this time takes its place.
const ACK_AFTER: Duration = Duration::from_secs(1);
/// The maximum total bytes of input held by running and waiting jobs.
const MAX_INPUT: usize = 64 << 20;
/// The minimum interval between batches of a program's output.
const OUTPUT_EVERY: Duration = Duration::from_millis(200);
/// The maximum length of the host name in a prompt.
const HOST_MAX: usize = 64;
/// Error codes after which a job result is resent as a new request: wrong session, request id too old or too new.
const OF_THE_REQUEST: [&str; 3] = ["E0609", "E0901", "E0902"];
/// The error code for a result that the control plane already has.
const ARRIVED_BEFORE: &str = "E0606";

enum State {
    Running(Running),
    Finished {
        result: Arc<StoredResult>,
        again_at: Instant,
    },
}

struct Running {
    stop: watch::Sender<Option<Stop>>,
    attempt: u32,
    /// The prompt, while the job waits for the local user.
    waiting: Option<String>,
    /// Whether the job goes on without the agent, and so must not delay the agent's shutdown.
    is_detached: bool,
    /// When to acknowledge the job. `None` once that is done.
    ack_at: Option<Instant>,
    input: usize,
    output: Arc<Output>,
    /// When to send the pending output. `None` if there is none.
    output_at: Option<Instant>,
    /// When output was last sent.
    output_sent: Option<Instant>,
}

impl Running {
    /// Schedules sending the new output, at most once per [`OUTPUT_EVERY`].
    fn schedule(&mut self, now: Instant) {
        let soonest = self.output_sent.map_or(now, |sent| sent + OUTPUT_EVERY);
        self.output_at = Some(self.output_at.unwrap_or(soonest.max(now)));
    }

    /// Returns the next batch of log lines and progress.
    fn written(&mut self, epoch: u64, now: Instant) -> Vec<Body> {
        let (lines, progress, more) = self.output.take();
        self.output_sent = Some(now);
        self.output_at = more.then_some(now + OUTPUT_EVERY);
        let attempt = self.attempt;
        let lines = lines.map(|lines| {
            Body::LogLines(wire::LogLines {
                epoch,
                attempt,
                ..lines
            })
        });
        let progress = progress.map(|said| {
            Body::Progress(wire::Progress {
                epoch,
                attempt,
                ..said
            })
        });
        lines.into_iter().chain(progress).collect()
    }

    /// Returns all unsent output. The buffer is bounded, so the number of messages is too.
    fn rest(&mut self, epoch: u64) -> Vec<Body> {
        let now = Instant::now();
        let mut bodies = self.written(epoch, now);
        while self.output_at.is_some() {
            bodies.extend(self.written(epoch, now));
        }
        bodies
    }
}

/// The jobs that this node holds.
pub(crate) struct Jobs {
    pub(crate) executor: Arc<Executor>,
    ledger: Arc<Mutex<Ledger>>,
    held: BTreeMap<String, State>,
    tasks: JoinSet<()>,
    epoch: u64,
    stopping: bool,
    /// This machine's host name.
    host: String,
}

impl Jobs {
    /// Creates the table with the unaccepted results from the ledger.
    pub(crate) fn new(executor: Arc<Executor>, ledger: Arc<Mutex<Ledger>>) -> Self {
        let owed = ledger.lock().unwrap_or_else(PoisonError::into_inner).results();
        let finished = |result: Arc<StoredResult>| {
            (
                result.id.clone(),
                State::Finished {
                    result,
                    again_at: Instant::now(),
                },
            )
        };
        let held = owed.into_iter().map(finished).collect();
        Self {
            executor,
            ledger,
            held,
            tasks: JoinSet::new(),
            epoch: 0,
            stopping: false,
            host: host_name(),
        }
    }

    /// The ids of all jobs in the table, for the Attach message.
    pub(crate) fn held(&self) -> Vec<String> {
        self.held.keys().cloned().collect()
    }

    /// The attempt number of each job, in the order of [`Jobs::held`].
    pub(crate) fn held_attempts(&self) -> Vec<u32> {
        let attempt = |state: &State| match state {
            State::Running(running) => running.attempt,
            State::Finished { result, .. } => result.attempt,
        };
        self.held.values().map(attempt).collect()
    }

    /// Moves all jobs to a new session. Returns the messages to send.
    pub(crate) fn attached(&mut self, epoch: u64) -> Vec<Body> {
        self.epoch = epoch;
        let now = Instant::now();
        let again_at = now + palyra_client::link::stretch(ANSWER_WITHIN);
        let mut send = Vec::new();
        for (id, state) in &mut self.held {
            match state {
                State::Running(running) => {
                    if let Some(prompt) = &running.waiting {
                        send.push(mediation(id, epoch, Some((prompt, &self.host))));
                    }
                    // Resend recent output, because the new replica may not have seen it.
                    if running.output.rewind() {
                        running.schedule(now);
                    }
                }
                State::Finished {
                    result,
                    again_at: again,
                } => {
                    *again = again_at;
                    send.push(report(result, epoch));
                }
            }
        }
        send
    }

    /// Handles a new or repeated delivery of a job. Returns the messages to send.
    pub(crate) fn assign(&mut self, assignment: wire::Assignment) -> Vec<Body> {
        let id = assignment.dispatch_id.clone();
        let ack = Body::Ack(wire::Ack {
            dispatch_id: id.clone(),
            epoch: assignment.epoch,
        });
        if let Some(known) = self.known(&id, assignment.attempt) {
            return std::iter::once(ack).chain(known).collect();
        }
        if self.stopping {
            // The agent is stopping, so ignore the job. The control plane reconciles it when the node next connects.
            return Vec::new();
        }
        let input = assignment.payload.len();
        if let Some(refusal) = self.refuse(&assignment.capability, input) {
            // Report the refusal without storing it. If the report is lost, the control plane reconciles the job when
            // the node next connects.
            let result = refusal.into_result(&id).map(|mut result| {
                result.attempt = assignment.attempt;
                result
            });
            return std::iter::once(ack)
                .chain(result.map(|result| report(&result, self.epoch)))
                .collect();
        }
        let (task, stopped) = self.hold(assignment);
        self.tasks
            .spawn(Arc::clone(&self.executor).perform(task, stopped));
        Vec::new()
    }

    /// Takes over the jobs that an earlier agent gave to the root runner. Call it before the first session.
    pub(crate) fn resume(&mut self) {
        let open = self
            .ledger
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .unfinished();
        for (dispatch_id, capability, reboots) in open {
            // The runner and the cluster enforce the real deadline.
            let (task, stopped) = self.hold(wire::Assignment {
                dispatch_id,
                capability,
                remaining_ms: u64::MAX,
                ..Default::default()
            });
            self.tasks
                .spawn(Arc::clone(&self.executor).resume(task, reboots, stopped));
        }
    }

    /// Enters a job into the table as running.
    fn hold(&mut self, assignment: wire::Assignment) -> (Task, watch::Receiver<Option<Stop>>) {
        let (id, input) = (assignment.dispatch_id, assignment.payload.len());
        let (stop, stopped) = watch::channel(None);
        let output = self.executor.output(&id);
        let task = Task {
            attempt: assignment.attempt,
            output: Arc::clone(&output),
            id: id.clone(),
            capability: assignment.capability,
            payload: assignment.payload.to_vec(),
            effect: if assignment.effect == Effect::Idempotent.as_str() {
                Effect::Idempotent
            } else {
                Effect::Once
            },
            deadline: deadline_in(assignment.remaining_ms),
            deadline_at_ms: assignment.deadline_at_ms,
            files: assignment.files.map(Box::new),
            configuration: assignment.configuration.to_vec(),
            takes_service_output: assignment.takes_service_output,
        };
        let running = State::Running(Running {
            stop,
            attempt: assignment.attempt,
            waiting: None,
            is_detached: false,
            ack_at: Some(Instant::now() + ACK_AFTER),
            input,
            output,
            output_at: None,
            output_sent: None,
        });
        self.held.insert(id, running);
        (task, stopped)
    }

    /// Handles the redelivery of a job in the table. Returns `None` if the job must start: it is unknown, or this is a
    /// new attempt after a failure.
    fn known(&mut self, id: &str, attempt: u32) -> Option<Vec<Body>> {
        let epoch = self.epoch;
        match self.held.get_mut(id)? {
            // The control plane presumed the job lost. Adopt the running process as the new attempt.
            State::Running(running) => {
                running.attempt = running.attempt.max(attempt);
                Some(Vec::new())
            }
            State::Finished { result, .. } if attempt > result.attempt && result.outcome != "succeeded" => {
                self.held.remove(id);
                None
            }
            State::Finished { result, .. } => {
                if attempt > result.attempt {
                    Arc::make_mut(result).attempt = attempt;
                }
                Some(vec![report(result, epoch)])
            }
        }
    }

    fn refuse(&self, capability: &str, input: usize) -> Option<Outcome> {
        if !self.executor.offers(capability) {
            let message = format!("this node has no capability {capability}");
            return Some(Outcome::rejected("unknown_capability", message));
        }
        let full = |what: String| Some(Outcome::rejected("node_full", format!("this node holds {what}")));
        if self.held.len() >= MAX_HELD {
            return full(format!("{MAX_HELD} dispatches already"));
        }
        let inputs = self.held.values().map(|state| match state {
            State::Running(running) => running.input,
            State::Finished { .. } => 0,
        });
        if inputs.sum::<usize>() + input > MAX_INPUT {
            return full(format!("inputs of {} MiB already", MAX_INPUT >> 20));
        }
        None
    }

    /// Handles an event from a running job. Returns the messages to send if there is a session.
    pub(crate) fn event(&mut self, event: Event) -> Vec<Body> {
        while self.tasks.try_join_next().is_some() {}
        match event {
            Event::Finished(result) => self.finish(result),
            Event::Gone(id) => {
                self.held.remove(&id);
                Vec::new()
            }
            Event::Waiting { id, waiting } => {
                let asked = waiting.as_deref().map(|prompt| (prompt, self.host.as_str()));
                let body = mediation(&id, self.epoch, asked);
                if let Some(State::Running(running)) = self.held.get_mut(&id) {
                    running.waiting = waiting;
                }
                vec![body]
            }
            Event::Detached(id) => {
                if let Some(State::Running(running)) = self.held.get_mut(&id) {
                    running.is_detached = true;
                }
                Vec::new()
            }
            Event::Output(id) => {
                if let Some(State::Running(running)) = self.held.get_mut(&id) {
                    running.schedule(Instant::now());
                }
                Vec::new()
            }
        }
    }

    fn finish(&mut self, mut result: Arc<StoredResult>) -> Vec<Body> {
        let mut bodies = Vec::new();
        if let Some(State::Running(running)) = self.held.get_mut(&result.id) {
            // The attempt number may have been raised while the job ran.
            if running.attempt > result.attempt {
                Arc::make_mut(&mut result).attempt = running.attempt;
            }
            // Flush the output first, because watchers stop reading at the result.
            bodies = running.rest(self.epoch);
        }
        bodies.push(report(&result, self.epoch));
        let state = State::Finished {
            result: Arc::clone(&result),
            again_at: Instant::now() + palyra_client::link::stretch(ANSWER_WITHIN),
        };
        self.held.insert(result.id.clone(), state);
        bodies
    }

    /// Handles the control plane's response to a result.
    pub(crate) fn answered(&mut self, answer: &wire::ResultAnswer) {
        let Some(State::Finished { result, again_at }) = self.held.get_mut(&answer.dispatch_id) else {
            return;
        };
        let code = answer.error_code.as_str();
        let of_the_request = OF_THE_REQUEST.contains(&code);
        if !answer.accepted && (answer.retry || of_the_request) {
            *again_at = Instant::now() + RETRY_AFTER;
            if of_the_request {
                // The rejection is cached under the request id and would be returned for every retry. Let the server
                // generate an id instead; a result is still accepted only once.
                Arc::make_mut(result).request_id.clear();
            }
            return;
        }
        if answer.late {
            let dispatch = &answer.dispatch_id;
            tracing::warn!(%dispatch, "the result arrived after its job had finished, and was recorded as late");
        }
        if !answer.accepted && code != ARRIVED_BEFORE {
            let (dispatch, why) = (&answer.dispatch_id, &answer.error_message);
            tracing::warn!(%dispatch, %code, %why, "the control plane permanently rejected a result");
        }
        let attempt = result.attempt;
        self.held.remove(&answer.dispatch_id);
        let (ledger, id) = (Arc::clone(&self.ledger), answer.dispatch_id.clone());
        // Write in the background, because another job may hold the ledger during a slow sync.
        tokio::task::spawn_blocking(move || {
            let mut ledger = ledger.lock().unwrap_or_else(PoisonError::into_inner);
            if let Err(error) = ledger.forget(&id, attempt) {
                tracing::warn!(dispatch = %id, %error, "the ledger was not updated");
            }
        });
    }

    /// Cancels a job. An existing result is still reported, and the control plane decides whether to keep it. Returns
    /// the messages to send.
    pub(crate) fn cancel(&mut self, cancel: &wire::CancelDispatch) -> Vec<Body> {
        let id = &cancel.dispatch_id;
        match self.held.get(id) {
            Some(State::Running(running)) => {
                tracing::info!(dispatch = %id, reason = %cancel.reason, "cancelled");
                running.stop.send_replace(Some(Stop::Cancelled));
                Vec::new()
            }
            Some(State::Finished { .. }) => Vec::new(),
            // The job is unknown here, but the control plane needs a confirmation. If that is lost, the next session
            // reconciles the job.
            None if cancel.epoch != 0 => {
                let outcome = Outcome::cancelled("not_begun", "it had not begun on this node");
                let result = outcome.into_result(id).map(|mut result| {
                    result.attempt = cancel.attempt;
                    report(&result, self.epoch)
                });
                result.into_iter().collect()
            }
            None => Vec::new(),
        }
    }

    /// Returns the results to resend, and the acknowledgements and the output that are due.
    pub(crate) fn overdue(&mut self, now: Instant) -> Vec<Body> {
        let epoch = self.epoch;
        let mut send = Vec::new();
        for (id, state) in &mut self.held {
            if let State::Running(running) = state
                && running.ack_at.take_if(|at| *at <= now).is_some()
            {
                send.push(Body::Ack(wire::Ack {
                    dispatch_id: id.clone(),
                    epoch,
                }));
            }
            match state {
                State::Finished { result, again_at } if *again_at <= now => {
                    *again_at = now + palyra_client::link::stretch(ANSWER_WITHIN);
                    send.push(report(result, epoch));
                }
                State::Running(running) if running.output_at.is_some_and(|at| at <= now) => {
                    send.extend(running.written(epoch, now));
                }
                State::Finished { .. } | State::Running(_) => {}
            }
        }
        send
    }

    /// The time when [`Jobs::overdue`] has the next message, or `None` if nothing is pending.
    pub(crate) fn next_overdue(&self) -> Option<Instant> {
        let due = |state: &State| match state {
            State::Finished { again_at, .. } => Some(*again_at),
            State::Running(running) => running.output_at.into_iter().chain(running.ack_at).min(),
        };
        self.held.values().filter_map(due).min()
    }

    /// Stops accepting new jobs. Pending Acks become due, so that the agent does not wait for them.
    pub(crate) fn begin_stop(&mut self) {
        self.stopping = true;
        for state in self.held.values_mut() {
            if let State::Running(running) = state
                && let Some(ack_at) = &mut running.ack_at
            {
                *ack_at = Instant::now().min(*ack_at);
            }
        }
    }

    /// Whether any job is running.
    pub(crate) fn is_busy(&self) -> bool {
        self.held
            .values()
            .any(|state| matches!(state, State::Running(running) if !running.is_detached))
    }

    /// Asks all running jobs to stop.
    pub(crate) fn end_all(&self) {
        for state in self.held.values() {
            if let State::Running(running) = state {
                running.stop.send_replace(Some(Stop::Agent));
            }
        }
    }

    /// Stops all running jobs and waits until their results are on disk.
    pub(crate) async fn abort(&mut self) {
        self.end_all();
        while self.tasks.join_next().await.is_some() {}
    }

    /// Fills in the status's lists of jobs.
    pub(crate) fn describe(&self, status: &mut AgentStatus) {
        let ids = |wanted: fn(&State) -> bool| {
            self.held
                .iter()
                .filter(|(_, state)| wanted(state))
                .map(|(id, _)| id.clone())
                .collect()
        };
        status.running = ids(|state| matches!(state, State::Running(one) if one.waiting.is_none()));
        status.mediation = ids(|state| matches!(state, State::Running(one) if one.waiting.is_some()));
        status.unreported = ids(|state| matches!(state, State::Finished { .. }));
    }
}

fn report(result: &StoredResult, epoch: u64) -> Body {
    Body::Result(wire::Result {
        request_id: result.request_id.clone(),
        dispatch_id: result.id.clone(),
        epoch,
        outcome: result.outcome.clone(),
        payload: result.payload.clone().into_bytes().into(),
        error_code: result.error_code.clone(),
        error_message: result.error_message.clone(),
        log_tail: result.log_tail.clone().into_bytes().into(),
        attempt: result.attempt,
        files: result.files.as_ref().map(files::to_wire),
    })
}

/// Builds a mediation message. `asked` is the prompt and the host name, or `None` if the wait is over.
fn mediation(id: &str, epoch: u64, asked: Option<(&str, &str)>) -> Body {
    let (prompt, host) = asked.unwrap_or_default();
    Body::Mediation(wire::Mediation {
        // Let the server generate the id: this message is sent once, and this machine's clock may be wrong.
        request_id: String::new(),
        dispatch_id: id.to_owned(),
        epoch,
        waiting: asked.is_some(),
        prompt: prompt.to_owned(),
        host: host.to_owned(),
    })
}

/// Returns the host name, or an empty string if it cannot be read.
fn host_name() -> String {
    let name = crate::base::sys::host_name();
    name.chars().filter(|c| !c.is_control()).take(HOST_MAX).collect()
}

#[cfg(test)]
mod tests;
