//! [`Agent`]: the main loop, which connects to a replica, runs a session, and reconnects when the session closes.
//!
//! Invariants: jobs keep running between sessions; after a lost session another replica is tried within the backoff;
//! the loop exits only on revocation, a duplicate identity, an unrecoverable certificate or a stop request; a stop
//! request is handled at any time.

mod bare;
mod connect;
pub(crate) mod connection;
mod schemas;
pub(crate) mod setup;
pub mod simulated;
pub(crate) mod streams;
#[cfg(test)]
mod testing;
mod transfers;
#[cfg(test)]
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod worker_tests;

use std::time::Duration;

use palyra_client::{Connection, wall_ms};
use palyra_host::error::Result;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_worker::LeaseManager;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::agent::connection::poll;
use crate::agent::connection::route::Route;
use crate::agent::connection::session::{self, End, known};
use crate::agent::connection::transport::Transport;
use crate::base::status::AgentStatus;
use crate::base::task::Event;
use crate::data_dir::{DataDir, KnownReplica, NodeRecord};
use crate::identity::credentials::Credentials;
use crate::identity::recover::Outcome;
use crate::jobs::Jobs;
use crate::network::Ways;

/// How long running jobs may continue after a stop request.
pub(crate) const GRACE: Duration = Duration::from_secs(5);
/// The agent exits if another session replaces its own twice within this time. Once is tolerated, because a hung
/// replica may commit an old Attach request from this same agent when it resumes.
const SUPERSEDED_AGAIN: Duration = Duration::from_secs(60);

/// Tracks the stop request and the grace period that follows it.
pub(crate) struct Shutdown {
    asked: watch::Receiver<bool>,
    until: Option<Instant>,
    extended: bool,
}

impl Shutdown {
    pub(crate) fn new(asked: watch::Receiver<bool>) -> Self {
        Self {
            asked,
            until: None,
            extended: false,
        }
    }

    /// Completes on the stop request, and on later calls when the grace period expires. Cancel safe.
    pub(crate) async fn changes(&mut self) {
        match self.until {
            Some(until) => sleep_until(until).await,
            None => {
                if self.asked.wait_for(|asked| *asked).await.is_err() {
                    std::future::pending::<()>().await;
                }
                self.until = Some(Instant::now() + GRACE);
            }
        }
    }

    fn is_asked(&self) -> bool {
        self.until.is_some() || *self.asked.borrow()
    }

    fn is_over(&self) -> bool {
        self.until.is_some_and(|until| until <= Instant::now())
    }

    /// Extends the grace period, at most once. Returns whether it did.
    fn extend(&mut self, by: Duration) -> bool {
        let more = !self.extended && !by.is_zero();
        if more {
            self.until = Some(Instant::now() + by);
            self.extended = true;
        }
        more
    }
}

/// The agent's state that persists across sessions.
pub(crate) struct Agent {
    pub(crate) device_id: String,
    pub(crate) registration: wire::RegisterRequest,
    pub(crate) registered: bool,
    pub(crate) jobs: Jobs,
    pub(crate) events: mpsc::UnboundedReceiver<Event>,
    pub(crate) credentials: Box<dyn Credentials>,
    pub(crate) route: Route,
    pub(crate) status: watch::Sender<AgentStatus>,
    pub(crate) shutdown: Shutdown,
    pub(crate) data: DataDir,
    pub(crate) record: NodeRecord,
    pub(crate) superseded_at: Option<Instant>,
    /// The number of consecutive replicas that rejected the credential.
    pub(crate) refusals: usize,
    pub(crate) transport: Transport,
    /// The reason for falling back from QUIC. Empty if QUIC is in use or disabled.
    pub(crate) why_no_quic: String,
    pub(crate) ways: Ways,
    /// The way in use and why the better ones failed. Empty if the agent uses the transport that it prefers.
    pub(crate) fallback: String,
    pub(crate) link: crate::agent::connection::link::Link,
    /// The lease manager, if this node is a worker.
    pub(crate) manager: Option<LeaseManager>,
    pub(crate) registrar: crate::agent::connection::registrar::Registrar,
    pub(crate) supervisors: crate::mcp::Supervisors,
    pub(crate) facts: crate::facts::Reporter,
}

