//! [`Machine`] is the state machine that openraft drives: it applies entries, and builds and installs snapshots.
//!
//! Apply writes the state, position and membership for a chunk of entries in one unsynced batch; the log replays it
//! after a crash. Entries are written first, so the state is never ahead of the log. A snapshot is a pinned view and
//! costs nothing until it is sent. Building one syncs the state, because the log is then purged. A received snapshot is
//! written under a new generation (a key prefix) and activated by switching one record. Any inactive generation that a
//! crash leaves is deleted at the next start.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, alias};
use palyra_platform as platform;
use palyra_state::{Position, Row};
use palyra_storage::{Batch, Engine, Family, Snapshot};
use tokio::sync::watch;

use crate::MutexExt;
use crate::cache::apply::ApplyCache;
use crate::cache::device_changes::Changes;
use crate::cache::journal_tail::JournalTail;
use crate::cache::trust::TrustChanges;
use crate::cache::view::ViewCache;
use crate::raft::types::{
    Answer, Decided, Entry, LogCommand, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::safety::divergence::{Hashes, is_checkpoint};
use crate::safety::log_clock::LogClock;
use crate::store::kept_view::{KeptView, SnapshotView};
use crate::store::log::LogStore;
use crate::store::meta::{self, Applied, OpenError};
use crate::store::snapshot_pin::SnapshotPins;
use crate::store::view::{Generation, Overlay, View, disk_key};

/// Entries applied in one batch.
const CHUNK_ENTRIES: usize = 1_000;
/// Bytes of commands applied in one batch.
const CHUNK_BYTES: usize = 1024 * 1024;

type Responder = openraft::storage::ApplyResponder<TypeConfig>;

/// A handle to the state machine. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Machine {
    shared: Arc<Shared>,
}

struct Shared {
    /// Declared before `engine`, so that cached views are dropped before the engine closes.
    views: ViewCache,
    /// Declared before `engine` for the same reason.
    kept_view: KeptView,
    engine: Arc<dyn Engine>,
    log: LogStore,
    applied: Mutex<Applied>,
    /// The record cache used when applying entries. It is moved out of the mutex while in use.
    cache: Mutex<ApplyCache>,
    journal_tail: Arc<JournalTail>,
    changes: Changes,
    hashes: Hashes,
    trust: TrustChanges,
    index: watch::Sender<u64>,
    next_generation: AtomicU32,
    has_snapshot: AtomicBool,
    /// Tracks the snapshots being sent to followers.
    pins: Arc<SnapshotPins>,
    clock: Arc<LogClock>,
}

/// The local representation of a snapshot.
pub(crate) enum SnapshotData {
    /// The state at one position, to be sent.
    Pinned(Arc<dyn Snapshot>, u32),
    /// A received snapshot, stored under this new generation.
    Received(u32),
}

impl Machine {
    /// Opens the state in the engine and deletes the leftovers of an interrupted snapshot install.
    pub(crate) fn open(engine: Arc<dyn Engine>, log: LogStore) -> Result<Machine, OpenError> {
        let applied = meta::load_applied(&*engine)?;
        sweep(&*engine, applied.generation)?;
        // Sync the applied state, because it may now be sent to other replicas as a snapshot.
        engine.sync()?;
        let (index, _) = watch::channel(applied.last.map_or(0, |id| id.index));
        let shared = Shared {
            has_snapshot: AtomicBool::new(meta::has_snapshot(&*engine)?),
            next_generation: AtomicU32::new(applied.generation + 1),
            applied: Mutex::new(applied),
            cache: Mutex::default(),
            journal_tail: Arc::default(),
            changes: Changes::default(),
            hashes: Hashes::new(meta::diverged_at(&*engine)?),
            trust: TrustChanges::new(),
            views: ViewCache::default(),
            kept_view: KeptView::default(),
            engine,
            log,
            index,
            pins: Arc::default(),
            clock: Arc::default(),
        };
        let machine = Machine {
            shared: Arc::new(shared),
        };
        machine.reset_derived_state();
        Ok(machine)
    }

