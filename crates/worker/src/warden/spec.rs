//! The protocol between the supervisor, the warden and the sandbox's init: one JSON message per line.
//!
//! Times are milliseconds of `CLOCK_BOOTTIME`, which counts suspend time, so a lease that expired while a laptop slept
//! is expired when it wakes.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use nix::time::{ClockId, clock_gettime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The maximum length of a message. A tool's parameters are passed in a file instead.
const LINE_MAX: usize = 1 << 20;

/// Milliseconds since boot, sleep included.
#[must_use]
pub fn boot_ms() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap_or_else(|_| nix::sys::time::TimeSpec::new(0, 0));
    u64::try_from(now.tv_sec()).unwrap_or(0) * 1000 + u64::try_from(now.tv_nsec()).unwrap_or(0) / 1_000_000
}

/// Returns the wall clock minus the boot clock, in milliseconds. An increase shows that the boot clock lost time: when
/// a virtual machine is paused or migrated, only its wall clock is corrected afterwards.
#[must_use]
pub fn ahead_ms() -> i64 {
    // Bypass libc, so that an `LD_PRELOAD` library cannot make the worker and the warden see different times.
    let wall = || {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
        now.tv_sec * 1000 + now.tv_nsec / 1_000_000
    };
    let read = |_| {
        let (before, wall, after) = (boot_ms(), wall(), boot_ms());
        (after - before, wall - i64::try_from(after).unwrap_or(0))
    };
    // Use the fastest reading, because preemption between two clock reads would look like a clock step.
    (0..8).map(read).min().map_or(0, |(_, ahead)| ahead)
}

/// A lease's local deadline, according to its latest renewal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    /// The boot-clock time at which the lease's processes must be dead. 0 until a renewal is confirmed.
    pub kill_at_ms: u64,
    /// The deadline is valid only while [`ahead_ms`] is at most this value. Above it, the boot clock has lost time.
    pub ahead_max_ms: i64,
}

impl Term {
    /// Whether the deadline is valid. If it is not, the tool must wait for another lease renewal.
    #[must_use]
    pub fn counts(&self) -> bool {
        self.kill_at_ms > 0 && ahead_ms() <= self.ahead_max_ms
    }
}

/// An argument of a tool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Arg {
    /// A literal argument.
    Plain(String),
    /// The path of one of the tool's files, relative to the tool's directory.
    Tool(String),
    /// The running `palyra` executable, for a built-in tool.
    Palyra,
}

/// A lease's resource limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bounds {
    /// Memory for all processes together.
    pub memory_bytes: u64,
    /// The number of concurrent processes.
    pub processes: u32,
    /// Disk space for all written files.
    pub disk_bytes: u64,
    /// CPU quota in percent; 100 is one core.
    pub cpu_percent: u32,
    /// Open files per process.
    pub open_files: u32,
    /// Whether the tool has network access: the host's network, or only the proxy if [`Spec::egress`] is set.
    pub network: bool,
}

/// A lease's egress settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Egress {
    /// The directory of the Unix socket over which the sandbox passes its listening socket to the worker.
    pub folder: PathBuf,
    /// Whether the tool's directory contains a CA bundle with the lease's CA.
    pub has_bundle: bool,
}

/// Everything that a warden needs to run one lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// The lease's id.
    pub lease_id: String,
    /// The lease's initial deadline.
    pub term: Term,
    /// The program and its arguments.
    pub argv: Vec<Arg>,
    /// The tool's environment, apart from the variables that the sandbox adds.
    pub env: Vec<(String, String)>,
    /// The file that becomes the tool's standard input.
    pub params: PathBuf,
    /// The directory of the tool's files.
    pub tool_dir: PathBuf,
    /// The working directory, which contains `in` and `out`.
    pub work_dir: PathBuf,
    /// An empty directory on which the private root is mounted.
    pub root_dir: PathBuf,
    /// The directory of the named workspace, if any.
    pub workspace: Option<PathBuf>,
    /// Writable paths, relative to the workspace if there is one, else to the working directory.
    pub allowed: Vec<PathBuf>,
    /// Read-only paths, relative to the same directory as `allowed`.
    pub read_only: Vec<PathBuf>,
    /// The image's root directory. `None` selects this machine's system directories.
    pub image: Option<PathBuf>,
    /// Additional host paths that the tool may read and execute.
    pub read: Vec<PathBuf>,
    /// The lease's resource limits.
    pub bounds: Bounds,
    /// The `cgroup.procs` files of the cgroups to join.
    pub cgroup_procs: Vec<PathBuf>,
    /// Which cgroup controllers were applied and which were unavailable; see [`Event::Sandbox`].
    pub cgroups: Vec<String>,
    /// The uid and gid to run as. `None` keeps the supervisor's.
    pub uid: Option<u32>,
    /// The sandbox features that must be available for the tool to start.
    pub require: Vec<String>,
    /// The egress settings, if the tool uses a proxy.
    #[serde(default)]
    pub egress: Option<Egress>,
    /// If the tool has a port: the directory of the Unix socket over which the sandbox passes its TCP sockets.
    #[serde(default)]
    pub port_dir: Option<PathBuf>,
    /// Self-test: only check that the tool could start.
    #[serde(default)]
    pub trial: bool,
    /// Sandbox features to disable: `seccomp` if the tool opts out, or others that a test wants to do without.
    #[serde(default)]
    pub without: Vec<String>,
}

