//! Monitors the disk for logs, metrics and readiness, and stops the replica if the disk stops accepting writes.
//!
//! If a leader's disk hangs, `palyra_replica` triggers an election within half a second. This module covers the
//! remaining problems: nodes stay connected to a replica that cannot store anything, and RocksDB can block without an
//! error on a full disk, even after space is freed.
//!
//! The thread that runs the [`StallDetector`] never waits for the disk, a task or the log, since any of them may hang.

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

use crate::base::exit::{Code, Failure};
use crate::data_dir::files::room_of;
use crate::telemetry::metered::Meter;

/// The interval between two disk checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A stall is reported after this many consecutive checks without a completed write.
const REPORT_AFTER: u32 = 3;
/// The replica exits after this many consecutive checks find writes stalled, so that its nodes move to healthy
/// replicas.
const STALL_LIMIT: u32 = 30;
/// A higher limit than [`STALL_LIMIT`], used while compaction stalls writes. A restart would only repeat the
/// compaction.
const COMPACTING: u32 = 600;
/// The extra time, beyond the shutdown timeout, after which the process is aborted.
const ABORT_GRACE: Duration = Duration::from_secs(10);
/// The replica exits after this many writes to a full disk. These writes still succeed in preallocated space, so a busy
/// replica shuts down cleanly before one fails, and an idle replica keeps serving reads.
const LAST_WRITES: u64 = 256;
/// The number of checks over which sync latency is averaged.
const SYNC_WINDOW: usize = 30;
/// The minimum number of syncs needed to report an average latency.
const SYNC_SAMPLES: u64 = 5;

/// The latest disk measurements, shared between threads.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// The number of consecutive checks during which a pending write or sync has not completed.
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
    /// Returns the reason why writes are stalled, or `None` if the disk is healthy.
    pub(crate) fn trouble(&self) -> Option<&'static str> {
        let stopped = self.is_write_stopped.load(Ordering::Relaxed);
        let failed = self.background_errors() > 0;
        (self.stalled() >= REPORT_AFTER).then_some(match (stopped, failed) {
            (true, true) => {
                "the database accepts no writes because it cannot write its files; is the disk full?"
            }
            (true, false) => "the database accepts no writes until compaction catches up",
            (false, _) => "the disk is not responding",
        })
    }

    /// Returns how many seconds a pending write or sync has been stalled.
    pub(crate) fn stalled(&self) -> u32 {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Returns the latest measurements of free space and sync latency.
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

    /// Measures free space in the database's directory, which may be on its own file system.
    fn measure_room(&self, dir: &Path) {
        if let Some(room) = room_of(&dir.join(layout::DB)) {
            self.free_bytes.store(room.available_bytes, Ordering::Relaxed);
            self.bytes.store(room.size_bytes, Ordering::Relaxed);
            self.free_inodes.store(room.available_inodes, Ordering::Relaxed);
            self.inodes.store(room.inodes, Ordering::Relaxed);
        }
    }

    /// Returns the number of failed flushes and compactions since startup.
    pub(crate) fn background_errors(&self) -> u64 {
        self.background_errors.load(Ordering::Relaxed)
    }
}

/// Handles to the open database. `monitor` must be dropped first, so that dropping `engine` closes the database.
pub(crate) struct OpenDatabase {
    /// Reports the database's write progress and errors.
    pub(crate) monitor: Monitor,
    /// Counts the database's syncs and their duration.
    pub(crate) meter: Arc<Meter>,
    /// The storage engine that the replica uses.
    pub(crate) engine: Arc<dyn Engine>,
}

/// A guard that stops the disk monitor when it is dropped.
pub(crate) struct Watch {
    _stop: Sender<()>,
    /// The monitored database.
    pub(crate) database: Arc<OpenDatabase>,
}

/// Monitors the database in `dir`. If writes stall for too long, sends a failure to `fail`, and aborts the process if
/// it has not exited after `stop` plus [`ABORT_GRACE`].
pub(crate) fn start_monitor(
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
    let detector = (Arc::clone(&database), Arc::clone(disk), dir.to_owned());
    spawn("disk-teller", move || {
        tell(&teller.0, &teller.1, &teller.2, &asked)
    })?;
    spawn("disk-judge", move || {
        let (database, disk, dir) = detector;
        if let Some(failure) = wait_for_failure(&database.monitor, &disk, &dir, &stopped, &ask) {
            fail.send_modify(|first| _ = first.get_or_insert(failure));
            // Keep the database open if the disk hangs, because closing it would block. Otherwise close it cleanly.
            let _held = disk.trouble().is_some().then_some((database, ask));
            std::thread::sleep(stop + ABORT_GRACE);
            std::process::abort();
        }
    })?;
    Ok(Watch {
        _stop: watch,
        database,
    })
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(body)
        .map(drop)
}

