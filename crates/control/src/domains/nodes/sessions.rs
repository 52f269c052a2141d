//! Node sessions: [`Control::attach`] opens a [`Session`], which receives [`Inbound`] messages and sends [`Outgoing`]
//! ones. The server owns the streams.
//!
//! Every message is authorised again. A heartbeat makes no log entry. When a session closes for a reason that the state
//! does not know, this replica retries committing that until it succeeds or the session is superseded.

mod outgoing;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
pub(crate) use outgoing::Unpacked;
use palyra_pki::PeerIdentity;
use palyra_platform as platform;
use palyra_state::nodes::{self, Attach};
use palyra_state::{Id, Reply, dispatch};
use tokio::sync::Semaphore;

use crate::base::caller::Caller;
use crate::base::error::{Error, Refusal};
use crate::components::link::JobEvent;
use crate::components::outbox::{End, Failed, RegisterAnswer, ResultAnswer, Waiting};
use crate::components::outputs::Output;
use crate::components::polled::Parked;
use crate::components::registry::{Entry, Transport};
use crate::components::rollouts::Sender;
use crate::components::worker_messages::FromWorker;
use crate::control::{Control, WeakControl};
use crate::domains::identity::certificates::CertificateTimes;
use crate::domains::nodes::registration::Registration;
use crate::domains::work::dispatch::Completion;

/// A node's request to open a session.
#[derive(Debug, Clone)]
pub struct AttachRequest {
    /// The device id that the node claims.
    pub device_id: String,
    /// The ULIDs of the jobs that the node has started, or has finished without an accepted result.
    pub held: Vec<String>,
    /// The attempt number of each job in `held`. A missing entry or 0 means the current attempt.
    pub held_attempts: Vec<u32>,
    /// The transport of the session.
    pub transport: Transport,
    /// Why the node is not using its preferred transport; empty if it is. Truncated to fit the record.
    pub fallback: String,
    /// The session's connection, from [`crate::ConnectionGuard::id`]; 0 if there is none to close.
    pub connection: u64,
}

/// A message from a node in its session.
#[derive(Debug, Clone)]
pub enum Inbound {
    /// The node is alive.
    Heartbeat {
        /// Counts the heartbeats since the node started.
        sequence: u64,
    },
    /// The node has received a dispatch.
    Ack {
        /// The dispatch.
        dispatch_id: String,
        /// The epoch of the session in which the node received it.
        epoch: u64,
    },
    /// A dispatch has finished.
    Result(Completion),
    /// The node's registration has changed.
    Register(Registration),
    /// The node is shutting down, so the cluster need not wait for it to reconnect.
    Leave,
    /// The node has connected to this replica, to which it was offered a move.
    MoveReady(u64),
    /// A job needs an action by a person at the node, or that person has acted.
    Mediation {
        /// The dispatch.
        dispatch_id: String,
        /// The epoch of the session in which the node holds the dispatch.
        epoch: u64,
        /// True while the job waits for the person, false once the person has acted.
        waiting: bool,
        /// A ULID that stays the same across retries. If empty, a fresh one is used.
        request_id: String,
        /// The prompt shown to the person.
        prompt: String,
        /// The host name of the person's machine.
        host: String,
    },
    /// Output or progress of a running program.
    Output(Output),
    /// A message that the node sends in its role as a worker.
    Worker(FromWorker),
}

/// The first message to a node after it has attached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attached {
    /// The epoch that identifies the session.
    pub epoch: u64,
    /// The replica that holds the session.
    pub replica_id: u64,
    /// How often to send a heartbeat.
    pub heartbeat_interval: Duration,
    /// The renewal and expiry times of the certificate that the node connected with.
    pub certificate: Option<CertificateTimes>,
}

/// A live session, owned by the task that serves its stream. Dropping it closes the session.
#[derive(Debug)]
pub struct Session {
    // Declared first, so that the guard is dropped while `control` is still alive.
    hold: SessionGuard,
    pub(crate) control: Control,
    pub(crate) entry: Arc<Entry>,
    pub(crate) commits: Arc<Semaphore>,
}

/// Closes the session when dropped. Its reference is weak, because the control plane itself owns the guards of polled
/// sessions.
struct SessionGuard {
    control: WeakControl,
    entry: Arc<Entry>,
}

/// The receiver of the messages for a node. Each message goes to only one of its clones.
#[derive(Debug, Clone)]
pub struct Outgoing {
    control: Control,
    entry: Arc<Entry>,
}

