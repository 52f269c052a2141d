//! [`Control`] owns a replica's components, and offers the two ways to reach the state: proposals and reads.
//!
//! Every proposal carries a request id. An unknown outcome is reported as unknown, never as a failure. A caller's reads
//! after its own write include that write. New domains use the narrower `handle::Handle`.

pub(crate) mod background;
mod envelope;
pub(crate) mod handle;
mod health;
mod level;
mod reads;
mod screen;
pub(crate) mod settings;

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use palyra_pki::{Authority, Kek, TrustBundle, TrustDomain};
use palyra_platform as platform;
use palyra_proto::common::v1::WriteInfo;
use palyra_replica::{ProposeError, Replica, View};
use palyra_state::teams::Teams;
use palyra_state::{Actor, Command, Envelope, Id, Read, Reply, ca};
use tokio::sync::{Semaphore, watch};

use crate::base::error::{Error, Refusal};
use crate::base::limits::{COMMITS, Limits, Timings};
use crate::components::admission::Admission;
use crate::components::arrivals::Arrivals;
use crate::components::backups::BackupWriter;
use crate::components::connections::Connections;
use crate::components::defects::Defect;
use crate::components::denials::Denials;
use crate::components::disk::DiskReport;
use crate::components::endpoints::EndpointCache;
use crate::components::ends::Ends;
use crate::components::enforced_times::EnforcedTimes;
use crate::components::evaluator::Policies;
use crate::components::exchange::Exchanges;
use crate::components::keks::HeldKeks;
use crate::components::key_store::{Authorities, KeyStore};
use crate::components::leaving::Leaving;
use crate::components::lists::{Found, Lists, Query};
use crate::components::liveness::Liveness;
use crate::components::outputs::Outputs;
use crate::components::polled::Polled;
use crate::components::pools::Pools;
use crate::components::process;
use crate::components::readers::Readers;
use crate::components::registry::Registry;
use crate::components::rollouts::Rollouts;
use crate::components::token_uses::TokenUses;
use crate::components::waiters::Waiters;
use crate::components::work::Work;
use crate::components::workers::Workers;

/// The configuration of a [`Control`].
#[derive(Debug, Clone)]
pub struct ControlConfig {
    /// This replica's id.
    pub replica_id: u64,
    /// The cluster's id.
    pub cluster_id: Id,
    /// The cluster's SPIFFE trust domain.
    pub trust_domain: TrustDomain,
    /// Version of this binary, for `cluster status`.
    pub version: String,
    /// The feature level at which this replica's configuration holds the cluster, for `cluster status`.
    pub pinned_level: Option<u32>,
    /// Timeouts and intervals.
    pub timings: Timings,
    /// Limits on in-memory resources.
    pub limits: Limits,
}

/// The keys of this replica.
#[derive(Debug)]
pub struct Keys {
    /// This replica's intermediate CA.
    pub authority: Authority,
    /// The cluster's key encryption key.
    pub kek: Kek,
}

/// A weak reference to a [`Control`], for holders that must not keep it alive.
#[derive(Clone)]
pub(crate) struct WeakControl(Weak<Inner>);

impl WeakControl {
    pub(crate) fn upgrade(&self) -> Option<Control> {
        self.0.upgrade().map(|inner| Control {
            inner,
            planned: None,
            lens: None,
        })
    }
}

/// The control plane of one replica. Cheap to clone.
#[derive(Clone)]
pub struct Control {
    inner: Arc<Inner>,
    /// Set during a dry run: see [`Control::without_proposals`].
    planned: Option<settings::Planned>,
    /// Set for a caller who is limited to teams: see [`Control::within`].
    lens: Option<Replica>,
}

struct Inner {
    config: ControlConfig,
    replica: Replica,
    first_authority: Authority,
    keks: HeldKeks,
    backup_writer: OnceLock<Box<dyn BackupWriter>>,
    registry: Registry,
    connections: Arc<Connections>,
    waiters: Waiters,
    lists: Lists,
    denials: Denials,
    readers: Arc<Readers>,
    enforced_times: EnforcedTimes,
    locals: handle::Locals,
    token_uses: TokenUses,
    outputs: Outputs,
    work: Work,
    workers: Workers,
    rollouts: Rollouts,
    policies: Policies,
    exchanges: Exchanges,
    polled: Polled,
    pools: Pools,
    process: process::ProcessRef,
    authorities: Authorities,
    minting: Semaphore,
    admission: Admission,
    arrivals: Arrivals,
    ends: Ends,
    liveness: Liveness,
    committing: Arc<Semaphore>,
    enforced: watch::Sender<u64>,
    leaving: Leaving,
    endpoint_cache: EndpointCache,
    draining: AtomicBool,
    /// Whether the session watchdog has just found that this replica is not passive.
    is_known_active: AtomicBool,
    disk: watch::Sender<DiskReport>,
    defects: watch::Sender<Vec<Defect>>,
    /// The cluster's feature level when it was last checked. The real level may be higher, but never lower.
    level: AtomicU32,
    stopping: watch::Sender<bool>,
}

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Control(replica {})", self.inner.config.replica_id)
    }
}

