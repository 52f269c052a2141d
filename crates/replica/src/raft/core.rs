//! [`Core`] holds the components of a running replica: Raft, the state machine, the log and the peer links.
//! Its background tasks limit the log's size, expire broken snapshot transfers, and abort the process if Raft fails.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use palyra_platform as platform;
use palyra_platform::trace::{Kind, Span};
use palyra_proto::peer::v1 as wire;
use tokio::sync::{Semaphore, watch};

use crate::config::ReplicaConfig;
use crate::net::incoming::IncomingSnapshot;
use crate::net::links::{Links, MetricsReceiver};
use crate::net::peer::{Method, PeerError, PeerHandler, Refusal};
use crate::raft::failover::Failover;
use crate::raft::members::HAND_OVER;
use crate::raft::types::{Metrics, Raft};
use crate::request::forwarder::Forwarder;
use crate::request::read::ReadGate;
use crate::safety::rollback::{PeerProgress, StopReason};
use crate::store::log::LogStore;
use crate::store::machine::Machine;

/// How often the size of the log is checked.
const LOG_SIZE_CHECK: Duration = Duration::from_secs(2);
/// How often broken snapshot transfers are checked for expiry.
const TRANSFER_CHECK: Duration = Duration::from_secs(2);
/// Delay between Raft's failure and aborting the process. It lets a runtime that is shutting down finish first.
const ABORT_DELAY: Duration = Duration::from_millis(20);

/// Shared by all handles of a replica.
pub(crate) struct Core {
    pub(crate) config: ReplicaConfig,
    pub(crate) raft: Raft,
    pub(crate) machine: Machine,
    pub(crate) log: LogStore,
    pub(crate) links: Arc<Links>,
    pub(crate) forwarder: Forwarder,
    pub(crate) incoming: IncomingSnapshot,
    /// Limits the bytes of pending commands from local callers.
    pub(crate) in_flight: Semaphore,
    /// Limits the bytes of forwarded commands pending on this leader. Separate from `in_flight`, so that two replicas
    /// that each believe the other leads do not wait for each other's permits.
    pub(crate) forwarded: Semaphore,
    pub(crate) reads: ReadGate,
    pub(crate) failover: Failover,
    pub(crate) peer_progress: PeerProgress,
    pub(crate) stop_reason: watch::Sender<Option<StopReason>>,
    /// Signalled by [`guard`] when vote, role, leader or membership change.
    role_changes: watch::Sender<()>,
    handler: RwLock<Option<Arc<dyn PeerHandler>>>,
    stopping: AtomicBool,
}

impl Core {
    pub(crate) fn new(
        config: ReplicaConfig,
        raft: Raft,
        machine: Machine,
        log: LogStore,
        links: Arc<Links>,
        peer_progress: PeerProgress,
    ) -> Core {
        let room = config.in_flight_bytes.min(Semaphore::MAX_PERMITS);
        Core {
            in_flight: Semaphore::new(room),
            forwarded: Semaphore::new(room),
            incoming: IncomingSnapshot::new(machine.clone()),
            config,
            raft,
            machine,
            log,
            forwarder: Forwarder::new(Arc::clone(&links)),
            links,
            reads: ReadGate::default(),
            failover: Failover::default(),
            peer_progress,
            stop_reason: watch::channel(None).0,
            role_changes: watch::Sender::new(()),
            handler: RwLock::new(None),
            stopping: AtomicBool::new(false),
        }
    }