impl Control {
    /// Opens a session. The device's previous session, on any replica, is closed as `superseded`.
    ///
    /// Fails if the node is not admitted, with [`Error::Busy`], or with [`Error::Unknown`], after which the node
    /// attaches again.
    pub async fn attach(&self, peer: &PeerIdentity, request: AttachRequest) -> Result<Session, Error> {
        let caller = self.admit_node_as(peer, &request.device_id)?;
        let Caller::Node { device_id, .. } = caller else {
            return Err(Error::Internal(
                "a node's admission answered another caller".to_owned(),
            ));
        };
        let held = parse_held(&request.held)?;
        self.check_not_draining()?;
        let entry = self
            .registry()
            .enter(device_id, peer, request.transport, request.connection)?;
        let commits = Arc::new(Semaphore::new(self.limits().session_commits));
        let session = Session {
            hold: SessionGuard {
                control: self.downgrade(),
                entry: Arc::clone(&entry),
            },
            control: self.clone(),
            entry,
            commits,
        };
        let _working = session.entry.work();
        let _turn = self.admission().turn(device_id).await?;
        // Check again for a revocation or shutdown before the entry was registered. A later one will find the entry.
        self.admit_node(peer)?;
        self.check_not_draining()?;
        let attach = Attach {
            device_id,
            replica_id: self.replica_id(),
            transport: request.transport.as_str().to_owned(),
            held: held.clone(),
            held_attempts: request.held_attempts.clone(),
            fallback: one_line(&request.fallback),
        };
        let written = self.propose(self.fresh_id(), caller.actor(), attach).await?;
        let Reply::Attached(attached) = written.reply else {
            return Err(self.unexpected_reply("nodes.attach"));
        };
        let attempts = request.held_attempts.into_iter().chain(std::iter::repeat(0));
        session.entry.holds(held.iter().copied().zip(attempts));
        self.registry().set_epoch(&session.entry, attached.epoch);
        self.applied(written.receipt).await?;
        self.settle_attach(&session.entry, &held)?;
        self.still_fresh(&session.entry)?;
        self.leave_if_draining(&session.entry);
        Ok(session)
    }

    /// Finishes an attach: checks that the session is still current, delivers its jobs, and cancels the jobs that the
    /// node holds but that have already ended.
    fn settle_attach(&self, entry: &Arc<Entry>, held: &[Id]) -> Result<(), Error> {
        let view = self.replica().view();
        let current = nodes::node(&view, entry.device_id)
            .and_then(|node| node.session)
            .map(|session| session.epoch);
        if current != Some(entry.epoch()) {
            self.end_session(entry, End::Superseded);
        }
        if let Some(end) = entry.outbox.end() {
            return Err(Refusal::SessionEnded { code: end.as_str() }.into());
        }
        self.deliver_bound(entry, &view);
        self.cancel_ended_on_node(entry, held, &view);
        self.tell_rotation(entry, &view);
        self.withdraw_secrets(entry, &view);
        Ok(())
    }

    /// Closes the session if this replica is stale. Call it after work too, because the process may have been paused in
    /// between.
    fn still_fresh(&self, entry: &Arc<Entry>) -> Result<(), Error> {
        self.check_fresh()
            .inspect_err(|_| self.end_session(entry, End::Stale))
    }

    /// Delivers every open dispatch that is assigned to the session and not yet sent to its node.
    pub(crate) fn deliver_bound(&self, entry: &Arc<Entry>, view: &dyn palyra_state::Read) {
        let mut after = None;
        loop {
            let page = dispatch::open_of_device(view, entry.device_id, after, palyra_state::limits::PAGE);
            let Some(last) = page.last() else { return };
            after = Some(last.id);
            for open in page.iter().filter(|open| open.epoch == entry.epoch()) {
                if !self.pass_on(entry, open) {
                    return;
                }
            }
        }
    }

    /// Queues a message for a session. If the outbox is full, closes the session as a slow reader.
    pub(crate) fn answer(&self, entry: &Arc<Entry>, message: Waiting) {
        if !entry.outbox.put(message) {
            self.end_session(entry, End::SlowReader);
        }
    }

    /// Closes a session: queues the `Goodbye` message and commits the session's end, unless it is already committed.
    /// The registry entry is removed when both are done.
    pub(crate) fn end_session(&self, entry: &Arc<Entry>, end: End) {
        if !entry.outbox.close(end) {
            return;
        }
        tracing::info!(device = %entry.device_id, epoch = entry.epoch(), %end, "session ends");
        // A node that had no signal attaches again on the same connection, which saves it a handshake.
        let may_return = end == End::Silent && entry.link.lock().is_some();
        if end.drops_queue() && entry.connection != 0 && !may_return {
            self.connections().close(entry.connection, end);
        }
        // Check later that the node has read the goodbye.
        self.registry()
            .look_again(entry, platform::now() + self.timings().stall_timeout);
        self.settle_end(entry, end);
    }