    /// Watches the index of the last applied entry. The entry's writes are visible before the index changes.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.shared.index.subscribe()
    }

    pub(crate) fn engine(&self) -> &Arc<dyn Engine> {
        &self.shared.engine
    }

    /// The newest rows of the journal.
    pub(crate) fn journal_tail(&self) -> &Arc<JournalTail> {
        &self.shared.journal_tail
    }

    /// The devices that changed lately.
    pub(crate) fn changes(&self) -> &Changes {
        &self.shared.changes
    }

    /// The latest hashes of the state.
    pub(crate) fn hashes(&self) -> &Hashes {
        &self.shared.hashes
    }

    /// The tracker of snapshots being sent to followers.
    pub(crate) fn pins(&self) -> &Arc<SnapshotPins> {
        &self.shared.pins
    }

    /// The view of unfinished snapshot transfers.
    pub(crate) fn kept_view(&self) -> &KeptView {
        &self.shared.kept_view
    }

    pub(crate) fn trust_changes(&self) -> &TrustChanges {
        &self.shared.trust
    }

    /// The clock that provides log time.
    pub(crate) fn clock(&self) -> &Arc<LogClock> {
        &self.shared.clock
    }

    /// Returns the log time in Unix milliseconds, which deadlines are checked against.
    pub(crate) fn log_ms(&self) -> u64 {
        self.shared.clock.now(platform::wall_ms(), platform::boot_ms())
    }

    /// Resets the clock, journal tail and hashes after the state is opened or replaced by a snapshot.
    fn reset_derived_state(&self) {
        let meta = palyra_state::meta(&View::pin(&*self.shared.engine));
        self.shared
            .clock
            .applied(meta.clock, meta.set_back_ms, platform::boot_ms());
        self.shared.journal_tail.begin(meta.journal_last);
        self.shared
            .hashes
            .begin(self.shared.applied.locked().last, meta.state_hash);
        self.shared.trust.count_replacement();
    }

    fn write(&self, batch: Batch, what: &str) {
        if let Err(error) = self.shared.engine.write(batch) {
            platform::abort(&format!("{what} cannot be written: {error}"));
        }
    }

    async fn apply_chunk(&self, chunk: Vec<(Entry, Option<Responder>)>) -> io::Result<()> {
        let Some(last) = chunk.last().map(|(entry, _)| entry.log_id) else {
            return Ok(());
        };
        self.shared.log.wait_written(last.index).await?;
        platform::io_point("apply.write").await;
        let mut applied = self.shared.applied.locked().clone();
        let base = Generation {
            source: &*self.shared.engine,
            number: applied.generation,
        };
        let mut overlay = Overlay::new(base, std::mem::take(&mut *self.shared.cache.locked()));
        let mut answers = Vec::with_capacity(chunk.len());
        let mut rows = Vec::with_capacity(chunk.len());
        for (entry, responder) in chunk {
            let id = entry.log_id;
            let answer = apply_entry(&mut overlay, &mut applied, &mut rows, entry);
            if is_checkpoint(&id) {
                self.shared.hashes.note(id, palyra_state::state_hash(&overlay));
            }
            answers.push((responder, answer));
        }
        let reached = palyra_state::meta(&overlay);
        self.shared.hashes.note(last, reached.state_hash);
        let mut batch = Batch::new();
        let (writes, cache) = overlay.into_writes();
        let trust = TrustChanges::touched_by(&writes);
        self.shared.changes.note(last.index, &writes);
        for (key, value) in writes {
            let key = disk_key(applied.generation, &key);
            match value {
                Some(value) => batch.put(Family::State, key, value),
                None => batch.delete(Family::State, key),
            };
        }
        // Mutant (deliberate bug): the state and the applied index are written in separate batches.
        if palyra_fault::planted("apply-in-two-writes") {
            self.write(std::mem::take(&mut batch), "the state");
            platform::io_point("apply.write").await;
        }
        meta::put_applied(&mut batch, &applied);
        self.shared.views.change(|| self.write(batch, "the state"));
        self.shared.trust.count(trust);
        *self.shared.cache.locked() = cache;
        self.shared.journal_tail.extend(rows);
        *self.shared.applied.locked() = applied;
        self.shared
            .clock
            .applied(reached.clock, reached.set_back_ms, platform::boot_ms());
        self.shared.index.send_replace(last.index);
        platform::io_point("apply.answer").await;
        for (responder, answer) in answers {
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        Ok(())
    }

    /// Returns a view of the current state. Callers share one view until the state changes.
    pub(crate) fn view(&self) -> View {
        self.shared.views.now(&*self.shared.engine)
    }

    /// The membership as of the last applied entry.
    pub(crate) fn members(&self) -> Membership {
        self.shared.applied.locked().membership.membership().clone()
    }

    /// The active generation, which is the prefix of the state's keys.
    pub(crate) fn generation(&self) -> u32 {
        self.shared.applied.locked().generation
    }

    /// Allocates an unused generation (key prefix) for a new copy of the state.
    pub(crate) fn new_generation(&self) -> u32 {
        self.shared.next_generation.fetch_add(1, Ordering::Relaxed)
    }

    /// Writes a part of a snapshot that is being received.
    pub(crate) fn receive<K: AsRef<[u8]>>(
        &self,
        generation: u32,
        pairs: impl Iterator<Item = (K, bytes::Bytes)>,
    ) {
        let mut batch = Batch::new();
        for (key, value) in pairs {
            batch.put(Family::State, disk_key(generation, key.as_ref()), value);
        }
        self.write(batch, "a snapshot");
    }

    /// Deletes an inactive generation (copy) of the state.
    pub(crate) fn discard(&self, generation: u32) {
        let mut batch = Batch::new();
        batch.delete_range(
            Family::State,
            disk_key(generation, &[]),
            disk_key(generation + 1, &[]),
        );
        self.write(batch, "the removal of a snapshot");
    }

    /// Copies a pinned state to a new generation and returns that generation.
    fn copy(&self, source: &dyn Snapshot, from: u32) -> io::Result<u32> {
        let to = self.new_generation();
        let mut batch = Batch::new();
        let (first, end) = (disk_key(from, &[]), disk_key(from + 1, &[]));
        source
            .scan(Family::State, &first, &end, &mut |key, value| {
                batch.put(Family::State, disk_key(to, &key[4..]), value.to_vec());
                std::ops::ControlFlow::Continue(())
            })
            .map_err(io::Error::other)?;
        self.write(batch, "a snapshot");
        Ok(to)
    }

    fn pin(&self) -> io::Result<(Arc<dyn Snapshot>, Applied)> {
        let pinned = self.shared.engine.snapshot().map_err(io::Error::other)?;
        let applied = meta::pinned_applied(&pinned).map_err(io::Error::other)?;
        Ok((pinned, applied))
    }
}