/// A committed and accepted proposal.
#[derive(Debug)]
pub(crate) struct Written {
    pub(crate) index: u64,
    pub(crate) reply: Reply,
    pub(crate) info: WriteInfo,
    pub(crate) receipt: Receipt,
}

/// Proof that a request was committed at a log index. Any later failure must be reported as an unknown outcome.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Receipt {
    index: u64,
    request_id: Id,
}

impl Receipt {
    /// Returns the error for a failure after the commit.
    fn unknown(self) -> Error {
        Error::Unknown {
            request_id: self.request_id.to_string(),
        }
    }
}

/// Defines a getter for each listed field of [`Inner`].
macro_rules! getters {
    ($($(#[$doc:meta])* $field:ident: $type:ty;)*) => {$(
        $(#[$doc])*
        pub(crate) fn $field(&self) -> &$type {
            &self.inner.$field
        }
    )*};
}

impl Control {
    getters! {
        /// The intermediate CA that this replica started with.
        first_authority: Authority;
        keks: HeldKeks;
        backup_writer: OnceLock<Box<dyn BackupWriter>>;
        registry: Registry;
        connections: Arc<Connections>;
        denials: Denials;
        lists: Lists;
        waiters: Waiters;
        token_uses: TokenUses;
        enforced_times: EnforcedTimes;
        readers: Arc<Readers>;
        outputs: Outputs;
        policies: Policies;
        work: Work;
        workers: Workers;
        rollouts: Rollouts;
        exchanges: Exchanges;
        polled: Polled;
        process: process::ProcessRef;
        admission: Admission;
        arrivals: Arrivals;
        ends: Ends;
        liveness: Liveness;
        /// Each background commit of a session holds one permit, so that shutdown can wait for them.
        committing: Arc<Semaphore>;
        authorities: Authorities;
        minting: Semaphore;
        /// The log index up to which this replica has enforced the journal on its connections and sessions.
        enforced: watch::Sender<u64>;
        endpoint_cache: EndpointCache;
        leaving: Leaving;
        is_known_active: AtomicBool;
    }

    pub(crate) fn replica(&self) -> &Replica {
        self.lens.as_ref().unwrap_or(&self.inner.replica)
    }

    /// Returns a handle that reads only the records of these teams, or of all teams. So do its clones.
    #[must_use]
    pub fn within(&self, teams: Option<Teams>) -> Control {
        Control {
            lens: teams.map(|teams| self.inner.replica.within(teams)),
            ..self.clone()
        }
    }

    /// The teams whose records this handle reads; `None` if it reads all.
    pub(crate) fn teams(&self) -> Option<&Teams> {
        self.replica().teams()
    }

    /// Creates the components, without starting any background loop.
    pub(crate) fn new(
        config: ControlConfig,
        replica: Replica,
        keys: Keys,
        key_store: Arc<dyn KeyStore>,
    ) -> Control {
        let (limits, timings) = (config.limits, config.timings);
        Control {
            planned: None,
            lens: None,
            inner: Arc::new(Inner {
                config,
                replica,
                first_authority: keys.authority,
                keks: HeldKeks::new(keys.kek, key_store.keks()),
                backup_writer: OnceLock::new(),
                registry: Registry::new(&limits, timings.heartbeat_timeout.min(timings.stall_timeout)),
                connections: Connections::new(limits.connections),
                waiters: Waiters::new(limits.waiters),
                lists: Lists::default(),
                denials: Denials::default(),
                enforced_times: EnforcedTimes::new(),
                locals: handle::Locals::default(),
                token_uses: TokenUses::default(),
                readers: Readers::new(limits.readers, limits.readers_per_identity),
                outputs: Outputs::default(),
                work: Work::default(),
                workers: Workers::new(),
                rollouts: Rollouts::default(),
                policies: Policies::new(),
                exchanges: Exchanges::new(limits.exchanges, limits.exchanges_per_source),
                polled: Polled::default(),
                pools: Pools::new(&limits),
                process: process::ProcessRef::new(),
                authorities: Authorities::new(key_store),
                minting: Semaphore::new(limits.minting),
                admission: Admission::new(&limits, timings.attach_wait),
                arrivals: Arrivals::new(&limits),
                ends: Ends::default(),
                liveness: Liveness::default(),
                committing: Arc::new(Semaphore::new(COMMITS as usize)),
                enforced: watch::Sender::new(0),
                leaving: Leaving::default(),
                endpoint_cache: EndpointCache::default(),
                draining: AtomicBool::new(false),
                is_known_active: AtomicBool::new(false),
                disk: watch::Sender::default(),
                defects: watch::Sender::default(),
                level: AtomicU32::new(0),
                stopping: watch::Sender::new(false),
            }),
        }
    }

    /// Stops accepting new sessions.
    pub(crate) fn begin_drain(&self) {
        self.inner.draining.store(true, Ordering::SeqCst);
    }

    /// Stops the background work.
    pub(crate) fn stop(&self) {
        self.inner.stopping.send_replace(true);
    }

    pub(crate) fn downgrade(&self) -> WeakControl {
        WeakControl(Arc::downgrade(&self.inner))
    }

    /// Returns this replica's id.
    #[must_use]
    pub fn replica_id(&self) -> u64 {
        self.inner.config.replica_id
    }

    /// Returns the id with which the cluster was bootstrapped.
    #[must_use]
    pub fn cluster_id(&self) -> Id {
        self.inner.config.cluster_id
    }

    /// The cluster's trust domain.
    #[must_use]
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.inner.config.trust_domain
    }

    /// Returns the configured timeouts and intervals.
    #[must_use]
    pub fn timings(&self) -> &Timings {
        &self.inner.config.timings
    }

    /// Returns the number of node sessions on this replica.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.registry().count()
    }

    /// Returns the number of event feed subscriptions on this replica.
    #[must_use]
    pub fn reader_count(&self) -> usize {
        self.readers().count()
    }

    /// Returns the number of nodes whose attach is queued or in progress.
    #[must_use]
    pub fn attaches_waiting(&self) -> usize {
        self.admission().waiting()
    }

    pub(crate) fn version(&self) -> &str {
        &self.inner.config.version
    }

    pub(crate) fn pinned_level(&self) -> Option<u32> {
        self.inner.config.pinned_level
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.inner.config.limits
    }

    /// Returns the page of `view` that a list query asks for.
    pub(crate) async fn search(&self, view: &View, query: Query) -> Found {
        self.lists().search(self.replica(), view, query).await
    }

    /// Returns the log index up to which this replica has enforced the journal on its connections and sessions.
    #[must_use]
    pub fn enforced_index(&self) -> u64 {
        *self.enforced().borrow()
    }

    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.inner.stopping.subscribe()
    }

    /// Whether this replica takes no new sessions, because it is about to stop.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.inner.draining.load(Ordering::SeqCst)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.inner.stopping.borrow()
    }

    /// Returns the current log time, for expiry checks. It is at least the time of the last applied entry, which may
    /// come from a leader with a fast clock.
    pub(crate) fn now_ms(&self, view: &dyn Read) -> u64 {
        self.replica().log_ms().max(palyra_state::clock(view))
    }

    /// Returns a new ULID, stamped with log time. Deduplication records expire in id order, so ids from a slow wall
    /// clock would expire too early.
    pub(crate) fn fresh_id(&self) -> Id {
        Id::from_bytes(platform::ulid_bytes_at(self.replica().log_ms()))
    }

    /// Returns the actor for commands that this replica proposes on its own behalf.
    pub(crate) fn as_replica(&self) -> Actor {
        Actor::Replica {
            id: self.replica_id(),
        }
    }

    pub(crate) fn unexpected_reply(&self, to: &'static str) -> Error {
        Error::Internal(format!("{to} was answered with another command's reply"))
    }

    /// Parses a caller's request id, or returns a fresh one if the text is empty.
    pub(crate) fn request_id(&self, text: &str) -> Result<Id, Error> {
        if text.is_empty() {
            // The caller's other ids are dated by wall time. Their eviction would make one from log time too old.
            let wall_ms = self.proposer_clocks().wall_ms;
            Ok(wall_ms.map_or_else(
                || self.fresh_id(),
                |time| Id::from_bytes(platform::ulid_bytes_at(time)),
            ))
        } else {
            crate::base::selector::parse_id("request_id", text)
        }
    }

    /// Proposes a command and waits for its outcome.
    ///
    /// Only the conversion is generic. As an `async fn`, all of this would be compiled again for each kind of command.
    pub(crate) fn propose(
        &self,
        request_id: Id,
        actor: Actor,
        command: impl Into<Command>,
    ) -> BoxFuture<'_, Result<Written, Error>> {
        self.propose_boxed(self.envelope(request_id, actor, command.into()))
    }

    fn propose_boxed(&self, envelope: Envelope) -> BoxFuture<'_, Result<Written, Error>> {
        Box::pin(self.propose_envelope(envelope))
    }

    async fn propose_envelope(&self, envelope: Envelope) -> Result<Written, Error> {
        let request_id = envelope.request_id;
        if self.check_level(&envelope.command).is_err() {
            Box::pin(self.await_level(&envelope.command)).await?;
        }
        if self.disk().refuses(&envelope.command) {
            return Err(Refusal::DiskFull.into());
        }
        if let Some(planned) = &self.planned {
            return Err(Box::pin(self.plan_instead(&envelope, planned)).await);
        }
        if self.needs_screening(&envelope)
            && let Some(repeated) = Box::pin(self.screen(&envelope)).await?
        {
            return Ok(repeated);
        }
        let (actor, name) = (envelope.actor.clone(), envelope.command.name());
        let committed = self
            .replica()
            .propose(envelope)
            .await
            .map_err(|error| match error {
                ProposeError::Unavailable { leader_hint } => Error::Unavailable { leader_hint },
                ProposeError::Unknown => Error::Unknown {
                    request_id: request_id.to_string(),
                },
                ProposeError::TooLarge { .. } => {
                    Error::invalid("request", "it is too large for one log entry", "send less")
                }
            })?;
        let reply = committed.reply.map_err(|reject| self.refused(&actor, reject))?;
        let info = WriteInfo {
            index: committed.index,
            served_by: self.replica_id(),
            duplicate: committed.duplicate,
            unchanged: settings::is_setting(name)
                && !committed.duplicate
                && Box::pin(self.wrote_no_row(committed.index)).await,
            ..WriteInfo::default()
        };
        Ok(Written {
            index: committed.index,
            reply,
            info,
            receipt: Receipt {
                index: committed.index,
                request_id,
            },
        })
    }

    /// Proposes a command and waits until this replica has applied it, so that a local read sees its effect.
    pub(crate) async fn write(
        &self,
        request_id: Id,
        actor: Actor,
        command: impl Into<Command>,
    ) -> Result<Written, Error> {
        let written = self.propose(request_id, actor, command).await?;
        self.applied(written.receipt).await?;
        Ok(written)
    }

    /// Waits until this replica has applied a committed write, so that a local read sees it.
    pub(crate) async fn applied(&self, receipt: Receipt) -> Result<(), Error> {
        let arrived = self.arrived(receipt.index).await;
        arrived.map_err(|_| receipt.unknown())
    }

    /// Checks for recent quorum contact after a write. Because the write is committed, a failure is `Error::Unknown`.
    pub(crate) fn fresh_after(&self, receipt: Receipt) -> Result<(), Error> {
        self.check_fresh().map_err(|_| receipt.unknown())
    }

    /// Returns the root CAs that nodes and operators should trust. Fails with [`Error::Unavailable`] before bootstrap.
    pub fn trust_bundle(&self) -> Result<TrustBundle, Error> {
        let roots = ca::trusted_roots(&self.replica().view());
        if roots.is_empty() {
            return Err(Error::Unavailable { leader_hint: None });
        }
        let roots = roots.into_iter().map(|root| root.der.to_vec()).collect();
        TrustBundle::new(&self.cluster_id().to_string(), self.trust_domain().clone(), roots)
            .map_err(|error| Error::Internal(format!("the root in the state is unusable: {error}")))
    }
}

/// Returns the requested wait time, capped at `most`. If `asked_ms` is 0, uses `default`.
pub(crate) fn bounded_wait(asked_ms: u64, default: Duration, most: Duration) -> Duration {
    let asked = if asked_ms == 0 {
        default
    } else {
        Duration::from_millis(asked_ms)
    };
    asked.min(most)
}
