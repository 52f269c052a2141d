//! Runs each seed in a forked process, which writes one result line to a pipe and exits.
//!
//! Separate processes isolate static state (`futures` counters, libraries' cached randomness) and contain hangs. The
//! parent stays single-threaded, so forking is safe.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::io::Read as _;
use std::ops::ControlFlow;
use std::os::fd::{FromRawFd as _, OwnedFd, RawFd};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::memory;

/// CPU seconds after which a seed counts as hung. A loop that awaits no timer stops virtual time forever. Wall time
/// would be unreliable on a busy machine.
const CPU_SECONDS: u64 = 20;
/// The CPU limit for seeds that simulate minutes instead of seconds.
const CPU_SECONDS_LONG: u64 = 200;
/// Wall time after which a seed that uses no CPU counts as hung.
const WATCHDOG: Duration = Duration::from_secs(600);

static IS_LONG: AtomicBool = AtomicBool::new(false);

/// Raises the CPU limit to [`CPU_SECONDS_LONG`] for all seeds that this process runs.
pub(crate) fn allow_long_seeds() {
    IS_LONG.store(true, Ordering::Relaxed);
}

/// How a seed's process exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// The process wrote this result line.
    Said(String),
    /// The process died without writing a result.
    Died(String),
    /// The process exceeded its CPU limit, or the watchdog killed it.
    Hung,
}

impl Ended {
    /// Whether the seed passed.
    pub(crate) fn is_good(&self) -> bool {
        matches!(self, Ended::Said(line) if line.starts_with("ok"))
    }
}

/// Precomputes what every child needs: the cluster's keys and certificates.
pub(crate) fn warm_up() {
    keep_memory();
    crate::papers::warm_up();
}

/// Stops malloc from returning memory to the kernel, which is wasted work in a process that lives under a second.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn keep_memory() {
    const NEVER: libc::c_int = 1 << 30;
    for (what, value) in [
        (libc::M_TRIM_THRESHOLD, NEVER),
        (libc::M_MMAP_THRESHOLD, 32 << 20),
        (libc::M_TOP_PAD, 8 << 20),
    ] {
        // SAFETY: only sets an allocator parameter, and the process is still single-threaded.
        unsafe { libc::mallopt(what, value) };
    }
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
fn keep_memory() {}

/// Returns the CPU time of all child processes that have exited.
pub(crate) fn processor_time() -> Duration {
    // SAFETY: `rusage` contains only integers, so all zeros is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is valid and writable.
    unsafe { libc::getrusage(libc::RUSAGE_CHILDREN, &mut usage) };
    let time = |time: libc::timeval| {
        let micros = time.tv_sec * 1_000_000 + time.tv_usec;
        Duration::from_micros(u64::try_from(micros).unwrap_or(0))
    };
    time(usage.ru_utime) + time(usage.ru_stime)
}

struct Child {
    pid: libc::pid_t,
    pipe: std::fs::File,
    started: Instant,
}

/// Runs `body` for each key in its own process, at most `jobs` at a time. Passes each result to `each`, and starts no
/// more processes once `each` returns `Break`.
pub(crate) fn for_each(
    keys: impl Iterator<Item = u64>,
    jobs: usize,
    body: impl Fn(u64) -> String,
    mut each: impl FnMut(u64, Ended) -> ControlFlow<()>,
) {
    let mut keys = keys.peekable();
    let mut running: BTreeMap<u64, Child> = BTreeMap::new();
    let mut going = true;
    while (going && keys.peek().is_some()) || !running.is_empty() {
        while going && running.len() < jobs.max(1) {
            let Some(key) = keys.next() else { break };
            running.insert(key, start(key, &body));
        }
        let done = wait_any(&running);
        for key in done {
            if let Some(child) = running.remove(&key) {
                going &= each(key, finish(child)).is_continue();
            }
        }
    }
}

/// Limits the CPU time of this process and of any program that it executes.
fn limit_cpu(seconds: u64) {
    let limit = libc::rlimit {
        rlim_cur: seconds,
        rlim_max: seconds,
    };
    // SAFETY: `limit` is valid for the duration of the call.
    unsafe { libc::setrlimit(libc::RLIMIT_CPU, &limit) };
}

/// Makes the kernel kill this process when its parent exits.
fn end_with_parent() {
    #[cfg(target_os = "linux")]
    // SAFETY: the call takes only integers.
    unsafe {
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL)
    };
}

fn start(key: u64, body: &impl Fn(u64) -> String) -> Child {
    let mut ends: [RawFd; 2] = [0; 2];
    // SAFETY: `ends` has room for the two descriptors.
    assert_eq!(
        unsafe { libc::pipe(ends.as_mut_ptr()) },
        0,
        "no pipe for a seed's process"
    );
    // SAFETY: the parent is single-threaded, so the child's copy of the process is consistent.
    let pid = unsafe { libc::fork() };
    assert!(pid >= 0, "no process for a seed");
    if pid == 0 {
        end_with_parent();
        limit_cpu(if IS_LONG.load(Ordering::Relaxed) {
            CPU_SECONDS_LONG
        } else {
            CPU_SECONDS
        });
        memory::begin_anew();
        // Catch panics: unwinding further would continue the parent's loop inside the child.
        let line = std::panic::catch_unwind(AssertUnwindSafe(|| body(key)))
            .unwrap_or_else(|_| "FAIL the simulation itself panicked".to_owned());
        // SAFETY: writes a valid buffer to an open descriptor, then exits without running destructors.
        unsafe {
            libc::write(ends[1], line.as_ptr().cast(), line.len().min(60_000));
            libc::_exit(0);
        }
    }
    // SAFETY: both descriptors are open and owned by nobody else.
    let read = unsafe {
        libc::close(ends[1]);
        OwnedFd::from_raw_fd(ends[0])
    };
    Child {
        pid,
        pipe: std::fs::File::from(read),
        started: Instant::now(),
    }
}

/// Waits up to a second, then returns the keys of the children whose pipe is ready or whose watchdog has expired.
fn wait_any(running: &BTreeMap<u64, Child>) -> Vec<u64> {
    use std::os::fd::AsRawFd as _;
    let keys: Vec<u64> = running.keys().copied().collect();
    let mut fds: Vec<libc::pollfd> = running
        .values()
        .map(|child| libc::pollfd {
            fd: child.pipe.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        })
        .collect();
    // SAFETY: `fds` is a valid array of its length.
    unsafe { libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, 1000) };
    keys.into_iter()
        .zip(&fds)
        .filter(|(key, fd)| fd.revents != 0 || running[key].started.elapsed() > WATCHDOG)
        .map(|(key, _)| key)
        .collect()
}

fn finish(mut child: Child) -> Ended {
    let hung = child.started.elapsed() > WATCHDOG;
    if hung {
        // SAFETY: the child has not been reaped, so its pid cannot have been reused.
        unsafe { libc::kill(child.pid, libc::SIGKILL) };
    }
    let mut said = String::new();
    let read = child.pipe.read_to_string(&mut said);
    let mut status = 0;
    // SAFETY: the child has not been reaped yet, and `status` is writable.
    unsafe { libc::waitpid(child.pid, &mut status, 0) };
    let ran_out =
        libc::WIFSIGNALED(status) && [libc::SIGXCPU, libc::SIGKILL].contains(&libc::WTERMSIG(status));
    if hung || ran_out {
        Ended::Hung
    } else if read.is_err() || said.is_empty() {
        Ended::Died(format!("wait status {status}"))
    } else {
        Ended::Said(said)
    }
}