/// Checks the disk until the monitor is stopped (`None`) or the replica must exit.
fn wait_for_failure(
    monitor: &Monitor,
    disk: &Disk,
    dir: &Path,
    stopped: &Receiver<()>,
    ask: &SyncSender<()>,
) -> Option<Failure> {
    let mut detector = StallDetector::default();
    while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(CHECK_INTERVAL) {
        let seen = DiskSample {
            writes: monitor.writes(),
            syncs: monitor.syncs(),
            is_write_stopped: disk.is_write_stopped.load(Ordering::Relaxed),
            has_failed: disk.background_errors() > 0,
            is_exhausted: disk.report().is_exhausted(),
        };
        disk.stalled.store(detector.record(seen), Ordering::Relaxed);
        // Skip the request if the measuring thread is still blocked on the disk.
        let _ = ask.try_send(());
        if detector.exhausted_writes >= LAST_WRITES {
            let (dir, left) = (dir.display(), disk.report().available_bytes >> 10);
            let message = format!("{dir}: almost no space is left ({left} KiB); free some (`df -h {dir}`)");
            return Some(Failure::new(Code::Disk, message));
        }
        if detector.is_over() {
            let what = disk.trouble().unwrap_or_default();
            let next = format!("`df -h {}`, `df -i` and `dmesg` show more", dir.display());
            let message = format!("{what}; nothing was stored for {} s; {next}", disk.stalled());
            return Some(Failure::new(Code::Disk, message));
        }
    }
    None
}

/// Measures the disk on each request and logs changes. This thread may block on the disk.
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
                "the database cannot flush or compact its files; is the disk full?"
            );
        }
        let trouble = disk.trouble();
        if trouble != told {
            match trouble {
                Some(trouble) => tracing::warn!(seconds = disk.stalled(), "{trouble}"),
                None => tracing::info!("the disk accepts writes again"),
            }
            told = trouble;
        }
    }
}

/// The cumulative sync count and time at each recent check.
#[derive(Debug, Default)]
struct Syncs(VecDeque<(u64, u64)>);

impl Syncs {
    /// Records the meter's totals and returns the mean sync latency in the window, or 0 if there were too few syncs.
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

/// The observations of one disk check.
#[derive(Clone, Copy, Debug, Default)]
struct DiskSample {
    writes: Calls,
    syncs: Calls,
    is_write_stopped: bool,
    has_failed: bool,
    is_exhausted: bool,
}

/// Detects stalled writes. Counts checks instead of seconds, so a suspended process is not mistaken for a stall.
#[derive(Debug, Default)]
struct StallDetector {
    last: DiskSample,
    /// The number of writes since the disk was first found to be full.
    exhausted_writes: u64,
    stalled: u32,
}

impl StallDetector {
    /// Records a sample and returns the number of consecutive stalled checks.
    fn record(&mut self, seen: DiskSample) -> u32 {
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

    /// Returns whether the stall has lasted long enough for the replica to exit.
    fn is_over(&self) -> bool {
        let compacts = self.last.is_write_stopped && !self.last.has_failed;
        self.stalled >= if compacts { COMPACTING } else { STALL_LIMIT }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(begun: u64, ended: u64) -> Calls {
        Calls { begun, ended }
    }

    /// Returns the number of identical samples after which the replica would exit, if it ever would.
    fn ends_after(seen: DiskSample) -> Option<u32> {
        let mut detector = StallDetector::default();
        detector.record(seen);
        (1..=2 * COMPACTING).find(|_| {
            detector.record(seen);
            detector.is_over()
        })
    }

    #[test]
    fn replica_exits_when_its_disk_hangs_or_compaction_fails() {
        let idle = DiskSample {
            writes: calls(7, 7),
            syncs: calls(3, 3),
            ..DiskSample::default()
        };
        assert_eq!(ends_after(idle), None);
        let syncs = DiskSample {
            syncs: calls(4, 3),
            ..idle
        };
        assert_eq!(ends_after(syncs), Some(STALL_LIMIT));
        let writes = DiskSample {
            writes: calls(9, 7),
            ..idle
        };
        assert_eq!(ends_after(writes), Some(STALL_LIMIT));
        let compacts = DiskSample {
            is_write_stopped: true,
            ..idle
        };
        assert_eq!(ends_after(compacts), Some(COMPACTING));
        let full = DiskSample {
            has_failed: true,
            ..compacts
        };
        assert_eq!(ends_after(full), Some(STALL_LIMIT));
    }

    #[test]
    fn reported_sync_latency_is_the_average_of_recent_syncs() {
        let mut syncs = Syncs::default();
        let slow: Vec<u64> = (0..7).map(|count| syncs.mean_us(count, count * 300)).collect();
        assert_eq!(slow, [0, 0, 0, 0, 0, 300, 300]);
        let fast: Vec<u64> = (1..=30)
            .map(|more| syncs.mean_us(6 + more, 1_800 + more))
            .collect();
        assert_eq!(fast[28..], [10, 1]);
    }

    #[test]
    fn disk_monitor_counts_writes_only_while_the_disk_is_full() {
        let mut detector = StallDetector::default();
        let looks = [(900, true), (900, true), (950, true), (990, true), (999, false)];
        let counted = looks.map(|(writes, is_exhausted)| {
            detector.record(DiskSample {
                writes: calls(writes, writes),
                is_exhausted,
                ..DiskSample::default()
            });
            detector.exhausted_writes
        });
        assert_eq!(counted, [0, 0, 50, 90, 0]);
    }

    #[test]
    fn slow_disk_is_not_reported_as_stalled_while_writes_complete() {
        let mut detector = StallDetector::default();
        for done in 0..2 * u64::from(COMPACTING) {
            let seen = DiskSample {
                syncs: calls(done + 1, done),
                ..DiskSample::default()
            };
            assert_eq!(detector.record(seen), 0);
        }
        let hangs = detector.last;
        assert_eq!([detector.record(hangs), detector.record(hangs)], [1, 2]);
        let answers = DiskSample {
            syncs: calls(5000, 5000),
            ..hangs
        };
        assert_eq!(detector.record(answers), 0);
    }
}
