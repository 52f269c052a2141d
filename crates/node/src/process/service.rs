//! Starts, stops and queries the agent as a background process. `unit` installs it to start at boot.
//!
//! Invariants: a process is signalled only if the lock is held and its start time matches the record; a running agent
//! is never stopped for an invalid configuration; `start` returns once the agent responds, or with its log if it exits.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use palyra_capability as capability;
use palyra_host::error::{Error, Kind, Result};
use palyra_worker::config::GRACE_MAX_S;
use palyra_worker::files::open_append;
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use crate::agent::{self, setup};
use crate::base::sys;
use crate::config::options::{self, Options};
use crate::data_dir::lock::{DirLock, owner};
use crate::data_dir::{DataDir, KnownReplica};
use crate::network::seeds;
use crate::process::socket::{self, Answer, Question};
use crate::process::{boot, restart};

pub use crate::base::status::AgentStatus;
pub use crate::config::run::STOP_WAIT;

#[cfg(target_os = "linux")]
use crate::config::systemd::Unit;
pub use crate::data_dir::installed::Installed;
pub(crate) use crate::data_dir::installed::RECORD;
pub use crate::data_dir::installed::Removed;
pub use crate::data_dir::installed::Scope;
pub(crate) use crate::data_dir::installed::installed;
pub use crate::process::boot::check_install;
pub use crate::process::boot::install;
pub use crate::process::boot::uninstall;
pub use crate::process::reload::Reloaded;
pub use crate::process::reload::reload;

/// The size at which the log is rotated, at startup and while the agent runs. Three old logs are kept.
const LOG_LIMIT: u64 = 8 << 20;
const OLD_LOGS: u32 = 3;
const _: () = assert!(STOP_WAIT.as_secs() > agent::GRACE.as_secs() + capability::MAX_GRACE.as_secs());
const _: () = assert!(STOP_WAIT.as_secs() > agent::GRACE.as_secs() + GRACE_MAX_S);
/// How long `start` waits for a newly started agent to connect to the cluster, or to exit because it is revoked.
const SETTLE: Duration = Duration::from_secs(3);
/// The initial and maximum polling interval while an agent starts or stops, which usually takes milliseconds.
const LOOK_FIRST: Duration = Duration::from_millis(2);
const LOOK_EVERY: Duration = Duration::from_millis(50);
const TAIL: usize = 1500;

/// The parameters for starting the agent in the background.
#[derive(Debug, Clone)]
pub struct StartConfig {
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The binary to execute; usually `std::env::current_exe()`.
    pub program: PathBuf,
    /// The agent's options. [`crate::config::options::remembered`] returns those of the last start.
    pub options: Options,
    /// Additional replica addresses to try; see [`crate::network::seeds::replicas_at`].
    pub replicas: Vec<KnownReplica>,
    /// How long to wait until the agent answers on its socket.
    pub wait: Duration,
}

/// The state of the background process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    /// Whether a process holds the data directory's lock.
    pub running: bool,
    /// The agent's own status. `None` if no agent is running or it does not respond.
    pub agent: Option<AgentStatus>,
    /// The path of the agent's log.
    pub log_file: PathBuf,
    /// The path of the unit or script that starts the agent at boot, if installed.
    pub installed: Option<PathBuf>,
}

/// Starts the agent in the background. Returns once it is connected, or three seconds after it first responds.
///
/// Errors: an agent is already running, there is no identity, the configuration is invalid, or the agent exited at
/// once. In the last case the message includes the end of its log.
pub async fn start(config: StartConfig) -> Result<AgentStatus> {
    let data = DataDir::open(&config.data_dir)?;
    if DirLock::agent(&data)?.is_none() {
        return Err(runs_already(&data)?);
    }
    if std::env::var_os(crate::data_dir::installed::AT_BOOT).is_some() {
        let tolerance = setup::tolerance_at_start(&data, &config.options);
        setup::check_with(data.dir(), &config.options, &tolerance)?;
    } else {
        setup::check(data.dir(), &config.options)?;
    }
    #[cfg(target_os = "linux")]
    if let Some(unit) = Unit::of(&data)? {
        return unit.restart(&data, config).await;
    }
    launch(&data, config).await
}

fn runs_already(data: &DataDir) -> Result<Error> {
    let pid = owner(data)?.map_or_else(String::new, |pid| format!(" as process {pid}"));
    let message = format!("an agent runs in {} already{pid}", data.dir().display());
    let next = "see it with: palyra node status; for other options: palyra node restart";
    Ok(Error::new(Kind::Conflict, "N0107", message, next))
}

