//! [`LeaseManager`]: the worker's side of the lease protocol. It takes messages in and returns messages to send.
//!
//! ```text
//! attach → Report → Reconciled → (Challenge → Attest) → offers, renewals, results, cleanups
//! ```
//!
//! Invariants: only the Report is sent until the session is reconciled; a request is retried under the same id until it
//! is answered; a lease is tracked until its cleanup is acknowledged; a renewal counts from the time it was sent; an
//! unknown lease is reported clean, because every lease with resources has a record.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use palyra_client::new_ulid;
use palyra_proto::node::v1::node_message::Body as Outer;
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::worker_message::Body;
use palyra_proto::worker::v1::worker_order::Body as Order;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::Signer;
use crate::attestation::Attestation;
use crate::attestation::statement::Provider;
use crate::config::Tool;
use crate::lease::store::Record;
use crate::lease::{self, Reply, Shared, Signals, TaskEvent};
use crate::output::Output;
use crate::sandbox::resources::Resources;
use crate::tools;
use crate::warden::spec::Term;

/// The timeout after which an unanswered request is resent.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
/// The delay before resending after a retryable error.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The minimum interval between batches of a tool's output.
const OUTPUT_EVERY: Duration = Duration::from_millis(200);

mod active;
mod leases;

use active::ActiveLease;

enum Phase {
    /// There is no session.
    Away,
    /// The worker has reported its leases and awaits the reply.
    Reporting {
        request_id: String,
        again_at: Instant,
    },
    Ready,
}

struct Call {
    lease_id: String,
    body: Body,
    answer: Option<oneshot::Sender<Reply>>,
    again_at: Instant,
}

/// Tracks a worker's leases, pending requests and attestation across sessions.
pub struct LeaseManager {
    shared: Arc<Shared>,
    said: mpsc::UnboundedReceiver<TaskEvent>,
    lines: mpsc::UnboundedReceiver<String>,
    write: mpsc::UnboundedSender<String>,
    held: BTreeMap<String, ActiveLease>,
    calls: BTreeMap<String, Call>,
    tasks: JoinSet<()>,
    phase: Phase,
    pub(crate) attestation: Attestation,
    sequence: u64,
    /// Renewals awaiting a response, by sequence number. Each has its send time and the wall clock's offset at that
    /// time.
    sent: BTreeMap<u64, (u64, i64)>,
    stopping: bool,
    /// Whether the tools' digests were just computed, and have not been used in an attestation yet.
    fresh: bool,
    measuring: bool,
    /// An attestation challenge that will be answered once the tools' digests are computed.
    challenge: Option<wire::Challenge>,
}

impl LeaseManager {
    /// Creates the manager. Leases left by an earlier process are killed and cleaned up before any message is sent.
    ///
    /// Errors: a record is damaged.
    pub(crate) fn open(
        shared: Arc<Shared>,
        said: mpsc::UnboundedReceiver<TaskEvent>,
        provider: Option<Arc<Provider>>,
    ) -> crate::Result<Self> {
        let left = shared.store.all()?;
        let (write, lines) = mpsc::unbounded_channel();
        let is_unbound = !shared.config.egress.is_on();
        let attestation = Attestation::new(provider, &shared.device_id);
        let mut manager = Self {
            shared,
            said,
            lines,
            write,
            held: BTreeMap::new(),
            calls: BTreeMap::new(),
            tasks: JoinSet::new(),
            phase: Phase::Away,
            attestation,
            sequence: 0,
            sent: BTreeMap::new(),
            stopping: false,
            // The first attestation can reuse the digests from startup, unless it also needs to fetch an egress
            // binding.
            fresh: is_unbound,
            measuring: false,
            challenge: None,
        };
        for record in left.into_values() {
            manager.resume(record)?;
        }
        Ok(manager)
    }

    fn resume(&mut self, mut record: Record) -> crate::Result<()> {
        let resources = Resources::left(&self.shared.base, &record.lease_id, record.groups.clone());
        match resources.clean() {
            Ok((files, bytes)) => {
                record.clean = true;
                record.removed_files += files;
                record.removed_bytes += bytes;
                record.unclean = String::new();
            }
            Err(why) => (record.clean, record.unclean) = (false, why.to_string()),
        }
        self.shared.store.put(&record)?;
        let state = match (&record.finish, record.clean) {
            (_, false) => "unclean",
            (Some(_), true) => "finished",
            (None, true) => "cleaned",
        };
        tracing::warn!(
            lease = record.lease_id,
            state,
            why = record.unclean,
            "found a lease left by an earlier worker process"
        );
        let (mut held, mut signals) = self.hold(&record.lease_id, record.fence, 0, 0);
        held.state = state;
        held.message.clone_from(&record.unclean);
        self.held.insert(record.lease_id.clone(), held);
        let shared = Arc::clone(&self.shared);
        self.tasks.spawn(async move {
            let lease_id = record.lease_id.clone();
            lease::owed(&shared, &mut record).await;
            lease::clean(&shared, record, false, &mut signals.clean).await;
            let _ = shared.said.send(TaskEvent::Gone(lease_id));
        });
        Ok(())
    }

