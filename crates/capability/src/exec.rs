//! Runs a capability's program within its limits: JSON on stdin, JSON or text on stdout.
//!
//! Invariants: the program sees only the allowed environment variables and those that the agent sets; its process
//! [`Tree`] is killed when the run finishes; memory per run is bounded by the payload, the maximum output and the
//! stderr tail.

use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

use crate::sys::{self, Tree};
use crate::text::{text_to_json, to_json};
use crate::{Capability, MAX_OUTPUT, MAX_TIMEOUT, Outcome, Program, Stop, reboot, standard_call, stopped};

/// The bytes of stderr kept for the error message.
const STDERR_TAIL: usize = 2048;
/// The exit code for a failure that a retry may fix: EX_TEMPFAIL in sysexits.h.
const TEMPORARY: i32 = 75;
/// How long to keep reading the pipes after the program exited and its group was killed. A process that left the group
/// can hold them open; the output read by then is the result.
const DRAIN: Duration = Duration::from_secs(2);
/// How many bytes are kept of a failed program's output that is too large, or is not text.
const FAILED_END: usize = 16 * 1024;

/// Takes pieces of a log.
pub type Log = Arc<dyn Fn(&[u8]) + Send + Sync>;

/// The parameters for one run of a program.
pub struct Run<'a> {
    /// The program to execute.
    pub program: &'a Program,
    /// The default working directory.
    pub data: &'a Path,
    /// The bytes written to stdin.
    pub input: &'a [u8],
    /// The job's deadline, at which the program is stopped.
    pub deadline: Instant,
    /// The capability's time limit.
    pub timeout: Duration,
    /// The time between SIGTERM and SIGKILL.
    pub grace: Duration,
    /// Receives the program's stderr.
    pub log: Log,
    /// The maximum size of stdout, in bytes.
    pub max_output: usize,
    /// Whether the output is text even if it looks like JSON.
    pub prints_text: bool,
    /// Environment variables set in addition to the allowed ones.
    pub extra_env: &'a [(&'a str, &'a str)],
    /// Set if the program reboots the machine. It is called when only the reboot remains to be awaited.
    pub on_reboot: Option<&'a (dyn Fn() + Sync)>,
    /// A command that executes the program, such as one that changes the user.
    pub prefix: &'a [&'a str],
    /// If false, the program runs to its end despite every limit and stop.
    pub interruptible: bool,
    /// Whether every exit is a success, with the code and the output as the result.
    pub is_check: bool,
}

impl<'a> Run<'a> {
    /// A run within the capability's limits, without input or a log.
    pub fn of(capability: &Capability, program: &'a Program, data: &'a Path) -> Run<'a> {
        Run {
            program,
            data,
            input: &[],
            deadline: Instant::now() + MAX_TIMEOUT,
            timeout: capability.timeout,
            grace: capability.grace,
            log: Arc::new(|_| ()),
            max_output: capability.max_output,
            prints_text: capability.prints_text,
            extra_env: &[],
            on_reboot: None,
            prefix: &[],
            interruptible: capability.interruptible,
            is_check: capability.every.is_some(),
        }
    }

    fn command(&self) -> Command {
        let mut program = self.program.clone();
        if let Some((first, rest)) = self.prefix.split_first() {
            let own = std::mem::replace(&mut program.path, first.into())
                .display()
                .to_string();
            program
                .args
                .splice(0..0, rest.iter().map(ToString::to_string).chain([own]));
        }
        command(
            &program,
            self.data,
            &[self.extra_env, bundle_env(self.program)].concat(),
        )
    }
}

enum End {
    Exited(std::io::Result<ExitStatus>),
    Deadline,
    Timeout,
    Overflow,
    Stopped(Stop),
}

impl End {
    /// Whether a reboot may be in progress.
    fn may_reboot(&self) -> bool {
        match self {
            End::Exited(Ok(status)) => reboot::may_follow(*status),
            other => matches!(other, End::Stopped(Stop::Agent)),
        }
    }
}

