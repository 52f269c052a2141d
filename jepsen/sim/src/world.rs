//! The [`World`] implements the hooks of `palyra-platform`: it tracks which task belongs to which replica, simulates
//! each replica's clocks, and delays or crashes replicas at failpoints (`io_point`).
//!
//! Invariant: every decision depends only on the seed and on the order of calls from the single thread.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use palyra_platform::{Hooks, Instant, IoOutcome};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::breaks::Break;
use crate::chance::{self, Stream};
use crate::faults::Kind;
use crate::raft::Raft;
use crate::reach::Reached;
use crate::setup::{IDS, Setup};

/// Unix time at which every simulation begins, in milliseconds: 2026-01-01.
pub(crate) const EPOCH_MS: u64 = 1_767_225_600_000;

/// Identifies one process of a replica, and tags all of its tasks. Each restart gets a new `Life`, so that leftover
/// tasks of the previous process cannot act for the new process or kill it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Life(u64);

/// The multiplier in the encoding of a `Life`: sequence number * `LIFE_STEP` + replica id.
const LIFE_STEP: u64 = 16;

impl Life {
    /// Builds the id of a replica's process. `number` counts process starts across all replicas.
    pub(crate) fn of(replica: u64, number: u64) -> Life {
        Life(number * LIFE_STEP + replica)
    }

    /// Returns the id of the replica that this process runs.
    pub(crate) fn replica(self) -> u64 {
        self.0 % LIFE_STEP
    }

    /// Returns the tag for this process's tasks.
    pub(crate) fn tag(self) -> u64 {
        self.0
    }
}

/// A replica's crash and its reason.
#[derive(Clone, Debug)]
pub(crate) struct Death {
    /// The process that crashed.
    pub(crate) life: Life,
    pub(crate) reason: String,
    /// Whether the crash was injected. Any other crash is a violation.
    pub(crate) injected: bool,
}

/// A countdown to an injected crash.
#[derive(Clone, Copy, Debug)]
struct Fuse {
    /// Number of failpoints left until the crash.
    left: u64,
    /// If set, only failpoints with this name count.
    at: Option<&'static str>,
}

#[derive(Default)]
struct Inner {
    /// The running processes and their tasks.
    tasks: BTreeMap<Life, Vec<AbortHandle>>,
    lives: u64,
    skew_ms: BTreeMap<u64, i64>,
    fuses: BTreeMap<u64, Fuse>,
    /// Whether to crash the next replica that writes a membership change.
    change_kills: bool,
    stall_ms: BTreeMap<u64, u64>,
    /// Processes that an injected crash is about to kill.
    crashing: BTreeSet<Life>,
    deaths: Vec<Death>,
    panics: Vec<String>,
    trace: bool,
    digest: u64,
    reached: Reached,
    /// Virtual milliseconds that a sync may take at most.
    sync_ms: u64,
    points: Points,
    /// Number of planned faults injected so far.
    strikes: u64,
}

/// Failpoints that randomly yield, delay or crash. Each is enabled in a quarter of the seeds.
#[derive(Default)]
struct Points {
    seed: Option<u64>,
    on: BTreeMap<&'static str, bool>,
    crashes: u64,
}

/// What happens when a task passes a failpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Passage {
    Straight,
    Yields,
    Waits(u64),
    Dies,
}

/// The chance, in percent, that an enabled failpoint triggers.
const POINT_PERCENT: u64 = 5;
/// Limits random crashes at failpoints in one run, because some failpoints are reached thousands of times.
const POINT_DEATHS: u64 = 4;

impl Points {
    fn pass(&mut self, name: &'static str) -> Passage {
        let Some(seed) = self.seed else {
            return Passage::Straight;
        };
        let on = *self
            .on
            .entry(name)
            .or_insert_with(|| Stream::new(seed, name).percent(25));
        if !on || !chance::percent(POINT_PERCENT) {
            return Passage::Straight;
        }
        match chance::below(20) {
            0 if self.crashes < POINT_DEATHS => {
                self.crashes += 1;
                Passage::Dies
            }
            0..=11 => Passage::Yields,
            _ => Passage::Waits(chance::between(1, 40)),
        }
    }
}

