//! The built-in tool `browser`: runs headless Chromium with a new profile, and its debugging port as the tool's port.
//!
//! The tool reports 100 percent progress when the port listens. It succeeds on SIGTERM, and when a client closes the
//! browser. Chromium's log reaches the run's log only if Chromium fails. The profile is in the sandbox's `/tmp`, so the
//! lease's cleanup removes it, together with any process that is left.

pub(crate) mod program;
mod settings;

use std::collections::VecDeque;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Duration;
use std::{env, fs, io};

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep_until};

use crate::egress::bundle;
use crate::{Error, Kind, Result};

/// Chromium's debugging port.
pub(crate) const PORT: u16 = 9222;
/// How long Chromium may take to open its port. It usually takes about a second.
const START_WITHIN: Duration = Duration::from_secs(60);
/// The number of Chromium's last log lines that explain a failure. A stack trace has about 40.
const LAST_LINES: usize = 60;

/// Runs the tool inside the sandbox.
pub(crate) fn run() -> ExitCode {
    match session() {
        Ok(()) => {
            println!("{{}}");
            ExitCode::SUCCESS
        }
        Err(error) => super::fail(&error.to_string()),
    }
}

fn session() -> Result<()> {
    let input = io::read_to_string(io::stdin()).map_err(|error| error.to_string());
    let arguments = input
        .and_then(|input| settings::arguments(&input))
        .map_err(|why| {
            let next = "palyra browser open --help";
            Error::new(
                Kind::Usage,
                "N1151",
                format!("the browser's parameters are invalid: {why}"),
                next,
            )
        })?;
    let chosen = env::var(program::VARIABLE).ok();
    let mut command = Command::new(program::find(chosen.as_deref(), &|path| Some(path.to_owned()))?);
    let profile = env::temp_dir().join("profile");
    write_profile(&profile).map_err(|error| Error::io("create", &profile, &error))?;
    command.arg(format!("--user-data-dir={}", profile.display()));
    command.args(arguments);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());

    let mut log = VecDeque::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime.and_then(|runtime| runtime.block_on(supervise(&mut command, &mut log)));
    ended.map_err(|why| {
        // The prefix keeps a line from being read as a progress report.
        log.iter().rev().for_each(|line| eprintln!("chromium: {line}"));
        let run = env::var("PALYRA_RUN_ID").unwrap_or_default();
        let next = format!("read its last messages: palyra run logs {run}");
        Error::new(Kind::Internal, "N1152", format!("Chromium failed: {why}"), next)
    })
}

/// Creates a profile that trusts the same CAs as any other tool: the system's, and the lease's if it has secrets.
fn write_profile(profile: &Path) -> io::Result<()> {
    let system = bundle::SYSTEM.iter().map(|path| Path::new("/").join(path));
    let mut bundles = env::var_os("SSL_CERT_FILE")
        .map(PathBuf::from)
        .into_iter()
        .chain(system);
    let bundle = bundles.find_map(|path| fs::read(path).ok()).unwrap_or_default();
    let preferences = settings::preferences(&String::from_utf8_lossy(&bundle));
    fs::create_dir_all(profile.join("Default"))?;
    fs::write(profile.join("Default/Preferences"), preferences.to_string())
}

/// Runs Chromium until it exits or this process receives SIGTERM. Keeps its last messages in `log`, newest first.
async fn supervise(command: &mut Command, log: &mut VecDeque<String>) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut chromium = command.kill_on_drop(true).spawn()?;
    let stderr = chromium.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let mut lines = BufReader::new(stderr).split(b'\n');
    let listening = format!("DevTools listening on ws://127.0.0.1:{PORT}/");
    let (deadline, mut is_ready, mut has_more) = (Instant::now() + START_WITHIN, false, true);
    let status = loop {
        tokio::select! {
            biased;
            _ = terminate.recv() => return Ok(()),
            line = lines.next_segment(), if has_more => match line? {
                Some(line) if !is_ready && line.starts_with(listening.as_bytes()) => {
                    is_ready = true;
                    eprintln!("::progress 100 ready");
                }
                Some(line) => {
                    log.truncate(LAST_LINES - 1);
                    log.push_front(String::from_utf8_lossy(&line).into_owned());
                }
                None => has_more = false,
            },
            status = chromium.wait() => break status?,
            () = sleep_until(deadline), if !is_ready => {
                return Err(io::Error::other(format!("it did not open its port within {START_WITHIN:?}")));
            }
        }
    };
    // The whole process group receives SIGTERM, and Chromium's exit can be noticed first.
    if (is_ready && status.success()) || status.signal() == Some(nix::libc::SIGTERM) {
        return Ok(());
    }
    let when = if is_ready {
        "during the session"
    } else {
        "before it opened its port"
    };
    Err(io::Error::other(format!("it exited {when}, with {status}")))
}