/// Runs the program. `stop` cancels it. `spawned` receives the process id, which is also the group id.
pub async fn run(
    run: Run<'_>,
    stop: &mut watch::Receiver<Option<Stop>>,
    spawned: impl FnOnce(u32),
) -> Outcome {
    let (mut child, tree) = match Tree::spawn(&mut run.command()) {
        Ok(started) => started,
        Err(error) => {
            let path = run.program.path.display();
            // The kernel also returns "no such file" for a missing interpreter.
            let why = run.program.obstacle().unwrap_or_else(|| error.to_string());
            return Outcome::failed("program_not_started", format!("cannot start {path}: {why}"));
        }
    };
    let Some(group) = child.id() else {
        return Outcome::failed(
            "program_not_started",
            "the program ended before it had a process id",
        );
    };
    spawned(group);
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let feed = async {
        if let Some(mut pipe) = stdin {
            // A program may close stdin without reading it, so write errors are ignored.
            let _ = pipe.write_all(run.input).await;
            let _ = pipe.shutdown().await;
        }
        std::future::pending::<()>().await;
    };
    let (full, overflow) = oneshot::channel();
    let mut output = Collector::start(stdout, keep_bounded(run.max_output, full));
    let heard = Arc::clone(&run.log);
    let mut tail = Collector::start(stderr, move |kept, piece| {
        heard(piece);
        keep_tail(kept, piece);
    });
    let begun = Instant::now();
    let end = tokio::select! {
        status = child.wait() => End::Exited(status),
        () = tokio::time::sleep_until(run.deadline), if run.interruptible => End::Deadline,
        () = tokio::time::sleep(run.timeout), if run.interruptible => End::Timeout,
        () = overflowed(overflow), if run.interruptible => End::Overflow,
        reason = stopped(stop), if run.interruptible => End::Stopped(reason),
        () = feed => End::Deadline,
    };
    let killed = !matches!(end, End::Exited(_)) && terminate(&mut child, &tree, run.grace).await;
    if let Some(notify) = run.on_reboot.filter(|_| end.may_reboot())
        && !reboot::is_declined(&output.read(Instant::now() + DRAIN).await)
    {
        notify();
        // The process group stays alive meanwhile, because the program may have left the reboot to a child.
        return reboot::wait(begun, run.deadline.min(begun + run.timeout), stop).await;
    }
    let stopped = Stopped {
        ran: begun.elapsed(),
        killed,
    };
    drop(tree);
    let until = Instant::now() + DRAIN;
    let (output, tail) = (output.read(until).await, tail.read(until).await);
    let mut outcome = judge(end, &output, &tail, &run, &stopped);
    if let Outcome::Failed { output: kept, .. } = &mut outcome {
        *kept = output_of_failure(&output, &run);
    }
    outcome
}

/// Converts a program's standard output to the job's result.
fn result_of(output: &[u8], run: &Run<'_>) -> Result<Vec<u8>, (&'static str, String)> {
    match run.prints_text {
        // A log may hold any bytes.
        true if standard_call(&run.program.args).is_some() => {
            text_to_json(String::from_utf8_lossy(output).as_bytes(), MAX_OUTPUT)
        }
        true => text_to_json(output, MAX_OUTPUT),
        false => to_json(output.to_vec(), MAX_OUTPUT),
    }
}

/// The result of a program that has failed. If its output would not be a valid result, the end of it is kept as text.
fn output_of_failure(output: &[u8], run: &Run<'_>) -> String {
    let whole = result_of(output, run)
        .ok()
        .filter(|_| output.len() <= run.max_output);
    let end =
        || String::from_utf8_lossy(&output[output.len().saturating_sub(run.max_output.min(FAILED_END))..]);
    match whole {
        _ if output.trim_ascii().is_empty() => String::new(),
        Some(json) => String::from_utf8_lossy(&json).into_owned(),
        None => serde_json::Value::from(end()).to_string(),
    }
}

/// Describes how the agent terminated a program.
struct Stopped {
    ran: Duration,
    /// Whether SIGKILL was needed after SIGTERM.
    killed: bool,
}

impl Stopped {
    fn words(&self, grace: Duration) -> String {
        let ran = self.ran.as_secs_f64();
        if !sys::HAS_SIGNALS {
            format!("terminated with its process tree after {ran:.1} s")
        } else if self.killed {
            format!("ended by SIGKILL after {ran:.1} s: it did not end within {grace:?} of SIGTERM")
        } else {
            format!("ended by SIGTERM after {ran:.1} s")
        }
    }
}

/// The variables for a program that is in a bundle, or works in one. They keep Python from writing unsigned caches
/// there. File modes could not do that, because they do not restrict root.
pub fn bundle_env(program: &Program) -> &'static [(&'static str, &'static str)] {
    let paths = program.working_dir.iter().chain([&program.path]);
    let mut dirs = paths.flat_map(|path| path.ancestors());
    if dirs.any(|dir| dir.join(palyra_bundle::CAPABILITIES_FILE).exists()) {
        return &[("PYTHONDONTWRITEBYTECODE", "1")];
    }
    &[]
}

/// Prepares a program for [`Tree::spawn`], with a clean environment and pipes. `dir` is its default directory.
pub fn command(program: &Program, dir: &Path, extra_env: &[(&str, &str)]) -> Command {
    let mut command = Command::new(&program.path);
    command.args(&program.args).env_clear();
    command.envs(program.settings.iter().map(|file| ("PALYRA_SETTINGS", file)));
    for name in sys::ENVIRONMENT
        .iter()
        .copied()
        .chain(program.env.iter().map(String::as_str))
    {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        }
    }
    for (name, value) in extra_env {
        command.env(name, value);
    }
    command.current_dir(program.working_dir.as_deref().unwrap_or(dir));
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.kill_on_drop(true);
    command
}

/// Sends SIGTERM to the group, and SIGKILL after `grace`. Returns whether SIGKILL was needed.
async fn terminate(child: &mut Child, tree: &Tree, grace: Duration) -> bool {
    tree.terminate();
    if timeout(grace, child.wait()).await.is_ok() {
        return false;
    }
    tree.kill();
    let _ = child.wait().await;
    true
}