/// Stores what the next agent needs from this command line.
pub(super) fn remember(data: &DataDir, config: &StartConfig) -> Result<()> {
    options::remember(data, &config.options)?;
    crate::network::keep_proxy(data.dir())?;
    if let Some(mut record) = data.record()? {
        seeds::add(data, &mut record, &config.replicas)?;
    }
    Ok(())
}

async fn launch(data: &DataDir, config: StartConfig) -> Result<AgentStatus> {
    remember(data, &config)?;
    let log_path = data.log_file();
    rotate(&log_path)?;
    let log = open_append(&log_path)?;
    let begins_at = log.metadata().map(|meta| meta.len()).unwrap_or(0);
    // A service has no child to watch.
    let mut child = match boot::start_service(data)? {
        true => None,
        false => Some(spawn(&config, data, log)?),
    };
    let until = Instant::now() + config.wait;
    let mut settled_at = None;
    let mut looks = Looks::default();
    while Instant::now() < until {
        if let Ok(Answer::Status(status)) = socket::ask(data, &Question::Status).await {
            let settled_at = *settled_at.get_or_insert_with(|| until.min(Instant::now() + SETTLE));
            if status.state == "connected" || Instant::now() + LOOK_EVERY >= settled_at {
                return Ok(*status);
            }
        }
        let ended = match &mut child {
            Some(child) => child.try_wait(),
            None => boot::service_exit(),
        };
        let ended = ended.map_err(|error| Error::io("watch", &config.program, &error))?;
        if let Some(status) = ended {
            let message = format!(
                "the agent exited immediately ({status}): {}",
                tail(&log_path, begins_at)
            );
            return Err(Error::new(
                kind_of(status.code()),
                "N0109",
                message,
                "correct this, then: palyra node start",
            ));
        }
        looks.pause().await;
    }
    let message = format!(
        "the agent (process {}) did not answer in time",
        child.and_then(|child| child.id()).unwrap_or(0)
    );
    Err(Error::new(
        Kind::Unknown,
        "N0108",
        message,
        format!("see its log: {}", log_path.display()),
    ))
}

/// Starts the agent as a background process that writes to `log`.
pub(crate) fn spawn(config: &StartConfig, data: &DataDir, log: File) -> Result<Child> {
    let errors = log
        .try_clone()
        .map_err(|error| Error::io("open", &data.log_file(), &error))?;
    let mut command = Command::new(&config.program);
    command
        .args([config.options.noun(), "run", "--data-dir"])
        .arg(data.dir())
        .arg("--detached")
        .args(config.options.arguments())
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .kill_on_drop(false);
    boot::spawn_detached(&mut command).map_err(|error| Error::io("start", &config.program, &error))
}

pub(super) fn kind_of(code: Option<i32>) -> Kind {
    match code {
        Some(2) => Kind::Usage,
        Some(3) => Kind::Auth,
        Some(7) => Kind::Precondition,
        Some(11) => Kind::Conflict,
        _ => Kind::Internal,
    }
}

/// Rotates the log if it is too large, and returns whether it did. `agent.log.1` is the newest old log.
pub(crate) fn rotate(log: &Path) -> Result<bool> {
    let length = std::fs::metadata(log).map(|meta| meta.len()).unwrap_or(0);
    if length < LOG_LIMIT {
        return Ok(false);
    }
    let old = |number: u32| log.with_extension(format!("log.{number}"));
    for number in (1..OLD_LOGS).rev() {
        if old(number).exists() {
            std::fs::rename(old(number), old(number + 1))
                .map_err(|error| Error::io("rename", &old(number), &error))?;
        }
    }
    std::fs::rename(log, old(1)).map_err(|error| Error::io("rename", log, &error))?;
    Ok(true)
}

/// Returns the last part of the log written after offset `from`.
fn tail(log: &Path, from: u64) -> String {
    let bytes = std::fs::read(log).unwrap_or_default();
    let new = bytes
        .get(usize::try_from(from).unwrap_or(0)..)
        .unwrap_or_default();
    let text = String::from_utf8_lossy(&new[new.len().saturating_sub(TAIL)..]);
    let text = text.trim();
    if text.is_empty() {
        "it wrote nothing".to_owned()
    } else {
        text.to_owned()
    }
}