impl Agent {
    /// Runs sessions until the agent is stopped. Then stops the remaining jobs and stores their results.
    ///
    /// Errors: failures that reconnecting cannot fix.
    pub(crate) async fn run(mut self) -> Result<()> {
        let ended = self.serve().await;
        self.status
            .send_modify(|status| status.state = "stopping".to_owned());
        self.jobs.begin_stop();
        if ended.as_ref().is_err_and(|it| it.code == "N0501") {
            // The cluster has cancelled these jobs, and no later agent will pass that on.
            let mut held = self.jobs.held();
            held.retain(|id| palyra_runner::has_job(id));
            futures::future::join_all(held.iter().map(|id| crate::runner_client::cancel(id))).await;
        }
        let manager = self.manager.take();
        let leases = async {
            if let Some(manager) = manager {
                manager.abort().await;
            }
        };
        let jobs = async {
            self.jobs.abort().await;
            self.supervisors.stop().await;
        };
        tokio::join!(jobs, leases);
        ended
    }

    async fn serve(&mut self) -> Result<()> {
        loop {
            if !self.wait_before_next().await {
                return Ok(());
            }
            if let Some((replica, _)) = &self.link.ready {
                self.route.prefer(replica);
            }
            let Some(replica) = self.route.replica() else {
                return Err(no_replica(&self.data));
            };
            let end = match self.connect(&replica).await {
                Ok(connection) => self.converse(&replica, connection).await,
                Err(end) => end,
            };
            self.disconnected(&replica, &end);
            match end {
                End::Stopped => return Ok(()),
                End::Again => {}
                end => {
                    let credential = matches!(end, End::CredentialRefused(_) | End::Revoked(_));
                    if credential && self.credentials.refused() {
                        continue;
                    }
                    if matches!(end, End::CredentialRefused(_)) {
                        if self.refused().await? {
                            // Try another replica, because this one may reject every credential.
                            self.route.failed(Instant::now());
                            continue;
                        }
                    } else if let Some(error) = self.is_final(&end) {
                        if matches!(end, End::Superseded(_)) {
                            self.reveal_clone().await;
                        }
                        return Err(error);
                    }
                    if end == End::Unregistered {
                        self.registered = false;
                    }
                    match end {
                        End::Move { pace, .. } => self.route.sent_away(Instant::now(), pace),
                        End::Deferred(deferral) => self.defer(deferral),
                        _ => self.route.failed(Instant::now()),
                    }
                }
            }
        }
    }

    /// Runs one session, by streaming or polling, and returns the reason why it ended.
    async fn converse(&mut self, replica: &KnownReplica, connection: Connection) -> End {
        let by_stream = matches!(connection, Connection::Grpc(_));
        let end = match self.transport.poll_until() {
            Some(until) if by_stream => return poll::run(self, connection, until).await,
            _ => session::run(self, connection.clone(), replica).await,
        };
        if by_stream {
            self.transport.stream_ended(&end);
        }
        if end == End::Stopped {
            connection.close().await;
        }
        end
    }

    /// Returns the error to exit with, if `end` is fatal.
    fn is_final(&mut self, end: &End) -> Option<palyra_host::error::Error> {
        if matches!(end, End::Superseded(_)) {
            let before = self.superseded_at.replace(Instant::now());
            if before.is_none_or(|at| at.elapsed() > SUPERSEDED_AGAIN) {
                // Renew the certificate now. If this node was cloned, the cluster detects the clone when it renews too.
                self.credentials.ask("another session of this node took over");
                return None;
            }
        }
        session::final_error(end)
    }

    /// Makes sure that the cluster can detect the other copy of this node, before this one exits. The copy may have
    /// taken the session again before this agent's renewal was sent. A recovery uses the same counter, and no session.
    async fn reveal_clone(&mut self) {
        if let Some(Outcome::Later(error) | Outcome::Closed(error)) = self.request_recovery().await {
            tracing::warn!(%error, "the cluster may not know that two machines have this node's identity");
        }
    }

    /// Handles a rejected credential, and returns whether to retry. The other replicas are tried first, since this
    /// one's clock may be wrong. If all reject it, or it has expired locally, the agent attempts recovery.
    async fn refused(&mut self) -> Result<bool> {
        self.refusals += 1;
        let is_good = wall_ms() < self.credentials.describe().1;
        if is_good && self.refusals < self.route.replicas().len() {
            return Ok(true);
        }
        self.refusals = 0;
        self.recover().await
    }

