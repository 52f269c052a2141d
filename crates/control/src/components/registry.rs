//! [`Registry`]: the node sessions on this replica, each an [`Entry`] with its outbox and last heartbeat.
//!
//! An entry is created before the session is checked and proposed. So a concurrent revocation or newer session either
//! finds the entry, or is detected by that check. An entry is removed when it is both settled (the session's end is
//! committed) and released (its owner has dropped it).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use palyra_pki::PeerIdentity;
use palyra_platform::{self as platform, Instant};
use palyra_proto::node::v1::LinkInfo;
use palyra_state::Id;
use tokio::sync::watch;

use crate::base::error::Error;
use crate::base::limits::Limits;
use crate::base::sync::Mutex;
use crate::components::link::{Link, Totals};
use crate::components::outbox::{Outbox, Waiting};
use crate::components::worker_session::WorkerSession;

/// The transport of a node's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Transport {
    /// One bidirectional stream, gRPC.
    Stream,
    /// One bidirectional stream, QUIC.
    Quic,
    /// Long polling for messages, with unary calls for results.
    Poll,
}

impl Transport {
    /// Stable text form.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The in-memory state of one node session.
#[derive(Debug)]
pub(crate) struct Entry {
    /// Identifies the entry on this replica, even before it has an epoch.
    pub(crate) key: u64,
    pub(crate) device_id: Id,
    pub(crate) peer: PeerIdentity,
    pub(crate) transport: Transport,
    /// The session's mTLS connection; 0 if there is none to close.
    pub(crate) connection: u64,
    pub(crate) outbox: Outbox,
    /// The node's link, if its agent states one.
    pub(crate) link: Mutex<Option<Link>>,
    /// The log index at which the session was opened; 0 until that entry is committed.
    epoch: AtomicU64,
    /// When the node's last message arrived.
    heard: Mutex<Instant>,
    /// The number of the node's requests in progress. A node that waits for a response does not count as silent.
    busy: AtomicUsize,
    /// The jobs that the node has or will receive from the outbox, each with its attempt number (0 if unknown).
    delivered: Mutex<BTreeMap<Id, u32>>,
    /// A bit set of [`RELEASED`] and [`SETTLED`].
    over: AtomicU8,
    /// Whether a task is already committing the session's end.
    detaching: AtomicBool,
    /// Whether a graceful close has begun. The session then closes after its end is committed and its jobs are sent.
    leaving: AtomicBool,
    /// The value of [`palyra_replica::Replica::trust_changes`] when the node was last authorised; 0 if never.
    pub(crate) admitted: AtomicU64,
    /// The generation of the trust bundle that the node holds; `u64::MAX` until the node reports it.
    pub(crate) trust: AtomicU64,
    /// The newest generation of the trust bundle that was queued for the node.
    pub(crate) offered: AtomicU64,
    /// The worker's state, used if the node is a worker.
    pub(crate) worker: WorkerSession,
    pub(crate) moves: Mutex<Moves>,
}

/// The offers to move that a session's node has had.
#[derive(Debug, Default)]
pub(crate) struct Moves {
    /// The earliest time for the next offer. `None` if the node accepts none.
    pub(crate) ask_at: Option<Instant>,
    /// The time from the last offer to the next.
    pub(crate) pause: Duration,
    /// The replica of the last offer.
    pub(crate) to: u64,
}

/// The session's owner has dropped it.
const RELEASED: u8 = 1;
/// The session's end is committed, or the state never recorded the session.
const SETTLED: u8 = 2;

impl Entry {
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    pub(crate) fn touch(&self) {
        *self.heard.lock() = platform::now();
    }

    /// Returns how long the node has been silent. Zero while one of its requests is in progress.
    pub(crate) fn silence(&self) -> Duration {
        if self.busy.load(Ordering::Acquire) > 0 {
            return Duration::ZERO;
        }
        self.unheard_for()
    }

