//! A [`Line`] is a node's simulated connection to a replica: a real control plane session, served by that replica's
//! tasks, without TLS or framing.
//!
//! Messages are delayed in both directions and stay in order. A line can be blocked for a while, as in a network
//! outage, after which the queued messages arrive at once unless the session has expired. The line breaks when the
//! replica dies.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use palyra_control::{
    AttachRequest, Attached, Control, End, Error, Inbound, Outbound, Outgoing, Session, Transport,
};
use palyra_pki::PeerIdentity;
use palyra_platform as platform;
use palyra_state::Id;
use tokio::sync::{mpsc, oneshot};

use crate::chance;
use crate::cluster::Cluster;
use crate::world::World;

/// Maximum latency of a message, in virtual milliseconds.
const LATENCY_MS: u64 = 6;

/// The node's end of a connection.
pub(crate) struct Line {
    /// The replica at the other end.
    pub(crate) at: u64,
    /// The replica's response to the attach request.
    pub(crate) attached: Attached,
    to: mpsc::UnboundedSender<Inbound>,
    from: mpsc::UnboundedReceiver<Outbound>,
    held_until: Arc<AtomicU64>,
    world: &'static World,
}

/// The replica's end of a simulated connection.
struct Stream {
    peer: PeerIdentity,
    device: String,
    inbox: mpsc::UnboundedReceiver<Inbound>,
    outbox: mpsc::UnboundedSender<Outbound>,
    held_until: Arc<AtomicU64>,
    world: &'static World,
}

impl Line {
    /// Opens a session at a replica. `held` lists the jobs and attempts that the node still has. Returns `None` if the
    /// replica is down or rejects the node, or if the outcome is unknown.
    pub(crate) async fn open(
        cluster: &Cluster,
        at: u64,
        peer: PeerIdentity,
        device: Id,
        held: &[(Id, u32)],
    ) -> Option<Line> {
        let (life, control) = cluster.control(at)?;
        let (to, inbox) = mpsc::unbounded_channel();
        let (outbox, from) = mpsc::unbounded_channel();
        let held_until = Arc::new(AtomicU64::new(0));
        let stream = Stream {
            peer,
            device: device.to_string(),
            inbox,
            outbox,
            held_until: held_until.clone(),
            world: cluster.world,
        };
        let held = held.to_vec();
        let (told, first) = oneshot::channel();
        platform::scope_sync(life.tag(), || {
            platform::spawn(stream.serve(control, held, told)).detach();
        });
        match first.await {
            Ok(Ok(attached)) => Some(Line {
                at,
                attached,
                to,
                from,
                held_until,
                world: cluster.world,
            }),
            Ok(Err(error)) => {
                cluster
                    .world
                    .note(format_args!("r{at}: {device} is not attached: {}", error.code()));
                None
            }
            Err(_) => None,
        }
    }

    /// Returns the session's epoch.
    pub(crate) fn epoch(&self) -> u64 {
        self.attached.epoch
    }

    /// Sends a message. Returns false if the connection is broken.
    pub(crate) fn say(&self, message: Inbound) -> bool {
        self.to.send(message).is_ok()
    }

    /// Receives the next message. Returns `Ok(None)` after `patience`, or an error if the connection is broken.
    pub(crate) async fn hear(&mut self, patience: Duration) -> Result<Option<Outbound>, Broken> {
        match platform::timeout(patience, self.from.recv()).await {
            // The node does not always reach the other replica.
            Ok(Some(Outbound::Move(to))) => {
                if chance::percent(80) {
                    self.say(Inbound::MoveReady(to));
                }
                Ok(None)
            }
            Ok(Some(Outbound::Goodbye { end: End::Moved, .. })) => {
                self.world.reach("session-moved");
                Err(Broken)
            }
            Ok(Some(Outbound::Goodbye { .. }) | None) => Err(Broken),
            Ok(message) => Ok(message),
            Err(_) => Ok(None),
        }
    }

    /// Blocks both directions for `ms` milliseconds.
    pub(crate) fn hold(&self, ms: u64) {
        self.world.reach("line-held");
        self.held_until
            .store(self.world.elapsed_ms() + ms, Ordering::Relaxed);
    }
}

/// The connection is broken or the session has closed.
#[derive(Debug)]
pub(crate) struct Broken;

impl Stream {
    async fn serve(
        mut self,
        control: Control,
        held: Vec<(Id, u32)>,
        told: oneshot::Sender<Result<Attached, Error>>,
    ) {
        self.passes().await;
        let guard = match control.accept(&self.peer, "10.1.0.1") {
            Ok(guard) => guard,
            Err(unwelcome) => return drop(told.send(Err(unwelcome.error))),
        };
        let request = AttachRequest {
            device_id: self.device.clone(),
            held: held.iter().map(|(id, _)| id.to_string()).collect(),
            held_attempts: held.iter().map(|(_, attempt)| *attempt).collect(),
            transport: Transport::Stream,
            fallback: String::new(),
            connection: guard.id(),
        };
        let session = match control.attach(&self.peer, request).await {
            Ok(session) => session,
            Err(error) => return drop(told.send(Err(error))),
        };
        self.passes().await;
        // The node has stopped waiting, so there is no session to serve.
        if told.send(Ok(session.attached())).is_err() {
            return;
        }
        session.allow_moves();
        let outgoing = session.outgoing();
        tokio::select! {
            biased;
            _ = guard.closed() => {}
            () = self.carry(&session, &outgoing) => {}
        }
    }

    /// Forwards messages in both directions until either side closes.
    async fn carry(&mut self, session: &Session, outgoing: &Outgoing) {
        loop {
            tokio::select! {
                biased;
                message = self.inbox.recv() => {
                    let Some(message) = message else { return };
                    self.passes().await;
                    if session.receive(&self.peer, &self.device, message).await.is_err() {
                        session.refuse();
                    }
                }
                message = outgoing.next() => {
                    let Some(message) = message else { return };
                    self.passes().await;
                    if self.outbox.send(message).is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Waits for one message's latency, and for as long as the line is blocked.
    async fn passes(&self) {
        platform::sleep(Duration::from_millis(chance::below(LATENCY_MS + 1))).await;
        loop {
            let until = self.held_until.load(Ordering::Relaxed);
            let left = until.saturating_sub(self.world.elapsed_ms());
            if left == 0 {
                return;
            }
            platform::sleep(Duration::from_millis(left)).await;
        }
    }
}