/// Stops the agent with SIGTERM, then SIGKILL after `wait`. Returns its process id, or `None` if none was running.
///
/// Errors: a process holds the lock but cannot be identified as the agent. That process is not signalled.
pub async fn stop(data_dir: &Path, wait: Duration) -> Result<Option<u32>> {
    let data = DataDir::open(data_dir)?;
    let running = owner(&data)?;
    boot::stop_service(&data)?;
    let Some(pid) = running else {
        if DirLock::agent(&data)?.is_some() {
            return Ok(None);
        }
        let message = format!(
            "a process holds {} and is not its recorded agent",
            data.dir().display()
        );
        return Err(Error::new(
            Kind::Conflict,
            "N0110",
            message,
            "check whether a pairing is in progress, or find the process with fuser",
        ));
    };
    send(pid, sys::ask_to_stop)?;
    if released(&data, wait).await? {
        return Ok(Some(pid));
    }
    // Check again, because the process id may have been reused in the meantime.
    if owner(&data)? == Some(pid) {
        tracing::warn!(pid, "the agent did not exit in time; killing it");
        send(pid, sys::kill)?;
    }
    if released(&data, Duration::from_secs(5)).await? {
        return Ok(Some(pid));
    }
    Err(Error::new(
        Kind::Internal,
        "N0111",
        format!("process {pid} does not exit"),
        "is its disk hanging? see: dmesg",
    ))
}

fn send(pid: u32, signal: fn(u32) -> std::io::Result<()>) -> Result<()> {
    signal(pid).map_err(|why| Error::internal(format!("cannot signal process {pid}: {why}")))
}

async fn released(data: &DataDir, wait: Duration) -> Result<bool> {
    let until = Instant::now() + wait;
    let mut looks = Looks::default();
    loop {
        if DirLock::agent(data)?.is_some() {
            return Ok(true);
        }
        if Instant::now() >= until {
            return Ok(false);
        }
        looks.pause().await;
    }
}

/// Exponential backoff for polling the agent.
#[derive(Default)]
struct Looks(Option<Duration>);

impl Looks {
    async fn pause(&mut self) {
        let pause = self.0.map_or(LOOK_FIRST, |last| (last * 2).min(LOOK_EVERY));
        self.0 = Some(pause);
        sleep(pause).await;
    }
}

/// Returns an error if this process runs inside one of the agent's jobs, because [`stop`] would then kill it too.
pub fn check_outside_job(data_dir: &Path) -> Result<()> {
    if restart::is_inside_job(&DataDir::open(data_dir)?)? {
        return Err(restart::stop_refused());
    }
    Ok(())
}

/// Restarts the agent, unless the new configuration is invalid. If called from one of the agent's jobs, it returns at
/// once, and the agent restarts itself when that job has finished.
pub async fn restart(config: StartConfig, stop_wait: Duration) -> Result<AgentStatus> {
    let data = DataDir::open(&config.data_dir)?;
    if let Err(mut error) = setup::check(data.dir(), &config.options) {
        if let Some(pid) = owner(&data)? {
            error.message += &format!("; process {pid} keeps running unchanged");
        }
        return Err(error);
    }
    #[cfg(target_os = "linux")]
    if let Some(unit) = Unit::of(&data)? {
        return unit.restart(&data, config).await;
    }
    if restart::is_inside_job(&data)? {
        crate::network::keep_proxy(data.dir())?;
        return restart::request(&data, config).await;
    }
    stop(data.dir(), stop_wait).await?;
    launch(&data, config).await
}

/// The name of the system unit that starts the agent in this directory.
pub fn unit_for(_data_dir: &Path) -> Option<String> {
    #[cfg(target_os = "linux")]
    return Unit::all_for(_data_dir).pop().map(|unit| unit.name);
    #[cfg(not(target_os = "linux"))]
    None
}

/// The command that shows the agent's log, if systemd has it.
pub fn log_command(_data_dir: &Path) -> Option<String> {
    #[cfg(target_os = "linux")]
    return Some(Unit::of(&DataDir::open(_data_dir).ok()?).ok()??.log_command());
    #[cfg(not(target_os = "linux"))]
    None
}

