//! One session with one replica, over one bidirectional stream. [`End`] says why a session stopped.
//!
//! Invariants: the first message is Attach, which lists every job the node holds; [`Line`] decides when silence ends
//! the session; every wait has a timeout, so a server that stops reading is detected too.

use std::time::Duration;

use palyra_client::error::Failure;
use palyra_client::link::{self, stretch};
use palyra_client::{Connection, Error as ClientError, Incoming, new_ulid};
use palyra_host::error::{Error, Result};
use palyra_pki::deferral::Deferral;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_proto::node::v1::server_message::Body as Heard;
use palyra_worker::LeaseManager;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::agent::connection::feed::Feed;
use crate::agent::connection::line::Line;
use crate::agent::connection::link::interval;
use crate::agent::connection::probe::Probe;
use crate::agent::connection::route::Pace;
use crate::agent::{Agent, Shutdown};
use crate::base::CALL;
use crate::data_dir::KnownReplica;

/// The capacity of the send queue.
const OUTGOING: usize = 64;
/// How long a send waits while the queue is full, on a fast link. Three heartbeat intervals apply if they are shorter.
const FULL_QUEUE: Duration = Duration::from_secs(6);
/// How often an idle session checks whether the certificate is due for renewal. This sends nothing.
const LOOK: Duration = Duration::from_secs(2);
/// How long an agent that changes its connection waits for the replica's Goodbye, which needs a commit.
const HAND_OVER: Duration = Duration::from_secs(2);
/// How long a stopping agent waits for the replica's Goodbye.
pub(crate) const LAST_WORD: Duration = Duration::from_secs(1);

/// Why a session ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum End {
    /// The connection broke, or the server went silent or refused temporarily. The agent tries another replica.
    Lost {
        /// The reason, for the log and the status.
        why: String,
        /// Whether the connection worked but the stream failed before its first message.
        no_stream: bool,
    },
    /// The node must register first.
    Unregistered,
    /// The replica asked the node to disconnect and to reconnect after a delay.
    Move {
        /// The reason, for the log and the status.
        why: String,
        /// The requested delay.
        pace: Pace,
    },
    /// The replica asked for a later connection, before any handshake.
    Deferred(Deferral),
    /// Nothing failed. The agent reconnects at once to use a new certificate or transport.
    Again,
    /// Another agent with this identity took over.
    Superseded(String),
    /// The device or its certificate is revoked.
    Revoked(String),
    /// The server rejected the certificate, for example because it has expired.
    CredentialRefused(String),
    /// The agent was told to stop.
    Stopped,
}

impl End {
    pub(crate) fn lost(why: impl Into<String>) -> Self {
        Self::Lost {
            why: why.into(),
            no_stream: false,
        }
    }

    /// Converts a failed RPC into the reason why the session ended.
    pub(crate) fn of_failure(failure: Failure) -> Self {
        match failure {
            Failure::Answered(error) => Self::of_refusal(&error),
            Failure::Lost { cause, refused: true } => Self::CredentialRefused(cause),
            Failure::Lost {
                cause,
                refused: false,
            } => Self::lost(cause),
        }
    }

    fn of_refusal(error: &ClientError) -> Self {
        match error.code.as_str() {
            // The device or its certificate was revoked.
            "E0302" | "E0304" => Self::Revoked(error.to_string()),
            // Certificate expired, or replaced by a newer one.
            "E0305" | "E0312" => Self::CredentialRefused(error.to_string()),
            // Node not registered.
            "E0501" => Self::Unregistered,
            // The server does not support the stream, but polling may still work.
            _ if error.class == palyra_client::Class::Unsupported => Self::Lost {
                why: error.to_string(),
                no_stream: true,
            },
            _ if error.trail.retry_after_ms + error.trail.spread_ms > 0 => Self::Move {
                why: error.to_string(),
                pace: Pace::told(error.trail.retry_after_ms, error.trail.spread_ms),
            },
            _ => Self::lost(error.to_string()),
        }
    }

    pub(crate) fn of_goodbye(goodbye: &wire::Goodbye) -> Self {
        let words = format!("{}: {}", goodbye.code, goodbye.message);
        match goodbye.code.as_str() {
            "superseded" => Self::Superseded(words),
            "revoked" => Self::Revoked(words),
            "draining" | "moved" | "stale" | "lost" => Self::Move {
                why: words,
                pace: Pace::told(goodbye.retry_after_ms, goodbye.spread_ms).towards(goodbye.replica_id),
            },
            "certificate_superseded" => Self::CredentialRefused(words),
            _ => Self::lost(words),
        }
    }
}

