//! [`Search`]: dials other replicas while a session waits for an overdue answer.
//!
//! If nothing at all arrives from the network, the link is down. The search then stops for good: when the signal
//! returns, a new connection would beat the old one's retransmission, and cost a handshake.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use palyra_client::{Connection, link};
use palyra_pki::deferral::Cause;
use tokio::time::{Instant, sleep, timeout};

use crate::agent::Agent;
use crate::agent::connection::pulse::Terms;
use crate::agent::connection::transport::Way;
use crate::data_dir::KnownReplica;
use crate::identity::credentials::Dialling;

/// The number of other replicas that one round dials.
const OTHERS: usize = 2;
/// The time between the starts of two dials while nothing arrives.
const STAGGER: Duration = Duration::from_millis(500);
/// How long a fast link may bring nothing before it counts as down. All dials start within this time.
const QUIET: Duration = Duration::from_millis(2_500);
/// The pause between two rounds, unless a replica asks for a longer one.
const PAUSE: Duration = Duration::from_secs(1);

type Candidate = (KnownReplica, Dialling);

/// How a round of dials ended.
pub(crate) enum Outcome {
    /// A replica accepted a new connection.
    Found(Box<(KnownReplica, Connection)>),
    /// The link works, but no replica accepted a connection.
    Nothing,
}

/// The round of dials in progress, if any. Dropping it stops the dials.
#[derive(Default)]
pub(crate) struct Search(Option<BoxFuture<'static, Outcome>>);

impl Search {
    /// Starts a round over the session's transport. The session's own replica comes last, in case only the connection
    /// is dead, as after a change of address.
    pub(crate) fn begin(
        agent: &mut Agent,
        own: &KnownReplica,
        connection: &Connection,
        terms: &Terms,
    ) -> Search {
        let over_quic = matches!(connection, Connection::Quic(_));
        let others = agent.route.replicas().iter();
        let others = others.filter(|it| it.node_addr != own.node_addr).take(OTHERS);
        let mut candidates = Vec::new();
        for replica in others.chain([own]) {
            let dialling = match over_quic && !replica.quic_addr.is_empty() {
                true => agent.credentials.dial_quic(&replica.quic_addr),
                false => agent.credentials.dial(&replica.node_addr),
            };
            candidates.push((replica.clone(), dialling));
        }
        // The network may have begun to block UDP.
        if over_quic && agent.transport.way(own, Instant::now()) != Way::Quic {
            candidates.push((own.clone(), agent.credentials.dial(&own.node_addr)));
        }
        Search(Some(round(candidates, terms.calmly(PAUSE)).boxed()))
    }

    /// Waits for the round's outcome. Never completes if no round is running or the link is down. Cancel safe.
    pub(crate) async fn ended(&mut self) -> Outcome {
        let outcome = match self.0.as_mut() {
            Some(round) => round.await,
            None => std::future::pending().await,
        };
        self.0 = None;
        outcome
    }
}

async fn round(candidates: Vec<Candidate>, mut pause: Duration) -> Outcome {
    let (signs, round_trip) = (link::signs_of_life(), link::round_trip());
    let is_alive = || link::signs_of_life() != signs;
    let down = async {
        sleep(QUIET + round_trip * 2).await;
        if is_alive() {
            std::future::pending::<()>().await;
        }
    };
    let found = tokio::select! {
        found = first(candidates, round_trip, &is_alive, &mut pause) => found,
        () = down => None,
    };
    match found {
        Some((found, took)) => {
            // A slow dial needed retransmissions, so the signal has just returned. The old connection resends soon.
            sleep((took.saturating_sub(STAGGER + round_trip * 4) * 4).min(QUIET)).await;
            Outcome::Found(Box::new(found))
        }
        None if is_alive() => {
            sleep(pause).await;
            Outcome::Nothing
        }
        None => std::future::pending().await,
    }
}

/// Returns the first connection that is made, and how long its dial took. A busy replica lengthens `pause`.
async fn first(
    candidates: Vec<Candidate>,
    round_trip: Duration,
    is_alive: &(impl Fn() -> bool + Sync),
    pause: &mut Duration,
) -> Option<((KnownReplica, Connection), Duration)> {
    let (mut waiting, mut dials) = (candidates.into_iter(), FuturesUnordered::new());
    loop {
        if let Some((replica, dialling)) = waiting.next() {
            let since = Instant::now();
            dials.push(dialling.map(move |dialled| dialled.map(|made| ((replica, made), since.elapsed()))));
        }
        let mut ended = timeout(STAGGER, dials.next()).await;
        // A dial that makes progress gets more time, because each further one costs a replica a handshake.
        if ended.is_err() && is_alive() {
            ended = timeout(STAGGER + round_trip * 4, dials.next()).await;
        }
        let Ok(ended) = ended else { continue };
        match ended? {
            Ok(found) => return Some(found),
            Err(error) => {
                let busy = error.deferral().filter(|it| it.cause == Cause::Busy);
                *pause = busy.map_or(*pause, |it| it.after.max(*pause));
            }
        }
    }
}