    /// Returns the time since the node's last message, even if a request is in progress.
    pub(crate) fn unheard_for(&self) -> Duration {
        platform::now().saturating_duration_since(*self.heard.lock())
    }

    /// Marks one request from the node as in progress, until the returned guard is dropped.
    pub(crate) fn work(self: &Arc<Self>) -> WorkGuard {
        self.busy.fetch_add(1, Ordering::AcqRel);
        WorkGuard(Arc::clone(self))
    }

    /// Records dispatches that the node already holds.
    pub(crate) fn holds(&self, held: impl IntoIterator<Item = (Id, u32)>) {
        self.delivered.lock().extend(held);
    }

    /// Queues an attempt of a dispatch, unless it was already delivered. Returns false if the outbox is full.
    pub(crate) fn deliver(&self, dispatch_id: Id, attempt: u32) -> bool {
        let mut delivered = self.delivered.lock();
        // If the node reported no attempt number, assume that it holds this attempt.
        let known = delivered.get(&dispatch_id).copied();
        if known.is_some_and(|known| known == 0 || known >= attempt) {
            delivered.insert(dispatch_id, attempt);
            return true;
        }
        let fits = self.outbox.put(Waiting::Assign(dispatch_id));
        if fits {
            delivered.insert(dispatch_id, attempt);
        }
        fits
    }

    /// Forgets a dispatch that has ended. Returns whether it had been delivered to the node.
    pub(crate) fn forget(&self, dispatch_id: Id) -> bool {
        self.delivered.lock().remove(&dispatch_id).is_some()
    }

    /// Returns the dispatches that were queued for the node or that it holds.
    pub(crate) fn all_delivered(&self) -> Vec<Id> {
        let delivered = self.delivered.lock();
        delivered.keys().copied().collect()
    }

    /// Whether the node has a job, or had one less than `span` ago.
    pub(crate) fn has_worked_within(&self, span: Duration) -> bool {
        let job_at = self.link.lock().as_ref().and_then(|link| link.job_at);
        job_at.is_some_and(|at| at.elapsed() < span) || !self.delivered.lock().is_empty()
    }

    pub(crate) fn release(&self) {
        self.over.fetch_or(RELEASED, Ordering::AcqRel);
    }

    /// Records that the session's end needs no further commit. Returns false if this was already recorded.
    fn settle(&self) -> bool {
        self.over.fetch_or(SETTLED, Ordering::AcqRel) & SETTLED == 0
    }

    /// Returns true for the first caller only, which must then commit the session's end.
    pub(crate) fn begin_detach(&self) -> bool {
        !self.detaching.swap(true, Ordering::AcqRel)
    }

    /// Starts a graceful close. Returns false if another task is already committing the session's end.
    pub(crate) fn begin_leave(&self) -> bool {
        // Set `leaving` first, so that any task that sees the session closed in the replicated state also sees the
        // flag.
        self.leaving.store(true, Ordering::Release);
        self.begin_detach()
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Acquire)
    }

    pub(crate) fn is_released(&self) -> bool {
        self.over.load(Ordering::Acquire) & RELEASED != 0
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.over.load(Ordering::Acquire) & SETTLED != 0
    }
}

/// Marks a request of the node as in progress until it is dropped.
#[derive(Debug)]
pub(crate) struct WorkGuard(Arc<Entry>);

impl Drop for WorkGuard {
    fn drop(&mut self) {
        self.0.touch();
        self.0.busy.fetch_sub(1, Ordering::AcqRel);
    }
}

#[derive(Debug, Default)]
struct Sessions {
    by_key: BTreeMap<u64, ScheduledEntry>,
    by_device: BTreeMap<Id, BTreeSet<u64>>,
    /// Session keys, ordered by the time of their next check, so that due sessions are found without a full scan.
    due: BTreeSet<(Instant, u64)>,
    next: u64,
    /// The number of sessions that are open, or whose end is not committed yet.
    unsettled: usize,
    /// The number of sessions whose start is committed and whose end is not.
    attached: usize,
}