impl Inner {
    /// Decides what happens to this process at the failpoint `name`.
    fn pass(&mut self, life: Life, name: &'static str) -> Passage {
        if !self.tasks.contains_key(&life) {
            return Passage::Straight;
        }
        let replica = life.replica();
        let mut dies = false;
        if let Some(fuse) = self.fuses.get_mut(&replica)
            && fuse.at.is_none_or(|at| at == name)
        {
            fuse.left = fuse.left.saturating_sub(1);
            dies = fuse.left == 0;
        }
        let passage = if dies {
            self.fuses.remove(&replica);
            Passage::Dies
        } else {
            self.points.pass(name)
        };
        if passage == Passage::Dies {
            self.crashing.insert(life);
            self.reached.note(&format!("crash-at-{name}"));
            return passage;
        }
        if passage != Passage::Straight {
            self.reached.note("point-struck");
            return passage;
        }
        // Only log writes and syncs are delayed. Delaying the state machine would slow the run but reorder nothing.
        if !name.starts_with("log.s") && !name.starts_with("log.w") {
            return Passage::Straight;
        }
        match self.stall_ms.remove(&replica) {
            Some(stall) => {
                self.reached.note("disk-stalled");
                Passage::Waits(stall)
            }
            None if name == "log.sync" => match chance::below(self.sync_ms + 1) {
                0 => Passage::Straight,
                delay => Passage::Waits(delay),
            },
            None => Passage::Straight,
        }
    }
}