    /// The number of semaphore permits for a command of `bytes`, capped at the semaphore's capacity.
    pub(crate) fn room(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.config.in_flight_bytes)).unwrap_or(u32::MAX)
    }

    pub(crate) fn me(&self) -> u64 {
        self.config.replica_id
    }

    /// Returns a copy of Raft's metrics. Holding a reference would block Raft's core task.
    pub(crate) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns the known leader's id, and whether that is this replica.
    pub(crate) fn leader(&self) -> Option<(u64, bool)> {
        // A diverged replica has shut Raft down, so its metrics are stale.
        if self.machine.hashes().diverged_at().is_some() {
            return None;
        }
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        // The metrics may still name this replica just after it was deposed. Report no leader then.
        let leads = metrics.state == ServerState::Leader;
        (leads == (leader == self.me())).then_some((leader, leads))
    }

    pub(crate) fn leader_hint(&self) -> Option<u64> {
        self.leader().map(|(leader, _)| leader)
    }

    /// Waits until vote, role, leader or membership change, at most for `limit`.
    pub(crate) async fn changed(&self, limit: Duration) {
        let mut changes = self.role_changes.subscribe();
        // The caller checks again after either a change or a timeout.
        let _ = platform::timeout(limit, changes.changed()).await;
    }

    /// Like [`Core::changed`], but returns at once if the leader is no longer `tried`.
    pub(crate) async fn changed_from(&self, tried: Option<u64>, limit: Duration) {
        let mut changes = self.role_changes.subscribe();
        if self.leader_hint() == tried {
            let _ = platform::timeout(limit, changes.changed()).await;
        }
    }

    /// Waits until the entry at `index` is applied locally. Returns false if `limit` elapses first.
    pub(crate) async fn wait_applied(&self, index: u64, limit: Duration) -> bool {
        let mut applied: watch::Receiver<u64> = self.machine.watch();
        let reached = applied.wait_for(|at| *at >= index);
        matches!(platform::timeout(limit, reached).await, Ok(Ok(_)))
    }

    pub(crate) fn stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    /// Aborts the process because Raft's core task has failed and cannot recover. Does nothing during shutdown.
    ///
    /// The abort runs in a task after a short delay. A runtime that shuts down drops Raft's tasks while others still
    /// run; it then drops this task too, which avoids a false alarm.
    pub(crate) fn raft_died(&self, why: &dyn std::fmt::Display) {
        if self.stopping() {
            return;
        }
        let reason = format!("Raft has stopped: {why}");
        platform::spawn(async move {
            platform::sleep(ABORT_DELAY).await;
            platform::abort(&reason);
        })
        .detach();
    }

    pub(crate) fn set_handler(&self, handler: Arc<dyn PeerHandler>) {
        *self.handler.write().unwrap_or_else(PoisonError::into_inner) = Some(handler);
    }

    fn handler(&self) -> Option<Arc<dyn PeerHandler>> {
        self.handler
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn has_vote(&self, id: u64) -> bool {
        self.machine.members().voter_ids().any(|voter| voter == id)
    }

    /// Rejects a request if the [`PeerHandler`] reports that its sender was removed from the cluster.
    pub(crate) fn check_admitted(&self, from: u64) -> Result<(), PeerError> {
        match self.handler() {
            Some(handler) if !handler.admits(from) => Err(PeerError::removed(from)),
            _ => Ok(()),
        }
    }

    pub(crate) async fn handle_application(
        &self,
        from: u64,
        topic: String,
        body: Bytes,
    ) -> Result<Bytes, PeerError> {
        match self.handler() {
            Some(handler) => handler.handle(from, topic, body).await,
            None => Err(PeerError::refused(
                Refusal::Unsupported,
                format_args!("this replica has no handler for `{topic}` yet"),
            )),
        }
    }

    pub(crate) async fn call_application(
        &self,
        to: u64,
        topic: &str,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, PeerError> {
        let mut span = Span::child("peer.call", Kind::Client);
        span.number("palyra.peer_id", to);
        let request = wire::ApplicationRequest {
            traceparent: span.traceparent(),
            topic: topic.to_owned(),
            body,
        };
        match self
            .links
            .call(
                to,
                Method::Application,
                wire::request::Body::Application(request),
                limit,
            )
            .await?
        {
            wire::response::Body::Application(answer) => Ok(answer),
            _ => Err(PeerError::Lost(format!(
                "replica {to} sent a response of the wrong type"
            ))),
        }
    }

    pub(crate) async fn shutdown(&self) {
        if self.metrics().state == ServerState::Leader {
            // If the transfer fails, the other replicas elect a leader after their election timeout.
            let _ = self.transfer_leader(None, HAND_OVER).await;
        }
        self.stop();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        self.log.stop().await;
    }
}

/// Announces changes of role until Raft stops, then aborts the process unless the stop was requested.
pub(crate) async fn guard(core: std::sync::Weak<Core>, metrics: MetricsReceiver) {
    let channels = core
        .upgrade()
        .map(|core| (core.raft.server_metrics(), core.role_changes.clone()));
    let Some((mut server_metrics, role_changes)) = channels else {
        return;
    };
    let mut announced = None;
    loop {
        let mut role = server_metrics.borrow_and_update().clone();
        // This changes with each message from the leader, and must not wake everything that waits for a new leader.
        role.last_leader_contact = None;
        if announced.as_ref() != Some(&role) {
            announced = Some(role);
            role_changes.send_replace(());
        }
        // The channel closes with Raft's core task.
        if server_metrics.changed().await.is_err() {
            break;
        }
    }
    let why = end_of(metrics).await;
    // If the replica was dropped, Raft is expected to stop.
    if let Some(core) = core.upgrade() {
        core.raft_died(&why);
    }
}

/// Waits until Raft has stopped and returns the reason.
async fn end_of(mut metrics: MetricsReceiver) -> String {
    loop {
        let running = metrics.borrow_watched().running_state.clone();
        if let Err(fatal) = running {
            return fatal.to_string();
        }
        if metrics.changed().await.is_err() {
            // Raft publishes its reason for stopping, unless it panics.
            return "its core task exited without reporting an error".to_owned();
        }
    }
}

/// Keeps the log within its byte limit, because openraft only counts entries.
pub(crate) async fn limit_log_size(core: std::sync::Weak<Core>) {
    loop {
        platform::sleep(LOG_SIZE_CHECK).await;
        let Some(core) = core.upgrade() else { return };
        if core.stopping() {
            return;
        }
        let Some(upto) = core.log.excess(core.config.log_bytes) else {
            continue;
        };
        let covered = core.metrics().snapshot.is_some_and(|id| id.index >= upto);
        // The log is over its size limit, so take the next snapshot even if older ones are still being sent.
        core.machine.pins().allow_next_snapshot();
        let trigger = core.raft.trigger();
        let done = if covered {
            trigger.purge_log(upto).await
        } else {
            trigger.snapshot().await
        };
        if let Err(fatal) = done {
            core.raft_died(&fatal);
            return;
        }
    }
}

/// Frees what both sides keep of snapshot transfers that will not be resumed.
pub(crate) async fn expire_transfers(core: std::sync::Weak<Core>) {
    loop {
        platform::sleep(TRANSFER_CHECK).await;
        let Some(core) = core.upgrade() else { return };
        if core.stopping() {
            return;
        }
        core.incoming.expire();
        // Only a leader lists followers, and only current members. So a leader change or a removal frees the view too.
        let followers = core.metrics().replication.unwrap_or_default();
        core.machine
            .kept_view()
            .retain(|id, last| followers.get(&id).is_some_and(|matched| *matched < last));
    }
}

#[cfg(test)]
mod tests {
    use openraft::async_runtime::watch::WatchSender;
    use openraft::errors::Fatal;
    use openraft::type_config::TypeConfigExt;

    use super::*;
    use crate::raft::types::TypeConfig;

    #[tokio::test]
    async fn raft_exit_is_detected_even_without_reported_error() {
        let running = Metrics::new_initial(1);
        let (sender, receiver) = TypeConfig::watch_channel(running.clone());
        let end = platform::spawn(end_of(receiver));
        let stopped = Metrics {
            running_state: Err(Fatal::Stopped),
            ..running.clone()
        };
        sender.send(stopped).ok();
        assert_eq!(end.await, Ok(Fatal::<TypeConfig>::Stopped.to_string()));

        let (sender, receiver) = TypeConfig::watch_channel(running);
        let end = platform::spawn(end_of(receiver));
        drop(sender);
        assert!(end.await.is_ok_and(|why| why.contains("without reporting")));
    }
}