    fn hold(&self, lease_id: &str, fence: u64, ttl_ms: u64, run_ends_ms: u64) -> (ActiveLease, Signals) {
        let (term, term_heard) = watch::channel(Term::default());
        let (stop, stop_heard) = watch::channel(None);
        let (clean, clean_heard) = watch::channel(0);
        let write = self.write.clone();
        let held = ActiveLease {
            fence,
            ttl_ms,
            run_ends_ms,
            state: "running",
            message: String::new(),
            renew_at: None,
            term,
            stop,
            clean,
            port: None,
            output: Arc::new(Output::new(lease_id, move |id| drop(write.send(id)))),
            output_at: None,
            output_sent: None,
        };
        let signals = Signals {
            term: term_heard,
            stop: stop_heard,
            clean: clean_heard,
        };
        (held, signals)
    }

    /// Describes the admission state and the number of leases, for the agent's status.
    pub fn describe(&self) -> String {
        let leases = self.held.len();
        format!(
            "{}, {leases} lease{}",
            self.attestation.describe(),
            if leases == 1 { "" } else { "s" }
        )
    }

    /// Starts a new session. Returns the messages to send.
    pub fn attached(&mut self) -> Vec<Outer> {
        self.sent.clear();
        let again_at = Instant::now() + ANSWER_WITHIN;
        self.phase = Phase::Reporting {
            request_id: new_ulid(),
            again_at,
        };
        outer(self.report())
    }

    fn report(&self) -> Vec<Body> {
        let Phase::Reporting { request_id, .. } = &self.phase else {
            return Vec::new();
        };
        let held = self.held.iter().map(|(id, held)| wire::HeldLease {
            lease_id: id.clone(),
            fence: held.fence,
            state: held.state.to_owned(),
            message: held.message.clone(),
        });
        vec![Body::Report(wire::Report {
            request_id: request_id.clone(),
            held: held.collect(),
        })]
    }

    /// Records that the session closed. Running tools continue until their deadline.
    pub fn detached(&mut self) {
        self.phase = Phase::Away;
        self.challenge = None;
        self.attestation.detached();
    }

    /// Handles a message from the control plane. Returns the messages to send.
    pub fn hear(&mut self, order: wire::WorkerOrder, sign: &Signer<'_>) -> Vec<Outer> {
        let bodies = match order.body {
            Some(Order::Reconciled(reconciled)) => self.reconciled(reconciled),
            Some(Order::Challenge(challenge)) => self.challenged(&challenge, sign),
            Some(Order::Attested(answer)) => {
                self.attestation.answered(&answer);
                Vec::new()
            }
            Some(Order::Offer(offer)) => self.offered(offer),
            Some(Order::Renewed(renewed)) => {
                self.renewed(&renewed);
                Vec::new()
            }
            Some(Order::Answer(answer)) => self.answered(answer),
            Some(Order::Chunk(chunk)) => {
                self.reply(&chunk.request_id.clone(), Reply::Chunk(chunk));
                Vec::new()
            }
            Some(Order::End(end)) => self.end(&end),
            Some(Order::Cleanup(ask)) => {
                tracing::info!(reason = ask.reason, "an operator asks for the cleanup again");
                self.held
                    .values()
                    .for_each(|held| held.clean.send_modify(|count| *count += 1));
                Vec::new()
            }
            // A message from a newer release.
            None => Vec::new(),
        };
        outer(bodies)
    }

    fn ask(
        &mut self,
        lease_id: &str,
        request_id: String,
        body: Body,
        answer: Option<oneshot::Sender<Reply>>,
    ) {
        let (lease_id, again_at) = (lease_id.to_owned(), Instant::now() + ANSWER_WITHIN);
        self.calls.insert(
            request_id,
            Call {
                lease_id,
                body,
                answer,
                again_at,
            },
        );
    }