#[derive(Debug)]
struct ScheduledEntry {
    entry: Arc<Entry>,
    due: Instant,
}

/// All node sessions on this replica.
#[derive(Debug)]
pub(crate) struct Registry {
    inside: Mutex<Sessions>,
    changed: watch::Sender<u64>,
    limit: usize,
    per_device: usize,
    outbound: usize,
    look_after: Duration,
    pub(crate) link_totals: Totals,
    /// The number of sessions that were moved for balance.
    pub(crate) moved: AtomicU64,
    /// During a drain: the sessions of each replica, including the nodes that were sent there.
    pub(crate) refuges: Mutex<BTreeMap<u64, u64>>,
}

impl Registry {
    /// Creates an empty registry. A new entry is first checked after `look_after`.
    pub(crate) fn new(limits: &Limits, look_after: Duration) -> Registry {
        Registry {
            inside: Mutex::new(Sessions::default()),
            changed: watch::Sender::new(0),
            limit: limits.sessions,
            per_device: limits.sessions_per_device,
            outbound: limits.outbound,
            look_after,
            link_totals: Totals::default(),
            moved: AtomicU64::new(0),
            refuges: Mutex::default(),
        }
    }

    pub(crate) fn enter(
        &self,
        device_id: Id,
        peer: &PeerIdentity,
        transport: Transport,
        connection: u64,
    ) -> Result<Arc<Entry>, Error> {
        let mut inside = self.inside.lock();
        if inside.by_key.len() >= self.limit {
            return Err(Error::Busy { what: "sessions" });
        }
        // Each new session closes the previous one, so only sessions whose streams are left unread can reach this
        // limit.
        if inside.by_device.get(&device_id).map_or(0, BTreeSet::len) >= self.per_device {
            return Err(Error::Busy {
                what: "sessions of this device",
            });
        }
        inside.next += 1;
        let entry = Arc::new(Entry {
            key: inside.next,
            device_id,
            peer: peer.clone(),
            transport,
            connection,
            outbox: Outbox::new(self.outbound),
            link: Mutex::new(None),
            epoch: AtomicU64::new(0),
            heard: Mutex::new(platform::now()),
            busy: AtomicUsize::new(0),
            delivered: Mutex::new(BTreeMap::new()),
            over: AtomicU8::new(0),
            detaching: AtomicBool::new(false),
            leaving: AtomicBool::new(false),
            admitted: AtomicU64::new(0),
            trust: AtomicU64::new(u64::MAX),
            offered: AtomicU64::new(0),
            worker: WorkerSession::default(),
            moves: Mutex::default(),
        });
        let valid = Duration::from_millis(peer.not_after_ms.saturating_sub(platform::wall_ms()));
        let due = platform::now() + self.look_after.min(valid);
        let slot = ScheduledEntry {
            entry: Arc::clone(&entry),
            due,
        };
        inside.by_key.insert(entry.key, slot);
        inside.by_device.entry(device_id).or_default().insert(entry.key);
        inside.due.insert((due, entry.key));
        inside.unsettled += 1;
        Ok(entry)
    }

    /// Records the epoch once the attach is committed.
    pub(crate) fn set_epoch(&self, entry: &Entry, epoch: u64) {
        let mut inside = self.inside.lock();
        entry.epoch.store(epoch, Ordering::Release);
        inside.attached += 1;
    }

    /// Removes and returns the sessions that are due for a check. [`Registry::look_again`] schedules their next check.
    pub(crate) fn due(&self, now: Instant) -> Vec<Arc<Entry>> {
        let mut inside = self.inside.lock();
        let later = inside.due.split_off(&(now, u64::MAX));
        let due = std::mem::replace(&mut inside.due, later);
        due.into_iter()
            .filter_map(|(_, key)| inside.by_key.get(&key).map(|slot| Arc::clone(&slot.entry)))
            .collect()
    }

