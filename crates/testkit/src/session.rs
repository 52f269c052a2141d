//! A simulated node's connection to a replica. An [`Identity`] connects, registers and attaches; the resulting
//! [`Session`] exchanges messages until it fails with an [`End`].
//!
//! Every operation is a single attempt. The caller decides whether, when and where to retry.

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use palyra_client::error::{Class, Failure};
use palyra_client::{ConnectErrorKind, ConnectOptions, Connection, Incoming, QuicOptions};
use palyra_client::{connect, new_ulid, quic};
use palyra_pki::Credential;
use palyra_pki::tls::SharedTrust;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_proto::node::v1::server_message::Body as ServerBody;
use palyra_proto::worker::v1::{WorkerMessage, worker_message};
use rustls::ClientConfig;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// Number of heartbeat intervals without a message after which the replica counts as lost.
const SILENT_INTERVALS: u32 = 3;

/// How a node reaches a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Transport {
    /// gRPC over TCP.
    Grpc,
    /// QUIC over UDP.
    Quic,
}

/// The category of reason why a session closed or could not be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndKind {
    /// The connection failed or timed out, or the replica closed the session.
    Lost,
    /// The replica reported that the device or its certificate is revoked.
    Revoked,
    /// The TLS handshake rejected the certificate without reporting a revocation. It may be revoked or expired.
    CertificateRejected,
    /// The replica returned some other error.
    Rejected,
    /// The node must register first.
    Unregistered,
    /// Another session attached with the same device id.
    Superseded,
}

/// The reconnect delay that a replica asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryAfter {
    /// The minimum delay, in milliseconds.
    pub after_ms: u64,
    /// The maximum random jitter to add, in milliseconds.
    pub spread_ms: u64,
}

/// Why a session closed or could not be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct End {
    /// The class of the failure.
    pub kind: EndKind,
    /// A human-readable description of the failure.
    pub reason: String,
    /// When to reconnect, if the replica specified that.
    pub retry: Option<RetryAfter>,
}

impl End {
    /// Creates a session error that has no reconnect delay.
    pub fn new(kind: EndKind, reason: impl Into<String>) -> End {
        let (reason, retry) = (reason.into(), None);
        End { kind, reason, retry }
    }

    /// Creates a session error for a lost connection ([`EndKind::Lost`]).
    pub fn lost(reason: impl Into<String>) -> End {
        End::new(EndKind::Lost, reason)
    }

    /// Whether the replica refuses this device's certificate, so that reconnecting is pointless.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self.kind, EndKind::Revoked | EndKind::CertificateRejected)
    }

    /// Classifies a rejected certificate. Only QUIC reports revocation as the reason; TLS over TCP does not.
    fn of_certificate(cause: String) -> End {
        if cause.contains("(revoked)") {
            return End::new(EndKind::Revoked, cause);
        }
        End::new(EndKind::CertificateRejected, cause)
    }

    fn of_goodbye(goodbye: &wire::Goodbye) -> End {
        let (after_ms, spread_ms) = (goodbye.retry_after_ms, goodbye.spread_ms);
        match goodbye.code.as_str() {
            "revoked" => End::new(EndKind::Revoked, "goodbye"),
            "superseded" => End::new(EndKind::Superseded, "superseded"),
            code => End {
                retry: matches!(code, "draining" | "stale" | "lost")
                    .then_some(RetryAfter { after_ms, spread_ms }),
                ..End::lost(format!("goodbye {code}"))
            },
        }
    }
}

impl From<Failure> for End {
    fn from(failure: Failure) -> End {
        let error = match failure {
            Failure::Lost { cause, refused: true } => return End::of_certificate(cause),
            Failure::Lost { cause, .. } => return End::lost(cause),
            Failure::Answered(error) => error,
        };
        let reason = format!("{} {}", error.code, error.message);
        let kind = match error.code.as_str() {
            "E0302" | "E0304" => return End::new(EndKind::Revoked, reason),
            "E0501" => return End::new(EndKind::Unregistered, "unregistered"),
            _ if matches!(error.class, Class::Unreachable) => EndKind::Lost,
            _ => EndKind::Rejected,
        };
        let (after_ms, spread_ms) = (error.trail.retry_after_ms, error.trail.spread_ms);
        let retry = (after_ms + spread_ms > 0).then_some(RetryAfter { after_ms, spread_ms });
        End { kind, reason, retry }
    }
}

/// Formats a failed call for an error message.
#[must_use]
pub fn describe(failure: &Failure) -> String {
    match failure {
        Failure::Answered(error) => error.to_string(),
        Failure::Lost { cause, .. } => format!("the connection is lost: {cause}"),
    }
}

