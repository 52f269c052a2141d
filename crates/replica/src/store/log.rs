//! [`LogStore`] is the Raft log on an [`Engine`], with an in-memory tail and one I/O task for all durable writes.
//!
//! The task uses group commit: it drains its queue into one batch, writes, syncs once, and acknowledges in order.
//! Votes, truncations, purges and snapshot installs use the same queue, so a crash always leaves a prefix of the
//! writes. A failed write or sync aborts the process without a retry, because the disk's contents are then unknown.
//!
//! Invariants: an entry is readable when `append` returns; the tail is a gapless suffix of the log and never evicts an
//! unwritten entry; `committed` reaches the disk only after the entries that it covers; a read for replication or apply
//! starts exactly at the requested entry.

mod checks;
mod writer;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, ControlFlow, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use palyra_platform as platform;
use palyra_storage::{Batch, Engine, Family};
use tokio::sync::{mpsc, oneshot, watch};

use self::writer::{Op, Writer};
use crate::MutexExt;
use crate::raft::types::{Entry, LogId, TypeConfig, Vote};
use crate::store::codec;
use crate::store::log_size::LogSize;
use crate::store::meta::{self, OpenError};

/// Maximum bytes of entries returned by one read for replication. A link that breaks loses about that much.
pub(crate) const READ_BYTES: usize = 256 * 1024;
/// Bytes of entries read from the engine at a time when streaming a range.
const STREAM_BYTES: usize = 4 * 1024 * 1024;
/// Bytes of already written entries that the in-memory tail keeps.
const TAIL_BYTES: usize = 8 * 1024 * 1024;

/// A handle to the Raft log. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LogStore {
    inner: Arc<Inner>,
}

struct Inner {
    engine: Arc<dyn Engine>,
    mem: Mutex<Mem>,
    io: IoTask,
    written: watch::Receiver<u64>,
    busy: watch::Receiver<Option<platform::Instant>>,
    /// Counts snapshots passed to Raft but not yet installed. Watchers are also notified after each install.
    installing: watch::Sender<u32>,
}

/// The I/O task's queue and thread. Dropping the last log handle joins the thread, so that the engine is no longer in
/// use: a process that exits while RocksDB closes on another thread is aborted.
struct IoTask {
    queue: Option<mpsc::UnboundedSender<Op>>,
    thread: Option<platform::IoHandle>,
}

impl Drop for IoTask {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            thread.join();
        }
    }
}

/// The in-memory state of the log.
struct Mem {
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// A `committed` value not yet sent to the I/O task. It is sent with the next write, to avoid an extra wake-up.
    unsent_committed: Option<LogId>,
    purged: Option<LogId>,
    /// Index of the oldest entry; meaningless while there is none.
    first: u64,
    last: Option<LogId>,
    tail: BTreeMap<u64, TailEntry>,
    tail_bytes: usize,
    size: LogSize,
    next_seq: u64,
}

struct TailEntry {
    entry: Entry,
    bytes: usize,
    seq: u64,
}

fn key(index: u64) -> Vec<u8> {
    index.to_be_bytes().to_vec()
}

fn missing(index: u64) -> io::Error {
    io::Error::other(format!("log entry {index} is missing"))
}

fn failed(what: &str, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{what}: {error}"))
}

impl LogStore {
    /// Loads the log's state from the engine and starts the I/O task.
    pub(crate) fn open(engine: Arc<dyn Engine>) -> Result<LogStore, OpenError> {
        let purged = meta::load_purged(&*engine)?;
        let mut newest: Option<Bytes> = None;
        engine.scan_rev(Family::Log, &key(0), &[u8::MAX; 9], &mut |_, frame| {
            newest = Some(Bytes::copy_from_slice(frame));
            ControlFlow::Break(())
        })?;
        // Start the scan after the purged range, whose deleted entries may not be compacted yet.
        let kept = purged.map_or(0, |id| id.index + 1);
        let mut oldest = kept;
        engine.scan(Family::Log, &key(kept), &[u8::MAX; 9], &mut |found, _| {
            oldest = <[u8; 8]>::try_from(found).map_or(0, u64::from_be_bytes);
            ControlFlow::Break(())
        })?;
        if oldest != kept {
            let what = format!("log entry {kept} is missing, {oldest} is the oldest");
            return Err(OpenError::Damaged(what));
        }
        let newest = newest
            .map(|frame| codec::unseal_entry(&frame))
            .transpose()?
            .map(|entry| entry.log_id);
        let mem = Mem {
            vote: meta::load_vote(&*engine)?,
            committed: meta::load_committed(&*engine)?.max(meta::load_applied(&*engine)?.last),
            unsent_committed: None,
            purged,
            first: oldest,
            last: newest.max(purged),
            tail: BTreeMap::new(),
            tail_bytes: 0,
            size: LogSize::default(),
            next_seq: 1,
        };
        let (queue, ops) = mpsc::unbounded_channel();
        let (progress, written) = watch::channel(0);
        let (at_work, busy) = watch::channel(None);
        let writer = Writer::new(engine.clone(), progress, at_work);
        let io = platform::vital("the log's IO task", writer.run(ops));
        let io = IoTask {
            queue: Some(queue),
            thread: Some(platform::spawn_io("palyra-log", io)),
        };
        Ok(LogStore {
            inner: Arc::new(Inner {
                engine,
                mem: Mutex::new(mem),
                io,
                written,
                busy,
                installing: watch::channel(0).0,
            }),
        })
    }