/// Applies one entry to the overlay and returns its result.
pub(crate) fn apply_entry(
    overlay: &mut Overlay<'_>,
    applied: &mut Applied,
    rows: &mut Vec<Row>,
    entry: Entry,
) -> Answer {
    let index = entry.log_id.index;
    // Other replicas may decode this entry, so skipping it would make this replica diverge for ever.
    try_apply_entry(overlay, applied, rows, entry).unwrap_or_else(|error| {
        platform::abort(&format!(
            "log entry {index} cannot be understood: {error}; start a palyrad that is as new as the others"
        ))
    })
}

/// Like [`apply_entry`], but changes nothing and returns the cause if the entry's command cannot be decoded.
pub(crate) fn try_apply_entry(
    overlay: &mut Overlay<'_>,
    applied: &mut Applied,
    rows: &mut Vec<Row>,
    entry: Entry,
) -> Result<Answer, String> {
    let index = entry.log_id.index;
    if let Some(last) = applied.last
        && index <= last.index
    {
        // Applying an entry twice would make this replica diverge for ever. The log guarantees that no entry is
        // skipped.
        platform::abort(&format!(
            "log entry {index} was about to be applied after {}",
            last.index
        ));
    }
    let answer = match entry.payload {
        EntryPayload::Blank => Answer::default(),
        EntryPayload::Membership(members) => {
            applied.membership = StoredMembership::new(Some(entry.log_id), members);
            Answer::default()
        }
        EntryPayload::Normal(command) => apply_command(overlay, rows, entry.log_id, &command)?,
    };
    applied.last = Some(entry.log_id);
    Ok(answer)
}

fn apply_command(
    overlay: &mut Overlay<'_>,
    rows: &mut Vec<Row>,
    id: LogId,
    command: &LogCommand,
) -> Result<Answer, String> {
    let envelope = palyra_state::decode(&command.bytes).map_err(|error| error.to_string())?;
    let position = Position {
        term: id.leader_id.term,
        index: id.index,
    };
    // Mutant (deliberate bug): each replica applies entries with its own wall clock.
    let by_own_clock = palyra_fault::planted("apply-by-own-clock");
    let at_ms = if by_own_clock {
        platform::wall_ms()
    } else {
        command.at_ms
    };
    let result = palyra_state::apply(overlay, position, at_ms, &envelope, &command.bytes);
    overlay.absorb(result.writes);
    rows.extend(result.rows);
    Ok(Answer(Some(Decided {
        reply: result.reply,
        duplicate: result.duplicate,
    })))
}