    fn answered(&mut self, answer: wire::Answer) -> Vec<Body> {
        let soon = Instant::now() + RETRY_AFTER;
        if let Phase::Reporting { request_id, again_at } = &mut self.phase
            && *request_id == answer.request_id
        {
            tracing::warn!(
                code = answer.code,
                answer.message,
                "the report of held leases was rejected; retrying"
            );
            *again_at = if answer.retry {
                soon
            } else {
                Instant::now() + ANSWER_WITHIN
            };
            return Vec::new();
        }
        if self.attestation.not_now(&answer) {
            return Vec::new();
        }
        if answer.retry {
            if let Some(call) = self.calls.get_mut(&answer.request_id) {
                call.again_at = soon;
            }
            return Vec::new();
        }
        self.reply(&answer.request_id.clone(), Reply::Answer(answer));
        Vec::new()
    }

    fn reply(&mut self, request_id: &str, reply: Reply) {
        let call = self.calls.remove(request_id);
        if let Some(Call {
            lease_id,
            body: Body::Finish(_),
            ..
        }) = &call
            && let Some(held) = self.held.get_mut(lease_id)
        {
            // The result was accepted or rejected, so the lease needs no more renewals.
            held.renew_at = None;
        }
        if let Some(answer) = call.and_then(|call| call.answer) {
            // The send fails if the task has been stopped.
            let _ = answer.send(reply);
        }
    }

    /// Waits for the next event or timer, and returns the messages to send. Cancel safe.
    pub async fn next(&mut self) -> Vec<Outer> {
        let due = self.next_due();
        let bodies = tokio::select! {
            Some(said) = self.said.recv() => self.take(said),
            Some(id) = self.lines.recv() => { self.wrote(&id); Vec::new() }
            () = until(due) => self.due(Instant::now()),
        };
        outer(bodies)
    }

    fn next_due(&self) -> Option<Instant> {
        let of_calls = self.calls.values().map(|call| call.again_at);
        let of_held = self
            .held
            .values()
            .flat_map(|held| [held.renew_at, held.output_at])
            .flatten();
        match &self.phase {
            Phase::Away => None,
            Phase::Reporting { again_at, .. } => Some(*again_at),
            Phase::Ready => of_calls.chain(of_held).chain(self.attestation.next()).min(),
        }
    }

    fn due(&mut self, now: Instant) -> Vec<Body> {
        if let Phase::Reporting { again_at, .. } = &mut self.phase {
            *again_at = now + ANSWER_WITHIN;
            return self.report();
        }
        if !matches!(self.phase, Phase::Ready) {
            return Vec::new();
        }
        let mut bodies = self.renewals(now);
        bodies.extend(self.attestation.due(now));
        for call in self.calls.values_mut().filter(|call| call.again_at <= now) {
            call.again_at = now + ANSWER_WITHIN;
            bodies.push(call.body.clone());
        }
        for (id, held) in &mut self.held {
            if held.output_at.is_some_and(|at| at <= now) {
                bodies.extend(held.written(id, now));
            }
        }
        bodies
    }

    fn wrote(&mut self, id: &str) {
        if let Some(held) = self.held.get_mut(id) {
            let now = Instant::now();
            let soonest = held.output_sent.map_or(now, |sent| sent + OUTPUT_EVERY);
            held.output_at = Some(held.output_at.unwrap_or(soonest.max(now)));
        }
    }

    fn take(&mut self, said: TaskEvent) -> Vec<Body> {
        match said {
            TaskEvent::Call {
                lease_id,
                request_id,
                body,
                answer,
            } => {
                let (body, mut bodies) = (*body, Vec::new());
                if let (Body::Finish(_), Some(held)) = (&body, self.held.get_mut(&lease_id)) {
                    bodies = held.rest(&lease_id);
                }
                bodies.push(body.clone());
                self.ask(&lease_id, request_id, body, Some(answer));
                return if matches!(self.phase, Phase::Ready) {
                    bodies
                } else {
                    Vec::new()
                };
            }
            TaskEvent::State {
                lease_id,
                state,
                message,
            } => {
                if let Some(held) = self.held.get_mut(&lease_id) {
                    (held.state, held.message) = (state, message);
                    if matches!(state, "cleaned" | "unclean") {
                        held.renew_at = None;
                    }
                }
            }
            TaskEvent::Renew(lease_id) => {
                if let Some(held) = self.held.get_mut(&lease_id) {
                    held.renew_at = Some(Instant::now());
                }
            }
            TaskEvent::Gone(lease_id) => {
                self.held.remove(&lease_id);
                self.calls
                    .retain(|_, call| call.lease_id != lease_id || call.answer.is_none());
                while self.tasks.try_join_next().is_some() {}
            }
            TaskEvent::Bound(binding) => self.attestation.binding = *binding,
            TaskEvent::Drifted(why) => self.measure_again(&why),
            TaskEvent::Measured(measured) => match *measured {
                Ok(measured) => {
                    *self
                        .shared
                        .measured
                        .lock()
                        .unwrap_or_else(std::sync::PoisonError::into_inner) = measured;
                    (self.measuring, self.fresh) = (false, true);
                    if self.challenge.is_none() {
                        self.attestation.ask_now();
                    }
                }
                Err(why) => {
                    self.measuring = false;
                    tracing::error!(
                        code = "N1003",
                        why,
                        "the tools cannot be hashed; no run can start"
                    );
                }
            },
        }
        Vec::new()
    }

