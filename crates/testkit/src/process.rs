//! Child processes: finding the binaries ([`Programs`]), running a command to completion ([`Output`], [`run`]), and
//! supervising a long-running one ([`Process`], [`Watchdog`]).

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// Paths of the binaries under test.
#[derive(Clone, Debug)]
pub struct Programs {
    /// The replica daemon.
    pub palyrad: PathBuf,
    /// The CLI, which is also the node agent.
    pub palyra: PathBuf,
}

impl Programs {
    /// Finds the binaries in the directory `given`, else in `PALYRA_BIN`, else next to the current executable.
    pub fn find(given: Option<&Path>) -> Result<Programs> {
        let variable = std::env::var_os("PALYRA_BIN").filter(|dir| !dir.is_empty());
        let dir = match given.map(Path::to_path_buf).or(variable.map(PathBuf::from)) {
            Some(dir) => dir,
            None => {
                let own = std::env::current_exe().context("cannot find the current executable")?;
                crate::built::programs_directory(&own).to_path_buf()
            }
        };
        let (palyrad, palyra) = (dir.join("palyrad"), dir.join("palyra"));
        if !palyrad.is_file() || !palyra.is_file() {
            bail!(
                "palyrad and palyra are not in {}: run cargo build --workspace --bins, or set PALYRA_BIN",
                dir.display()
            );
        }
        Ok(Programs { palyrad, palyra })
    }
}

/// Builds a command that runs `program` through `prefix`, such as `ip netns exec r1`. The prefix may be empty.
#[must_use]
pub fn command(program: &Path, prefix: &[String]) -> Command {
    let Some((wrapper, arguments)) = prefix.split_first() else {
        return Command::new(program);
    };
    let mut command = Command::new(wrapper);
    command.args(arguments).arg(program);
    command
}

