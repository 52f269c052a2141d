//! [`Hooks`] lets a simulation control time, randomness and crashes. A task's tag says which replica it belongs to.
//!
//! This module also has [`io_point`] and [`abort`]. The implementer of [`Hooks`] decides when to crash and how to skew
//! clocks. Invariant: hooks are installed at most once per process, before the first task, and are never removed.

use std::fmt::Display;
use std::future::Future;
use std::io::Write;
use std::sync::OnceLock;

use futures::future::BoxFuture;
use tokio::task::AbortHandle;
use tokio::time::Instant;

static HOOKS: OnceLock<&'static dyn Hooks> = OnceLock::new();

tokio::task_local! {
    static TAG: u64;
}

/// The simulation's decision at an I/O point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoOutcome {
    /// Continue as in production, after any delay that the hook added.
    Continue,
    /// Crash the task's replica: [`Hooks::abort`] is called and the task never resumes.
    Crash,
}

/// The interface that a simulation implements. `tag` is the calling task's tag from [`scope`], if it has one.
///
/// Every method must depend only on the seed and on earlier simulated events, or the run cannot be replayed.
pub trait Hooks: Send + Sync {
    /// Called when a task is spawned, before it runs. `name` is the source location (`file:line`) or, for
    /// [`crate::spawn_io`], the thread name. Aborting all tasks with one tag simulates `kill -9` of that replica.
    fn on_spawn(&self, tag: Option<u64>, name: &dyn Display, task: AbortHandle);
    /// Milliseconds since the Unix epoch as the replica's skewed wall clock shows them.
    fn wall_ms(&self, tag: Option<u64>) -> u64;
    /// Milliseconds on the replica's boot clock, which is monotonic and keeps running during suspend.
    fn boot_ms(&self, tag: Option<u64>) -> u64;
    /// Fills `buf` from the seed.
    fn fill_random(&self, tag: Option<u64>, buf: &mut [u8]);
    /// Converts the runtime's time to the replica's clock, which [`crate::now`] and timers use. A replica with a fast
    /// clock times out early. The result must increase with `time`.
    fn to_local(&self, tag: Option<u64>, time: Instant) -> Instant {
        let _ = tag;
        time
    }
    /// The inverse of `to_local`: converts a time on the replica's clock to the runtime's clock.
    fn to_true(&self, tag: Option<u64>, time: Instant) -> Instant {
        let _ = tag;
        time
    }
    /// Called at each [`io_point`]. The returned future may yield or sleep. `None` continues immediately.
    fn io_point(&self, tag: Option<u64>, name: &'static str) -> Option<BoxFuture<'static, IoOutcome>>;
    /// Kills the replica: all its tasks must be aborted when this returns. The calling task then unwinds.
    fn abort(&self, tag: Option<u64>, reason: &str);
}

/// Routes this crate's functions through a simulation's hooks for the rest of the process.
///
/// # Panics
/// If hooks are already installed, because two simulations in one process would share each other's tasks.
pub fn install(hooks: &'static dyn Hooks) {
    assert!(
        HOOKS.set(hooks).is_ok(),
        "platform hooks were installed already in this process"
    );
}

/// Whether simulation hooks are installed. Used by the few code paths that cannot run on virtual time.
pub fn simulated() -> bool {
    hooks().is_some()
}

pub(crate) fn hooks() -> Option<&'static dyn Hooks> {
    HOOKS.get().copied()
}

/// Returns the running task's tag (its replica in a simulation), or `None` outside [`scope`].
pub fn tag() -> Option<u64> {
    TAG.try_with(|tag| *tag).ok()
}

/// Runs `future` with `tag`. All tasks that it spawns, directly or indirectly, inherit the tag.
pub fn scope<F: Future>(tag: u64, future: F) -> impl Future<Output = F::Output> {
    TAG.scope(tag, future)
}

/// Runs a synchronous `body` under `tag`.
pub fn scope_sync<T>(tag: u64, body: impl FnOnce() -> T) -> T {
    TAG.sync_scope(tag, body)
}

/// Marks a fault injection point next to disk or network I/O. In production it costs one load and never waits. A
/// simulation or the fault harness may delay or crash the replica here. Names are stable: `component.step`.
pub async fn io_point(name: &'static str) {
    let Some(hooks) = hooks() else {
        return failpoint(name).await;
    };
    let Some(passage) = hooks.io_point(tag(), name) else {
        return;
    };
    match passage.await {
        IoOutcome::Continue => {}
        IoOutcome::Crash => {
            hooks.abort(tag(), name);
            // The task is aborted at this await.
            std::future::pending::<()>().await;
        }
    }
}

/// Runs the action that the fault harness armed for this point. Does nothing in production builds.
async fn failpoint(name: &'static str) {
    match palyra_fault::hit(name) {
        palyra_fault::Action::Pass => {}
        // Use SIGKILL, so that nothing is flushed or reported.
        palyra_fault::Action::Crash => {
            // Ignore the result, because a process is always allowed to signal itself.
            let _ = nix::sys::signal::raise(nix::sys::signal::Signal::SIGKILL);
        }
        palyra_fault::Action::Sleep(time) => crate::sleep(time).await,
    }
}

/// Aborts the process after an unrecoverable error, such as a failed fsync. In production it prints one line to
/// standard error and raises `SIGABRT`. In a simulation it kills the running task's replica and unwinds the task.
pub fn abort(reason: &str) -> ! {
    match hooks() {
        Some(hooks) => {
            hooks.abort(tag(), reason);
            // Avoid `panic!`: the simulation has recorded the crash, and a backtrace per injected crash would hide
            // bugs.
            std::panic::resume_unwind(Box::new(format!("aborted: {reason}")))
        }
        None => {
            // Avoid `eprintln!`: it panics if standard error is a file on a full disk, which would skip the abort.
            let _ = writeln!(std::io::stderr(), "aborting: {reason}");
            std::process::abort()
        }
    }
}