    /// Recomputes the tools' digests after a file has changed, and attests again even if the cluster will reject them.
    fn measure_again(&mut self, why: &str) {
        tracing::error!(why, "a tool differs from what was attested; attesting again");
        self.measure();
    }

    /// Responds to an attestation challenge. If the tools' digests must be recomputed first, the response is sent
    /// later.
    fn challenged(&mut self, challenge: &wire::Challenge, sign: &Signer<'_>) -> Vec<Body> {
        if std::mem::take(&mut self.fresh) {
            return self.attestation.challenged(&self.shared, challenge, sign);
        }
        self.challenge = Some(challenge.clone());
        self.measure();
        Vec::new()
    }

    /// Returns the delayed response to an attestation challenge, once the tools' digests have been computed.
    pub fn statement(&mut self, sign: &Signer<'_>) -> Vec<Outer> {
        if !self.fresh {
            return Vec::new();
        }
        let Some(challenge) = self.challenge.take() else {
            return Vec::new();
        };
        outer(self.challenged(&challenge, sign))
    }

    fn measure(&mut self) {
        if std::mem::replace(&mut self.measuring, true) {
            return;
        }
        let shared = Arc::clone(&self.shared);
        self.tasks.spawn(async move {
            let _ = shared.said.send(TaskEvent::Bound(Box::new(
                crate::egress::binding::current(&shared).await,
            )));
            let config = shared.config.clone();
            let measured =
                crate::lease::blocking(move || tools::measure(&config).map_err(|error| error.to_string()))
                    .await;
            let _ = shared.said.send(TaskEvent::Measured(Box::new(measured)));
        });
    }

    /// Starts a graceful shutdown: stops the running tools and reports their results.
    pub fn begin_stop(&mut self) {
        self.stopping = true;
        for held in self.held.values().filter(|held| held.state == "running") {
            stop(&held.stop, "worker_stopped");
        }
    }

    /// The longest grace period of any configured tool.
    pub fn grace(&self) -> Duration {
        let tools = self.shared.config.tools.iter();
        tools.map(Tool::grace).max().unwrap_or_default()
    }

    /// Shuts down. Running tools get their grace period and are then killed, because wardens exit with the worker. The
    /// next worker process sends any unacknowledged results.
    pub async fn abort(mut self) {
        self.begin_stop();
        let until = Instant::now() + self.grace();
        while self.held.iter().any(|(id, held)| self.has_tool(id, held)) {
            if timeout_at(until, self.next()).await.is_err() {
                break;
            }
        }
        self.tasks.shutdown().await;
    }

    fn has_tool(&self, id: &str, held: &ActiveLease) -> bool {
        let begun = held.state == "running" && held.term.borrow().kill_at_ms > 0;
        begun && !self.calls.values().any(|call| call.lease_id == id)
    }

    /// Whether a shutdown should wait for a lease that is still in progress.
    pub fn is_busy(&self) -> bool {
        self.held.values().any(|held| held.state != "unclean")
    }
}

/// Asks a lease's task to stop. Only the first reason is kept.
fn stop(sender: &watch::Sender<Option<String>>, why: &str) {
    sender.send_if_modified(|stop| {
        let first = stop.is_none();
        stop.get_or_insert_with(|| why.to_owned());
        first
    });
}

async fn until(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(due).await,
        None => std::future::pending().await,
    }
}

fn outer(bodies: Vec<Body>) -> Vec<Outer> {
    bodies
        .into_iter()
        .map(|body| Outer::Worker(wire::WorkerMessage { body: Some(body) }))
        .collect()
}
