//! [`Transport`]: chooses between QUIC, a gRPC stream and gRPC polling.
//!
//! QUIC is tried first if the replica offers it. If UDP is blocked, the agent falls back to gRPC and reports the
//! reason. It then probes QUIC in the background, so a network without UDP never interrupts a session.
//!
//! A gRPC connection takes one of the ways of [`palyra_client::way`]. If that is not the best one, the agent is on a
//! detour: it skips QUIC when it reconnects, and probes all better ways in the background.
//!
//! Invariants: a fallback always has a reason; a QUIC failure is recorded only if gRPC to the same replica worked,
//! because a dead replica says nothing about the network.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use palyra_client::way::{self, Taken};
use palyra_client::{ConnectError, Connection, link};
use palyra_host::error::Result;
use tokio::time::{Instant, timeout};

use crate::agent::connection::session::End;
use crate::agent::setup::Setup;
use crate::config::transport::Choice;
use crate::data_dir::{DataDir, KnownReplica};
use crate::identity::credentials::{Credentials, Dialling};
use crate::network::{Ways, use_proxy};

/// How long QUIC is tried alone before gRPC is tried in parallel.
const ALONE: Duration = Duration::from_millis(500);
/// The initial and maximum backoff before QUIC is retried on a replica where it failed.
const FIRST: Duration = Duration::from_secs(60);
const LAST: Duration = Duration::from_secs(30 * 60);
/// How many times longer a detour lasts on a metered link, where a probe costs as much as hours of heartbeats.
const METERED_FACTOR: u32 = 48;
/// The agent switches to polling after this many consecutive streams broke before their first message.
const BROKEN_STREAMS: u32 = 3;
/// How long the agent polls before it tries a stream again.
const POLLS: Duration = Duration::from_secs(300);

/// A QUIC failure on one replica, and the backoff before the next attempt.
#[derive(Debug, Clone)]
struct Blocked {
    why: String,
    pause: Duration,
    until: Instant,
}

/// Tracks which transports currently work for which replicas.
#[derive(Debug, Default)]
pub(crate) struct Transport {
    choice: Choice,
    /// QUIC failures, keyed by the replica's QUIC address.
    blocked: BTreeMap<String, Blocked>,
    /// While the agent is on a detour: the backoff, and when better ways are probed next.
    detour: Option<(Duration, Instant)>,
    broken: u32,
    poll_until: Option<Instant>,
}

/// The transport to use for the next connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Way {
    /// QUIC first, with gRPC as the fallback.
    Either,
    /// QUIC without a fallback.
    Quic,
    /// gRPC. Holds the reason for the fallback, or is empty if the user chose gRPC.
    Grpc(String),
}

impl Transport {
    pub(crate) fn new(choice: Choice) -> Transport {
        Transport {
            choice,
            ..Transport::default()
        }
    }

    /// Chooses the transport for a connection to `replica`.
    pub(crate) fn way(&self, replica: &KnownReplica, now: Instant) -> Way {
        if matches!(self.choice, Choice::Grpc | Choice::WebSocket) || prefers_proxy(replica) {
            return Way::Grpc(String::new());
        }
        if self.choice == Choice::Quic {
            return Way::Quic;
        }
        if self.poll_until.is_some_and(|until| until > now) {
            return Way::Grpc("streams break on their way to the replicas".to_owned());
        }
        if replica.quic_addr.is_empty() {
            return Way::Grpc(format!("replica {} offers no QUIC", replica.replica_id));
        }
        match self.blocked.get(&replica.quic_addr) {
            Some(blocked) if blocked.until > now => Way::Grpc(blocked.why.clone()),
            _ if self.detour_until().is_some_and(|until| until > now) => {
                Way::Grpc("QUIC: not tried, because the last connection needed another way".to_owned())
            }
            _ => Way::Either,
        }
    }

    /// Whether the user and the replica allow QUIC.
    pub(crate) fn may_use_quic(&self, replica: &KnownReplica) -> bool {
        self.choice == Choice::Auto && !replica.quic_addr.is_empty() && !prefers_proxy(replica)
    }

    /// Records whether the agent is on a detour. Each detour that outlasts its backoff doubles the backoff.
    pub(crate) fn set_detour(&mut self, is_detour: bool, now: Instant) {
        let factor = if link::is_metered() { METERED_FACTOR } else { 1 };
        let lasting = |pause: Duration| (pause, now + pause * factor);
        self.detour = is_detour.then(|| match self.detour {
            Some((pause, until)) if until > now => (pause, until),
            Some((pause, _)) => lasting((pause * 2).min(LAST)),
            None => lasting(FIRST),
        });
    }

    /// Returns when better ways are probed next, or `None` if the agent is not on a detour.
    pub(crate) fn detour_until(&self) -> Option<Instant> {
        self.detour.map(|(_, until)| until)
    }