    fn mem(&self) -> MutexGuard<'_, Mem> {
        self.inner.mem.locked()
    }

    fn send(&self, op: Op) -> io::Result<()> {
        let committed = self.mem().unsent_committed.take().map(Op::Committed);
        let queue = self.inner.io.queue.as_ref();
        let sent = committed
            .into_iter()
            .chain([op])
            .all(|op| queue.is_some_and(|queue| queue.send(op).is_ok()));
        if sent {
            Ok(())
        } else {
            Err(io::Error::other("the log's I/O task has exited"))
        }
    }

    /// Waits until all entries up to `index` are written to the engine, though not necessarily synced.
    ///
    /// The state machine calls this before writing an entry's effects. A leader can commit on its followers'
    /// acknowledgements alone, so a power loss could otherwise keep the effects and lose the entry.
    pub(crate) async fn wait_written(&self, index: u64) -> io::Result<()> {
        let seq = self.mem().tail.get(&index).map_or(0, |held| held.seq);
        let mut written = self.inner.written.clone();
        match written.wait_for(|at| *at >= seq).await {
            Ok(_) => Ok(()),
            Err(_) => Err(io::Error::other("the log's I/O task has exited")),
        }
    }

    /// If the current disk write has taken longer than `patience`, waits for it to finish. Otherwise returns at once.
    pub(crate) async fn wait_if_disk_stalled(&self, patience: Duration) {
        let mut busy = self.inner.busy.clone();
        let answers =
            |since: &Option<platform::Instant>| since.is_none_or(|since| platform::now() < since + patience);
        // If the I/O task has exited, there is nothing to wait for.
        let _ = busy.wait_for(answers).await;
    }

    /// Writes a batch in order with the log and returns when it, and everything before it, is durable.
    pub(crate) async fn write_durably(&self, batch: Batch) -> io::Result<()> {
        let (done, answer) = oneshot::channel();
        self.send(Op::Durable { batch, done })?;
        answer
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the log's I/O task has exited")))
    }

    /// Waits until all previously queued writes are durable.
    pub(crate) async fn flushed(&self) -> io::Result<()> {
        self.write_durably(Batch::new()).await
    }

    /// Activates a received snapshot and deletes the entries that it covers, in one durable batch. With two batches, a
    /// crash between them would leave a gap in the log.
    pub(crate) async fn install(&self, mut flip: Batch, upto: Option<LogId>) -> io::Result<()> {
        let Some(upto) = upto else {
            return self.write_durably(flip).await;
        };
        let from = self.first_kept();
        if from <= upto.index {
            flip.delete_range(Family::Log, key(from), key(upto.index + 1));
            meta::put_purged(&mut flip, &upto);
        }
        self.write_durably(flip).await?;
        self.forget(upto);
        self.inner.installing.send_modify(|_| ());
        Ok(())
    }

    /// Returns a guard that marks a snapshot install as in progress.
    pub(crate) fn installing(&self) -> Installing {
        self.inner.installing.send_modify(|count| *count += 1);
        Installing { log: self.clone() }
    }

    /// During a snapshot install, waits until index `first` would continue the log without a gap. openraft appends
    /// later entries early; if they were synced first, a power loss could keep them and lose the snapshot.
    async fn wait_continues(&self, first: u64) {
        let mut installing = self.inner.installing.subscribe();
        loop {
            let end = self.mem().last.map_or(0, |id| id.index + 1);
            if first <= end || *installing.borrow_and_update() == 0 {
                return;
            }
            // This cannot fail, because `self` owns the sender.
            let _ = installing.changed().await;
        }
    }

    /// Drops the in-memory state of entries up to `upto`. Returns the first index that was not already purged.
    fn forget(&self, upto: LogId) -> u64 {
        let mut mem = self.mem();
        let from = mem.purged.map_or(0, |id| id.index + 1);
        mem.purged = mem.purged.max(Some(upto));
        mem.first = mem.first.max(upto.index + 1);
        mem.last = mem.last.max(Some(upto));
        mem.size.purge(upto.index);
        Self::drop_tail(&mut mem, ..=upto.index);
        from
    }

    /// If the log is larger than about `limit` bytes, returns the index up to which it should be purged.
    pub(crate) fn excess(&self, limit: u64) -> Option<u64> {
        self.mem().size.excess(limit)
    }

    /// Flushes all queued writes and stops the I/O task.
    pub(crate) async fn stop(&self) {
        let (done, answer) = oneshot::channel();
        if self.send(Op::Stop(done)).is_ok() {
            // If the I/O task has already exited, nothing is left to write.
            let _ = answer.await;
        }
    }

    /// Reads entries in `from..to`, up to `limit` bytes but at least one. Returns `None` if `from` was purged: openraft
    /// assumes that the result starts at `from`, so a follower would append after a gap and the state machine would
    /// silently skip entries.
    pub(crate) fn read_from(&self, from: u64, to: u64, limit: usize) -> io::Result<Option<Vec<Entry>>> {
        if from < to.min(self.first_kept()) {
            return Ok(None);
        }
        let entries = self.read(from, to, limit)?;
        let hole = entries.first().is_some_and(|first| first.log_id.index != from);
        // A gap means that `from` was purged between the check and the read.
        Ok((!hole).then_some(entries))
    }

    /// Index of the first entry that was not purged.
    fn first_kept(&self) -> u64 {
        self.mem().purged.map_or(0, |id| id.index + 1)
    }

    /// Reads the unpurged entries in `from..to`, up to `limit` bytes but at least one if any exists.
    fn read(&self, from: u64, to: u64, limit: usize) -> io::Result<Vec<Entry>> {
        // A purge or truncation between reading memory and reading the engine makes entries seem missing. Retry once:
        // the in-memory state is then up to date, so a second failure is real.
        self.look(from, to, limit).or_else(|_| self.look(from, to, limit))
    }

    fn look(&self, from: u64, to: u64, limit: usize) -> io::Result<Vec<Entry>> {
        let (from, to, held) = self.read_tail(from, to, limit);
        if from >= to {
            return Ok(held);
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut broken = None;
        let scanned = self
            .inner
            .engine
            .scan(Family::Log, &key(from), &key(to), &mut |_, frame| {
                match codec::unseal_entry(&Bytes::copy_from_slice(frame)) {
                    Ok(entry) => entries.push(entry),
                    Err(error) => {
                        broken = Some(error);
                        return ControlFlow::Break(());
                    }
                }
                bytes += frame.len();
                if bytes >= limit {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
        scanned.map_err(|error| failed("the log cannot be read", &error))?;
        if let Some(error) = broken {
            return Err(failed("a log entry cannot be read", &error));
        }
        for (entry, expected) in entries.iter().zip(from..) {
            if entry.log_id.index != expected {
                return Err(missing(expected));
            }
        }
        if bytes < limit {
            let next = from + entries.len() as u64;
            if next != to {
                return Err(missing(next));
            }
            entries.extend(held);
        }
        Ok(entries)
    }

    /// Returns the part of `from..to` that must be read from the engine, and the entries found in the tail.
    fn read_tail(&self, from: u64, to: u64, limit: usize) -> (u64, u64, Vec<Entry>) {
        let mem = self.mem();
        let from = from.max(mem.first);
        let to = to.min(mem.last.map_or(0, |id| id.index + 1));
        let tail_from = mem.tail.keys().next().copied().unwrap_or(to).min(to).max(from);
        if from >= to {
            return (from, from, Vec::new());
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        for held in mem.tail.range(tail_from..to).map(|(_, held)| held) {
            entries.push(held.entry.clone());
            bytes += held.bytes;
            if bytes >= limit {
                break;
            }
        }
        (from, tail_from, entries)
    }

    /// Adds entries to the tail. Returns their write sequence number and their encoded frames.
    fn hold(&self, entries: impl IntoIterator<Item = Entry>) -> (u64, Vec<(u64, Vec<u8>)>) {
        let written = *self.inner.written.borrow();
        let mut mem = self.mem();
        let seq = mem.next_seq;
        mem.next_seq += 1;
        let mut encoded = Vec::new();
        for entry in entries {
            let frame = codec::seal_entry(&entry);
            let index = entry.log_id.index;
            if mem.last == mem.purged {
                mem.first = index;
            }
            mem.last = Some(entry.log_id);
            mem.tail_bytes += frame.len();
            mem.size.append(index, frame.len());
            mem.tail.insert(
                index,
                TailEntry {
                    entry,
                    bytes: frame.len(),
                    seq,
                },
            );
            encoded.push((index, frame));
        }
        while mem.tail_bytes > TAIL_BYTES {
            let Some(first) = mem.tail.first_entry() else {
                break;
            };
            if first.get().seq > written {
                break;
            }
            let held = first.remove();
            mem.tail_bytes -= held.bytes;
        }
        (seq, encoded)
    }

    fn drop_tail(mem: &mut Mem, range: impl RangeBounds<u64>) {
        let gone: Vec<u64> = mem.tail.range(range).map(|(index, _)| *index).collect();
        for index in gone {
            if let Some(held) = mem.tail.remove(&index) {
                mem.tail_bytes -= held.bytes;
            }
        }
    }
}

/// Guard that marks a snapshot install as in progress; see [`LogStore::installing`].
pub(crate) struct Installing {
    log: LogStore,
}

impl Drop for Installing {
    fn drop(&mut self) {
        self.log
            .inner
            .installing
            .send_modify(|count| *count = count.saturating_sub(1));
    }
}

/// Half-open bounds of a range of indexes.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(at) => *at,
        Bound::Excluded(at) => at.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(at) => at.saturating_add(1),
        Bound::Excluded(at) => *at,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (from, to) = bounds(&range);
        self.read(from, to, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        // openraft purges only entries that no stream reads. But installing a snapshot deletes entries at once, while a
        // closed stream from this replica's time as leader may finish a read. An error would stop Raft.
        Ok(self.read_from(start, end, READ_BYTES)?.unwrap_or_default())
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        let log = self.clone();
        let pages = stream::unfold(Some(from), move |next| {
            let page = next.and_then(|at| match log.read_from(at, to, STREAM_BYTES) {
                Ok(None) => Some((vec![Err(missing(at))], None)),
                Ok(Some(entries)) if entries.is_empty() => None,
                Ok(Some(entries)) => {
                    let next = entries.last().map(|entry| entry.log_id.index + 1);
                    Some((entries.into_iter().map(Ok).collect::<Vec<_>>(), next))
                }
                Err(error) => Some((vec![Err(error)], None)),
            });
            std::future::ready(page)
        });
        Box::pin(futures::StreamExt::flat_map(pages, stream::iter))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.mem().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let mem = self.mem();
        Ok(LogState {
            last_purged_log_id: mem.purged,
            last_log_id: mem.last,
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (done, answer) = oneshot::channel();
        platform::io_point("vote.save").await;
        self.send(Op::Vote { vote: *vote, done })?;
        answer
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the log's I/O task has exited")))?;
        platform::io_point("vote.saved").await;
        self.mem().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut mem = self.mem();
        mem.committed = committed;
        mem.unsent_committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.mem().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries = entries.into_iter().peekable();
        if let Some(first) = entries.peek() {
            self.wait_continues(first.log_id.index).await;
        }
        let mut callback = callback;
        // Mutant (deliberate bug): entries are acknowledged before they are queued for writing.
        if palyra_fault::planted("ack-before-write") {
            std::mem::replace(&mut callback, IOFlushed::noop()).io_completed(Ok(()));
        }
        let (seq, entries) = self.hold(entries);
        self.send(Op::Append {
            seq,
            entries,
            done: callback,
        })
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        platform::io_point("log.truncate").await;
        let from = last.map_or(0, |id| id.index + 1);
        let to = {
            let mut mem = self.mem();
            let to = mem.last.map_or(0, |id| id.index + 1);
            Self::drop_tail(&mut mem, from..);
            if from < to {
                mem.last = last.max(mem.purged);
                mem.size.truncate(from);
            }
            to
        };
        if from < to {
            self.send(Op::Truncate { from, to })
        } else {
            Ok(())
        }
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        platform::io_point("log.purge").await;
        let from = self.forget(upto);
        if from > upto.index {
            return Ok(());
        }
        self.send(Op::Purge { from, upto })
    }
}

#[cfg(test)]
mod tests;