/// Settings that differ between the programs that simulate nodes.
#[derive(Debug, Clone, Copy)]
pub struct Profile {
    /// The platform name that the node registers.
    pub platform: &'static str,
    /// Replaces the connect timeout of `palyra-client`, if set.
    pub connect_timeout: Option<Duration>,
    /// Timeout for each connect, register, attach and send.
    pub timeout: Duration,
    /// Capacity of a session's queue of outgoing messages.
    pub queue: usize,
}

/// A paired node's device id and TLS configuration. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The device id.
    pub device_id: String,
    /// Mutual TLS configuration for TCP.
    pub tls: Arc<ClientConfig>,
    /// The node's timeouts and queue size.
    pub profile: Profile,
    credential: Arc<Credential>,
    quic: Arc<ClientConfig>,
}

impl Borrow<Credential> for Identity {
    fn borrow(&self) -> &Credential {
        &self.credential
    }
}

impl Identity {
    /// Loads a credential. The nodes of one cluster can share `trust`, which saves memory in large fleets.
    pub fn load(
        credential: &Credential,
        trust: &Arc<SharedTrust>,
        profile: Profile,
    ) -> anyhow::Result<Identity> {
        let invalid = "invalid node credential";
        let (own, _) = credential.for_tls().context(invalid)?;
        Ok(Identity {
            device_id: credential.identity().context(invalid)?.id.id().to_owned(),
            quic: quic::mutual(Arc::clone(trust), Arc::clone(&own), None).context(invalid)?,
            tls: connect::mutual(Arc::clone(trust), own, None).context(invalid)?,
            profile,
            credential: Arc::new(credential.clone()),
        })
    }

    /// Connects to the replica at `address`.
    pub async fn connect(&self, address: &str, transport: Transport) -> Result<Connection, End> {
        let (tcp, udp) = (ConnectOptions::default(), QuicOptions::default());
        self.connect_with(address, transport, tcp, udp).await
    }

    /// Like [`Identity::connect`], with the given pings and idle timeouts.
    pub async fn connect_with(
        &self,
        address: &str,
        transport: Transport,
        mut tcp: ConnectOptions,
        mut udp: QuicOptions,
    ) -> Result<Connection, End> {
        if let Some(limit) = self.profile.connect_timeout {
            (tcp.connect_timeout, udp.connect_timeout) = (limit, limit);
        }
        let connecting = async {
            Ok(match transport {
                Transport::Grpc => Connection::Grpc(connect::connect(address, &self.tls, &tcp).await?),
                Transport::Quic => Connection::Quic(quic::connect(address, &self.quic, &udp).await?),
            })
        };
        let connected = self.in_time("no connection in time", connecting).await?;
        connected.map_err(|error: palyra_client::ConnectError| match error.kind {
            ConnectErrorKind::Refused => End::of_certificate(error.cause),
            ConnectErrorKind::Unreachable | ConnectErrorKind::WrongServer => End::lost(error.cause),
        })
    }

    /// Builds a registration with the given capabilities, under a new request id.
    #[must_use]
    pub fn registration(&self, capabilities: Vec<wire::Capability>) -> wire::RegisterRequest {
        wire::RegisterRequest {
            request_id: new_ulid(),
            device_id: self.device_id.clone(),
            platform: self.profile.platform.to_owned(),
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            capabilities,
            ..Default::default()
        }
    }

    /// Sends a registration.
    pub async fn register(&self, connection: &Connection, request: wire::RegisterRequest) -> Result<(), End> {
        self.in_time("no answer to Register", connection.register(request))
            .await??;
        Ok(())
    }

    /// Opens a session for a node that holds no jobs.
    pub async fn attach(&self, connection: &Connection) -> Result<Session, End> {
        self.attach_with(connection, wire::Attach::default()).await
    }

    /// Opens a session with the given first message, under a new request id.
    pub async fn attach_with(
        &self,
        connection: &Connection,
        mut attach: wire::Attach,
    ) -> Result<Session, End> {
        attach.request_id = new_ulid();
        let (sender, outgoing) = mpsc::channel(self.profile.queue);
        let queued = sender.try_send(message(&self.device_id, Body::Attach(attach)));
        queued.map_err(|_| End::lost("the stream is full"))?;
        let opening = async {
            let mut incoming = connection.session(outgoing).await?;
            Ok::<_, Failure>((incoming.message().await?, incoming))
        };
        let (first, incoming) = self.in_time("no answer to Attach", opening).await??;
        let attached = match first.and_then(|message| message.body) {
            Some(ServerBody::Attached(attached)) => attached,
            Some(ServerBody::Goodbye(goodbye)) => return Err(End::of_goodbye(&goodbye)),
            _ => return Err(End::lost("the first message was not Attached")),
        };
        let interval = Duration::from_millis(attached.heartbeat_interval_ms.clamp(50, 600_000));
        Ok(Session {
            device_id: self.device_id.clone(),
            interval,
            epoch: attached.epoch,
            replica: attached.replica_id,
            sender,
            incoming,
            timeout: self.profile.timeout,
            received_at: Instant::now(),
            heartbeat_at: Instant::now() + interval.mul_f64(0.3),
            heartbeats: 0,
        })
    }