/// Returns the state of the background process.
///
/// Errors: the directory does not exist. If the agent does not respond, `running` is true and `agent` is `None`.
pub async fn status(data_dir: &Path) -> Result<ServiceStatus> {
    let data = DataDir::open(data_dir)?;
    let running = DirLock::agent(&data)?.is_none();
    let agent = match socket::ask(&data, &Question::Status).await {
        Ok(Answer::Status(status)) if running => Some(*status),
        _ => None,
    };
    let installed = installed(&data)?.map(|unit| unit.path);
    Ok(ServiceStatus {
        running,
        agent,
        log_file: data.log_file(),
        installed,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::testing::script;

    fn config(data: &DataDir, program: PathBuf) -> StartConfig {
        let data_dir = data.dir().to_path_buf();
        StartConfig {
            data_dir,
            program,
            options: Options::default(),
            replicas: vec![],
            wait: Duration::from_secs(60),
        }
    }

    #[test]
    fn packaged_systemd_unit_has_the_same_stop_timeout_as_the_agent() {
        let unit = std::fs::read_to_string("../../packaging/palyra-node.service").unwrap();
        let wait = format!("TimeoutStopSec={}", STOP_WAIT.as_secs());
        assert!(unit.lines().any(|line| line == wait), "{unit}");
    }

    #[tokio::test]
    async fn failed_agent_start_includes_the_agent_log_in_the_error() {
        let (dir, bin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let data = DataDir::create(dir.path()).unwrap();
        std::fs::write(data.log_file(), "an old line\n").unwrap();
        let program = script(bin.path(), "program", "echo \"no luck: $*\" >&2; exit 7");
        let error = start(config(&data, program)).await.unwrap_err();
        assert_eq!((error.code.as_str(), error.exit_code()), ("N0109", 7));
        let arguments = format!("no luck: node run --data-dir {} --detached", data.dir().display());
        assert!(
            error.message.contains(&arguments) && !error.message.contains("old line"),
            "{error}"
        );
        assert_eq!(stop(data.dir(), Duration::from_secs(1)).await.unwrap(), None);
        let status = status(data.dir()).await.unwrap();
        assert!(!status.running && status.agent.is_none());
    }

    #[tokio::test]
    async fn starting_the_agent_saves_its_options() {
        let (dir, bin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let data = DataDir::create(dir.path()).unwrap();
        let program = script(bin.path(), "program", "echo \"with: $*\" >&2; exit 7");
        let mut config = config(&data, program);
        config.options.labels.insert("a".to_owned(), "b".to_owned());
        for error in [
            start(config.clone()).await.unwrap_err(),
            restart(config.clone(), Duration::from_secs(1)).await.unwrap_err(),
        ] {
            assert!(
                error.message.contains("with: node run") && error.message.contains("--label a=b"),
                "{error}"
            );
        }
        assert_eq!(options::remembered(data.dir()).unwrap(), config.options);
    }

    #[tokio::test]
    async fn restart_with_invalid_config_leaves_agent_running() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        let _lock = DirLock::agent(&data).unwrap().unwrap();
        // Record the test process as the agent, so a wrong stop would kill the test.
        crate::data_dir::lock::record_owner(&data).unwrap();
        std::fs::write(data.dir().join("node.toml"), "colour = 1\n").unwrap();
        let config = config(&data, PathBuf::from("/bin/true"));
        let error = restart(config, Duration::from_secs(1)).await.unwrap_err();
        assert!(
            error.code == "N0303" && error.message.contains("keeps running"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn stop_command_does_not_signal_a_process_that_is_not_the_agent() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        let _lock = DirLock::agent(&data).unwrap().unwrap();
        // The lock is held, but the recorded start time is different.
        let mut other = crate::data_dir::lock::identify(std::process::id()).unwrap();
        other.ticks += 1;
        data.write_json("run/agent.pid", &crate::data_dir::lock::Owner(other), 0o644)
            .unwrap();
        assert_eq!(
            stop(data.dir(), Duration::from_secs(1)).await.unwrap_err().code,
            "N0110"
        );
        let error = start(config(&data, PathBuf::from("/bin/true")))
            .await
            .unwrap_err();
        assert_eq!((error.code.as_str(), error.exit_code()), ("N0107", 11));
    }

    #[test]
    fn large_logs_are_rotated_and_three_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("agent.log");
        for round in 0..5 {
            let file = File::create(&log).unwrap();
            file.set_len(LOG_LIMIT + round).unwrap();
            assert!(rotate(&log).unwrap());
            assert!(!log.exists());
        }
        let mut left: Vec<_> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        left.sort();
        std::fs::write(&log, "short").unwrap();
        assert!(!rotate(&log).unwrap() && log.exists());
        assert_eq!(left, ["agent.log.1", "agent.log.2", "agent.log.3"]);
        assert_eq!(
            std::fs::metadata(dir.path().join("agent.log.1")).unwrap().len(),
            LOG_LIMIT + 4
        );
    }
}
