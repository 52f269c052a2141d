//! Runs `kek.command` to obtain the KEKs. The command's output never appears in logs or error messages.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use palyra_pki::Keyring;
use zeroize::Zeroizing;

use crate::base::exit::Code;
use crate::data_dir::files::FilesError;

/// The command's timeout, long enough for a key service client that retries.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum output size in bytes. One key takes 79 bytes.
const OUTPUT_MAX: u64 = 16 * 1024;
const POLL: Duration = Duration::from_millis(10);

/// Runs the command in `dir` and parses the keys that it prints. `command` must not be empty.
pub(super) fn run(command: &[String], dir: &Path, patience: Duration) -> Result<Keyring, FilesError> {
    let program = &command[0];
    let failed = |code, cause: String| {
        let next = "run it as the replica's user: it must print the contents of a kek.key file";
        FilesError::new(code, format!("kek.command ({program}) {cause}; {next}"))
    };
    let mut child = Command::new(program)
        .args(&command[1..])
        .current_dir(dir)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| failed(Code::Precondition, format!("cannot be started: {error}")))?;
    let text = output(&mut child, patience).map_err(|cause| failed(Code::KekCommand, cause))?;
    // A pipe such as `fetch-key | base64 -d` exits with 0 while its key service is down, so this may be temporary too.
    Keyring::from_text(&text)
        .map_err(|error| failed(Code::KekCommand, format!("printed invalid output: {error}")))
}

fn output(child: &mut Child, patience: Duration) -> Result<Zeroizing<String>, String> {
    let stdout = child.stdout.take().ok_or("has no output")?;
    let reader = std::thread::spawn(|| palyra_host::text::read_from(stdout, OUTPUT_MAX).map(Zeroizing::new));
    let waited = palyra_platform::Stopwatch::start();
    let status = loop {
        if reader.is_finished()
            && let Ok(Some(status)) = child.try_wait()
        {
            break status;
        }
        if waited.elapsed() > patience {
            let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
            let _ = child.wait();
            return Err(format!("did not exit within {} s", patience.as_secs()));
        }
        std::thread::sleep(POLL);
    };
    match reader.join() {
        Ok(Ok(text)) if status.success() => Ok(text),
        Ok(Ok(_)) => Err(format!("failed with {status}")),
        _ => Err("printed too much, or invalid text".to_owned()),
    }
}
