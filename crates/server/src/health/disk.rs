//! Whether the disk takes writes: for the log, for metrics and readiness, and for the end of a replica whose disk
//! doesn't.
//!
//! Within half a second of a disk that hangs, `palyra_replica` has a leader fall silent, and the others elect another
//! one. What is watched here is the rest: nodes stay with a replica that can't store anything, and RocksDB may wait
//! without an error when it finds no room for its files, even after there is room again.
//!
//! Invariant: who judges waits for no disk, no task and no log, since any of them may be what hangs.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::time::Duration;

use palyra_storage::{Calls, Engine, Monitor};
use tokio::sync::watch;

use crate::exit::{Code, Failure};

/// Pause between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// Looks without a write that got through, after which people are told.
const TOLD: u32 = 3;
/// Looks after which the replica ends. Its nodes go to replicas that can store what they say.
const PATIENCE: u32 = 30;
/// The same, while RocksDB compacts what it has and none of it failed: a new start would begin that anew.
const COMPACTING: u32 = 600;
/// How long the process may take to end, beyond the stop of the replica, before it is aborted.
const LAST_STEPS: Duration = Duration::from_secs(10);

/// What is known of the disk.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// Looks since a write or sync got through, while one waits.
    stalled: AtomicU32,
    is_write_stopped: AtomicBool,
    background_errors: AtomicU64,
    free_bytes: AtomicU64,
    bytes: AtomicU64,
}

impl Disk {
    /// Why the replica can store nothing, if it can't.
    pub(crate) fn trouble(&self) -> Option<&'static str> {
        let stopped = self.is_write_stopped.load(Ordering::Relaxed);
        let failed = self.background_errors() > 0;
        (self.stalled() >= TOLD).then_some(match (stopped, failed) {
            (true, true) => "the database takes no writes, for it can't write its files; is the disk full?",
            (true, false) => "the database takes no writes until it has compacted what it has",
            (false, _) => "the disk does not answer",
        })
    }

    /// Seconds since a write or sync got through, while one waits.
    pub(crate) fn stalled(&self) -> u32 {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Free bytes and all bytes of the file system.
    pub(crate) fn room(&self) -> (u64, u64) {
        (
            self.free_bytes.load(Ordering::Relaxed),
            self.bytes.load(Ordering::Relaxed),
        )
    }

    /// Flushes and compactions that failed since the start.
    pub(crate) fn background_errors(&self) -> u64 {
        self.background_errors.load(Ordering::Relaxed)
    }
}

/// The open database: the monitor first, so that whoever waits for the engine finds the folder closed.
pub(crate) struct OpenDatabase {
    /// What tells of it.
    pub(crate) monitor: Monitor,
    /// What the replica uses.
    pub(crate) engine: Arc<dyn Engine>,
}

/// Dropping it ends the watch.
pub(crate) struct Watch(#[allow(dead_code, reason = "dropping it is what counts")] Sender<()>);

/// Watches the database in `dir`. When it takes no writes for too long, `fail` is told; a process that has not ended
/// by itself `stop` later is aborted.
pub(crate) fn watch_over(
    database: OpenDatabase,
    dir: &Path,
    disk: &Arc<Disk>,
    fail: watch::Sender<Option<Failure>>,
    stop: Duration,
) -> anyhow::Result<Watch> {
    let (watch, stopped) = mpsc::channel();
    let (ask, asked) = mpsc::sync_channel(1);
    let database = Arc::new(database);
    let teller = (Arc::clone(&database), Arc::clone(disk), dir.to_owned());
    let judge = (database, Arc::clone(disk), dir.to_owned());
    spawn("disk-teller", move || {
        tell(&teller.0, &teller.1, &teller.2, &asked)
    })?;
    spawn("disk-judge", move || {
        let (database, disk, dir) = judge;
        if let Some(failure) = wait_for_the_end(&database.monitor, &disk, &dir, &stopped, &ask) {
            fail.send_modify(|first| _ = first.get_or_insert(failure));
            std::thread::sleep(stop + LAST_STEPS);
            std::process::abort();
        }
    })?;
    Ok(Watch(watch))
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(body)
        .map(drop)
}

/// Looks until the watch ends, or the replica has to.
fn wait_for_the_end(
    monitor: &Monitor,
    disk: &Disk,
    dir: &Path,
    stopped: &Receiver<()>,
    ask: &SyncSender<()>,
) -> Option<Failure> {
    let mut judge = Judge::default();
    while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(LOOK) {
        let seen = Seen {
            writes: monitor.writes(),
            syncs: monitor.syncs(),
            is_write_stopped: disk.is_write_stopped.load(Ordering::Relaxed),
            has_failed: disk.background_errors() > 0,
        };
        disk.stalled.store(judge.look(seen), Ordering::Relaxed);
        // One that still waits for the disk is not asked again.
        let _ = ask.try_send(());
        if judge.is_over() {
            let what = disk.trouble().unwrap_or_default();
            let next = format!("`df -h {}` and `dmesg` show more", dir.display());
            let message = format!("{what}; nothing was stored for {} s; {next}", disk.stalled());
            return Some(Failure::new(Code::Disk, message));
        }
    }
    None
}

/// Asks the database, and logs what changes. Both may wait for the disk.
fn tell(database: &OpenDatabase, disk: &Disk, dir: &Path, asked: &Receiver<()>) {
    let mut told = None;
    while asked.recv().is_ok() {
        if let Ok(found) = nix::sys::statvfs::statvfs(dir) {
            disk.free_bytes.store(
                found.blocks_available() * found.fragment_size(),
                Ordering::Relaxed,
            );
            disk.bytes
                .store(found.blocks() * found.fragment_size(), Ordering::Relaxed);
        }
        let stopped = database.monitor.is_write_stopped();
        disk.is_write_stopped.store(stopped, Ordering::Relaxed);
        let failed = database.monitor.background_errors();
        if failed > disk.background_errors.swap(failed, Ordering::Relaxed) {
            tracing::warn!(
                failed,
                "the database can't flush or compact its files; is the disk full?"
            );
        }
        let trouble = disk.trouble();
        if trouble != told {
            match trouble {
                Some(trouble) => tracing::warn!(seconds = disk.stalled(), "{trouble}"),
                None => tracing::info!("the disk takes writes again"),
            }
            told = trouble;
        }
    }
}

/// What one look shows.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    writes: Calls,
    syncs: Calls,
    is_write_stopped: bool,
    has_failed: bool,
}

