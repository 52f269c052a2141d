//! Decides whether a program has begun a reboot, and waits for the shutdown.

use std::process::ExitStatus;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::{Outcome, Stop, stopped, sys};

/// The error code of a job after which the machine did not reboot.
pub const NOT_REBOOTED: &str = "not_rebooted";

/// Whether a program that exited like this may have begun a reboot: it succeeded, or a shutdown's signal killed it.
pub fn may_follow(status: ExitStatus) -> bool {
    status.success() || sys::is_ended_by_shutdown(status)
}

/// Whether the program has decided not to reboot: its output, or the last line of it, has `"rebooted": false`.
pub fn is_declined(output: &[u8]) -> bool {
    let last = output.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
    let declines = |text| palyra_host::json::parse(text).is_ok_and(|value| value["rebooted"] == false);
    declines(output) || last.is_some_and(declines)
}

/// Waits for the shutdown to stop the agent. The job's program was started at `begun`.
pub async fn wait(begun: Instant, until: Instant, stop: &mut watch::Receiver<Option<Stop>>) -> Outcome {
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