    /// Ensures that the session's end is committed. The entry is removed only once its owner has released it too, so a
    /// missing entry means that the session is really closed.
    fn settle_end(&self, entry: &Arc<Entry>, end: End) {
        if entry.epoch() == 0 {
            // The session is still being opened and may yet be committed. The opening task will call this again.
            if entry.is_released() {
                self.registry().settle(entry);
            }
            return;
        }
        if end.is_settled() {
            self.registry().settle(entry);
            return;
        }
        if !entry.begin_detach() {
            // Another task is committing the session's end. If it has already finished, the entry must be removed here.
            self.registry().remove_when_over(entry);
            return;
        }
        self.ends().tell(Arc::clone(entry), end);
    }
}

/// Reduces a node's text to one line that fits a record, so that a bad text cannot make the attach fail.
fn one_line(text: &str) -> String {
    let mut line = String::new();
    for c in text.chars().map(|c| if c.is_control() { ' ' } else { c }) {
        if line.len() + c.len_utf8() > palyra_state::limits::REASON_MAX {
            break;
        }
        line.push(c);
    }
    line
}

fn parse_held(held: &[String]) -> Result<Vec<Id>, Error> {
    if held.len() > palyra_state::limits::OPEN_PER_DEVICE as usize {
        let limit = palyra_state::limits::OPEN_PER_DEVICE;
        return Err(Error::invalid(
            "held",
            format!("{} entries", held.len()),
            format!("send at most {limit}"),
        ));
    }
    held.iter()
        .map(|text| crate::base::selector::parse_id("held", text))
        .collect()
}

impl Session {
    /// Returns the first message for the node.
    #[must_use]
    pub fn attached(&self) -> Attached {
        Attached {
            epoch: self.entry.epoch(),
            replica_id: self.control.replica_id(),
            heartbeat_interval: self.control.timings().heartbeat_interval,
            certificate: self.control.session_times(&self.entry),
        }
    }

    /// Returns the receiver of the messages for the node.
    #[must_use]
    pub fn outgoing(&self) -> Outgoing {
        Outgoing {
            control: self.control.clone(),
            entry: Arc::clone(&self.entry),
        }
    }

    /// Records which generation of the trust bundle the node holds. See [`Control::node_trusts`].
    pub fn trusts(&self, peer: &PeerIdentity, device_id: &str, generation: u64) -> Result<(), Error> {
        self.control.node_trusts(peer, device_id, generation)
    }

    /// Handles a message from the node. Results and registrations are committed in the background, a bounded number at
    /// a time, and their responses arrive through [`Outgoing`].
    ///
    /// An error ends the stream: the caller is not admitted any more, the session is closed, or the message is
    /// malformed or names another device.
    pub async fn receive(&self, peer: &PeerIdentity, device_id: &str, message: Inbound) -> Result<(), Error> {
        let caller = self.admit(peer, device_id)?;
        // Handling may wait for a commit. The node must not count as silent meanwhile.
        let _working = self.entry.work();
        match message {
            Inbound::Heartbeat { sequence } => {
                self.control.answer(&self.entry, Waiting::Heartbeat(sequence));
            }
            // The state already records the delivery, so an acknowledgement only shows that the node is alive.
            Inbound::Ack { .. } => {}
            Inbound::Leave => self.control.end_session(&self.entry, End::Left),
            Inbound::MoveReady(to) => self.control.move_session(&self.entry, to),
            Inbound::Result(completion) => self.complete(caller, completion).await?,
            Inbound::Register(registration) => self.register(caller, registration).await?,
            Inbound::Mediation {
                dispatch_id,
                epoch,
                waiting,
                request_id,
                prompt,
                host,
            } => {
                let asked = waiting.then_some((prompt, host));
                // Box this large future, so that the future that handles all other messages stays small.
                let mediated = self
                    .control
                    .mediate(&caller, &request_id, &dispatch_id, epoch, asked);
                let outcome = Box::pin(mediated).await;
                if let Err(error) = outcome {
                    // Only log the error: the node cannot act on it, and the job's record shows the real state.
                    tracing::debug!(dispatch_id, cause = %error, "mediation refused");
                }
            }
            Inbound::Output(output) => self.control.take_output(&self.entry, output)?,
            // Ignore worker messages while the session is closing. The worker resends them in its next session.
            Inbound::Worker(_) if self.entry.is_leaving() => {}
            Inbound::Worker(message) => Box::pin(self.handle_worker_message(caller, message)).await?,
        }
        Ok(())
    }

    /// Handles a heartbeat like [`Session::receive`], but without the cost of that method's large future.
    pub fn heartbeat(&self, peer: &PeerIdentity, device_id: &str, sequence: u64) -> Result<(), Error> {
        self.admit(peer, device_id)?;
        let _working = self.entry.work();
        self.control.answer(&self.entry, Waiting::Heartbeat(sequence));
        Ok(())
    }