/// Counts looks, not seconds: a process that was frozen for an hour has not waited for its disk.
#[derive(Debug, Default)]
struct Judge {
    last: Seen,
    stalled: u32,
}

impl Judge {
    /// For how many looks nothing has got through.
    fn look(&mut self, seen: Seen) -> u32 {
        let last = std::mem::replace(&mut self.last, seen);
        let hangs = |before: Calls, now: Calls| before.begun > before.ended && now.ended == before.ended;
        let is_stopped = seen.is_write_stopped && seen.writes.ended == last.writes.ended;
        let is_stalled = is_stopped || hangs(last.writes, seen.writes) || hangs(last.syncs, seen.syncs);
        self.stalled = if is_stalled { self.stalled + 1 } else { 0 };
        self.stalled
    }

    /// Whether it is time to end.
    fn is_over(&self) -> bool {
        let compacts = self.last.is_write_stopped && !self.last.has_failed;
        self.stalled >= if compacts { COMPACTING } else { PATIENCE }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(begun: u64, ended: u64) -> Calls {
        Calls { begun, ended }
    }

    /// How many of so many looks at the same thing it takes to the end.
    fn ends_after(seen: Seen) -> Option<u32> {
        let mut judge = Judge::default();
        judge.look(seen);
        (1..=2 * COMPACTING).find(|_| {
            judge.look(seen);
            judge.is_over()
        })
    }

    #[test]
    fn a_disk_that_hangs_or_is_too_full_to_compact_ends_the_replica() {
        let idle = Seen {
            writes: calls(7, 7),
            syncs: calls(3, 3),
            ..Seen::default()
        };
        assert_eq!(ends_after(idle), None);
        let syncs = Seen {
            syncs: calls(4, 3),
            ..idle
        };
        assert_eq!(ends_after(syncs), Some(PATIENCE));
        let writes = Seen {
            writes: calls(9, 7),
            ..idle
        };
        assert_eq!(ends_after(writes), Some(PATIENCE));
        let compacts = Seen {
            is_write_stopped: true,
            ..idle
        };
        assert_eq!(ends_after(compacts), Some(COMPACTING));
        let full = Seen {
            has_failed: true,
            ..compacts
        };
        assert_eq!(ends_after(full), Some(PATIENCE));
    }

    #[test]
    fn a_slow_disk_is_no_trouble_as_long_as_something_gets_through() {
        let mut judge = Judge::default();
        for done in 0..2 * u64::from(COMPACTING) {
            let seen = Seen {
                syncs: calls(done + 1, done),
                ..Seen::default()
            };
            assert_eq!(judge.look(seen), 0);
        }
        let hangs = judge.last;
        assert_eq!([judge.look(hangs), judge.look(hangs)], [1, 2]);
        let answers = Seen {
            syncs: calls(5000, 5000),
            ..hangs
        };
        assert_eq!(judge.look(answers), 0);
    }
}
