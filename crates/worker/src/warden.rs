//! The warden: a watchdog process for one lease. It enforces the deadline and disk limit, and kills the lease's
//! processes. The worker process that starts it is called the supervisor.
//!
//! ```text
//! supervisor ── socket ── warden (deadline, disk) ── socket ── init (PID 1 of the namespace) ── tool
//! ```
//!
//! Invariants: the deadline holds even if the supervisor is stopped or killed; if the supervisor's socket closes, the
//! warden kills everything at once; the warden exits only after the lease's processes have, or reports the survivors;
//! it blocks indefinitely only on processes that it has killed.

pub mod execute;
mod init;
pub mod spec;
pub mod supervise;

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::unistd::Pid;

use crate::sandbox::{cgroup, directory};
use spec::{Event, Lines, Order, Spec, Term, boot_ms, say};

/// How often disk usage is checked, in milliseconds.
const DISK_EVERY: u64 = 200;
/// How long to wait for killed processes to exit before reporting them as survivors.
const GONE_WITHIN: Duration = Duration::from_secs(5);
/// The write timeout on the supervisor's socket.
const SAY_WITHIN: Duration = Duration::from_millis(500);

/// The entry point of `palyra worker warden`. Stdin is the supervisor's socket; stdout and stderr are passed to the
/// tool. Call it before any thread is started.
pub fn main(as_init: bool) -> ExitCode {
    let Ok(socket) = std::io::stdin().as_fd().try_clone_to_owned() else {
        return ExitCode::FAILURE;
    };
    let mut socket = UnixStream::from(socket);
    let mut lines = Lines::default();
    let Some(spec) = lines.first::<Spec>(&mut socket) else {
        eprintln!(
            "palyra worker warden is started by palyra worker run, with a socket as its standard input"
        );
        return ExitCode::from(2);
    };
    if as_init {
        return init::run(&spec, socket, lines);
    }
    // This fails only if the process already leads its group, which is acceptable.
    let _ = nix::unistd::setsid();
    let _ = socket.set_write_timeout(Some(SAY_WITHIN));
    if boot_ms() >= spec.term.kill_at_ms {
        refuse(
            &mut socket,
            "lease_over",
            "the lease expired before the tool started",
        );
        return ExitCode::SUCCESS;
    }
    match Warden::begin(spec, socket, lines) {
        Ok(warden) => warden.watch(),
        Err((mut socket, why)) => {
            refuse(&mut socket, "sandbox_unavailable", &why);
            ExitCode::SUCCESS
        }
    }
}

fn refuse(socket: &mut UnixStream, code: &str, message: &str) {
    let (code, message) = (code.to_owned(), message.to_owned());
    let _ = say(socket, &Event::Refused { code, message });
    let _ = say(socket, &Event::Gone);
}

/// Creates a PID namespace for child processes if possible. Returns which namespaces were created and which failed.
fn namespaces(spec: &Spec) -> Vec<String> {
    let mut held = Vec::new();
    let root = crate::sandbox::machine::is_privileged();
    let (uid, gid) = (nix::unistd::geteuid(), nix::unistd::getegid());
    if spec.without.iter().any(|part| part == "pidns") {
        return vec!["-pidns: left out".to_owned()];
    }
    let mut flags = CloneFlags::CLONE_NEWPID;
    if !root {
        flags |= CloneFlags::CLONE_NEWUSER;
    }
    if let Err(error) = unshare(flags) {
        held.push(format!("-pidns: {error}"));
        return held;
    }
    if !root {
        let mapped = std::fs::write("/proc/self/setgroups", "deny")
            .and_then(|()| std::fs::write("/proc/self/uid_map", format!("0 {uid} 1")))
            .and_then(|()| std::fs::write("/proc/self/gid_map", format!("0 {gid} 1")));
        held.push(mapped.map_or_else(|error| format!("-userns: {error}"), |()| "userns".to_owned()));
    }
    held.push("pidns".to_owned());
    held
}

struct Warden {
    spec: Spec,
    supervisor: UnixStream,
    orders: Lines,
    init_socket: UnixStream,
    events: Lines,
    child: Child,
    timer: TimerFd,
    term: Term,
    /// Whether the tool is paused until the lease is renewed.
    holding: bool,
    /// When the grace period after a stop order expires.
    grace_until: Option<u64>,
    in_namespace: bool,
    disk_before: u64,
    disk_at: u64,
}

