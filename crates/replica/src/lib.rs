//! One replica of the state: Raft, its log, its snapshots and its peers behind one type, [`Replica`].
//!
//! The only crate that knows openraft. What never lives here: sessions, domains, listeners, certificates;
//! commands are opaque bytes until the state machine applies them, peers are numbers. Promises: a command
//! that was answered is durable on a majority and is applied once; a read barrier covers everything answered
//! before it began; a view is one position of the state; the feed passes nothing over in silence; a replica
//! that cannot trust its disk, or whose Raft has ended, ends the process; one whose data went back in time takes no
//! part.

mod changes;
mod codec;
mod config;
mod core;
mod courier;
mod divergence;
mod feed;
mod forwarded;
mod freshness;
mod hot;
pub mod inspect;
mod links;
mod loans;
mod log;
mod log_clock;
mod machine;
mod members;
mod meta;
mod network;
pub mod offline;
mod orphan;
mod peer;
mod propose;
mod read;
mod recall;
mod recent;
mod service;
mod size;
mod snapshot;
mod status;
pub mod testing;
pub mod transport;
mod types;
mod valve;
mod view;
mod views;

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod golden;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use palyra_platform as platform;
use palyra_platform::trace::{Kind, Span};
use palyra_state::{Cursor, Envelope, Read};
use palyra_storage::Engine;
use tokio::sync::watch;

pub use config::{Compaction, ReplicaConfig, Timing};
pub use feed::{Feed, FeedItem};
pub use members::MemberError;
pub use meta::{Identity, OpenError, diverged_at, identity};
pub use peer::{Bodies, Lane, Method, PeerError, PeerHandler, PeerTransport, Refusal};
pub use propose::{Committed, ProposeError};
pub use read::ReadError;
pub use recall::Unfit;
pub use service::PeerService;
pub use status::{Members, Peer, Role, Status};
pub use view::{Version, View};

/// A running replica. Cheap to clone; all clones are the same replica.
///
/// Futures of its calls are boxed: the body of an `async fn` is compiled in each crate that awaits it, and with it all
/// that it takes of openraft.
#[derive(Clone)]
pub struct Replica {
    core: Arc<core::Core>,
}

