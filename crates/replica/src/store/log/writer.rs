//! The log's I/O task drains its queue into one batch, writes it, syncs once, and acknowledges in order.
//!
//! All of a replica's durable writes use this queue, so a crash leaves a prefix of it. After a failed write or sync the
//! disk's contents are unknown, so the task does not retry: it fails all waiters and aborts the process.

use std::io;
use std::sync::Arc;

use openraft::storage::IOFlushed;
use palyra_platform as platform;
use palyra_storage::{Batch, Engine, Family};
use tokio::sync::{mpsc, oneshot, watch};

use super::key;
use crate::raft::types::{LogId, TypeConfig, Vote};
use crate::store::meta;

/// The task stops adding queued operations to a batch once it has this many bytes.
const BATCH_BYTES: usize = 8 * 1024 * 1024;

/// An operation queued for the I/O task.
pub(super) enum Op {
    Append {
        seq: u64,
        entries: Vec<(u64, Vec<u8>)>,
        done: IOFlushed<TypeConfig>,
    },
    Vote {
        vote: Vote,
        done: oneshot::Sender<io::Result<()>>,
    },
    Committed(LogId),
    Truncate {
        from: u64,
        to: u64,
    },
    Purge {
        from: u64,
        upto: LogId,
    },
    Durable {
        batch: Batch,
        done: oneshot::Sender<io::Result<()>>,
    },
    Stop(oneshot::Sender<()>),
}

/// The state of the I/O task.
pub(super) struct Writer {
    engine: Arc<dyn Engine>,
    written: watch::Sender<u64>,
    /// When the current write and sync started. `None` while idle.
    busy: watch::Sender<Option<platform::Instant>>,
    /// A commit index to write with the next batch. It does not trigger a write on its own.
    committed: Option<LogId>,
    /// Purged ranges whose space can be given back once the purge is synced.
    purged: Vec<(u64, u64)>,
}

/// One group commit: the batches to write and the callers to notify.
#[derive(Default)]
struct GroupCommit {
    /// Written in order. There are several only if a single batch would exceed the engine's size limit.
    batches: Vec<Batch>,
    appends: Vec<IOFlushed<TypeConfig>>,
    others: Vec<oneshot::Sender<io::Result<()>>>,
    stop: Option<oneshot::Sender<()>>,
    seq: u64,
    sync: bool,
    bytes: usize,
}

impl GroupCommit {
    fn batch(&mut self) -> &mut Batch {
        if self
            .batches
            .last()
            .is_none_or(|batch| batch.bytes() >= BATCH_BYTES)
        {
            self.batches.push(Batch::new());
        }
        let at = self.batches.len() - 1;
        &mut self.batches[at]
    }

    fn answer(self, result: Result<(), &str>) -> bool {
        let result = || result.map_err(|reason| io::Error::other(reason.to_owned()));
        for done in self.appends {
            done.io_completed(result());
        }
        for done in self.others {
            // The caller may have been cancelled; the write remains in effect.
            let _ = done.send(result());
        }
        self.stop.is_some_and(|done| {
            let _ = done.send(());
            true
        })
    }
}

impl Writer {
    pub(super) fn new(
        engine: Arc<dyn Engine>,
        written: watch::Sender<u64>,
        busy: watch::Sender<Option<platform::Instant>>,
    ) -> Writer {
        Writer {
            engine,
            written,
            busy,
            committed: None,
            purged: Vec::new(),
        }
    }

    pub(super) async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Op>) {
        while let Some(first) = queue.recv().await {
            let mut group = GroupCommit::default();
            self.add(first, &mut group);
            while group.bytes < BATCH_BYTES && group.stop.is_none() {
                let Ok(op) = queue.try_recv() else { break };
                self.add(op, &mut group);
            }
            if group.sync
                && let Some(committed) = self.committed.take()
            {
                meta::put_committed(group.batch(), &committed);
            }
            self.busy.send_replace(Some(platform::now()));
            let written = self.write(&mut group).await;
            self.busy.send_replace(None);
            if let Err(reason) = written {
                group.answer(Err(&reason));
                platform::abort(&reason);
            }
            if group.answer(Ok(())) {
                return;
            }
        }
    }

    fn add(&mut self, op: Op, group: &mut GroupCommit) {
        match op {
            Op::Append { seq, entries, done } => {
                for (index, frame) in entries {
                    group.bytes += frame.len();
                    group.batch().put(Family::Log, key(index), frame);
                }
                group.seq = seq;
                group.sync = true;
                group.appends.push(done);
            }
            Op::Vote { vote, done } => {
                // Mutant (deliberate bug): the vote is never written.
                if !palyra_fault::planted("vote-not-saved") {
                    meta::put_vote(group.batch(), &vote);
                }
                group.sync = true;
                group.others.push(done);
            }
            Op::Committed(committed) => self.committed = Some(committed),
            Op::Truncate { from, to } => {
                // Mutant (deliberate bug): entries truncated by a new leader stay on disk.
                if !palyra_fault::planted("truncation-not-saved") {
                    group.batch().delete_range(Family::Log, key(from), key(to));
                }
            }
            Op::Purge { from, upto } => {
                let batch = group.batch();
                batch.delete_range(Family::Log, key(from), key(upto.index + 1));
                meta::put_purged(batch, &upto);
                self.purged.push((from, upto.index + 1));
            }
            Op::Durable { batch, done } => {
                group.batch().append(batch);
                group.sync = true;
                group.others.push(done);
            }
            Op::Stop(done) => {
                group.sync = true;
                group.stop = Some(done);
            }
        }
    }

    async fn write(&mut self, group: &mut GroupCommit) -> Result<(), String> {
        for batch in std::mem::take(&mut group.batches) {
            platform::io_point("log.write").await;
            self.engine
                .write(batch)
                .map_err(|error| format!("the log cannot be written: {error}"))?;
        }
        if group.seq > 0 {
            self.written.send_replace(group.seq);
        }
        // Mutant (deliberate bug): entries are acknowledged as durable without a sync.
        let lies =
            palyra_fault::planted("flush-before-sync") && group.others.is_empty() && group.stop.is_none();
        if group.sync && !lies {
            platform::io_point("log.sync").await;
            self.engine
                .sync()
                .map_err(|error| format!("the log cannot be synced: {error}"))?;
            platform::io_point("log.synced").await;
            for (from, to) in std::mem::take(&mut self.purged) {
                self.engine
                    .reclaim(Family::Log, &key(from), &key(to))
                    .map_err(|error| format!("the space of the purged log cannot be freed: {error}"))?;
            }
        }
        Ok(())
    }
}