async fn overflowed(full: oneshot::Receiver<()>) {
    if full.await.is_err() {
        // The output stayed within the limit, so this branch never completes.
        std::future::pending::<()>().await;
    }
}

/// Reads a pipe in the background. The bytes read so far are available even if the pipe stays open.
struct Collector {
    kept: Arc<Mutex<Vec<u8>>>,
    reading: JoinHandle<()>,
}

impl Collector {
    /// Starts reading `pipe`. The `keep` callback adds each chunk to the buffer.
    fn start(
        pipe: Option<impl AsyncRead + Send + Unpin + 'static>,
        mut keep: impl FnMut(&mut Vec<u8>, &[u8]) + Send + 'static,
    ) -> Self {
        let kept = Arc::new(Mutex::new(Vec::new()));
        let into = Arc::clone(&kept);
        let reading = tokio::spawn(async move {
            let Some(mut pipe) = pipe else { return };
            let mut piece = vec![0u8; 8192];
            while let Ok(count @ 1..) = pipe.read(&mut piece).await {
                let mut kept = into.lock().unwrap_or_else(PoisonError::into_inner);
                keep(&mut kept, &piece[..count]);
            }
        });
        Self { kept, reading }
    }

    /// Waits until the pipe closes or the time `until` is reached, and returns the bytes read.
    async fn read(&mut self, until: Instant) -> Vec<u8> {
        if !self.reading.is_finished() {
            let _ = timeout_at(until, &mut self.reading).await;
        }
        self.kept.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

/// Keeps up to `limit + 1` bytes. The extra byte shows that the limit was exceeded.
fn keep_bounded(limit: usize, full: oneshot::Sender<()>) -> impl FnMut(&mut Vec<u8>, &[u8]) {
    let mut full = Some(full);
    move |kept, piece| {
        let room = (limit + 1).saturating_sub(kept.len());
        kept.extend_from_slice(&piece[..piece.len().min(room)]);
        if let Some(full) = full.take_if(|_| kept.len() > limit) {
            // The receiver is dropped if the run has already finished.
            let _ = full.send(());
        }
    }
}

fn keep_tail(kept: &mut Vec<u8>, piece: &[u8]) {
    kept.extend_from_slice(piece);
    if kept.len() > STDERR_TAIL {
        kept.drain(..kept.len() - STDERR_TAIL);
    }
}

fn judge(end: End, output: &[u8], tail: &[u8], run: &Run<'_>, stopped: &Stopped) -> Outcome {
    let standard = standard_call(&run.program.args).and_then(|call| call.first());
    let path = standard.map_or(run.program.path.display().to_string(), |name| {
        name.replace('_', ".")
    });
    let status = match end {
        End::Deadline => {
            let message = format!("the deadline came while {path} ran: {}", stopped.words(run.grace));
            return Outcome::failed("deadline", with_tail(message, tail));
        }
        End::Timeout => {
            let (limit, words) = (run.timeout, stopped.words(run.grace));
            let message = format!("{path} ran longer than its capability's timeout of {limit:?}: {words}");
            return Outcome::failed("timeout", with_tail(message, tail));
        }
        End::Overflow => return too_large(run),
        End::Stopped(Stop::Cancelled) => {
            return Outcome::cancelled("stopped", format!("{path} was {}", stopped.words(run.grace)));
        }
        End::Stopped(Stop::Agent) => {
            return Outcome::failed("agent_stopped", format!("the node was stopped while {path} ran"));
        }
        End::Exited(Err(error)) => return Outcome::failed("program_lost", format!("{path}: {error}")),
        End::Exited(Ok(status)) => status,
    };
    if let Some(code) = status.code().filter(|_| run.is_check) {
        let text = if output.trim_ascii().is_empty() {
            tail
        } else {
            output
        };
        return Outcome::of_check(code, &String::from_utf8_lossy(text));
    }
    if status.code() == Some(TEMPORARY) {
        let message = format!("{path}: exit code {TEMPORARY}, try again later");
        return Outcome::failed("temporary_failure", with_tail(message, tail));
    }
    if !status.success() {
        return Outcome::failed(
            "program_failed",
            with_tail(format!("{path}: {}", sys::describe(status)), tail),
        );
    }
    if output.len() > run.max_output {
        return too_large(run);
    }
    match result_of(output, run) {
        Ok(answer) => Outcome::Succeeded(answer),
        Err((code, why)) => Outcome::failed(
            code,
            with_tail(format!("{path} exited successfully, but {why}"), tail),
        ),
    }
}

fn too_large(run: &Run<'_>) -> Outcome {
    let path = run.program.path.display();
    Outcome::failed(
        "output_too_large",
        format!("{path} wrote more than the {} bytes allowed", run.max_output),
    )
}

fn with_tail(message: String, tail: &[u8]) -> String {
    let tail = String::from_utf8_lossy(tail);
    let tail = tail.trim();
    if tail.is_empty() {
        message
    } else {
        format!("{message}; stderr ends with: {tail}")
    }
}

#[cfg(test)]
mod tests;