/// Whether a failure comes from an injected disk fault. The in-memory engine marks injected errors, and only a
/// simulated disk can be full.
pub(crate) fn by_broken_disk(reason: &str) -> bool {
    reason.contains("injected") || reason.contains("no space is left")
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The rounding error of scaling a duration and scaling it back.
const ROUNDING: Duration = Duration::from_nanos(1);

fn scaled(time: Duration, by: u64, of: u64) -> Duration {
    let nanos = time.as_nanos() * u128::from(by) / u128::from(of);
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// Converts a true duration to the duration measured by a clock that is fast by `parts` per thousand.
fn local_of(time: Duration, parts: i64) -> Duration {
    if parts == 0 {
        return time;
    }
    scaled(time, 1_000_u64.saturating_add_signed(parts), 1_000)
}

/// Converts a drifting clock's duration to true time. Rounds up, because a task woken early would spin forever.
fn true_of(local: Duration, parts: i64) -> Duration {
    if parts == 0 {
        return local;
    }
    scaled(local, 1_000, 1_000_u64.saturating_add_signed(parts)) + ROUNDING
}

/// Mixes bytes into a digest, eight at a time. Not cryptographic: it only has to distinguish two runs.
fn mixed(digest: u64, bytes: &[u8]) -> u64 {
    let one = |digest: u64, word: u64| {
        (digest ^ word)
            .wrapping_mul(0x0000_0100_0000_01b3)
            .rotate_left(23)
    };
    let (words, rest) = bytes.as_chunks::<8>();
    let digest = words.iter().fold(digest ^ bytes.len() as u64, |digest, word| {
        one(digest, u64::from_be_bytes(*word))
    });
    if rest.is_empty() {
        return digest;
    }
    one(
        digest,
        rest.iter().fold(0, |word, byte| (word << 8) | u64::from(*byte)),
    )
}

/// The simulated environment. Each process has exactly one.
pub(crate) struct World {
    inner: Mutex<Inner>,
    /// Each replica's clock and timer drift in parts per thousand, indexed by replica id.
    drift: Vec<i64>,
    start: tokio::time::Instant,
    died: Notify,
    broken: Option<Break>,
    raft: Mutex<Raft>,
}

impl World {
    /// Creates a world that starts now. The Tokio runtime must be paused.
    pub(crate) fn new(trace: bool, broken: Option<Break>, setup: &Setup) -> Self {
        let mut inner = Inner {
            trace,
            sync_ms: setup.sync_ms,
            digest: 0xcbf2_9ce4_8422_2325,
            ..Inner::default()
        };
        let parts = |id| setup.drift.get(&id).copied().unwrap_or(0);
        let drift: Vec<i64> = (0..=IDS).map(parts).collect();
        if drift.iter().any(|parts| *parts != 0) {
            inner.reached.note("clock-drifted");
        }
        World {
            inner: Mutex::new(inner),
            drift,
            start: tokio::time::Instant::now(),
            died: Notify::new(),
            broken,
            raft: Mutex::default(),
        }
    }

    /// Returns the Raft safety checker, which observes disk writes.
    pub(crate) fn raft(&self) -> MutexGuard<'_, Raft> {
        self.raft.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the active deliberate defect, if any.
    pub(crate) fn broken(&self) -> Option<Break> {
        self.broken
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        // There is one thread, so a poisoned lock only means that a replica's task panicked while holding it.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Virtual milliseconds since the beginning.
    pub(crate) fn elapsed_ms(&self) -> u64 {
        ms(self.start.elapsed())
    }

    /// Virtual nanoseconds since the beginning.
    pub(crate) fn elapsed_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records an event. Its time feeds the determinism digest; its text is formatted and printed only when tracing.
    pub(crate) fn note(&self, event: fmt::Arguments<'_>) {
        let at = self.elapsed_ms();
        let mut inner = self.inner();
        inner.digest = mixed(inner.digest, &at.to_le_bytes());
        if inner.trace {
            println!("{at:>8} ms  {event}");
        }
    }

    /// Feeds bytes that are not traced, such as messages and disk writes, into the digest.
    pub(crate) fn absorb<'a>(&self, parts: impl IntoIterator<Item = &'a [u8]>) {
        let mut inner = self.inner();
        inner.digest = parts.into_iter().fold(inner.digest, mixed);
    }

    /// Increments a coverage counter; see [`crate::reach`].
    pub(crate) fn reach(&self, name: &str) {
        self.inner().reached.note(name);
    }

    /// Returns the coverage counters.
    pub(crate) fn reached(&self) -> Reached {
        self.inner().reached.clone()
    }

    /// Returns the digest of the run so far, which two runs of one seed must share.
    pub(crate) fn digest(&self) -> u64 {
        self.inner().digest
    }

    /// Enables random failpoints, selected by `seed`. `None` disables them.
    pub(crate) fn arm_points(&self, seed: Option<u64>) {
        self.inner().points.seed = seed;
    }

    /// Counts an injected fault of this kind.
    pub(crate) fn struck(&self, kind: Kind) {
        let mut inner = self.inner();
        inner.strikes += 1;
        inner.reached.note(&format!("struck-{}", kind.name()));
    }

    /// Returns the number of planned faults injected so far.
    pub(crate) fn strikes(&self) -> u64 {
        self.inner().strikes
    }

    /// Returns the largest clock drift of any replica, in parts per thousand.
    pub(crate) fn worst_drift(&self) -> u64 {
        let worst = self.drift.iter().map(|parts| parts.unsigned_abs()).max();
        worst.unwrap_or(0)
    }

    fn drift_of(&self, replica: u64) -> i64 {
        let at = usize::try_from(replica).unwrap_or(usize::MAX);
        self.drift.get(at).copied().unwrap_or(0)
    }

    /// Converts a true duration to the duration that this replica's drifting clock measures.
    fn drifted(&self, replica: u64, time: Duration) -> Duration {
        local_of(time, self.drift_of(replica))
    }

    /// Sets the offset of a replica's wall clock to `ms` milliseconds.
    pub(crate) fn skew(&self, replica: u64, ms: i64) {
        self.inner().skew_ms.insert(replica, ms);
    }

    /// Whether any replica's wall clock was ever wrong, or ran at another speed.
    pub(crate) fn clocks_were_wrong(&self) -> bool {
        let jumped = !self.inner().skew_ms.is_empty();
        jumped || self.worst_drift() > 0
    }

    /// Makes a replica crash after it reaches `left` more failpoints. If `at` is set, only failpoints of that name
    /// count.
    pub(crate) fn crash_at_io_point(&self, replica: u64, left: u64, at: Option<&'static str>) {
        self.note(format_args!(
            "r{replica} will crash at io point {left} {}",
            at.unwrap_or("of any name")
        ));
        self.inner().fuses.insert(replica, Fuse { left, at });
    }

    /// Makes the next replica that starts a membership change crash, usually before it completes the change.
    pub(crate) fn kill_in_change(&self) {
        self.inner().change_kills = true;
    }

    /// Called when a replica writes a membership entry. Arms the crash that `kill_in_change` requested.
    pub(crate) fn change_begun(&self, replica: u64) {
        if std::mem::take(&mut self.inner().change_kills) {
            self.reach("change-cut-short");
            self.crash_at_io_point(replica, chance::between(1, 6), None);
        }
    }

    /// Makes a replica's next sync take `ms` milliseconds.
    pub(crate) fn stall_disk(&self, replica: u64, ms: u64) {
        self.note(format_args!("disk of r{replica} stalls for {ms} ms"));
        self.inner().stall_ms.insert(replica, ms);
    }

    /// Cancels all pending crashes and stalls, and disables random failpoints.
    pub(crate) fn steady(&self) {
        let mut inner = self.inner();
        inner.fuses.clear();
        inner.change_kills = false;
        inner.stall_ms.clear();
        inner.points.seed = None;
    }

    /// Registers a new process for a replica that is not running.
    pub(crate) fn begin(&self, replica: u64) -> Life {
        let mut inner = self.inner();
        inner.lives += 1;
        let life = Life::of(replica, inner.lives);
        inner.tasks.insert(life, Vec::new());
        life
    }

    /// Whether this process is still running.
    pub(crate) fn lives(&self, life: Life) -> bool {
        self.inner().tasks.contains_key(&life)
    }

    /// Aborts every task of a process at its await point, as SIGKILL would.
    pub(crate) fn kill(&self, life: Life) {
        let tasks = {
            let mut inner = self.inner();
            inner.fuses.remove(&life.replica());
            inner.tasks.remove(&life).unwrap_or_default()
        };
        for task in tasks {
            task.abort();
        }
    }

    /// Waits until a replica has crashed since the last call.
    pub(crate) async fn died(&self) {
        self.died.notified().await;
    }

    /// Returns and clears the replica crashes recorded since the last call.
    pub(crate) fn take_deaths(&self) -> Vec<Death> {
        std::mem::take(&mut self.inner().deaths)
    }

    /// Records a panic. Any panic is a violation.
    pub(crate) fn panicked(&self, what: String) {
        self.inner().panics.push(what);
    }

    /// Returns the messages of all panics so far.
    pub(crate) fn panics(&self) -> Vec<String> {
        self.inner().panics.clone()
    }
}

impl Hooks for World {
    fn on_spawn(&self, tag: Option<u64>, _name: &dyn Display, task: AbortHandle) {
        let Some(life) = tag.map(Life) else { return };
        let mut inner = self.inner();
        let Some(tasks) = inner.tasks.get_mut(&life) else {
            drop(inner);
            // Abort the task, because its replica process is dead. It was spawned while a task was being dropped, or by
            // a caller that has not noticed the crash.
            return task.abort();
        };
        if tasks.len() % 256 == 255 {
            tasks.retain(|task| !task.is_finished());
        }
        tasks.push(task);
    }

    fn wall_ms(&self, tag: Option<u64>) -> u64 {
        let replica = tag.map_or(0, |t| Life(t).replica());
        let skew = self.inner().skew_ms.get(&replica).copied().unwrap_or(0);
        let local = self.drifted(replica, self.start.elapsed());
        (EPOCH_MS + ms(local)).saturating_add_signed(skew)
    }

    fn boot_ms(&self, tag: Option<u64>) -> u64 {
        // Give each machine a different boot time, hours apart, so that comparing two boot clocks gives wrong results.
        let machine = tag.map_or(0, |t| Life(t).replica());
        (1 + machine * 7) * 3_600_000 + ms(self.drifted(machine, self.start.elapsed()))
    }

    fn to_local(&self, tag: Option<u64>, time: Instant) -> Instant {
        let replica = tag.map_or(0, |t| Life(t).replica());
        self.start + self.drifted(replica, time.saturating_duration_since(self.start))
    }

    fn to_true(&self, tag: Option<u64>, time: Instant) -> Instant {
        let replica = tag.map_or(0, |t| Life(t).replica());
        self.start + true_of(time.saturating_duration_since(self.start), self.drift_of(replica))
    }

    fn fill_random(&self, _tag: Option<u64>, buf: &mut [u8]) {
        chance::fill(buf);
    }

    fn io_point(&self, tag: Option<u64>, name: &'static str) -> Option<BoxFuture<'static, IoOutcome>> {
        let life = Life(tag?);
        let mut inner = self.inner();
        if name == "snapshot.flipped" {
            inner.reached.note("snapshot-installed");
        }
        let passage = inner.pass(life, name);
        drop(inner);
        if passage == Passage::Straight {
            return None;
        }
        Some(Box::pin(async move {
            match passage {
                Passage::Straight => {}
                Passage::Yields => tokio::task::yield_now().await,
                Passage::Waits(delay) => tokio::time::sleep(Duration::from_millis(delay)).await,
                Passage::Dies => return IoOutcome::Crash,
            }
            IoOutcome::Continue
        }))
    }

    fn abort(&self, tag: Option<u64>, reason: &str) {
        let Some(life) = tag.map(Life) else {
            self.panicked(format!("abort outside of any replica: {reason}"));
            return;
        };
        if !self.lives(life) {
            return;
        }
        let crashed = self.inner().crashing.contains(&life);
        let injected = crashed || by_broken_disk(reason);
        self.note(format_args!("r{} ends itself: {reason}", life.replica()));
        if injected && !crashed {
            self.reach("disk-failed");
        }
        self.inner().deaths.push(Death {
            life,
            reason: reason.to_owned(),
            injected,
        });
        self.kill(life);
        self.died.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleeping_on_a_drifting_clock_never_wakes_up_early() {
        let mut draw = Stream::new(1, "clocks");
        for _ in 0..100_000 {
            let local = Duration::from_nanos(draw.below(100_000_000_000));
            for parts in [-50, -7, -1, 0, 1, 3, 50] {
                let woken = local_of(true_of(local, parts), parts);
                assert!(woken >= local, "{local:?} by {parts}");
                assert!(woken <= local + 2 * ROUNDING, "{local:?} by {parts}");
            }
        }
    }
}
