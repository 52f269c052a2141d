//! The launcher: the part of the installed program that decides which version of the agent runs.
//!
//! Normally it executes that version in its own process, so a service manager sees one process as before. During a
//! trial it runs the new version as a child instead, below a reaper, and remains the agent for `stop` and systemd.
//!
//! Invariants: a start is counted on disk before the program runs; the child shares the data directory's lock and dies
//! with the launcher, so two agents never run; the launcher writes the record only while it has no child; it never
//! touches `identity/` or the ledger.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use palyra_bundle::{Failure, Version};
use palyra_capability::Program;
use palyra_host::error::{Error, Result};
use tokio::io::AsyncReadExt as _;
use tokio::process::{ChildStderr, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::record::{Record, Stage, Trial};
use super::starts;
use crate::base::sys;
use crate::base::version::LAUNCHED;
use crate::base::version::Process;
use crate::config::options;
use crate::config::run::{RunConfig, STOP_WAIT};
use crate::data_dir::DataDir;
use crate::data_dir::lock::DirLock;
use crate::network::{self, seeds};

pub(crate) use crate::base::version::{THIS, VARIABLE};

/// How long a version that has passed may wait for its jobs before it leaves the trial.
pub(super) const LAST_JOBS: Duration = Duration::from_secs(10 * 60);
/// How long a version that missed its time has to exit, before it is killed.
const GRACE: Duration = Duration::from_secs(7);
/// The most lines and bytes of the child's log that go into the job's error.
const TAIL: (usize, usize) = (4, 1500);

/// How the launcher's part ended.
enum End {
    Passed(PathBuf),
    Failed(Failure),
    Stopped,
}

/// Runs a pending trial, and then replaces this process with the version that is to run. Returns true if that is this
/// program, and false if a signal asked to stop.
pub(crate) async fn launch(
    data: &DataDir,
    config: &RunConfig,
    lock: Option<&DirLock>,
    signalled: watch::Receiver<bool>,
) -> Result<bool> {
    let installed = &THIS.installed;
    let Some(lock) = lock.filter(|_| LAUNCHED.is_none()) else {
        return Ok(true);
    };
    let mut record = Record::read(data).unwrap_or_else(|error| {
        tracing::error!(%error, "running the installed program");
        Record::default()
    });
    if record.trial.is_none() && record.candidates(installed).is_empty() {
        return Ok(true);
    }
    if super::refusal(data, config).is_some() {
        tracing::warn!("running the installed program, because an upgraded agent cannot have this role");
        return Ok(true);
    }
    // The next program gets only the agent's options, so store the rest of the command line.
    options::remember(data, &config.options)?;
    network::keep_proxy(data.dir())?;
    if let Some(mut node) = data.record()? {
        seeds::add(data, &mut node, &config.replicas)?;
    }
    if let Some(trial) = record.trial.clone() {
        let failure = match try_out(data, config, &trial, lock, signalled.clone()).await {
            End::Stopped => return Ok(false),
            End::Failed(failure) => failure,
            End::Passed(program) => {
                starts::forget(data, &trial.version);
                not_started(execute(&program, &trial.version, data, config).message)
            }
        };
        // The child may have decided the trial itself.
        record = Record::read(data).unwrap_or(record);
        if record.trial.is_some() {
            tracing::error!("version {} {}; going back", trial.version, failure.reason);
            record.decide(Some(failure));
            if let Err(error) = record.write(data) {
                tracing::error!(%error, "the end of the trial could not be stored");
            }
        }
    }
    for release in record.candidates(installed) {
        let program = release.intact(data);
        if *signalled.borrow() {
            return Ok(false);
        }
        let counted = program.and_then(|it| starts::count(data, &release.version).map(|()| it));
        let why = counted.map_or_else(
            |why| why,
            |it| execute(&it, &release.version, data, config).message,
        );
        tracing::error!(
            "version {} cannot start, so an earlier one runs: {why}",
            release.version
        );
    }
    Ok(true)
}

fn not_started(why: String) -> Failure {
    Failure::new("start_failed", format!("was not started: {why}"))
}

/// The command line that runs an agent with this configuration.
fn arguments(data: &DataDir, config: &RunConfig, detached: bool) -> Vec<std::ffi::OsString> {
    let mut words = vec![
        "node".into(),
        "run".into(),
        "--data-dir".into(),
        data.dir().into(),
    ];
    words.extend(detached.then(|| "--detached".into()));
    words.extend(config.options.arguments());
    words
}

/// The value of [`VARIABLE`] for a version.
fn announce(version: &Version, is_child: bool) -> String {
    let process = Process {
        version: version.clone(),
        is_child,
        ..THIS.clone()
    };
    serde_json::to_string(&process).unwrap_or_default()
}

/// Replaces this process with a version of the agent. Returns only on failure.
fn execute(program: &Path, version: &Version, data: &DataDir, config: &RunConfig) -> Error {
    tracing::info!(%version, "starting the agent");
    let mut command = std::process::Command::new(program);
    command.args(arguments(data, config, config.detached));
    let error = sys::execute(command.env(VARIABLE, announce(version, false)));
    Error::io("start", program, &error)
}

/// Gives control to the launcher, once the agent has stopped. A child only has to exit.
///
/// Errors: neither the launcher nor the running program can be executed.
pub(crate) fn hand_over(data: &DataDir, config: &RunConfig) -> Result<()> {
    if THIS.is_child {
        return Ok(());
    }
    let words = arguments(data, config, config.detached);
    let error = sys::execute(
        std::process::Command::new(&THIS.launcher)
            .args(&words)
            .env_remove(VARIABLE),
    );
    tracing::error!(%error, launcher = %THIS.launcher.display(), "restarting with the running program instead");
    let running = sys::running_program();
    let error = sys::execute(std::process::Command::new(&running).args(&words));
    Err(Error::io("start", &running, &error))
}

/// Counts one more start of the trial, and returns its program.
fn begin(data: &DataDir, trial: &Trial) -> std::result::Result<PathBuf, Failure> {
    Failure::after_starts(trial.starts).map_or(Ok(()), Err)?;
    let program = match &trial.release {
        Some(release) if release.version > THIS.installed => release.intact(data).map_err(not_started)?,
        None if trial.version == THIS.installed => THIS.launcher.clone(),
        _ => {
            return Err(not_started(format!(
                "the owner has installed version {}",
                THIS.installed
            )));
        }
    };
    let counted = Record::read(data).and_then(|mut record| {
        record.trial = Some(Trial {
            starts: trial.starts + 1,
            stage: Stage::Started,
            ..trial.clone()
        });
        record.write(data)
    });
    counted.map_err(|error| not_started(error.message))?;
    Ok(program)
}

/// The command for the child. Its standard output is the lock file, so it holds the lock for as long as it lives.
fn child(
    program: &Path,
    data: &DataDir,
    config: &RunConfig,
    lock: &DirLock,
) -> std::result::Result<Command, String> {
    let plain = Program {
        settings: None,
        path: program.to_owned(),
        args: Vec::new(),
        working_dir: None,
        env: Vec::new(),
        data_paths: Vec::new(),
    };
    let reaper = sys::reaper::around(plain, GRACE)?;
    let mut command = Command::new(reaper.path);
    // A detached child would leave the reaper's process group.
    command.args(reaper.args).args(arguments(data, config, false));
    command.stdout(lock.share().map_err(|error| error.to_string())?);
    command.stdin(Stdio::piped()).stderr(Stdio::piped());
    Ok(command)
}

/// Runs the version on trial until it exits, its time is up, or a signal asks to stop.
async fn try_out(
    data: &DataDir,
    config: &RunConfig,
    trial: &Trial,
    lock: &DirLock,
    mut signalled: watch::Receiver<bool>,
) -> End {
    let program = match begin(data, trial) {
        Ok(program) => program,
        Err(failure) => return End::Failed(failure),
    };
    let limit = Duration::from_millis(trial.timeout_ms);
    tracing::info!(version = %trial.version, ?limit, "starting a trial");
    let spawned = child(&program, data, config, lock).and_then(|mut command| {
        command.env(VARIABLE, announce(&trial.version, true));
        sys::Tree::spawn(&mut command).map_err(|error| error.to_string())
    });
    let (mut child, tree) = match spawned {
        Ok(spawned) => spawned,
        Err(why) => return End::Failed(not_started(why)),
    };
    // The reaper ends the child when this pipe closes. `wait` would close it at once.
    let (input, log) = (child.stdin.take(), tokio::spawn(pass_on(child.stderr.take())));
    let stage = || Some(Record::read(data).ok()?.trial?.stage);
    let expired = async {
        sleep(limit).await;
        if stage() == Some(Stage::Passed) {
            sleep(LAST_JOBS + STOP_WAIT).await;
        }
    };
    let status = tokio::select! {
        status = child.wait() => status.ok(),
        () = expired => None,
        () = async { drop(signalled.wait_for(|signalled| *signalled).await) } => None,
    };
    let stage = stage();
    if status.is_none() {
        tree.terminate();
        drop(input);
        drop(timeout(STOP_WAIT, child.wait()).await);
    }
    drop(tree);
    let log = timeout(GRACE, log).await.ok().and_then(std::result::Result::ok);
    match status {
        _ if *signalled.borrow() => End::Stopped,
        Some(status) if status.success() && stage == Some(Stage::Passed) => End::Passed(program),
        _ => End::Failed(explain(status, stage, limit, &log.unwrap_or_default())),
    }
}

/// Describes a failed trial. `status` is `None` if the time was up.
fn explain(status: Option<ExitStatus>, stage: Option<Stage>, limit: Duration, log: &[u8]) -> Failure {
    let (code, what) = match (status, stage) {
        (Some(status), _) => match status.code().map(|code| code - sys::SIGNALLED) {
            // The reaper reports a signal as a shell does.
            Some(signal @ 1..=64) => ("exited", format!("exited (ended by signal {signal})")),
            _ => ("exited", format!("exited ({})", sys::describe(status))),
        },
        (None, Some(Stage::Started) | None) => ("not_connected", format!("did not connect within {limit:?}")),
        (None, Some(_)) => (
            "check_failed",
            format!("did not finish its check within {limit:?}"),
        ),
    };
    let log = String::from_utf8_lossy(log);
    let lines: Vec<&str> = log
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    match lines[lines.len().saturating_sub(TAIL.0)..].join(" | ").as_str() {
        "" => Failure::new(code, format!("{what}, and wrote nothing")),
        last => Failure::new(code, format!("{what}; its last lines: {last}")),
    }
}

/// Copies the child's log to this process's log, and returns its end.
async fn pass_on(log: Option<ChildStderr>) -> Vec<u8> {
    let (mut tail, mut piece) = (Vec::new(), vec![0; 4096]);
    let Some(mut log) = log else { return tail };
    while let Ok(count @ 1..) = log.read(&mut piece).await {
        // A full disk must not decide the trial.
        let _ = std::io::Write::write_all(&mut std::io::stderr(), &piece[..count]);
        tail.extend_from_slice(&piece[..count]);
        tail.drain(..tail.len().saturating_sub(TAIL.1));
    }
    tail
}