    /// Requests a new certificate at the enrolment addresses. Returns false if none was issued this time.
    ///
    /// Errors: recovery was refused permanently.
    async fn recover(&mut self) -> Result<bool> {
        self.status
            .send_modify(|status| status.state = "recovering".to_owned());
        let Some(outcome) = self.request_recovery().await else {
            return Ok(false);
        };
        self.route.rest(matches!(outcome, Outcome::Closed(_)));
        let done = match outcome {
            Outcome::Done => self.credentials.renewed(Ok(())),
            Outcome::Later(error) | Outcome::Closed(error) => self.credentials.renewed(Err(error)),
            Outcome::Never(error) => return Err(error),
        };
        if done {
            tracing::warn!("the certificate had expired; this node has recovered with a new one");
        }
        self.tell_health();
        Ok(done)
    }

    /// Returns `None` if the agent is asked to stop first.
    async fn request_recovery(&mut self) -> Option<Outcome> {
        let enrol = self.route.replicas().iter();
        let enrol = enrol.map(|replica| replica.enrol_addr.clone());
        let asked = self
            .credentials
            .recover(enrol.filter(|address| !address.is_empty()).collect());
        tokio::select! {
            outcome = asked => Some(outcome),
            () = self.shutdown.changes() => None,
        }
    }

    fn tell_health(&self) {
        let health = self.credentials.health();
        self.status.send_if_modified(|status| {
            let before = (
                status.renewals,
                status.renewed_at_ms,
                status.certificate_problem.clone(),
            );
            status.renewals = health.counter;
            status.renewed_at_ms = health.renewed_at_ms.max(status.renewed_at_ms);
            status.certificate_problem = health.problem;
            before
                != (
                    status.renewals,
                    status.renewed_at_ms,
                    status.certificate_problem.clone(),
                )
        });
    }

    /// Waits out the backoff while handling job events. Returns false if the agent must stop.
    async fn wait_before_next(&mut self) -> bool {
        let pause = self.link.ready.is_none().then(|| self.route.pause());
        let until = Instant::now() + pause.unwrap_or_default();
        loop {
            self.publish();
            if self.shutdown.is_asked() {
                return false;
            }
            tokio::select! {
                () = sleep_until(until) => return true,
                // Discard the messages: the job table remembers each job's state and sends it in the next session.
                Some(event) = self.events.recv() => { self.jobs.event(event); }
                _ = crate::roles::worker::next(&mut self.manager) => {}
                () = self.shutdown.changes() => {}
            }
        }
    }

    /// Starts to report facts and input schemas, given the digests of the cluster's copies.
    pub(crate) fn start_reports(&mut self, connection: &Connection, facts: &[u8], schemas: &[u8]) {
        self.facts
            .start(connection, &self.device_id, facts, self.registrar.servers());
        self.registrar
            .start(connection, &self.registration, schemas, &self.status);
        let session = (connection.clone(), self.device_id.clone());
        self.jobs.executor.machine.saver.set_session(Some(session));
    }

    /// Records that a session has started.
    pub(crate) fn attached(&mut self, attached: &wire::Attached, transport: &str) {
        self.route.served(Instant::now());
        palyra_client::link::connected();
        self.refusals = 0;
        if let Err(error) = self.credentials.served() {
            tracing::warn!(%error, "the renewed certificate could not be stored");
        }
        self.learn(&attached.endpoints);
        // A public address may have led to another replica than the one dialled.
        let serving = self
            .record
            .replicas
            .iter()
            .find(|it| it.replica_id == attached.replica_id);
        if let Some(serving) = serving.filter(|_| self.transport.detour_until().is_some()) {
            self.route.prefer(serving);
        }
        crate::agent::transfers::follow(self);
        if let Some(times) = &attached.certificate {
            self.credentials.told(times);
        }
        let (fingerprint, not_after_ms) = self.credentials.describe();
        let (epoch, replica_id) = (attached.epoch, attached.replica_id);
        let fallback = self.fallback.clone();
        self.status.send_modify(|status| {
            status.state = "connected".to_owned();
            if !attached.name.is_empty() {
                status.name.clone_from(&attached.name);
            }
            status.epoch = epoch;
            status.replica_id = replica_id;
            status.transport = transport.to_owned();
            status.fallback = fallback;
            status.link.granted(attached, transport);
            status.last_heard_at_ms = wall_ms();
            status.fingerprint = fingerprint;
            status.not_after_ms = not_after_ms;
            status.last_error = String::new();
        });
        tracing::info!(
            replica = replica_id,
            epoch,
            transport,
            fallback = self.fallback,
            "connected"
        );
    }