    /// Schedules an entry's next check for the time `at`.
    pub(crate) fn look_again(&self, entry: &Entry, at: Instant) {
        let mut inside = self.inside.lock();
        let Some(slot) = inside.by_key.get_mut(&entry.key) else {
            return;
        };
        let before = std::mem::replace(&mut slot.due, at);
        inside.due.remove(&(before, entry.key));
        inside.due.insert((at, entry.key));
    }

    /// Marks an entry as settled: its end is committed, or the state never recorded the session.
    pub(crate) fn settle(&self, entry: &Entry) {
        let mut inside = self.inside.lock();
        if entry.settle() {
            inside.unsettled -= 1;
            inside.attached -= usize::from(entry.epoch() != 0);
        }
        drop(inside);
        self.remove_when_over(entry);
    }

    /// Removes a session once its end is committed and its owner has dropped it. Call this after each of those events.
    pub(crate) fn remove_when_over(&self, entry: &Entry) {
        if entry.is_released() && entry.is_settled() {
            self.remove(entry);
        } else {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    fn remove(&self, entry: &Entry) {
        let mut inside = self.inside.lock();
        if let Some(slot) = inside.by_key.remove(&entry.key) {
            inside.due.remove(&(slot.due, entry.key));
        }
        if let Some(keys) = inside.by_device.get_mut(&entry.device_id) {
            keys.remove(&entry.key);
            if keys.is_empty() {
                inside.by_device.remove(&entry.device_id);
            }
        }
        drop(inside);
        self.changed.send_modify(|count| *count += 1);
    }

    pub(crate) fn of_device(&self, device_id: Id) -> Vec<Arc<Entry>> {
        let inside = self.inside.lock();
        let keys = inside.by_device.get(&device_id);
        keys.into_iter()
            .flatten()
            .filter_map(|key| inside.by_key.get(key).map(|slot| Arc::clone(&slot.entry)))
            .collect()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Entry>> {
        let inside = self.inside.lock();
        inside
            .by_key
            .values()
            .map(|slot| Arc::clone(&slot.entry))
            .collect()
    }

    /// The session with this epoch, if it is live here.
    pub(crate) fn live(&self, device_id: Id, epoch: u64) -> Option<Arc<Entry>> {
        self.unread(device_id, epoch)
            .filter(|entry| entry.outbox.end().is_none())
    }

    /// Returns the session with this epoch, if it is live or still has queued messages.
    pub(crate) fn unread(&self, device_id: Id, epoch: u64) -> Option<Arc<Entry>> {
        let mut of_device = self.of_device(device_id).into_iter();
        of_device.find(|entry| entry.epoch() == epoch && epoch != 0 && entry.outbox.is_over().is_none())
    }

    /// Whether any streaming session is still held by its transport, which has yet to read the final `Goodbye`.
    pub(crate) fn has_streams(&self) -> bool {
        let inside = self.inside.lock();
        let mut entries = inside.by_key.values().map(|slot| &slot.entry);
        entries.any(|entry| !entry.is_released() && entry.transport != Transport::Poll)
    }

    pub(crate) fn count(&self) -> usize {
        self.inside.lock().by_key.len()
    }

    /// Returns the number of sessions whose start is committed and whose end is not. If the replicated state has more
    /// for this replica, the extra ones are orphans.
    pub(crate) fn attached(&self) -> usize {
        self.inside.lock().attached
    }

    /// Returns the number of sessions that are open, or whose end is not committed yet.
    pub(crate) fn unsettled(&self) -> usize {
        self.inside.lock().unsettled
    }

    /// Returns a receiver that is notified whenever a session's end is committed or a session is removed.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Returns how long a device has been silent, and its link, if its session is live on this replica.
    pub(crate) fn last_seen(&self, device_id: Id, epoch: u64) -> Option<(Duration, Option<LinkInfo>)> {
        let entry = self.live(device_id, epoch)?;
        let link = entry.link.lock().as_ref().map(Link::info);
        Some((entry.silence(), link))
    }
}