impl Replica {
    /// Opens the data that `engine` holds, or makes an empty one this replica's, and prepares to take part.
    /// Nothing is sent or voted before [`Replica::start`], so that the listener can be up first.
    ///
    /// # Errors
    /// [`OpenError`]: the data is somebody else's, newer than this binary, damaged, or cannot be read.
    pub fn open(
        config: ReplicaConfig,
        engine: Arc<dyn Engine>,
        transport: Arc<dyn PeerTransport>,
    ) -> BoxFuture<'static, Result<Replica, OpenError>> {
        async move {
            let raft_config = Arc::new(config.openraft()?);
            meta::claim(&*engine, config.identity())?;
            let log = log::LogStore::open(engine.clone())?;
            let recall = recall::Recall::open(engine.clone(), config.restored)?;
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
            };
            let built = types::Raft::build(
                config.replica_id,
                raft_config,
                network,
                log.clone(),
                machine.clone(),
            )
            .await;
            let raft = built.map_err(|fatal| OpenError::Damaged(fatal.to_string()))?;
            links.connect(raft.metrics());
            Ok(Replica {
                core: Arc::new(core::Core::new(config, raft, machine, log, links, recall)),
            })
        }
        .boxed()
    }

    /// Begins to take part: follows, votes, stands for election. The others are asked first whether this replica has
    /// everything that it ever had; see [`Replica::unfit`].
    pub fn start(&self) {
        platform::spawn(recall::attend(Arc::downgrade(&self.core))).detach();
        let metrics = self.core.raft.metrics();
        platform::spawn(core::guard(Arc::downgrade(&self.core), metrics)).detach();
        platform::spawn(core::keep_house(Arc::downgrade(&self.core))).detach();
    }

    /// This replica's id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.core.me()
    }

    /// The server side of the peer protocol.
    #[must_use]
    pub fn peer_service(&self) -> PeerService {
        PeerService::new(self.core.clone())
    }

    /// Puts a command into the log, at the leader if that is another replica, and returns what applying it
    /// answered. Waits for a leader, and asks again with the same request id when an answer is lost, for
    /// `timing.deadline`.
    ///
    /// # Errors
    /// [`ProposeError`]; only [`ProposeError::Unknown`] leaves open whether the command was applied.
    pub async fn propose(&self, envelope: Envelope) -> Result<Committed, ProposeError> {
        self.propose_within(envelope, self.core.config.timing.deadline)
            .await
    }

    /// [`Replica::propose`] with a deadline of the caller's.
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

    /// [`Replica::read_barrier`] with a deadline of the caller's.
    ///
    /// # Errors
    /// As [`Replica::read_barrier`].
    pub fn read_barrier_within(&self, limit: Duration) -> BoxFuture<'_, Result<u64, ReadError>> {
        self.core.read_barrier(limit).boxed()
    }

    /// Waits until the entry at `index` is applied here: read your own writes. False when `limit` passes
    /// first.
    pub async fn wait_applied(&self, index: u64, limit: Duration) -> bool {
        self.core.wait_applied(index, limit).await
    }

    /// The state as this replica has it now, pinned.
    #[must_use]
    pub fn view(&self) -> View {
        self.core.machine.view()
    }

    /// Writes a copy of the database to the new folder `dir`. It waits for the disk.
    ///
    /// # Errors
    /// As [`Engine::checkpoint`].
    pub fn checkpoint(&self, dir: &std::path::Path) -> palyra_storage::Result<()> {
        self.core.machine.engine().checkpoint(dir)
    }

    /// Looks into the state as it is, without pinning it. Each key is read as it is at that moment, and `look` may be
    /// called again: for a decision that rests on a record or two, not for what must belong together.
    pub fn look<T>(&self, look: impl Fn(&dyn Read) -> T) -> T {
        self.core.machine.look(look)
    }

    /// Counts the changes of who is let in: devices and certificates. A decision that was made after the count was read
    /// stands while the count stays.
    #[must_use]
    pub fn trust_changes(&self) -> u64 {
        self.core.machine.trust_changes()
    }

    /// At least the devices whose device, ban or node record differs between two versions of the state. `None` when
    /// that is not known: too many changed, or a snapshot was installed.
    #[must_use]
    pub fn changed_devices(&self, from: Version, to: Version) -> Option<BTreeSet<palyra_state::Id>> {
        if from.generation != to.generation {
            return None;
        }
        self.core.machine.changes().after(from.index.min(to.index))
    }

    /// Follows the journal from the row after `after`; `Cursor::default()` for all of it.
    #[must_use]
    pub fn feed(&self, after: Cursor) -> Feed {
        Feed::new(&self.core.machine, after)
    }

    /// The index of the last applied entry. When it changes, what the entry did is visible in views.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.core.machine.watch()
    }

    /// This replica at this moment.
    #[must_use]
    pub fn status(&self) -> Status {
        self.core.status()
    }

    /// The leader that this replica knows; itself when it leads.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.core.leader_hint()
    }

    /// Whether a replica is a voter in the membership that is applied here. Its record may have ended already.
    #[must_use]
    pub fn has_vote(&self, id: u64) -> bool {
        self.core.has_vote(id)
    }

    /// The time by which deadlines are judged, milliseconds since the Unix epoch: what this replica would stamp on an
    /// entry if it led. Never before the state's clock, and never standing still.
    #[must_use]
    pub fn log_ms(&self) -> u64 {
        self.core.machine.log_ms()
    }

    /// Whether this replica believes that it leads. Only a committed entry proves it.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.core.leader().is_some_and(|(_, leads)| leads)
    }

    /// Waits until vote, role, leader or membership change, at most for `limit`. Progress: see
    /// [`Replica::applied`].
    pub async fn changed(&self, limit: Duration) {
        self.core.changed(limit).await;
    }

    /// How long ago a quorum stood behind what is applied here, on the boot clock; never younger than the
    /// truth. `None` before the first contact: treat it as endless.
    #[must_use]
    pub fn quorum_age(&self) -> Option<Duration> {
        self.core.quorum_age()
    }

    /// Makes this replica the first of a new cluster. Harmless when it was done before.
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

    /// As leader: takes another replica's vote; it stays as a learner.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn demote(&self, id: u64) -> BoxFuture<'_, Result<(), MemberError>> {
        self.core.demote(id).boxed()
    }

    /// As leader: takes another replica out, voter or learner.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn remove(&self, id: u64) -> BoxFuture<'_, Result<(), MemberError>> {
        self.core.remove(id).boxed()
    }

    /// As leader: ends a membership change that an earlier leader left half done. True when there was one.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn flatten_membership(&self) -> BoxFuture<'_, Result<bool, MemberError>> {
        self.core.flatten().boxed()
    }

    /// As leader: hands leadership to `to`, or to the voter with most of the log, and waits until it is gone.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn transfer_leader(&self, to: Option<u64>) -> BoxFuture<'_, Result<(), MemberError>> {
        self.core.transfer_leader(to, members::HAND_OVER).boxed()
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

    /// Marks the data folder with the cluster's feature level, so that a release that lacks the level refuses the
    /// folder before it applies an entry by its older rules.
    pub async fn require_level(&self, level: u32) {
        if level > palyra_state::limits::FIRST_FEATURE_LEVEL {
            let batch = meta::identity_batch(self.core.config.identity(), level);
            // A write that fails ends the process, and the next one marks the folder.
            let _ = self.core.log.write_durably(batch).await;
        }
    }

    /// Calls the layer above on another replica: see [`PeerHandler`].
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

    /// Who answers [`Replica::call_peer`] of other replicas here. Set it before [`Replica::start`].
    pub fn set_peer_handler(&self, handler: Arc<dyn PeerHandler>) {
        self.core.set_handler(handler);
    }

    /// Stops in good order: hands leadership over (within 2 s), ends Raft, and makes everything durable.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        async move {
            self.core.shutdown().await;
        }
        .boxed()
    }
}