    /// Records that QUIC failed although gRPC works. Returns the fallback reason to display.
    pub(crate) fn failed(&mut self, quic_addr: &str, why: &str, now: Instant) -> String {
        let before = self.blocked.get(quic_addr).map(|blocked| blocked.pause);
        let pause = before.map_or(FIRST, |pause| (pause * 2).min(LAST));
        let why = format!("QUIC to {quic_addr}: {why}");
        let blocked = Blocked {
            why: why.clone(),
            pause,
            until: now + pause,
        };
        self.blocked.insert(quic_addr.to_owned(), blocked);
        why
    }

    /// Records that QUIC to this address works.
    pub(crate) fn works(&mut self, quic_addr: &str) {
        self.blocked.remove(quic_addr);
    }

    /// Whether it is time to retry QUIC in the background while the session runs over gRPC.
    pub(crate) fn is_probe_due(&self, replica: &KnownReplica, now: Instant) -> bool {
        self.choice == Choice::Auto
            && !replica.quic_addr.is_empty()
            && self
                .blocked
                .get(&replica.quic_addr)
                .is_some_and(|blocked| blocked.until <= now)
    }

    /// Returns when polling should stop, or `None` if the agent should use a stream.
    pub(crate) fn poll_until(&self) -> Option<Instant> {
        self.poll_until.filter(|until| *until > Instant::now())
    }

    /// Records how a gRPC stream ended, and switches to polling after repeated breaks.
    pub(crate) fn stream_ended(&mut self, end: &End) {
        if !matches!(end, End::Lost { no_stream: true, .. }) {
            self.broken = 0;
            return;
        }
        self.broken += 1;
        if self.broken >= BROKEN_STREAMS && self.choice != Choice::Quic {
            self.poll_until = Some(Instant::now() + POLLS);
            // If the next stream breaks too, go straight back to polling.
            self.broken = BROKEN_STREAMS - 1;
        }
    }
}

fn prefers_proxy(replica: &KnownReplica) -> bool {
    let address = replica.node_addr.parse();
    address.is_ok_and(|address| way::settings(|settings| settings.prefers_proxy(&address)))
}

/// Describes the way in use, and why the better ones failed. `quic` is the reason for not using QUIC, or empty.
pub(crate) fn explain(quic: String, taken: &Taken) -> String {
    let causes = taken.failures.iter().map(|(_, cause)| cause.clone());
    let parts = [format!("using {taken}"), quic].into_iter().chain(causes);
    parts
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .join("; ")
}

/// An established connection, with QUIC's error if the dial fell back to gRPC.
pub(crate) struct Dialled {
    pub(crate) connection: Connection,
    pub(crate) quic_failed: Option<String>,
}

impl Dialled {
    fn plainly(connection: Connection) -> Dialled {
        Dialled {
            connection,
            quic_failed: None,
        }
    }
}

/// Connects to a replica. Takes at most the sum of the QUIC and gRPC connect timeouts.
pub(crate) fn dial(
    credentials: &mut dyn Credentials,
    replica: &KnownReplica,
    way: &Way,
) -> BoxFuture<'static, std::result::Result<Dialled, ConnectError>> {
    match way {
        Way::Grpc(_) => credentials
            .dial(&replica.node_addr)
            .map_ok(Dialled::plainly)
            .boxed(),
        Way::Quic => credentials
            .dial_quic(&replica.quic_addr)
            .map_ok(Dialled::plainly)
            .boxed(),
        Way::Either => either(
            credentials.dial_quic(&replica.quic_addr),
            credentials.dial(&replica.node_addr),
        )
        .boxed(),
    }
}

async fn either(mut quic: Dialling, mut grpc: Dialling) -> std::result::Result<Dialled, ConnectError> {
    let mut waiting = None;
    let outcome = match timeout(ALONE + link::round_trip() * 3, &mut quic).await {
        Ok(outcome) => outcome,
        // QUIC may be slow or blocked. Dial gRPC in parallel, but use it only once QUIC has failed.
        Err(_) => loop {
            tokio::select! {
                outcome = &mut quic => break outcome,
                dialled = &mut grpc, if waiting.is_none() => waiting = Some(dialled),
            }
        },
    };
    let failed = match outcome {
        Ok(connection) => return Ok(Dialled::plainly(connection)),
        // QUIC works, and the replica would defer gRPC too.
        Err(error) if error.deferral().is_some() && !matches!(waiting, Some(Ok(_))) => return Err(error),
        Err(error) => error,
    };
    let connection = match waiting {
        Some(dialled) => dialled?,
        None => grpc.await?,
    };
    Ok(Dialled {
        connection,
        quic_failed: Some(failed.cause),
    })
}

/// Prepares this process to run sessions with `replicas`, starting with the way that worked last.
pub(crate) fn before_sessions(
    data: &DataDir,
    setup: &Setup,
    replicas: &[KnownReplica],
) -> Result<(Transport, Ways)> {
    use_proxy(Some(data), &setup.owners, setup.choice)?;
    way::settings(|settings| settings.websocket_only = Some(setup.choice == Choice::WebSocket));
    let mut transport = Transport::new(setup.choice);
    let ways = Ways::read(data);
    ways.resume(replicas);
    transport.set_detour(
        ways.last.as_ref().is_some_and(|last| !last.is_best),
        Instant::now(),
    );
    Ok((transport, ways))
}

#[cfg(test)]
mod tests;
