//! Jobs that reboot the machine. The ledger stores the boot id with the job's start, and the next agent compares it.
//!
//! Invariant: such a job succeeds only when an agent starts with a different boot id, or if its program says that it
//! does not reboot. The program's exit code 0, or a restart of the agent alone, is never a success.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::jobs::runner::{Outcome, Stop, stopped};
use crate::sys;

/// The environment variable that names another file with the boot id, for example in a container.
const BOOT_ID_VARIABLE: &str = "PALYRA_BOOT_ID_FILE";
/// The error code of a job after which the machine did not reboot.
const NOT_REBOOTED: &str = "not_rebooted";

/// The file that holds this machine's boot id, or the name of the system's own source.
pub(crate) fn boot_id_file() -> PathBuf {
    let named = std::env::var_os(BOOT_ID_VARIABLE).filter(|path| !path.is_empty());
    named.map_or_else(|| sys::BOOT_ID.into(), PathBuf::from)
}

/// Reads the boot id, as a digest so that its size is fixed. An empty file is an error, which names the file.
pub(crate) fn boot_id(file: &Path) -> io::Result<String> {
    let unreadable = |cause: &dyn std::fmt::Display| {
        io::Error::other(format!(
            "cannot read the boot id from {}: {cause}",
            file.display()
        ))
    };
    let text = if file == Path::new(sys::BOOT_ID) {
        sys::boot_id()
    } else {
        palyra_client::context::read_text(file)
    };
    match text.map_err(|error| unreadable(&error))?.trim() {
        "" => Err(unreadable(&"the file is empty")),
        id => Ok(hex::encode(palyra_pki::sha256(id.as_bytes()))),
    }
}

/// Whether a program that exited like this may have begun a reboot: it succeeded, or a shutdown's signal killed it.
pub(crate) fn may_follow(status: ExitStatus) -> bool {
    status.success() || sys::is_ended_by_shutdown(status)
}

/// Whether the program has decided not to reboot: its output, or the last line of it, has `"rebooted": false`.
pub(crate) fn is_declined(output: &[u8]) -> bool {
    let last = output.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
    let declines = |text| palyra_host::json::parse(text).is_ok_and(|it| it["rebooted"] == false);
    declines(output) || last.is_some_and(declines)
}

/// Waits for the shutdown to stop the agent. The job's program was started at `begun`.
pub(crate) async fn wait(
    begun: Instant,
    until: Instant,
    stop: &mut watch::Receiver<Option<Stop>>,
) -> Outcome {
    tokio::select! {
        biased;
        reason = stopped(stop) => match reason {
            Stop::Agent => Outcome::Detached,
            Stop::Cancelled => Outcome::cancelled("stopped", "its program has run, so the machine may still reboot"),
        },
        () = sleep_until(until) => {
            let waited = Duration::from_secs_f64(begun.elapsed().as_secs_f64().round());
            let message = format!("its program has run, but the machine did not reboot within {waited:?}");
            Outcome::failed(NOT_REBOOTED, message)
        }
    }
}

/// The outcome of a job that an earlier agent started under the boot id `before`.
pub(crate) fn outcome(before: &str, file: &Path) -> Outcome {
    match boot_id(file) {
        Ok(now) if now != before => Outcome::Succeeded(br#"{"rebooted":true}"#.to_vec()),
        Ok(_) => Outcome::failed(
            NOT_REBOOTED,
            "the agent restarted, but the machine did not reboot",
        ),
        Err(error) => Outcome::failed(
            "boot_id_unreadable",
            format!("the machine may have rebooted; {error}"),
        ),
    }
}