    /// Authorises one message of the session.
    fn admit(&self, peer: &PeerIdentity, device_id: &str) -> Result<Caller, Error> {
        // After a process pause, this replica may be stale and must reject the messages buffered in its socket.
        self.control.still_fresh(&self.entry)?;
        let caller = self.control.admit_message(&self.entry, peer, device_id)?;
        match self.entry.outbox.is_over() {
            Some(end) => Err(Refusal::SessionEnded { code: end.as_str() }.into()),
            None => Ok(caller),
        }
    }

    async fn complete(&self, caller: Caller, completion: Completion) -> Result<(), Error> {
        let dispatch_id = crate::base::selector::parse_id("dispatch_id", &completion.dispatch_id)?;
        self.control
            .watch_job(&self.entry, JobEvent::ResultArrived(dispatch_id));
        let checked = self.control.check_completion(completion);
        let sender = || Sender::Session {
            entry: Arc::clone(&self.entry),
            _permit: Arc::clone(self.control.committing()).try_acquire_owned().ok(),
        };
        if let Ok((_, complete)) = &checked
            && self.control.queue_result(&caller, complete, sender)
        {
            return Ok(());
        }
        let (control, entry) = (self.control.clone(), Arc::clone(&self.entry));
        self.commit(Box::pin(async move {
            let outcome = match checked {
                Ok((request_id, complete)) => control.commit_result(&caller, request_id, complete).await,
                Err(error) => Err(error),
            };
            control.answer(&entry, Waiting::Result(result_answer(dispatch_id, &outcome)));
        }))
        .await
    }

    async fn register(&self, caller: Caller, registration: Registration) -> Result<(), Error> {
        let request_id = registration.request_id.clone();
        // The request id is required, because it matches the response to its request.
        crate::base::selector::parse_id("request_id", &request_id)?;
        let (control, entry) = (self.control.clone(), Arc::clone(&self.entry));
        self.commit(Box::pin(async move {
            let outcome = control.record_registration(&caller, registration).await;
            let outcome = outcome.map_err(|error| Failed {
                code: error.code(),
                message: error.to_string(),
                retry: error.is_retryable(),
            });
            let answer = Box::new(RegisterAnswer { request_id, outcome });
            control.answer(&entry, Waiting::Registered(answer));
        }))
        .await
    }

    /// Runs a commit in the background, after waiting for one of the session's permits. The response arrives through
    /// [`Outgoing`]. `work` is boxed because it takes kilobytes and is moved several times.
    pub(crate) async fn commit(&self, work: BoxFuture<'static, ()>) -> Result<(), Error> {
        let closed = || Refusal::SessionEnded {
            code: End::Disconnected.as_str(),
        };
        let permit = Arc::clone(&self.commits)
            .acquire_owned()
            .await
            .map_err(|_| closed())?;
        // Shutdown waits for this permit.
        let counted = Arc::clone(self.control.committing()).try_acquire_owned().ok();
        platform::spawn(async move {
            work.await;
            drop((permit, counted));
        })
        .detach();
        Ok(())
    }

    /// Closes the session because the node violated the protocol.
    pub fn refuse(&self) {
        self.control.end_session(&self.entry, End::Protocol);
    }
}

impl From<Session> for Parked {
    fn from(session: Session) -> Parked {
        Parked {
            entry: session.entry,
            _hold: Box::new(session.hold),
        }
    }
}

impl fmt::Debug for SessionGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SessionGuard({:?})", self.entry)
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.entry.release();
        let Some(control) = self.control.upgrade() else {
            return;
        };
        match self.entry.outbox.end() {
            None => control.end_session(&self.entry, End::Disconnected),
            Some(end) => control.settle_end(&self.entry, end),
        }
    }
}

/// Builds the response to a node's result.
pub(crate) fn result_answer(dispatch_id: Id, outcome: &Result<bool, Error>) -> ResultAnswer {
    let error = outcome.as_ref().err();
    ResultAnswer {
        dispatch_id,
        accepted: error.is_none(),
        error_code: error.map(Error::code).unwrap_or_default(),
        error_message: error.map(ToString::to_string).unwrap_or_default(),
        retry: error.is_some_and(|error| error.is_retryable() || is_rebinding(error)),
        late: matches!(outcome, Ok(true)),
        may_rest: false,
    }
}

/// Whether a result was rejected because the node's session or certificate changed. The node should then open a new
/// session, report that it still has the job, and resend the result.
fn is_rebinding(error: &Error) -> bool {
    use palyra_state::Code;
    matches!(error, Error::Rejected(reject) if matches!(reject.kind(), Code::EpochStale | Code::CertificateSuperseded))
}
