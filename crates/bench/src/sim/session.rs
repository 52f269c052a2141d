//! One session of a simulated node: attaches, sends heartbeats at the server's interval, and serves `echo` jobs.
//!
//! As in the real agent, the first message is Attach, three intervals without a message close the session, and every
//! wait has a timeout. It never reconnects.

use palyra_client::Connection;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_proto::node::v1::server_message::Body as ServerBody;
use palyra_testkit::Identity;
use palyra_testkit::session::{self, End, capability, succeeded};
use tokio::time::{Instant, sleep_until};

use super::registrar::{Answers, Registrar};

/// Registers the node with the capabilities `echo` and `note` (a `once` no-op). The request has no request id.
pub(crate) async fn register(connection: &Connection, identity: &Identity) -> Result<(), End> {
    let echo = capability("echo", "idempotent", 30_000, 64);
    let mut request = identity.registration(vec![echo, capability("note", "once", 30_000, 64)]);
    request.request_id.clear();
    identity.register(connection, request).await
}

/// An attached session that completes every job at once, with the job's payload as the result.
pub(crate) struct Session {
    pub(super) inner: session::Session,
    registering: Answers,
}

impl Session {
    /// Registers the node and attaches it.
    pub(crate) async fn open(connection: &Connection, identity: &Identity) -> Result<Session, End> {
        register(connection, identity).await?;
        Session::attach(connection, identity).await
    }

    /// Attaches a node that is already registered.
    pub(crate) async fn attach(connection: &Connection, identity: &Identity) -> Result<Session, End> {
        Ok(Session {
            inner: identity.attach(connection).await?,
            registering: Answers::new(),
        })
    }

    /// Returns a handle that sends further registrations within this session.
    pub(crate) fn registrar(&self) -> Registrar {
        self.registering
            .registrar(&self.inner.device_id, &self.inner.sender)
    }

    /// Serves the session until it ends. `phase` (0 to 1) places the heartbeats within their interval, so that nodes
    /// that attached together do not all send at the same moment.
    pub(crate) async fn live(mut self, phase: f64) -> End {
        let mut beat_at = Instant::now() + self.inner.interval.mul_f64(phase);
        loop {
            if let Err(end) = self.step(&mut beat_at).await {
                return end;
            }
        }
    }

    async fn step(&mut self, beat_at: &mut Instant) -> Result<(), End> {
        tokio::select! {
            received = self.inner.receive() => self.handle(received?).await,
            () = sleep_until(*beat_at) => {
                self.inner.check_alive()?;
                *beat_at += self.inner.interval;
                self.inner.heartbeat().await.map(drop)
            }
        }
    }

    /// Sends one heartbeat and waits for its reply, handling other messages meanwhile.
    pub(crate) async fn beat(&mut self) -> Result<(), End> {
        let sequence = self.inner.heartbeat().await?;
        loop {
            match self.inner.receive().await? {
                Some(ServerBody::Heartbeat(reply)) if reply.sequence == sequence => return Ok(()),
                other => self.handle(other).await?,
            }
        }
    }

    async fn handle(&mut self, body: Option<ServerBody>) -> Result<(), End> {
        match body {
            Some(ServerBody::Assignment(job)) => {
                self.inner.acknowledge(&job).await?;
                let result = wire::Result {
                    payload: job.payload,
                    ..succeeded(&job.dispatch_id, job.epoch, "")
                };
                self.inner.send(Body::Result(result)).await?;
            }
            Some(ServerBody::Register(answer)) => self.registering.settle(answer),
            _ => {}
        }
        Ok(())
    }
}