    fn disconnected(&mut self, replica: &KnownReplica, end: &End) {
        let address = &replica.node_addr;
        self.facts.stop();
        self.jobs.executor.machine.saver.set_session(None);
        self.registrar.stop();
        let words = match end {
            End::Stopped | End::Again => String::new(),
            End::Deferred(deferral) => deferral.to_string(),
            End::Unregistered => "not registered yet".to_owned(),
            End::Lost { why, .. } | End::Move { why, .. } => why.clone(),
            End::Superseded(why) | End::Revoked(why) | End::CredentialRefused(why) => why.clone(),
        };
        if let Some(manager) = &mut self.manager {
            manager.detached();
        }
        match end {
            End::Stopped | End::Again => {}
            End::Move { pace, .. } if pace.to != 0 => {
                tracing::info!(replica = address, why = words, "the session ended")
            }
            _ => tracing::warn!(replica = address, why = words, "the session ended"),
        }
        self.status.send_modify(|status| {
            status.state = "connecting".to_owned();
            status.epoch = 0;
            status.replica_id = 0;
            if !words.is_empty() {
                let cause = words.strip_prefix(&format!("{address}: ")).unwrap_or(&words);
                status.last_error = format!("{address}: {cause}");
            }
        });
    }

    /// Stores a new trust bundle for future connections, and acknowledges it once it is on disk.
    pub(crate) fn trust(&mut self, update: wire::TrustUpdate) -> Vec<Body> {
        let generation = update.generation;
        let roots = update.roots.iter().map(|root| root.to_vec()).collect();
        match self.credentials.trust(generation, roots) {
            Ok(()) => vec![Body::TrustAck(wire::TrustAck { generation })],
            Err(error) => {
                tracing::error!(%error, generation, "the trust bundle could not be stored; it will be resent");
                self.status
                    .send_modify(|status| status.last_error = error.to_string());
                Vec::new()
            }
        }
    }

    /// Records the time of the server's latest message.
    pub(crate) fn heard(&self) {
        self.status
            .send_modify(|status| status.last_heard_at_ms = wall_ms());
    }

    /// Updates the status if the jobs or the worker's state have changed.
    pub(crate) fn publish(&self) {
        self.tell_health();
        self.status.send_if_modified(|status| {
            let before = (
                status.running.len(),
                status.mediation.len(),
                status.unreported.len(),
            );
            self.jobs.describe(status);
            let worker = self
                .manager
                .as_ref()
                .map(LeaseManager::describe)
                .unwrap_or_default();
            let other = std::mem::replace(&mut status.worker, worker) != status.worker;
            other
                || before
                    != (
                        status.running.len(),
                        status.mediation.len(),
                        status.unreported.len(),
                    )
        });
    }

    /// Updates and stores the list of replicas.
    pub(crate) fn learn(&mut self, endpoints: &[wire::NodeEndpoint]) {
        let seed = self.route.replica().filter(|replica| replica.replica_id == 0);
        if !self.route.learn(known(endpoints)) {
            return;
        }
        let mut replicas: Vec<KnownReplica> = self.route.replicas().to_vec();
        replicas.sort_by_key(|replica| replica.replica_id);
        // The cluster may not know the address at which this node has just reached it, and no other may work.
        if let Some(seed) = seed {
            let entry = if seed.public_addr.is_empty() {
                seed.enrol_addr
            } else {
                seed.public_addr
            };
            self.ways.add_entries(&self.data, &[entry], &replicas);
        }
        self.ways.use_addresses(&replicas);
        self.record.replicas = replicas;
        if let Err(error) = self.data.set_record(&self.record) {
            tracing::warn!(%error, "the list of replicas could not be stored");
        }
    }

    /// Whether a stop was requested, and either all work is done or the grace period has expired.
    pub(crate) fn may_stop(&mut self) -> bool {
        if !self.shutdown.is_asked() {
            return false;
        }
        self.jobs.begin_stop();
        // Keep the session open for the tools' grace period, because leases expire without a session.
        let grace = self.manager.as_mut().and_then(|manager| {
            manager.begin_stop();
            manager.is_busy().then(|| manager.grace())
        });
        if self.shutdown.is_over() && self.shutdown.extend(grace.unwrap_or_default()) {
            self.jobs.end_all();
        }
        let idle = grace.is_none() && !self.jobs.is_busy() && self.jobs.next_overdue().is_none();
        idle || self.shutdown.is_over()
    }
}

fn no_replica(data: &DataDir) -> palyra_host::error::Error {
    let path = data.dir().join("identity/node.json");
    let message = format!("{} names no replica", path.display());
    palyra_host::error::Error::new(
        palyra_host::error::Kind::Precondition,
        "N0104",
        message,
        "pair again: palyra node pair --replace",
    )
}

#[cfg(test)]
mod tests;
