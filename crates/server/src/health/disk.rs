//! Whether the disk takes writes: for the log, for metrics and readiness, and for the end of a replica whose disk
//! doesn't.
//!
//! Within half a second of a disk that hangs, `palyra_replica` has a leader fall silent, and the others elect another
//! one. What is watched here is the rest: nodes stay with a replica that can't store anything, and RocksDB may wait
//! without an error when it finds no room for its files, even after there is room again.
//!
//! Invariant: who judges waits for no disk, no task and no log, since any of them may be what hangs.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::time::Duration;

use palyra_control::DiskReport;
use palyra_pki::layout;
use palyra_storage::{Calls, Engine, Monitor};
use tokio::sync::watch;

use crate::exit::{Code, Failure};
use crate::metered::Meter;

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
/// Writes to an exhausted disk after which the replica ends. They go into room that the database has set aside, so a
/// quiet replica reads on, and a busy one stops in order before a write fails.
const LAST_WRITES: u64 = 256;
/// Looks over which the time of syncs is averaged.
const SYNC_WINDOW: usize = 30;
/// Fewer syncs than this say nothing of a disk's speed.
const SYNC_SAMPLES: u64 = 5;

/// What is known of the disk.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// Looks since a write or sync got through, while one waits.
    stalled: AtomicU32,
    is_write_stopped: AtomicBool,
    background_errors: AtomicU64,
    free_bytes: AtomicU64,
    bytes: AtomicU64,
    free_inodes: AtomicU64,
    inodes: AtomicU64,
    sync_us: AtomicU64,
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

    /// Room and speed, as they were measured last.
    pub(crate) fn report(&self) -> DiskReport {
        DiskReport {
            available_bytes: self.free_bytes.load(Ordering::Relaxed),
            size_bytes: self.bytes.load(Ordering::Relaxed),
            available_inodes: self.free_inodes.load(Ordering::Relaxed),
            inodes: self.inodes.load(Ordering::Relaxed),
            sync_us: self.sync_us.load(Ordering::Relaxed),
            is_stalled: self.trouble().is_some(),
        }
    }

    /// The database is what grows, and may have a file system of its own.
    fn measure_room(&self, dir: &Path) {
        if let Some(room) = room_of(&dir.join(layout::DB)) {
            self.free_bytes.store(room.available_bytes, Ordering::Relaxed);
            self.bytes.store(room.size_bytes, Ordering::Relaxed);
            self.free_inodes.store(room.available_inodes, Ordering::Relaxed);
            self.inodes.store(room.inodes, Ordering::Relaxed);
        }
    }

    /// Flushes and compactions that failed since the start.
    pub(crate) fn background_errors(&self) -> u64 {
        self.background_errors.load(Ordering::Relaxed)
    }
}

/// The bytes and inodes of the file system that holds `dir`.
pub(crate) fn room_of(dir: &Path) -> Option<DiskReport> {
    let found = nix::sys::statvfs::statvfs(dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    Some(DiskReport {
        available_bytes: bytes(found.blocks_available()),
        size_bytes: bytes(found.blocks()),
        available_inodes: found.files_available(),
        inodes: found.files(),
        ..DiskReport::default()
    })
}

/// The open database: the monitor first, so that whoever waits for the engine finds the folder closed.
pub(crate) struct OpenDatabase {
    /// What tells of it.
    pub(crate) monitor: Monitor,
    /// The meter counts its syncs and their time.
    pub(crate) meter: Arc<Meter>,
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
    disk.measure_room(dir);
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
            // Closing the database would wait for a disk that hangs; on any other it is closed in order.
            let _held = disk.trouble().is_some().then_some((database, ask));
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
            is_exhausted: disk.report().is_exhausted(),
        };
        disk.stalled.store(judge.look(seen), Ordering::Relaxed);
        // One that still waits for the disk is not asked again.
        let _ = ask.try_send(());
        if judge.exhausted_writes >= LAST_WRITES {
            let (dir, left) = (dir.display(), disk.report().available_bytes >> 10);
            let message = format!("{dir}: almost no space is left ({left} KiB); free some (`df -h {dir}`)");
            return Some(Failure::new(Code::Disk, message));
        }
        if judge.is_over() {
            let what = disk.trouble().unwrap_or_default();
            let next = format!("`df -h {}`, `df -i` and `dmesg` show more", dir.display());
            let message = format!("{what}; nothing was stored for {} s; {next}", disk.stalled());
            return Some(Failure::new(Code::Disk, message));
        }
    }
    None
}

/// Asks the database, and logs what changes. Both may wait for the disk.
fn tell(database: &OpenDatabase, disk: &Disk, dir: &Path, asked: &Receiver<()>) {
    let mut told = None;
    let (mut syncs, mut conditions) = (Syncs::default(), Vec::new());
    while asked.recv().is_ok() {
        disk.measure_room(dir);
        let mean = syncs.mean_us(database.meter.syncs(), database.meter.sync_us());
        disk.sync_us.store(mean, Ordering::Relaxed);
        let report = disk.report();
        if conditions != report.conditions() {
            conditions = report.conditions();
            tracing::warn!(
                ?conditions,
                report.available_bytes,
                report.sync_us,
                "the disk's conditions changed"
            );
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

/// The meter's count and time of syncs at the last looks.
#[derive(Debug, Default)]
struct Syncs(VecDeque<(u64, u64)>);

impl Syncs {
    /// Takes the meter's totals, and returns the mean time of a sync in the window; 0 when there were too few.
    fn mean_us(&mut self, count: u64, total_us: u64) -> u64 {
        self.0.truncate(SYNC_WINDOW);
        let (first_count, first_us) = self.0.back().copied().unwrap_or((count, total_us));
        self.0.push_front((count, total_us));
        match count - first_count {
            0..SYNC_SAMPLES => 0,
            syncs => (total_us - first_us) / syncs,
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
    is_exhausted: bool,
}

/// Counts looks, not seconds: a process that was frozen for an hour has not waited for its disk.
#[derive(Debug, Default)]
struct Judge {
    last: Seen,
    /// Writes since the disk was first seen exhausted.
    exhausted_writes: u64,
    stalled: u32,
}

impl Judge {
    /// For how many looks nothing has got through.
    fn look(&mut self, seen: Seen) -> u32 {
        let last = std::mem::replace(&mut self.last, seen);
        self.exhausted_writes = match last.is_exhausted && seen.is_exhausted {
            true => self.exhausted_writes + (seen.writes.ended - last.writes.ended),
            false => 0,
        };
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
    fn slow_syncs_count_while_they_are_recent() {
        let mut syncs = Syncs::default();
        let slow: Vec<u64> = (0..7).map(|count| syncs.mean_us(count, count * 300)).collect();
        assert_eq!(slow, [0, 0, 0, 0, 0, 300, 300]);
        let fast: Vec<u64> = (1..=30)
            .map(|more| syncs.mean_us(6 + more, 1_800 + more))
            .collect();
        assert_eq!(fast[28..], [10, 1]);
    }

    #[test]
    fn only_writes_to_an_exhausted_disk_lead_to_the_end() {
        let mut judge = Judge::default();
        let looks = [(900, true), (900, true), (950, true), (990, true), (999, false)];
        let counted = looks.map(|(writes, is_exhausted)| {
            judge.look(Seen {
                writes: calls(writes, writes),
                is_exhausted,
                ..Seen::default()
            });
            judge.exhausted_writes
        });
        assert_eq!(counted, [0, 0, 50, 90, 0]);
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