/// A message to the warden, sent after the [`Spec`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// The lease was renewed. A deadline earlier than the current one is ignored, unless the tool is paused.
    Extend(Term),
    /// Stop the tool: SIGTERM, then SIGKILL after the grace period.
    Stop {
        /// The grace period, in milliseconds.
        grace_ms: u64,
    },
}

/// A message from the warden to the supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// Lists the sandbox features that were applied. An unavailable feature is listed as `-name: cause`.
    Sandbox(Vec<String>),
    /// The tool was not started.
    Refused {
        /// A stable error code.
        code: String,
        /// A human-readable explanation.
        message: String,
    },
    /// The tool has started.
    Started,
    /// The tool is paused until the lease is renewed, because this machine's clock lost time (as in a VM pause).
    Held,
    /// The tool exited or was terminated by a signal.
    Exited {
        /// The exit code, or the negated signal number.
        code: i32,
        /// The CPU time of the tool and its reaped children.
        cpu_ms: u64,
        /// The peak resident memory of the largest process.
        max_rss_bytes: u64,
    },
    /// The warden killed the tool.
    Killed {
        /// The reason: `deadline`, `supervisor`, `stopped` or `disk`.
        why: String,
        /// A human-readable explanation.
        message: String,
    },
    /// All the tool's processes have exited.
    Gone,
    /// Some of the tool's processes could not be killed.
    Left {
        /// The surviving process ids.
        pids: Vec<i32>,
    },
}

/// Writes a message as one line of JSON.
pub(crate) fn say<T: Serialize>(socket: &mut UnixStream, message: &T) -> io::Result<()> {
    let mut line = serde_json::to_vec(message).map_err(io::Error::other)?;
    line.push(b'\n');
    socket.write_all(&line)
}

/// Reassembles JSON lines from a socket.
#[derive(Debug, Default)]
pub(crate) struct Lines {
    buffer: Vec<u8>,
    /// Whether the peer has closed the socket or sent invalid data.
    pub(crate) ended: bool,
}

impl Lines {
    /// Reads from the socket once. Blocks if the socket is blocking and has no data.
    pub(crate) fn fill(&mut self, socket: &mut UnixStream) {
        let mut piece = [0u8; 16 * 1024];
        match socket.read(&mut piece) {
            Ok(0) => self.ended = true,
            Ok(count) => self.buffer.extend_from_slice(&piece[..count]),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) => {}
            Err(_) => self.ended = true,
        }
        self.ended |= self.buffer.len() > LINE_MAX;
    }

    /// Returns the next complete message. A malformed line sets `ended`.
    pub(crate) fn next<T: DeserializeOwned>(&mut self) -> Option<T> {
        let end = self.buffer.iter().position(|byte| *byte == b'\n')?;
        let line: Vec<u8> = self.buffer.drain(..=end).collect();
        let message = serde_json::from_slice(&line).ok();
        self.ended |= message.is_none();
        message
    }

    /// Blocks until a message arrives or the socket closes.
    pub(crate) fn first<T: DeserializeOwned>(&mut self, socket: &mut UnixStream) -> Option<T> {
        while !self.ended {
            if let Some(message) = self.next() {
                return Some(message);
            }
            self.fill(socket);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_line_reader_joins_partial_lines_and_stops_at_invalid_data() {
        let (mut one, mut other) = UnixStream::pair().unwrap();
        let order = Order::Extend(Term {
            kill_at_ms: 7,
            ahead_max_ms: -1,
        });
        say(&mut one, &order).unwrap();
        one.write_all(b"{\"Stop\":").unwrap();
        let mut lines = Lines::default();
        assert_eq!(lines.first::<Order>(&mut other), Some(order));
        assert_eq!(lines.next::<Order>(), None);
        one.write_all(b"{\"grace_ms\":3}}\nnonsense\n").unwrap();
        lines.fill(&mut other);
        assert_eq!(lines.next::<Order>(), Some(Order::Stop { grace_ms: 3 }));
        assert!(!lines.ended);
        assert_eq!(lines.next::<Order>(), None);
        assert!(lines.ended, "what cannot be understood is no order");
    }
}
