//! The agent on Windows: job objects take the place of process groups, and a named event that of SIGTERM.
//!
//! Invariants: the agent is in a job object of its own, so every process that it starts is in that job from birth and
//! dies with the agent; a program runs its first instruction only after it is in its own nested job, its `Tree`.

pub(crate) mod beneath;
mod machine;

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::windows::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use palyra_host::error::{Error, Kind, Result};
use palyra_host::sys::acl::{self, Access};
use palyra_host::sys::process::{self, Event, Job};
use tokio::signal::windows as console;
use tokio::sync::Notify;

use super::Signal;
use crate::base::sys::Started;

pub(crate) use palyra_host::sys::process::redirect_output;

pub(crate) use machine::*;

/// The variable that tells an agent that the service has started it.
pub(crate) const SUPERVISED: &str = "PALYRA_SUPERVISED";
/// The exit code with which an agent asks the supervisor for a restart.
const START_AGAIN: i32 = 75;
pub(crate) const DETACHED: u32 = process::DETACHED_PROCESS | process::CREATE_NEW_PROCESS_GROUP;

/// The agent's own job. It is never dropped, because that would kill the agent.
static OWN_JOB: OnceLock<Job> = OnceLock::new();
/// Notified when another process has asked the agent to stop.
static STOP: Notify = Notify::const_new();

/// No process is needed between the agent and a long-lived program.
pub(crate) mod reaper {
    pub(crate) use crate::base::sys::unchanged as around;
}

/// Returns the id and the creation time of a live process. The time is absolute, so it needs no boot id.
pub(crate) fn identify(pid: u32) -> Option<Started> {
    let (ticks, boot) = (process::created(pid)?, String::new());
    Some(Started { pid, ticks, boot })
}

/// Always false: programs die with the agent that started them.
pub(crate) fn is_group_left(_: &Started) -> bool {
    false
}

/// The name of an agent's job or event. It is global, because a service runs in another session than its users.
fn name_of(object: &str, pid: u32) -> io::Result<String> {
    let created = process::created(pid).ok_or(ErrorKind::NotFound)?;
    Ok(format!(r"Global\palyra-agent-{object}-{pid}-{created}"))
}

/// Whether this process descends from the agent with this id.
pub(crate) fn runs_under(agent: u32) -> bool {
    let inside = name_of("job", agent).and_then(|name| Job::is_inside(&name));
    agent != std::process::id() && inside.unwrap_or(false)
}

/// The console's events, and the `stop` command.
pub(crate) struct Signals(console::CtrlC, console::CtrlBreak, console::CtrlClose);

impl Signals {
    /// Installs the handlers. Windows has no SIGHUP.
    pub(crate) fn new(_hangup: bool) -> io::Result<Signals> {
        Ok(Signals(
            console::ctrl_c()?,
            console::ctrl_break()?,
            console::ctrl_close()?,
        ))
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
            _ = self.2.recv() => {}
            () = STOP.notified() => {}
        }
        Signal::Stop
    }
}

/// Puts this process into its job, and listens for [`ask_to_stop`].
pub(crate) fn become_agent(_detached: bool) -> Result<()> {
    let prepare = |pid| {
        let job = Job::named(&name_of("job", pid)?)?;
        OWN_JOB.get_or_init(|| job).add(pid)?;
        let stop = Event::new(&name_of("stop", pid)?)?;
        std::thread::Builder::new().spawn(move || stop.wait().then(|| STOP.notify_one()))
    };
    process::hide_standard_handles();
    let prepared = prepare(std::process::id()).map(drop);
    prepared.map_err(|error| Error::internal(format!("cannot create the agent's job object: {error}")))
}

/// Hands over to a new agent, and exits. Returns only on failure.
pub(crate) fn execute(command: &mut std::process::Command) -> io::Error {
    if std::env::var_os(SUPERVISED).is_some() {
        std::process::exit(START_AGAIN);
    }
    let is_detached = command.get_args().any(|word| word == "--detached");
    let flags = process::CREATE_BREAKAWAY_FROM_JOB | if is_detached { DETACHED } else { 0 };
    // The new agent retries the data directory's lock until this process has exited.
    match command.creation_flags(flags).spawn() {
        Ok(_) => std::process::exit(0),
        Err(error) => error,
    }
}

/// The running executable.
pub(crate) fn running_program() -> PathBuf {
    std::env::current_exe().unwrap_or_default()
}

/// Asks an agent to stop. It is not an error if the process has exited.
pub(crate) fn ask_to_stop(pid: u32) -> io::Result<()> {
    unless_gone(pid, name_of("stop", pid).and_then(|name| Event::set(&name)))
}

/// Kills an agent. It is not an error if the process has exited.
pub(crate) fn kill(pid: u32) -> io::Result<()> {
    unless_gone(pid, process::kill(pid))
}

fn unless_gone(pid: u32, sent: io::Result<()>) -> io::Result<()> {
    match sent {
        Err(error) if error.kind() == ErrorKind::NotFound || process::created(pid).is_none() => Ok(()),
        sent => sent,
    }
}

/// Shortens the file at `path`. A handle that can only append cannot do that.
pub(crate) fn truncate(_file: &File, path: &Path, length: u64) -> io::Result<()> {
    File::options().write(true).open(path)?.set_len(length)
}

/// Closes a file before it is replaced, because only NTFS on recent versions can replace an open file.
pub(crate) fn release(file: &mut File) -> io::Result<()> {
    *file = File::open("NUL")?;
    Ok(())
}

pub(crate) fn default_dir() -> PathBuf {
    let named = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    match named("LOCALAPPDATA").filter(|_| !acl::is_administrator()) {
        Some(base) => base.join(r"palyra\node"),
        // It has one level, because any user can create, and then own, a directory in ProgramData.
        None => named("ProgramData")
            .unwrap_or_else(|| r"C:\ProgramData".into())
            .join("palyra-node"),
    }
}

/// Protects an empty directory that becomes a data directory. Fails if another user has created it.
pub(crate) fn adopt(dir: &Path) -> Result<()> {
    refuse_strangers(dir, Access::Own)?;
    acl::protect(dir).map_err(|error| Error::io("protect", dir, &error))
}

/// Fails if another user could read the key, or change what the agent runs.
pub(crate) fn check_private(dir: &Path) -> Result<()> {
    refuse_strangers(&dir.join("identity"), Access::Any)?;
    let mut others = ["", "ledger", "logs", "run"].into_iter();
    others.try_for_each(|name| refuse_strangers(&dir.join(name), Access::Change))
}

fn refuse_strangers(dir: &Path, access: Access) -> Result<()> {
    let found = acl::stranger(dir, access).map_err(|error| Error::io("read the ACL of", dir, &error))?;
    let Some(account) = found else { return Ok(()) };
    let shown = dir.components().as_path().display();
    let message = format!("{shown} is not private: the account {account} owns it or has access to it");
    let next = format!("see who has access: icacls \"{shown}\"; or choose a new directory with --data-dir");
    Err(Error::new(Kind::Precondition, "N1211", message, next))
}
