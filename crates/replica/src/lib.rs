//! [`Replica`] runs one member of the Raft group. This is the only crate that depends on openraft.
//!
//! Commands are opaque bytes until the state machine applies them, and peers are numeric ids. Sessions, listeners and
//! certificates belong to higher layers. Guarantees:
//! - An acknowledged command is durable on a majority and is applied once.
//! - A read barrier covers every write acknowledged before it began. A [`View`] shows the state at one log position.
//! - A [`Feed`] never skips journal rows silently.
//! - A disk or Raft failure aborts the process. A replica whose data was rolled back stops participating.
//!
//! Directories: `raft` (drives openraft), `store` (log, state machine, snapshots), `cache`, `net` and [`transport`]
//! (peer protocol), `request` (writes, reads, feeds), `safety` (rollback, divergence, staleness, time).

pub mod archive;
mod cache;
mod config;
pub mod inspect;
mod net;
pub mod offline;
mod raft;
mod request;
mod safety;
mod store;
pub mod testing;
pub mod transport;

#[cfg(test)]
mod golden;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::errors::RaftError;
use palyra_platform as platform;
use palyra_platform::trace::{Kind, Span};
use palyra_state::teams::Teams;
use palyra_state::{Cursor, Envelope, Feature, Read};
use palyra_storage::Engine;
use tokio::sync::watch;

use net::{links, network};
use raft::{core, members, types};
use safety::rollback;
use store::{log, machine, meta};

pub use config::{Compaction, ReplicaConfig, Timing};
pub use net::peer::{Bodies, Lane, Method, PeerError, PeerHandler, PeerTransport, Refusal};
pub use net::service::PeerService;
pub use raft::members::MemberError;
pub use raft::status::{Members, Peer, Role, Status};
pub use request::feed::{Feed, FeedItem};
pub use request::propose::{Committed, ProposeError};
pub use request::read::ReadError;
pub use safety::rollback::{QUORUM_WAIT, StopReason};
pub use store::meta::{Identity, OpenError, diverged_at, identity};
pub use store::view::{Version, View};

/// A running replica. Cheap to clone; all clones are the same replica.
///
/// Its methods return boxed futures. An `async fn` would be compiled again in every crate that awaits it, together with
/// the openraft code that it uses.
#[derive(Clone)]
pub struct Replica {
    core: Arc<core::Core>,
    /// See [`Replica::within`].
    teams: Option<Arc<Teams>>,
}

