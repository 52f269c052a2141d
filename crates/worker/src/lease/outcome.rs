//! Maps a finished execution to the run's outcome, and a workspace scope to paths.
//!
//! Invariant: a lease that expired or that the control plane ended has no result.

use std::path::PathBuf;

use palyra_proto::run::v1::WorkspaceScope;

use crate::sandbox::directory;
use crate::warden::execute::{Execution, Exit};

/// The outcome and error that a run reports when it does not succeed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) outcome: &'static str,
    pub(super) code: String,
    pub(super) message: String,
}

impl Failure {
    pub(super) fn failed(code: &str, message: impl Into<String>) -> Self {
        Self {
            outcome: "failed",
            ..Self::refused(code, message)
        }
    }

    pub(super) fn refused(code: &str, message: impl Into<String>) -> Self {
        Self {
            outcome: "refused",
            code: code.to_owned(),
            message: message.into(),
        }
    }
}

/// Builds the failure for a stopped run. It is reported only on worker shutdown; otherwise the lease counts as lost.
pub(super) fn stopped(why: &str, message: &str) -> Failure {
    let code = if why == "worker_stopped" { why } else { "lost" };
    Failure::failed(code, message)
}

/// Returns the writable and the read-only paths within the workspace or working directory.
pub(super) fn paths(scope: &WorkspaceScope) -> Result<(Vec<PathBuf>, Vec<PathBuf>), Failure> {
    let all = |paths: &[String]| -> Result<Vec<PathBuf>, Failure> {
        paths
            .iter()
            .map(|path| directory::relative(path).map_err(|why| Failure::refused("scope", why)))
            .collect()
    };
    let mut allowed = all(&scope.allowed)?;
    if scope.root.is_empty() {
        // Without a workspace, `out` is the only place for results, so it is always writable.
        allowed.extend(["in", "out"].map(PathBuf::from).into_iter().filter(|path| {
            path.as_os_str() == "out"
                || (scope.allowed.is_empty() && !scope.read_only.iter().any(|one| one == "in"))
        }));
        allowed.sort();
        allowed.dedup();
    }
    Ok((allowed, all(&scope.read_only)?))
}

/// Classifies a finished execution. The code is empty on success.
pub(super) fn outcome(ended: &Execution, out_of_memory: bool) -> Failure {
    let failed = |code: &str, message: String| Failure::failed(code, message);
    match &ended.how {
        Exit::Refused { code, .. } if code == "lease_over" => stopped("lost", ""),
        Exit::Refused { code, message } if code == "program_not_started" => failed(code, message.clone()),
        Exit::Refused { code, message } => Failure::refused(code, message.clone()),
        // With cgroup v2, an OOM kill also kills the process that would report the tool's exit, so `Lost` can mean OOM.
        Exit::Lost | Exit::Exited(_) if out_of_memory => {
            failed("memory_exceeded", "it used more memory than it may".to_owned())
        }
        Exit::Lost => failed(
            "warden_lost",
            "the warden exited without a report; the run's outcome is unknown".to_owned(),
        ),
        Exit::Killed { why, message } => match why.as_str() {
            "deadline" | "supervisor" => stopped("lost", message),
            "stopped" => stopped(message, "it was stopped while it ran"),
            "disk" => failed("disk_exceeded", message.clone()),
            "result" => failed("output_too_large", message.clone()),
            _ => failed("timeout", message.clone()),
        },
        Exit::Exited(0) => {
            match crate::output::text::to_json(ended.stdout.clone(), palyra_types::limits::RUN_RESULT) {
                Ok(_) => Failure {
                    outcome: "succeeded",
                    code: String::new(),
                    message: String::new(),
                },
                Err((code, why)) => failed(code, format!("the tool exited successfully, but {why}")),
            }
        }
        Exit::Exited(75) => failed("temporary_failure", "exit code 75: try again later".to_owned()),
        Exit::Exited(code) if *code < 0 => failed("program_failed", format!("ended by signal {}", -code)),
        Exit::Exited(code) => failed(
            "program_failed",
            stated_error(&ended.stdout).unwrap_or_else(|| format!("exit code {code}")),
        ),
    }
}

/// Returns the message of a failed tool that printed `{"palyra_error": "MESSAGE"}` as its result.
pub(super) fn stated_error(stdout: &[u8]) -> Option<String> {
    let result: serde_json::Value = serde_json::from_slice(stdout).ok()?;
    Some(result.get("palyra_error")?.as_str()?.to_owned())
}