impl Warden {
    fn begin(
        spec: Spec,
        supervisor: UnixStream,
        orders: Lines,
    ) -> std::result::Result<Self, (UnixStream, String)> {
        // Adopt orphaned descendants, so that they can be killed even without a PID namespace.
        let _ = nix::sys::prctl::set_child_subreaper(true);
        let mut held = namespaces(&spec);
        held.extend(spec.cgroups.iter().cloned());
        let in_namespace = held.iter().any(|part| part == "pidns");
        let begun = || -> std::io::Result<(Child, UnixStream, TimerFd)> {
            let (mut init_socket, theirs) = UnixStream::pair()?;
            let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC)?;
            let child = Command::new("/proc/self/exe")
                .arg0("palyra")
                .args(["worker", "warden", "--init"])
                .env_clear()
                .current_dir("/")
                .stdin(Stdio::from(std::os::fd::OwnedFd::from(theirs)))
                .spawn()?;
            let told = Spec {
                cgroups: held.clone(),
                ..spec.clone()
            };
            say(&mut init_socket, &told)?;
            init_socket.set_nonblocking(true)?;
            Ok((child, init_socket, timer))
        };
        let (child, init_socket, timer) = match begun() {
            Ok(begun) => begun,
            Err(error) => return Err((supervisor, format!("cannot create the sandbox: {error}"))),
        };
        if supervisor.set_nonblocking(true).is_err() {
            return Err((supervisor, "the supervisor's socket cannot be used".to_owned()));
        }
        // Make the OOM killer avoid the warden, which uses little memory and must survive to stop the tool.
        let _ = std::fs::write("/proc/self/oom_score_adj", "-900");
        let _ = supervisor.set_write_timeout(Some(SAY_WITHIN));
        let disk_before = spec
            .workspace
            .as_deref()
            .map_or(0, |path| directory::used(path).bytes);
        let mut warden = Self {
            term: spec.term,
            holding: false,
            spec,
            supervisor,
            orders,
            init_socket,
            events: Lines::default(),
            child,
            timer,
            grace_until: None,
            in_namespace,
            disk_before,
            disk_at: boot_ms() + DISK_EVERY,
        };
        warden.arm();
        Ok(warden)
    }

    /// Sets the deadline timer. Its clock counts suspend time, so it fires at once after a long suspend.
    fn arm(&mut self) {
        let at = Duration::from_millis(self.term.kill_at_ms.max(1));
        let when = Expiration::OneShot(TimeSpec::from_duration(at));
        if self
            .timer
            .set(when, TimerSetTimeFlags::TFD_TIMER_ABSTIME)
            .is_err()
        {
            self.term.kill_at_ms = 0;
        }
    }

    fn tell(&mut self, event: &Event) {
        // Use a blocking write with a timeout, because dropping this event could lose the run's result.
        let _ = self.supervisor.set_nonblocking(false);
        let _ = say(&mut self.supervisor, event);
        let _ = self.supervisor.set_nonblocking(true);
    }

    fn watch(mut self) -> ExitCode {
        loop {
            self.wait();
            let now = boot_ms();
            if now >= self.term.kill_at_ms {
                return self.end("deadline", "the lease ran out".to_owned());
            }
            self.orders.fill(&mut self.supervisor);
            while let Some(order) = self.orders.next::<Order>() {
                self.obey(order);
            }
            if self.orders.ended {
                return self.end("supervisor", "the supervisor is gone".to_owned());
            }
            if self.grace_until.is_some_and(|until| now >= until) {
                return self.end(
                    "stopped",
                    "the tool did not exit within its grace period".to_owned(),
                );
            }
            self.events.fill(&mut self.init_socket);
            while let Some(event) = self.events.next::<Event>() {
                self.tell(&event);
            }
            if self.events.ended {
                return self.end("", String::new());
            }
            self.hold();
            if now >= self.disk_at
                && let Some(message) = self.over_disk(now)
            {
                return self.end("disk", message);
            }
        }
    }

    fn wait(&self) {
        let next = self.grace_until.unwrap_or(u64::MAX).min(self.disk_at);
        let left = next.saturating_sub(boot_ms()).min(60_000);
        let timeout =
            PollTimeout::try_from(u32::try_from(left).unwrap_or(60_000) + 1).unwrap_or(PollTimeout::MAX);
        let mut ready = [
            PollFd::new(self.supervisor.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.init_socket.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.timer.as_fd(), PollFlags::POLLIN),
        ];
        // Ignore EINTR: the caller checks every source after any wake-up.
        let _ = poll(&mut ready, timeout);
    }

    fn obey(&mut self, order: Order) {
        match order {
            Order::Extend(term) => {
                // Ignore the old deadline if the clock has fallen behind since (as in a VM pause), because it would now
                // be too late.
                let known = if self.term.counts() {
                    self.term.kill_at_ms
                } else {
                    0
                };
                let kill_at_ms = term.kill_at_ms.max(known);
                self.term = Term { kill_at_ms, ..term };
                self.arm();
                // Forward the deadline to the sandbox's init process, which enforces it if the warden is frozen.
                let _ = say(&mut self.init_socket, &order);
            }
            Order::Stop { grace_ms } => {
                let until = boot_ms() + grace_ms;
                self.grace_until = Some(self.grace_until.map_or(until, |before| before.min(until)));
                let _ = say(&mut self.init_socket, &order);
            }
        }
    }

    /// Pauses the tool if a clock jump has invalidated its lease deadline, and resumes it after the next renewal.
    fn hold(&mut self) {
        let hold = !self.term.counts();
        if !hold && !self.holding {
            return;
        }
        // Signal on every pass, to catch processes that were still starting.
        self.signal_all(if hold { Signal::SIGSTOP } else { Signal::SIGCONT });
        if hold && !self.holding {
            self.tell(&Event::Held);
        }
        self.holding = hold;
    }

    /// Signals every process of the tool, but not the sandbox's init.
    fn signal_all(&self, signal: Signal) {
        let init = self.child.id().cast_signed();
        let mut told = std::collections::BTreeSet::from([init]);
        loop {
            let mut family = descendants(std::process::id().cast_signed());
            family.retain(|pid| told.insert(*pid));
            if family.is_empty() {
                return;
            }
            for pid in family {
                let _ = kill(Pid::from_raw(pid), signal);
            }
        }
    }

    /// Returns an error message if the tool has exceeded its disk limit.
    fn over_disk(&mut self, now: u64) -> Option<String> {
        self.disk_at = now + DISK_EVERY;
        let mut used = directory::used(&self.spec.work_dir);
        if let Some(workspace) = &self.spec.workspace {
            let there = directory::used(workspace);
            used.bytes += there.bytes.saturating_sub(self.disk_before);
            used.too_many |= there.too_many;
        }
        used.bytes += deleted_but_open(&self.spec.cgroup_procs);
        let limit = self.spec.bounds.disk_bytes;
        if used.bytes > limit {
            return Some(format!(
                "it has written {} bytes, {limit} are allowed",
                used.bytes
            ));
        }
        used.too_many
            .then(|| format!("it has made more than {} files", directory::FILES_MAX))
    }

    fn end(mut self, why: &str, message: String) -> ExitCode {
        // This fails only if the child has already exited.
        let _ = self.child.kill();
        cgroup::kill_all(&self.spec.cgroup_procs);
        let killed = !why.is_empty();
        // When a namespace's init exits, the kernel kills all its processes, and this wait returns after the last one.
        let _ = self.child.wait();
        let left = if self.in_namespace {
            cgroup::wait_empty(&self.spec.cgroup_procs, GONE_WITHIN)
        } else {
            end_family(GONE_WITHIN)
        };
        while let Some(event) = self.next_late() {
            self.tell(&event);
        }
        if killed {
            let why = why.to_owned();
            self.tell(&Event::Killed { why, message });
        }
        let last = if left.is_empty() {
            Event::Gone
        } else {
            Event::Left { pids: left }
        };
        self.tell(&last);
        ExitCode::SUCCESS
    }

    /// Returns the next unread event from the sandbox's init process, which has already exited.
    fn next_late(&mut self) -> Option<Event> {
        for _ in 0..64 {
            if let Some(event) = self.events.next() {
                return Some(event);
            }
            if self.events.ended {
                return None;
            }
            self.events.fill(&mut self.init_socket);
        }
        None
    }
}