/// Removes generations other than the active one.
fn sweep(engine: &dyn Engine, active: u32) -> Result<(), OpenError> {
    let ranges = [
        (disk_key(0, &[]), disk_key(active, &[])),
        (disk_key(active + 1, &[]), vec![u8::MAX; 5]),
    ];
    let mut batch = Batch::new();
    for (from, to) in ranges {
        let mut found = false;
        engine.scan(Family::State, &from, &to, &mut |_, _| {
            found = true;
            std::ops::ControlFlow::Break(())
        })?;
        if found {
            batch.delete_range(Family::State, from, to);
        }
    }
    if !batch.is_empty() {
        engine.write(batch)?;
    }
    Ok(())
}

impl RaftSnapshotBuilder<TypeConfig> for Machine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<alias::SnapshotOf<TypeConfig, SnapshotData>, io::Error> {
        let (pinned, applied) = self.pin()?;
        self.shared.kept_view.release_before(applied.last);
        let mut batch = Batch::new();
        meta::put_snapshot(&mut batch, applied.last.as_ref());
        platform::io_point("snapshot.build").await;
        self.shared.log.write_durably(batch).await?;
        self.shared.has_snapshot.store(true, Ordering::Release);
        Ok(snapshot_of(pinned, applied))
    }
}

fn snapshot_of(pinned: Arc<dyn Snapshot>, applied: Applied) -> alias::SnapshotOf<TypeConfig, SnapshotData> {
    openraft::Snapshot {
        meta: SnapshotMeta {
            last_log_id: applied.last,
            last_membership: applied.membership,
        },
        snapshot: SnapshotData::Pinned(pinned, applied.generation),
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.shared.applied.locked();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            if let EntryPayload::Normal(command) = &entry.payload {
                bytes += command.bytes.len();
            }
            chunk.push((entry, responder));
            if chunk.len() >= CHUNK_ENTRIES || bytes >= CHUNK_BYTES {
                self.apply_chunk(std::mem::take(&mut chunk)).await?;
                bytes = 0;
            }
        }
        self.apply_chunk(chunk).await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Machine> {
        (force || !self.shared.pins.blocks_compaction()).then(|| self.clone())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: SnapshotData) -> Result<(), io::Error> {
        let generation = match data {
            SnapshotData::Received(generation) => generation,
            SnapshotData::Pinned(source, from) => self.copy(&*source, from)?,
        };
        self.shared.kept_view.release_before(meta.last_log_id);
        let applied = Applied {
            last: meta.last_log_id,
            membership: meta.last_membership.clone(),
            generation,
        };
        let mut batch = Batch::new();
        meta::put_applied(&mut batch, &applied);
        meta::put_snapshot(&mut batch, meta.last_log_id.as_ref());
        // Mutant (deliberate bug): the log is purged and the snapshot is activated in separate writes.
        if palyra_fault::planted("install-in-two-writes") {
            self.shared.log.install(Batch::new(), meta.last_log_id).await?;
        }
        let _replacing = self.shared.views.replace();
        platform::io_point("snapshot.flip").await;
        self.shared.log.install(batch, meta.last_log_id).await?;
        platform::io_point("snapshot.flipped").await;
        let old = std::mem::replace(&mut *self.shared.applied.locked(), applied);
        self.reset_derived_state();
        self.shared.has_snapshot.store(true, Ordering::Release);
        self.shared
            .index
            .send_replace(meta.last_log_id.map_or(0, |id| id.index));
        self.discard(old.generation);
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<alias::SnapshotOf<TypeConfig, SnapshotData>>, io::Error> {
        if !self.shared.has_snapshot.load(Ordering::Acquire) {
            return Ok(None);
        }
        // openraft takes the position returned here as delivered, so a retry that resumes must get its view from here.
        if let Some(SnapshotView {
            meta,
            state,
            generation,
        }) = self.shared.kept_view.get()
        {
            let snapshot = SnapshotData::Pinned(state, generation);
            return Ok(Some(openraft::Snapshot { meta, snapshot }));
        }
        // Serve the current state: it is at least as new as the recorded snapshot.
        let (pinned, applied) = self.pin()?;
        Ok(Some(snapshot_of(pinned, applied)))
    }
}