    async fn in_time<T>(&self, late: &str, work: impl Future<Output = T>) -> Result<T, End> {
        let result = timeout(self.profile.timeout, work).await;
        result.map_err(|_| End::lost(late))
    }
}

/// An attached node session.
pub struct Session {
    /// The node's device id.
    pub device_id: String,
    /// The heartbeat interval that the replica asked for.
    pub interval: Duration,
    /// The session's epoch.
    pub epoch: u64,
    /// The id of the replica that serves the session.
    pub replica: u64,
    /// The queue of outgoing messages. Clone it to send from another task.
    pub sender: mpsc::Sender<wire::NodeMessage>,
    incoming: Incoming<wire::ServerMessage>,
    timeout: Duration,
    received_at: Instant,
    heartbeat_at: Instant,
    heartbeats: u64,
}

impl Session {
    /// Waits for the next message, without a timeout. Returns `None` for an unknown message type. Cancel safe.
    pub async fn receive(&mut self) -> Result<Option<ServerBody>, End> {
        let message = self.incoming.message().await?;
        self.received_at = Instant::now();
        match message
            .ok_or_else(|| End::lost("the replica ended the stream"))?
            .body
        {
            Some(ServerBody::Goodbye(goodbye)) => Err(End::of_goodbye(&goodbye)),
            body => Ok(body),
        }
    }

    /// Like [`Session::receive`], but returns `None` after `within`, or fails if the replica has gone silent.
    pub async fn next(&mut self, within: Duration) -> Result<Option<ServerBody>, End> {
        match timeout(within, self.receive()).await {
            Ok(received) => received,
            Err(_) => self.check_alive().map(|()| None),
        }
    }

    /// Fails if nothing has been received for three heartbeat intervals.
    pub fn check_alive(&self) -> Result<(), End> {
        if self.received_at.elapsed() > self.interval * SILENT_INTERVALS {
            return Err(End::lost("the replica went silent"));
        }
        Ok(())
    }

    /// Queues a message.
    pub async fn send(&self, body: Body) -> Result<(), End> {
        let sent = timeout(self.timeout, self.sender.send(message(&self.device_id, body))).await;
        let sent = sent.map_err(|_| End::lost("the replica stopped reading"))?;
        sent.map_err(|_| End::lost("the stream ended"))
    }

    /// Queues a message of the worker protocol.
    pub async fn send_worker(&self, body: worker_message::Body) -> Result<(), End> {
        self.send(Body::Worker(WorkerMessage { body: Some(body) })).await
    }

    /// Sends a heartbeat and returns its sequence number.
    pub async fn heartbeat(&mut self) -> Result<u64, End> {
        self.heartbeats += 1;
        let sequence = self.heartbeats;
        self.send(Body::Heartbeat(wire::Heartbeat {
            sequence,
            usage: None,
        }))
        .await?;
        Ok(sequence)
    }

    /// Sends a heartbeat if one is due.
    pub async fn keep_alive(&mut self) -> Result<(), End> {
        if Instant::now() >= self.heartbeat_at {
            self.heartbeat_at = Instant::now() + self.interval;
            self.heartbeat().await?;
        }
        Ok(())
    }

    /// Acknowledges receipt of a job.
    pub async fn acknowledge(&self, job: &wire::Assignment) -> Result<(), End> {
        let (dispatch_id, epoch) = (job.dispatch_id.clone(), job.epoch);
        self.send(Body::Ack(wire::Ack { dispatch_id, epoch })).await
    }
}

/// Wraps `body` in a session message from `device_id`.
#[must_use]
pub fn message(device_id: &str, body: Body) -> wire::NodeMessage {
    wire::NodeMessage {
        device_id: device_id.to_owned(),
        body: Some(body),
    }
}

/// Builds a capability to register. `effect` is `once` or `idempotent`.
#[must_use]
pub fn capability(name: &str, effect: &str, timeout_ms: u64, max_concurrency: u32) -> wire::Capability {
    wire::Capability {
        name: name.to_owned(),
        effect: effect.to_owned(),
        timeout_ms,
        max_concurrency,
        ..Default::default()
    }
}

/// Builds the result of a job that succeeded, under a new request id.
#[must_use]
pub fn succeeded(dispatch_id: &str, epoch: u64, payload: &str) -> wire::Result {
    wire::Result {
        request_id: new_ulid(),
        dispatch_id: dispatch_id.to_owned(),
        epoch,
        outcome: "succeeded".to_owned(),
        payload: payload.to_owned().into(),
        ..Default::default()
    }
}