/// Returns the size of deleted files that the lease's processes still hold open.
fn deleted_but_open(procs: &[std::path::PathBuf]) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let mut seen = std::collections::BTreeMap::new();
    for pid in cgroup::members(procs) {
        let Ok(entries) = std::fs::read_dir(format!("/proc/{pid}/fd")) else {
            continue;
        };
        for entry in entries.filter_map(std::result::Result::ok) {
            match std::fs::metadata(entry.path()) {
                Ok(meta) if meta.is_file() && meta.nlink() == 0 => {
                    seen.insert((meta.dev(), meta.ino()), meta.blocks() * 512);
                }
                _ => {}
            }
        }
    }
    seen.values().sum()
}

/// Kills all descendants, including adopted orphans, when there is no PID namespace. Returns the survivors.
fn end_family(within: Duration) -> Vec<i32> {
    let until = boot_ms() + u64::try_from(within.as_millis()).unwrap_or(0);
    loop {
        while matches!(
            nix::sys::wait::waitpid(None, Some(nix::sys::wait::WaitPidFlag::WNOHANG)),
            Ok(status) if status != nix::sys::wait::WaitStatus::StillAlive
        ) {}
        let family = descendants(std::process::id().cast_signed());
        if family.is_empty() || boot_ms() >= until {
            return family;
        }
        for pid in family {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns the ids of all descendants of process `of`.
fn descendants(of: i32) -> Vec<i32> {
    let mut parents = Vec::new();
    for entry in std::fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .filter_map(std::result::Result::ok)
    {
        if let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse::<i32>().ok())
            && let Some(parent) = parent_of(&entry.path())
        {
            parents.push((pid, parent));
        }
    }
    let mut family = vec![of];
    let mut at = 0;
    while at < family.len() {
        let parent = family[at];
        family.extend(
            parents
                .iter()
                .filter(|(_, of)| *of == parent)
                .map(|(pid, _)| *pid),
        );
        at += 1;
    }
    family.split_off(1)
}

/// Parses the parent's id, field 4 of `stat`. It follows the parenthesised name, which may contain anything.
fn parent_of(process: &Path) -> Option<i32> {
    let stat = std::fs::read_to_string(process.join("stat")).ok()?;
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_whitespace().nth(1)?.parse().ok()
}
