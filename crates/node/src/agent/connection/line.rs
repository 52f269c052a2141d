//! [`Line`]: the liveness of one session's connection. It carries out the steps of a [`Pulse`].
//!
//! Invariants: any message from the replica stops a search, so the old connection is preferred; a worker with leases
//! never waits for an outage to end, because its leases would expire meanwhile.

use std::time::Duration;

use palyra_client::error::Failure;
use palyra_client::{Connection, link};
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_proto::node::v1::server_message::Body as Heard;
use palyra_worker::LeaseManager;
use tokio::time::Instant;

use crate::agent::Agent;
use crate::agent::connection::link::{interval, usage};
use crate::agent::connection::moving::Move;
use crate::agent::connection::pulse::{Pulse, Step, Terms};
use crate::agent::connection::search::{Outcome, Search};
use crate::agent::connection::session::{End, take};
use crate::data_dir::KnownReplica;

/// A session that lasts this long shows that the timeouts suit the link.
const STEADY: Duration = Duration::from_secs(60);
/// If this many bytes were moved since the last message, the answer may just be queued behind them.
const CONGESTED: u64 = 16 * 1024;
const SILENT: &str = "the server went silent";

/// The messages to send, or why the session ends.
type Next = Result<Vec<Body>, End>;

/// A session's connection and the replica that it leads to.
pub(crate) struct Line<'a> {
    pub(crate) connection: Connection,
    pub(crate) replica: &'a KnownReplica,
    pub(crate) pulse: Pulse,
    pub(crate) search: Search,
    pub(crate) moving: Move,
    since: Instant,
    /// Whether the replica knows links. Earlier releases close the connection during an outage, and send changed
    /// addresses only in the event feed.
    pub(crate) is_kept: bool,
    /// Whether the replica ended the session because it had not heard from the node.
    was_missed: bool,
    /// The bytes that the process had moved when the replica's last message arrived.
    heard_bytes: u64,
    was_congested: bool,
}

fn moved_bytes() -> u64 {
    let (sent, received) = link::bytes();
    sent + received
}

impl<'a> Line<'a> {
    pub(crate) fn new(connection: Connection, replica: &'a KnownReplica, attached: &wire::Attached) -> Self {
        let terms = Terms {
            interval: interval(attached),
            is_metered: link::is_metered(),
            is_quic: matches!(connection, Connection::Quic(_)),
            ..Terms::default()
        };
        let since = Instant::now();
        Line {
            connection,
            replica,
            pulse: Pulse::new(terms, since),
            search: Search::default(),
            moving: Move::None,
            since,
            is_kept: !attached.link.is_empty(),
            was_missed: false,
            heard_bytes: moved_bytes(),
            was_congested: false,
        }
    }

    /// Returns when to call [`Line::step`].
    pub(crate) fn due(&mut self, agent: &mut Agent) -> Instant {
        if self.since.elapsed() > STEADY {
            agent.link.moves = 0;
        }
        let terms = &mut self.pulse.terms;
        terms.round_trip = link::round_trip();
        terms.moves = agent.link.moves;
        terms.may_hold = self.is_kept && !agent.manager.as_ref().is_some_and(LeaseManager::is_busy);
        self.pulse.due()
    }

    /// Sends a heartbeat, starts a search, or gives up.
    pub(crate) fn step(&mut self, agent: &mut Agent) -> Next {
        match self.pulse.step(Instant::now()) {
            Step::Beat(sequence) => {
                let usage = Some(usage());
                Ok(vec![Body::Heartbeat(wire::Heartbeat { sequence, usage })])
            }
            Step::Search => {
                tracing::info!("the replica does not answer; looking for another one");
                self.was_congested = moved_bytes() - self.heard_bytes > CONGESTED;
                self.search = Search::begin(agent, self.replica, &self.connection, &self.pulse.terms);
                Ok(Vec::new())
            }
            Step::GiveUp => Err(End::lost(SILENT)),
        }
    }

    /// Ends the session if the search has made a connection, and otherwise searches again.
    pub(crate) fn searched(&mut self, agent: &mut Agent, outcome: Outcome) -> Next {
        let Outcome::Found(found) = outcome else {
            self.search = Search::begin(agent, self.replica, &self.connection, &self.pulse.terms);
            return Ok(Vec::new());
        };
        // A change of transport goes through a normal dial, which records the reason.
        if found.1.transport() == self.connection.transport() {
            agent.link.ready = Some(*found);
        }
        agent.link.moves += u32::from(self.was_congested);
        Err(End::lost(SILENT))
    }

    /// Handles one item from the replica's stream.
    pub(crate) fn hear(
        &mut self,
        agent: &mut Agent,
        message: Result<Option<wire::ServerMessage>, Failure>,
    ) -> Next {
        let message = message.map_err(End::of_failure)?;
        let message = message.ok_or_else(|| End::lost("the server ended the stream"))?;
        let now = Instant::now();
        self.pulse.heard();
        self.heard_bytes = moved_bytes();
        self.search = Search::default();
        match &message.body {
            Some(Heard::Heartbeat(answer)) => {
                if let Some(round_trip) = self.pulse.answered(answer.sequence, now) {
                    link::measured(round_trip);
                }
            }
            Some(Heard::Assignment(_)) => self.pulse.worked(now),
            Some(Heard::Result(answer)) => self.pulse.result_answered(answer.may_rest, now),
            Some(Heard::MoveOffer(offer)) => self.moving.offered(agent, self.replica, offer.replica_id),
            Some(Heard::Goodbye(goodbye)) => self.was_missed = goodbye.code == "silent",
            _ => {}
        }
        agent.heard();
        take(agent, message)
    }

    /// Leaves the connection to the next session if it has outlasted an outage that the session did not.
    pub(crate) fn ended(self, agent: &mut Agent, end: &End) {
        self.moving.ended(agent, end);
        if self.is_kept && self.was_missed && matches!(end, End::Lost { .. }) {
            agent.link.ready = Some((self.replica.clone(), self.connection));
        }
    }
}