/// Registers the node's platform, labels and capabilities.
pub(crate) async fn register(agent: &mut Agent, connection: &Connection) -> std::result::Result<(), End> {
    // No request id: registering is idempotent, and an id would embed this machine's clock, which may be wrong.
    let request = crate::agent::schemas::light(agent.registrar.first(&agent.registration));
    let answer = unless_stopped(
        &mut agent.shutdown,
        timeout(stretch(CALL), connection.register(request)),
    )
    .await?;
    let answer = answer.map_err(|_| End::lost("no answer to Register in time"))?;
    let answer = answer.inspect_err(|failure| agent.registrar.failed(failure));
    let answer = answer.map_err(|failure| match End::of_failure(failure) {
        End::Unregistered => End::lost("it does not know this node, and does not register it"),
        end => end,
    })?;
    agent.learn(&answer.endpoints);
    agent.registered = true;
    agent
        .registrar
        .ignores_files
        .store(!answer.stores_files, std::sync::atomic::Ordering::Relaxed);
    Ok(())
}

/// Awaits `answer`, or returns [`End::Stopped`] if the agent is asked to stop first.
pub(crate) async fn unless_stopped<T>(
    shutdown: &mut Shutdown,
    answer: impl Future<Output = T>,
) -> std::result::Result<T, End> {
    tokio::select! {
        answer = answer => Ok(answer),
        () = shutdown.changes() => Err(End::Stopped),
    }
}

/// The sending half of the session's stream.
struct Wire {
    device_id: String,
    send: mpsc::Sender<wire::NodeMessage>,
    patience: Duration,
}

impl Wire {
    async fn send(&self, bodies: impl IntoIterator<Item = Body>) -> std::result::Result<(), End> {
        for body in bodies {
            let message = wire::NodeMessage {
                device_id: self.device_id.clone(),
                body: Some(body),
            };
            match timeout(stretch(self.patience), self.send.send(message)).await {
                // If the stream has ended, its last messages say why.
                Ok(Ok(()) | Err(_)) => {}
                Err(_) => return Err(End::lost("the server stopped reading")),
            }
        }
        Ok(())
    }
}

impl Wire {
    /// Sends Leave, so that the cluster does not wait for this node, and briefly waits for the replica's Goodbye.
    async fn leave(self, mut stream: Stream) {
        if self.send([Body::Leave(wire::Leave {})]).await.is_err() {
            return;
        }
        let goodbye = async {
            while let Ok(Some(message)) = stream.message().await {
                if matches!(message.body, Some(Heard::Goodbye(_))) {
                    return;
                }
            }
        };
        // If no Goodbye arrives, the replica detects the departure by timeout.
        drop(timeout(stretch(LAST_WORD), goodbye).await);
    }
}

/// Runs a session over `connection` until it ends.
pub(crate) async fn run(agent: &mut Agent, connection: Connection, replica: &KnownReplica) -> End {
    match attach(agent, &connection).await {
        Ok((mut wire, mut stream, attached)) => {
            wire.patience = FULL_QUEUE.min(interval(&attached) * 3);
            let mut first = agent.jobs.attached(attached.epoch);
            first.extend(agent.manager.iter_mut().flat_map(LeaseManager::attached));
            if let Err(end) = wire.send(first).await {
                return end;
            }
            agent.link.is_routed = ![0, attached.replica_id].contains(&replica.replica_id);
            let mut line = Line::new(connection, replica, &attached);
            let end = converse(agent, &mut line, &wire, &mut stream).await;
            match end {
                End::Stopped => wire.leave(stream).await,
                End::Again if attached.hands_over => hand_over(agent, &mut line, &wire, &mut stream).await,
                _ => {}
            }
            line.ended(agent, &end);
            end
        }
        Err(end) => end,
    }
}

type Stream = Incoming<wire::ServerMessage>;

