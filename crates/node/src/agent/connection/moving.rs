//! [`Move`]: follows a replica's offer to move to another one, which has fewer sessions.
//!
//! Invariants: the session goes on until the other replica has accepted a connection over the best way; a node that
//! reaches its cluster through a load balancer or a detour does not move.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use palyra_client::{Connection, link, way};
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use tokio::time::{Instant, sleep_until};

use crate::agent::Agent;
use crate::agent::connection::session::End;
use crate::agent::connection::transport::{self, Dialled, Way};
use crate::base::CALL;
use crate::data_dir::KnownReplica;

/// How long the new connection is kept if the replica does not end the session.
const KEPT: Duration = CALL;

/// A connection to the replica of an offer.
pub(crate) struct Arrival {
    replica: KnownReplica,
    way: Way,
    dialled: Dialled,
}

/// The progress of a move.
pub(crate) enum Move {
    None,
    Dialling(BoxFuture<'static, Option<Arrival>>),
    Ready(Box<Arrival>, Instant),
}

impl Move {
    /// Starts to connect to replica `to`, unless this node cannot choose its replica.
    pub(crate) fn offered(&mut self, agent: &mut Agent, own: &KnownReplica, to: u64) {
        let is_other = |known: &&KnownReplica| known.replica_id == to && known.node_addr != own.node_addr;
        let replica = agent.route.replicas().iter().find(is_other).cloned();
        let Some(replica) = replica.filter(|_| agent.may_move() && matches!(self, Move::None)) else {
            return;
        };
        let way = agent.transport.way(&replica, Instant::now());
        let dialling = transport::dial(agent.credentials.as_mut(), &replica, &way);
        let before = way::settings(|settings| settings.last.clone());
        let arriving = async move {
            let dialled = dialling.await.ok()?;
            // A detour leads to some replica, and must not become the way that the next session starts with.
            let is_detour = |taken: &way::Taken| !taken.is_best;
            let is_tcp = matches!(dialled.connection, Connection::Grpc(_));
            if is_tcp && way::settings(|settings| settings.last.as_ref().is_some_and(is_detour)) {
                way::settings(|settings| settings.last = before);
                return None;
            }
            Some(Arrival {
                replica,
                way,
                dialled,
            })
        };
        *self = Move::Dialling(arriving.boxed());
    }

    /// Waits for the next step, and returns the messages to send. Never completes if there is no move. Cancel safe.
    pub(crate) async fn step(&mut self) -> Vec<Body> {
        let arrival = match self {
            Move::None => std::future::pending().await,
            Move::Dialling(dialling) => dialling.await,
            Move::Ready(_, until) => {
                sleep_until(*until).await;
                None
            }
        };
        let Some(arrival) = arrival else {
            *self = Move::None;
            return Vec::new();
        };
        let replica_id = arrival.replica.replica_id;
        *self = Move::Ready(Box::new(arrival), Instant::now() + link::stretch(KEPT));
        vec![Body::MoveReady(wire::MoveReady { replica_id })]
    }

    /// Leaves the new connection to the next session, if the replica has sent the node there.
    pub(crate) fn ended(self, agent: &mut Agent, end: &End) {
        if let (Move::Ready(arrival, _), End::Move { pace, .. }) = (self, end)
            && pace.to == arrival.replica.replica_id
        {
            let Arrival {
                replica,
                way,
                dialled,
            } = *arrival;
            agent.note_quic(&replica, way, dialled.quic_failed);
            agent.link.ready = Some((replica, dialled.connection));
        }
    }
}