/// The result of a command that has exited.
pub struct Output {
    /// The exit code; -1 if a signal killed the command.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl From<std::process::Output> for Output {
    fn from(output: std::process::Output) -> Output {
        Output {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl Output {
    /// Runs `command` to completion, whatever its exit code.
    pub async fn of(command: &mut Command) -> Result<Output> {
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
        let output = output.with_context(|| format!("cannot start {}", describe(command)))?;
        Ok(output.into())
    }

    /// Returns the first field called `name`, at any depth of the JSON on standard output. Panics if there is none.
    #[must_use]
    pub fn field(&self, name: &str) -> Value {
        let mut value: Value = serde_json::from_str(&self.out)
            .unwrap_or_else(|error| panic!("no JSON ({error}):\n{}\n{}", self.out, self.err));
        value.sort_all_objects();
        find(&value, name).unwrap_or_else(|| panic!("no field {name} in {}", self.out))
    }

    /// Asserts that the exit code is 0.
    pub fn ok(self) -> Self {
        let Output { code, out, err } = &self;
        assert_eq!(*code, 0, "exit code {code}:\n{out}\n{err}");
        self
    }
}

fn find(value: &Value, name: &str) -> Option<Value> {
    match value {
        Value::Object(map) => map
            .get(name)
            .cloned()
            .or_else(|| map.values().find_map(|inner| find(inner, name))),
        Value::Array(list) => list.iter().find_map(|inner| find(inner, name)),
        _ => None,
    }
}

fn describe(command: &Command) -> String {
    let command = command.as_std();
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words
        .map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Runs `command` to completion and returns its trimmed standard output. A non-zero exit code is an error.
pub async fn run(command: &mut Command) -> Result<String> {
    let Output { code, out, err } = Output::of(command).await?;
    ensure!(code == 0, "{} failed: {}", describe(command), err.trim());
    Ok(out.trim().to_owned())
}

/// Sends a signal to the process `pid`.
pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    nix::sys::signal::kill(Pid::from_raw(i32::try_from(pid)?), signal)
        .with_context(|| format!("cannot send {signal} to process {pid}"))
}

/// Returns the contents of a log file, or an empty string if it does not exist.
#[must_use]
pub fn read_log(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// Returns the last two lines of a log file, cut to 600 characters, for error messages.
#[must_use]
pub fn log_tail(path: &Path) -> String {
    let log = read_log(path);
    let lines: Vec<&str> = log.lines().collect();
    match &lines[lines.len().saturating_sub(2)..] {
        [] => "nothing".to_owned(),
        tail => tail.join(" | ").chars().take(600).collect(),
    }
}

fn append_to(path: &Path) -> Result<File> {
    let file = File::options().append(true).create(true).open(path);
    file.with_context(|| format!("cannot write {}", path.display()))
}

/// A running process that writes to a log file. Dropping it kills the process.
pub struct Process {
    /// The handle of the process.
    pub child: Child,
    /// The process id.
    pub pid: u32,
    /// The log file.
    pub log: PathBuf,
}

impl Process {
    /// Starts `command` and appends its standard output and standard error to `log`.
    pub fn spawn(command: &mut Command, log: &Path) -> Result<Process> {
        Process::spawn_with_stderr(command.stdout(append_to(log)?), log)
    }

    /// Starts `palyrad run` on the data directory `dir`, and appends its standard error to `log`. If `stdout` names a
    /// file, standard output is copied there.
    pub fn spawn_replica(
        palyrad: &mut Command,
        dir: &Path,
        log: &Path,
        stdout: Option<&Path>,
    ) -> Result<(Process, Ready)> {
        palyrad.args(["run", "--config"]).arg(dir.join("palyrad.toml"));
        let mut process = Process::spawn_with_stderr(palyrad.stdout(Stdio::piped()), log)?;
        let mut lines = BufReader::new(process.child.stdout.take().context("no standard output")?).lines();
        let mut copy = stdout.map(append_to).transpose()?;
        let (sender, receiver) = mpsc::unbounded_channel();
        // Read to the end: the replica would fail if it wrote to a pipe without a reader.
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                if let Some(file) = &mut copy {
                    let _ = writeln!(file, "{line}");
                }
                if line.starts_with("palyrad ready") {
                    let _ = sender.send(());
                }
            }
        });
        Ok((process, Ready(receiver, log.to_owned())))
    }

    fn spawn_with_stderr(command: &mut Command, log: &Path) -> Result<Process> {
        command.stdin(Stdio::null()).stderr(append_to(log)?);
        let child = command.kill_on_drop(true).spawn();
        let child = child.with_context(|| format!("cannot start {}", describe(command)))?;
        let (pid, log) = (child.id().context("no process id")?, log.to_owned());
        Ok(Process { child, pid, log })
    }

    /// Sends a signal. Fails if the exit status has been collected, since the process id may have been reused.
    pub fn signal(&self, which: Signal) -> Result<()> {
        signal(self.child.id().context("the process has exited")?, which)
    }

    /// Sends SIGSTOP, and blocks until every thread has stopped. On a busy machine, some run on after the signal.
    pub fn freeze(&self) -> Result<()> {
        self.signal(Signal::SIGSTOP)?;
        let pid = Pid::from_raw(i32::try_from(self.pid)?);
        let stops_or_exits = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        waitid(Id::Pid(pid), stops_or_exits).context("cannot wait for the process to stop")?;
        Ok(())
    }

    /// Sends SIGKILL and waits for the exit. Returns the time at which the signal was sent.
    pub async fn kill(&mut self) -> Result<Instant> {
        let sent = Instant::now();
        if self.exited()?.is_none() {
            self.child.kill().await?;
        }
        Ok(sent)
    }

    /// Sends SIGTERM. Fails unless the process exits with code 0 `within` that time.
    pub async fn terminate(&mut self, within: Duration) -> Result<()> {
        self.signal(Signal::SIGTERM)?;
        let (name, log) = (name_of(&self.log), self.log.display());
        let Ok(status) = timeout(within, self.child.wait()).await else {
            bail!("{name} did not stop within {} s of SIGTERM", within.as_secs());
        };
        let status = status?;
        ensure!(status.success(), "{name} stopped with {status}; see {log}");
        Ok(())
    }

    /// Returns the exit status if the process has exited. Does not wait.
    pub fn exited(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Writes `dir/name.pid`, so that the [`Watchdog`] of `dir` knows this process.
    pub fn write_pid(&self, dir: &Path, name: &str) -> Result<()> {
        let file = dir.join(format!("{name}.pid"));
        Ok(std::fs::write(file, self.pid.to_string())?)
    }
}

/// Returns a process's name for error messages: the name of its log file, without the extension.
fn name_of(log: &Path) -> String {
    log.file_stem().unwrap_or_default().display().to_string()
}

/// Notification that a starting replica has printed `palyrad ready`.
pub struct Ready(mpsc::UnboundedReceiver<()>, PathBuf);

impl Ready {
    /// Waits until the replica is ready. The error quotes the end of its log.
    pub async fn wait(mut self, within: Duration) -> Result<()> {
        let problem = match timeout(within, self.0.recv()).await {
            Ok(Some(())) => return Ok(()),
            Ok(None) => "exited before it was ready".to_owned(),
            Err(_) => format!("is not ready after {} s", within.as_secs()),
        };
        bail!("{} {problem}; it logged: {}", name_of(&self.1), log_tail(&self.1))
    }
}

/// A shell process that cleans up if this process dies without running destructors, which it detects by its standard
/// input closing. Dropping this value cancels the cleanup.
pub struct Watchdog {
    _shell: Child,
}

impl Watchdog {
    /// Starts a watchdog that kills the processes named by `dir/*.pid`, and then deletes `dir` if `delete` is set.
    pub fn start(dir: &Path, delete: bool) -> Result<Watchdog> {
        let kill = "cat >/dev/null; for file in \"$1\"/*.pid; do pid=$(cat \"$file\"); \
                    case $(cat \"/proc/$pid/comm\") in palyra|palyrad|etcd) kill -9 \"$pid\";; esac; done";
        let script = format!("{kill}{}", if delete { "; rm -rf \"$1\"" } else { "" });
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", &script, "sh"]).arg(dir);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let shell = command.stdin(Stdio::piped()).kill_on_drop(true).spawn();
        let _shell = shell.context("cannot start setsid; install util-linux")?;
        Ok(Watchdog { _shell })
    }
}