async fn attach(
    agent: &mut Agent,
    connection: &Connection,
) -> std::result::Result<(Wire, Stream, wire::Attached), End> {
    let no_stream = |why: String| End::Lost { why, no_stream: true };
    let (send, receive) = mpsc::channel(OUTGOING);
    let wire = Wire {
        device_id: agent.device_id.clone(),
        send,
        patience: CALL,
    };
    wire.send([Body::Attach(wire::Attach {
        request_id: new_ulid(),
        held: agent.jobs.held(),
        trust_generation: agent.credentials.trust_generation(),
        held_attempts: agent.jobs.held_attempts(),
        fallback: agent.fallback.clone(),
        may_move: agent.may_move(),
        ..agent.link.ask()
    })])
    .await?;
    let opened = timeout(stretch(CALL), connection.session(receive));
    let mut stream = match unless_stopped(&mut agent.shutdown, opened).await? {
        Ok(Ok(stream)) => stream,
        Ok(Err(failure)) => return Err(before_attached(failure)),
        Err(_) => return Err(no_stream("no session stream in time".to_owned())),
    };
    let first = timeout(stretch(CALL), stream.message());
    match unless_stopped(&mut agent.shutdown, first).await? {
        Ok(Ok(Some(wire::ServerMessage {
            body: Some(Heard::Attached(attached)),
        }))) => {
            agent.attached(&attached, connection.transport());
            agent.start_reports(connection, &attached.facts_digest, &attached.schemas_digest);
            Ok((wire, stream, attached))
        }
        Ok(Ok(Some(wire::ServerMessage {
            body: Some(Heard::Goodbye(goodbye)),
        }))) => {
            agent.learn(&goodbye.endpoints);
            Err(End::of_goodbye(&goodbye))
        }
        Ok(Ok(Some(_))) => Err(End::lost("the server's first message was not Attached")),
        Ok(Ok(None)) => Err(no_stream("the stream ended before Attached".to_owned())),
        Ok(Err(failure)) => Err(before_attached(failure)),
        Err(_) => Err(no_stream("no answer to Attach in time".to_owned())),
    }
}

fn before_attached(failure: Failure) -> End {
    match failure {
        // The error did not come from the replica, so assume that a proxy or firewall broke the stream.
        Failure::Lost {
            cause,
            refused: false,
        } => End::Lost {
            why: cause,
            no_stream: true,
        },
        failure => End::of_failure(failure),
    }
}

/// Asks the replica to end the session, and takes the jobs that are already assigned to it. If the agent only dropped
/// the connection, a `once` job on its way would end as `session_lost`.
async fn hand_over(agent: &mut Agent, line: &mut Line<'_>, wire: &Wire, stream: &mut Stream) {
    let (until, mut bodies) = (
        Instant::now() + stretch(HAND_OVER),
        vec![Body::MoveReady(wire::MoveReady { replica_id: 0 })],
    );
    while wire.send(bodies).await.is_ok()
        && let Ok(message) = timeout_at(until, stream.message()).await
        && let Ok(answers) = line.hear(agent, message)
    {
        bodies = answers;
    }
}

async fn converse(agent: &mut Agent, line: &mut Line<'_>, wire: &Wire, stream: &mut Stream) -> End {
    let (mut renewal, mut probe) = (Renewal::default(), Probe::default());
    let mut feed = match line.is_kept || link::is_metered() {
        true => Feed::Off,
        false => Feed::open(&line.connection, &agent.device_id),
    };
    loop {
        renewal.begin(agent, &line.connection);
        agent.publish();
        if agent.may_stop() {
            return End::Stopped;
        }
        let pulse_at = line.due(agent);
        let look_at = Instant::now() + line.pulse.terms.calmly(LOOK);
        let overdue_at = agent.jobs.next_overdue().unwrap_or(look_at);
        let bodies = tokio::select! {
            message = stream.message() => line.hear(agent, message),
            Some(event) = agent.events.recv() => Ok(agent.jobs.event(event)),
            bodies = crate::roles::worker::next(&mut agent.manager) => Ok(with_statement(agent, bodies)),
            () = sleep_until(pulse_at) => {
                probe.begin(agent, &line.connection, line.replica);
                line.step(agent)
            }
            outcome = line.search.ended() => line.searched(agent, outcome),
            bodies = line.moving.step() => Ok(bodies),
            () = sleep_until(overdue_at) => Ok(agent.jobs.overdue(Instant::now())),
            outcome = renewal.ended() => match agent.credentials.renewed(outcome) {
                true => Err(End::Again),
                false => Ok(Vec::new()),
            },
            endpoints = feed.endpoints() => {
                agent.learn(&endpoints);
                Ok(Vec::new())
            }
            found = probe.ended() => match found.record(agent) {
                true => Err(End::Again),
                false => Ok(Vec::new()),
            },
            () = agent.shutdown.changes() => Ok(Vec::new()),
        };
        let bodies = match bodies {
            Ok(bodies) => bodies,
            Err(end) => return end,
        };
        if bodies
            .iter()
            .any(|body| !matches!(body, Body::Heartbeat(_) | Body::MoveReady(_)))
        {
            line.pulse.worked(Instant::now());
        }
        if let Err(end) = wire.send(bodies).await {
            return end;
        }
    }
}

