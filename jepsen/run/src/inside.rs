//! Re-executes the harness in its own namespaces, so that everything it starts exits with it.
//!
//! The outer process only waits. The inner process, started by `unshare`, is PID 1 of a new PID namespace. If the outer
//! process dies, `unshare` is killed (`setpriv --pdeathsig`), which kills the inner process (`--kill-child`). The
//! kernel then kills the namespace's other processes and removes its mounts and networks. The outer process forwards a
//! stop signal by closing the inner one's standard input.
//!
//! Nothing outside the namespaces is changed, not even in `/run`.

use std::ffi::OsString;
use std::io::Read as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Environment variable that passes the [`Ground`] to the inner process.
const INSIDE: &str = "JEPSEN_INSIDE";

/// The level of isolation and privilege that a run has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display, strum::EnumString)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Ground {
    /// Runs as root in new namespaces.
    Root,
    /// Runs without root in a user namespace, so FUSE and cgroups are unavailable.
    User,
    /// Runs on loopback without namespaces, so network, disk and resource faults are unavailable.
    Loopback,
}

impl Ground {
    /// Whether the run is isolated in its own namespaces.
    #[must_use]
    pub fn is_apart(self) -> bool {
        self != Ground::Loopback
    }

    /// Returns the `unshare` flags for this isolation level.
    pub(crate) fn flags(self) -> &'static [&'static str] {
        const ROOT: &[&str] = &[
            "--net",
            "--mount",
            "--pid",
            "--ipc",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ];
        const USER: &[&str] = &[
            "--user",
            "--map-root-user",
            "--net",
            "--mount",
            "--pid",
            "--ipc",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ];
        match self {
            Ground::Root => ROOT,
            Ground::User => USER,
            Ground::Loopback => &[],
        }
    }
}

/// Returns the best isolation level that this machine allows, and why a better level is unavailable.
#[must_use]
pub fn best_ground() -> (Ground, Option<String>) {
    let wanted = if geteuid().is_root() {
        Ground::Root
    } else {
        Ground::User
    };
    match try_ground(wanted) {
        Ok(()) if wanted == Ground::Root => (wanted, None),
        Ok(()) => (
            wanted,
            Some("not root: no FUSE file system and no cgroups; run it as root for them".to_owned()),
        ),
        Err(why) => (Ground::Loopback, Some(why)),
    }
}

fn try_ground(ground: Ground) -> Result<(), String> {
    let told = Command::new("unshare").args(ground.flags()).arg("true").output();
    match told {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => {
            let said = String::from_utf8_lossy(&output.stderr);
            let reason = said.lines().next().unwrap_or("it said nothing").to_owned();
            let next = match ground {
                Ground::User => "; as root: sysctl kernel.unprivileged_userns_clone=1, or run jepsen as root",
                _ => "; is this a container without CAP_SYS_ADMIN?",
            };
            Err(format!("no namespaces: {reason}{next}"))
        }
        Err(error) => Err(format!(
            "unshare does not start ({error}): apt-get install util-linux"
        )),
    }
}

/// Runs a probe script under `command`. On failure, returns the first line of its stderr.
pub(crate) fn attempt(mut command: Command, script: &str) -> Result<(), String> {
    command.args(["sh", "-ec", script]).env("PATH", path());
    command.stdin(Stdio::null()).stdout(Stdio::null());
    match command.output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => {
            let said = String::from_utf8_lossy(&output.stderr);
            Err(said.lines().next().unwrap_or("it said nothing").to_owned())
        }
        Err(error) => Err(format!(
            "{} does not start: {error}",
            command.get_program().display()
        )),
    }
}

/// Returns PATH plus the sbin directories. `nft` is installed there, but Debian omits them from a normal user's PATH.
fn path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/sbin");
    path
}

/// Returns the isolation level if this process was re-executed by [`enter`], or `None` in the outer process.
#[must_use]
pub fn here() -> Option<Ground> {
    std::env::var(INSIDE).ok()?.parse().ok()
}

/// Re-executes this program at the level `ground` and waits for it. Returns its exit code.
///
/// # Errors
/// When it can't be started.
pub fn enter(ground: Ground) -> Result<u8> {
    let own = std::env::current_exe().context("where is this program?")?;
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]);
    if ground.is_apart() {
        command.arg("unshare").args(ground.flags());
        command.args(["--propagation", "private", "--"]);
    }
    command.arg(own).args(std::env::args_os().skip(1));
    command.env(INSIDE, ground.to_string()).env("PATH", path());
    command.stdin(Stdio::piped());
    // The parent-death signal fires when the spawning thread exits, so spawn from the main thread.
    let mut child = command
        .spawn()
        .context("setpriv does not start: apt-get install util-linux")?;
    let alive = child.stdin.take();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.spawn_blocking(move || drop(end_on_signal(alive)));
    let status = child.wait().context("waiting for the inner process")?;
    runtime.shutdown_background();
    match (status.code(), status.signal()) {
        (Some(code), _) => Ok(u8::try_from(code).unwrap_or(255)),
        (None, Some(number)) => bail!("the inner process was ended by signal {number}"),
        (None, None) => bail!("the inner process ended in an unknown way"),
    }
}

/// Builds a command that runs this program again and gets SIGTERM when this process exits. Spawn it from the main
/// thread, because the signal fires when the spawning thread exits.
///
/// # Errors
/// When this program's path is unknown.
pub fn again() -> Result<Command> {
    let own = std::env::current_exe().context("where is this program?")?;
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "TERM", "--"]).arg(own);
    Ok(command)
}

/// Holds the inner process's standard input open until this process receives a stop signal.
fn end_on_signal(alive: Option<std::process::ChildStdin>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let (mut interrupt, mut terminate, mut hangup) = (
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
            signal(SignalKind::hangup())?,
        );
        let hold = alive;
        tokio::select! {
            _ = interrupt.recv() => {},
            _ = terminate.recv() => {},
            _ = hangup.recv() => {},
        }
        drop(hold);
        // On a second signal, exit at once. This also kills all child processes.
        tokio::select! {
            _ = interrupt.recv() => {},
            _ = terminate.recv() => {},
            _ = hangup.recv() => {},
        }
        std::process::exit(255);
    })
}

/// Returns a token that is cancelled when the outer process requests a stop or exits. For the inner process.
#[must_use]
pub fn asked_to_stop() -> CancellationToken {
    let token = CancellationToken::new();
    let told = token.clone();
    std::thread::spawn(move || {
        let mut nothing = [0u8; 1];
        // Nothing writes to stdin, so this returns only when it is closed.
        while matches!(std::io::stdin().read(&mut nothing), Ok(1..)) {}
        told.cancel();
    });
    // Ctrl-C reaches this process too. Ignore it and let the outer process decide.
    tokio::spawn(async {
        let handlers = [SignalKind::interrupt(), SignalKind::hangup()].map(signal);
        for mut handler in handlers.into_iter().flatten() {
            tokio::spawn(async move { while handler.recv().await.is_some() {} });
        }
    });
    token
}