impl Replica {
    /// Opens the replica's data in `engine`, or initialises an empty engine. The replica sends nothing and does not
    /// vote until [`Replica::start`], so that the listener can be started first.
    ///
    /// # Errors
    /// [`OpenError`]: the data belongs to another replica, is newer than this binary, is damaged, or is unreadable.
    pub fn open(
        config: ReplicaConfig,
        engine: Arc<dyn Engine>,
        transport: Arc<dyn PeerTransport>,
    ) -> BoxFuture<'static, Result<Replica, OpenError>> {
        async move {
            let raft_config = Arc::new(config.openraft()?);
            meta::claim(&*engine, config.identity())?;
            let log = log::LogStore::open(engine.clone())?;
            if palyra_fault::planted("leader-restored") {
                log.rewind_own_vote(config.replica_id);
            }
            let peer_progress = rollback::PeerProgress::open(engine.clone(), config.restored)?;
            let machine = machine::Machine::open(engine, log.clone())?;
            log.check_reaches(*machine.watch().borrow())?;
            let links = Arc::new(links::Links::new(
                config.identity(),
                transport,
                machine.watch(),
                Arc::clone(machine.clock()),
                config.compaction.chunk_bytes,
            ));
            let network = network::Network {
                links: links.clone(),
                log: log.clone(),
                machine: machine.clone(),
                response_timeout: config.timing.election_max,
            };
            let built = types::Raft::build(
                config.replica_id,
                raft_config,
                network,
                log.clone(),
                machine.clone(),
            )
            .await;
            let raft = built.map_err(|error| match error {
                RaftError::APIError(setting) => OpenError::Config(setting.to_string()),
                RaftError::Fatal(fatal) => OpenError::Damaged(fatal.to_string()),
            })?;
            links.connect(raft.metrics());
            Ok(Replica {
                teams: None,
                core: Arc::new(core::Core::new(config, raft, machine, log, links, peer_progress)),
            })
        }
        .boxed()
    }

    /// Starts following, voting and campaigning. The replica first asks its peers whether its data was rolled back; see
    /// [`Replica::stop_reason`].
    pub fn start(&self) {
        platform::spawn(rollback::monitor(Arc::downgrade(&self.core))).detach();
        let metrics = self.core.raft.metrics();
        platform::spawn(core::guard(Arc::downgrade(&self.core), metrics)).detach();
        platform::spawn(raft::failover::check_broken_streams(Arc::downgrade(&self.core))).detach();
        platform::spawn(core::limit_log_size(Arc::downgrade(&self.core))).detach();
        platform::spawn(core::expire_transfers(Arc::downgrade(&self.core))).detach();
    }

    /// This replica's id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.core.me()
    }

    /// Whether the cluster has `feature`, as far as this replica has applied the log.
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        self.look(|state| palyra_state::cluster::has(state, feature))
    }

    /// The server side of the peer protocol.
    #[must_use]
    pub fn peer_service(&self) -> PeerService {
        PeerService::new(self.core.clone())
    }

    /// Commits a command, forwarding it to the leader if necessary, and returns the result of applying it. Until
    /// `timing.deadline`, waits for a leader and retries lost responses with the same request id.
    ///
    /// # Errors
    /// [`ProposeError`]. Only after [`ProposeError::Unknown`] may the command have been applied.
    pub async fn propose(&self, envelope: Envelope) -> Result<Committed, ProposeError> {
        self.propose_within(envelope, self.core.config.timing.deadline)
            .await
    }

    /// Like [`Replica::propose`], with a custom timeout.
    ///
    /// # Errors
    /// As [`Replica::propose`].
    pub fn propose_within(
        &self,
        envelope: Envelope,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Committed, ProposeError>> {
        let mut span = Span::child("raft.propose", Kind::Internal);
        let (request_id, command) = (envelope.request_id, envelope.command.name());
        let proposing = async move { self.core.propose(&envelope, limit).await }.boxed();
        if !span.is_recorded() {
            return proposing;
        }
        Box::pin(async move {
            span.text("palyra.request_id", request_id);
            span.text("palyra.command", command);
            let outcome = span.scope(proposing).await;
            match &outcome {
                Ok(committed) => span.number("palyra.log_index", committed.index),
                Err(error) => span.fail(error),
            }
            outcome
        })
    }

    /// Waits until this replica has applied everything that was committed anywhere when this was called; a
    /// view taken afterwards is linearizable. Returns the index that was waited for.
    ///
    /// # Errors
    /// [`ReadError::Unavailable`] when no leader confirms within `timing.deadline`.
    pub async fn read_barrier(&self) -> Result<u64, ReadError> {
        self.read_barrier_within(self.core.config.timing.deadline).await
    }

    /// Like [`Replica::read_barrier`], with a custom timeout.
    ///
    /// # Errors
    /// As [`Replica::read_barrier`].
    pub fn read_barrier_within(&self, limit: Duration) -> BoxFuture<'_, Result<u64, ReadError>> {
        self.core.read_barrier(limit).boxed()
    }

    /// Waits until the entry at `index` is applied locally, to read your own writes. Returns false on timeout.
    pub async fn wait_applied(&self, index: u64, limit: Duration) -> bool {
        self.core.wait_applied(index, limit).await
    }

    /// Returns a consistent view of this replica's current state.
    #[must_use]
    pub fn view(&self) -> View {
        let view = self.core.machine.view();
        match &self.teams {
            Some(teams) => view.within(teams),
            None => view,
        }
    }

    /// Returns a handle whose [`Replica::view`] and [`Replica::look`] show only the records of these teams.
    #[must_use]
    pub fn within(&self, teams: Teams) -> Replica {
        Replica {
            core: Arc::clone(&self.core),
            teams: Some(Arc::new(teams)),
        }
    }

    /// The teams to which this handle is limited.
    #[must_use]
    pub fn teams(&self) -> Option<&Teams> {
        self.teams.as_deref()
    }

    /// Writes a copy of the database to the new directory `dir`. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`Engine::checkpoint`].
    pub fn checkpoint(&self, dir: &std::path::Path) -> palyra_storage::Result<()> {
        self.core.machine.engine().checkpoint(dir)
    }

    /// Runs the closure `look` on the current [`Replica::view`], and drops that before it returns.
    pub fn look<T>(&self, look: impl FnOnce(&dyn Read) -> T) -> T {
        look(&self.view())
    }

    /// A counter that increases when the record of this device or certificate changes. An access check made after
    /// reading the counter stays valid until the counter changes.
    #[must_use]
    pub fn trust_changes(&self, device_id: palyra_state::Id, certificate: palyra_state::Fingerprint) -> u64 {
        self.core.machine.trust_changes().of(device_id, certificate)
    }

    /// Returns a superset of the devices whose device, ban or node record differs between two versions of the state.
    /// Returns `None` if too many changed or a snapshot was installed.
    #[must_use]
    pub fn changed_devices(&self, from: Version, to: Version) -> Option<BTreeSet<palyra_state::Id>> {
        if from.generation != to.generation {
            return None;
        }
        self.core.machine.changes().after(from.index.min(to.index))
    }

    /// Subscribes to the journal, starting after the cursor `after`. Pass `Cursor::default()` to read all rows.
    #[must_use]
    pub fn feed(&self, after: Cursor) -> Feed {
        Feed::new(&self.core.machine, after)
    }

    /// Watches the index of the last applied entry. An entry's writes are visible in views before the index changes.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.core.machine.watch()
    }

    /// Returns this replica's current status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.core.status()
    }

    /// The id of the known leader, which may be this replica.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.core.leader_hint()
    }

    /// Whether replica `id` is a voter in the applied membership. A removed replica can still be a voter briefly.
    #[must_use]
    pub fn has_vote(&self, id: u64) -> bool {
        self.core.has_vote(id)
    }

    /// Returns the log time in Unix milliseconds: the time that a leader stamps on entries and that deadlines use. It
    /// always advances, and is never earlier than the last applied timestamp.
    #[must_use]
    pub fn log_ms(&self) -> u64 {
        self.core.machine.log_ms()
    }

    /// Whether a leader keeps reaching this replica, although the replica's state is older than `limit`.
    #[must_use]
    pub fn is_catching_up(&self, limit: Duration) -> bool {
        let silence = self.core.links.freshness.leader_silence(platform::boot_ms());
        silence.is_some_and(|silence| silence < limit / 2) && self.quorum_age().is_none_or(|age| age >= limit)
    }

    /// Returns the milliseconds since this replica started, or last saw log time jump forward.
    #[must_use]
    pub fn steady_for_ms(&self) -> u64 {
        let clock = self.core.machine.clock();
        clock.steady_for(platform::wall_ms(), platform::boot_ms())
    }

    /// Whether this replica believes that it is the leader. The belief may be out of date.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.core.leader().is_some_and(|(_, leads)| leads)
    }

    /// Waits up to `limit` for a change of vote, role, leader or membership. For progress see [`Replica::applied`].
    pub async fn changed(&self, limit: Duration) {
        self.core.changed(limit).await;
    }

    /// An upper bound on the time since a quorum last confirmed the applied state, including any suspend. Returns
    /// `None` before the first confirmation, which callers must treat as infinitely stale.
    #[must_use]
    pub fn quorum_age(&self) -> Option<Duration> {
        self.core.quorum_age()
    }

    /// Makes this replica the first voter of a new cluster. Idempotent.
    ///
    /// # Errors
    /// [`MemberError::Impossible`].
    pub fn initialize(&self) -> BoxFuture<'_, Result<(), MemberError>> {
        self.core.initialize().boxed()
    }

    /// As leader: adds a replica that gets the log and has no vote; does not wait until it has caught up.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn add_learner(&self, id: u64) -> BoxFuture<'_, Result<(), MemberError>> {
        self.core.add_learner(id).boxed()
    }

    /// As leader: gives a learner a vote. See [`Status::peers`] for whether it has caught up.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn promote(&self, id: u64) -> BoxFuture<'_, Result<(), MemberError>> {
        self.core.promote(id).boxed()
    }

    /// As leader: demotes another voter to a learner.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn demote(&self, id: u64) -> BoxFuture<'_, Result<(), MemberError>> {
        self.core.demote(id).boxed()
    }

    /// As leader: moves the vote of `voter` to `learner` in one change, so that the voters never become fewer.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn move_vote(&self, voter: u64, learner: u64) -> BoxFuture<'_, Result<(), MemberError>> {
        self.core.move_vote(voter, learner).boxed()
    }

    /// As leader: removes another voter or learner from the group.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn remove(&self, id: u64) -> BoxFuture<'_, Result<(), MemberError>> {
        self.core.remove(id).boxed()
    }

    /// As leader: completes a joint configuration that an earlier leader left. Returns true if there was one.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn flatten_membership(&self) -> BoxFuture<'_, Result<bool, MemberError>> {
        self.core.flatten().boxed()
    }

    /// As leader: transfers leadership to `to`, or to the most up-to-date voter, and waits for the transfer. If that
    /// voter does not take over, another one may.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn transfer_leader(&self, to: Option<u64>) -> BoxFuture<'_, Result<(), MemberError>> {
        self.core.transfer_leader(to, members::TRANSFER).boxed()
    }

    /// Asks for a snapshot and a purge of the log now. Does not wait for them.
    pub fn trigger_snapshot(&self) -> BoxFuture<'_, ()> {
        async move {
            if let Err(fatal) = self.core.raft.trigger().snapshot().await {
                self.core.raft_died(&fatal);
            }
        }
        .boxed()
    }

    /// Records the cluster's feature level in the data directory. An older release then refuses to open the directory,
    /// instead of applying entries by outdated rules.
    pub async fn require_level(&self, level: u32) {
        if level > palyra_state::limits::FIRST_FEATURE_LEVEL {
            let batch = meta::identity_batch(self.core.config.identity(), level);
            // A failed write aborts the process, and the level is recorded after the restart.
            let _ = self.core.log.write_durably(batch).await;
        }
    }

    /// Sends an application request to the [`PeerHandler`] of replica `to`.
    ///
    /// # Errors
    /// [`PeerError`].
    pub fn call_peer<'a>(
        &'a self,
        to: u64,
        topic: &'a str,
        body: Bytes,
        limit: Duration,
    ) -> BoxFuture<'a, Result<Bytes, PeerError>> {
        self.core.call_application(to, topic, body, limit).boxed()
    }

    /// Sets the handler for other replicas' [`Replica::call_peer`] requests. Call it before [`Replica::start`].
    pub fn set_peer_handler(&self, handler: Arc<dyn PeerHandler>) {
        self.core.set_handler(handler);
    }

    /// Shuts down gracefully: transfers leadership (within 2 s), stops Raft and flushes the log.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        async move {
            self.core.shutdown().await;
        }
        .boxed()
    }
}

/// Locks a mutex even if it is poisoned.
trait MutexExt<T> {
    fn locked(&self) -> MutexGuard<'_, T>;
}

impl<T> MutexExt<T> for Mutex<T> {
    fn locked(&self) -> MutexGuard<'_, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