/// Appends the worker's attestation statement to `bodies`, once the worker has finished measuring its software.
fn with_statement(agent: &mut Agent, mut bodies: Vec<Body>) -> Vec<Body> {
    if let Some(manager) = &mut agent.manager {
        bodies.extend(manager.statement(&|bytes| agent.credentials.sign_statement(bytes)));
    }
    bodies
}

/// Handles one server message, whether streamed or polled. Returns the messages to send.
pub(crate) fn take(agent: &mut Agent, message: wire::ServerMessage) -> std::result::Result<Vec<Body>, End> {
    match message.body {
        Some(Heard::Assignment(assignment)) => return Ok(agent.jobs.assign(assignment)),
        Some(Heard::Result(answer)) => agent.jobs.answered(&answer),
        Some(Heard::Cancel(cancel)) => return Ok(agent.jobs.cancel(&cancel)),
        Some(Heard::TrustUpdate(update)) => return Ok(agent.trust(update)),
        Some(Heard::Goodbye(goodbye)) => {
            agent.learn(&goodbye.endpoints);
            return Err(End::of_goodbye(&goodbye));
        }
        Some(Heard::Attached(attached)) => agent.learn(&attached.endpoints),
        Some(Heard::Heartbeat(answer)) if !answer.endpoints.is_empty() => agent.learn(&answer.endpoints),
        Some(Heard::Rotate(rotate)) => agent.credentials.ask(&format!("an operator: {}", rotate.reason)),
        Some(Heard::Forget(forget)) => {
            let event = palyra_bundle::life::Event::SecretsWithdrawn(forget.sources.into_iter().collect());
            crate::bundles::driver::broadcast(&agent.jobs.executor.machine, &event);
        }
        Some(Heard::Dial(dial)) => crate::agent::streams::serve(agent, dial),
        Some(Heard::Worker(order)) => {
            if let Some(manager) = &mut agent.manager {
                return Ok(manager.hear(order, &|bytes| agent.credentials.sign_statement(bytes)));
            }
        }
        // Nothing to do: heartbeat responses only show liveness, registration uses a separate RPC, `Line` follows
        // offers, and unknown messages come from newer releases.
        Some(Heard::Heartbeat(_) | Heard::Register(_) | Heard::MoveOffer(_)) | None => {}
    }
    Ok(Vec::new())
}

/// The certificate renewal in progress, if any.
#[derive(Default)]
pub(crate) struct Renewal(Option<futures::future::BoxFuture<'static, Result<()>>>);

impl Renewal {
    /// Starts a renewal if one is due.
    pub(crate) fn begin(&mut self, agent: &mut Agent, connection: &Connection) {
        if self.0.is_none() && agent.credentials.renew_due() {
            tracing::info!("asking for a new certificate");
            self.0 = Some(agent.credentials.renew(connection.clone()));
        }
    }

    /// Waits for the renewal's result. Never completes if no renewal is running. Cancel safe.
    pub(crate) async fn ended(&mut self) -> Result<()> {
        let outcome = match self.0.as_mut() {
            Some(under_way) => under_way.await,
            None => std::future::pending::<Result<()>>().await,
        };
        self.0 = None;
        outcome
    }
}

/// Converts replica endpoints from the wire format to the stored format.
pub(crate) fn known(endpoints: &[wire::NodeEndpoint]) -> Vec<KnownReplica> {
    let known = endpoints.iter().map(|endpoint| KnownReplica {
        replica_id: endpoint.replica_id,
        node_addr: endpoint.node_addr.clone(),
        enrol_addr: endpoint.enrol_addr.clone(),
        quic_addr: endpoint.quic_addr.clone(),
        public_addr: endpoint.public_addr.clone(),
        passive: endpoint.passive,
    });
    known.collect()
}

/// Returns the error that the agent exits with if `end` is fatal. A rejected certificate leads to recovery instead.
pub(crate) fn final_error(end: &End) -> Option<Error> {
    use palyra_host::error::Kind::{Auth, Conflict};
    match end {
        End::Revoked(words) => Some(Error::new(
            Auth,
            "N0501",
            format!("this node was revoked ({words})"),
            "ask the operator for a new PIN or ticket, then: palyra node pair --replace",
        )),
        End::Superseded(words) => Some(Error::new(
            Conflict,
            "N0502",
            format!("another agent with this node's identity took over ({words})"),
            "was the data directory copied to another machine? Pair each machine: palyra node pair",
        )),
        _ => None,
    }
}
