//! The sandbox self-test, run when the worker starts and after each run that could not be started.
//!
//! It never executes a tool. It passes if any tool could start, because a run of another tool reports its own error.
//! It also finds out which tools get the whole process sandbox, which the worker then attests.

use std::sync::PoisonError;

use super::machine::Machine;
use super::resources::Resources;
use crate::config::Tool;
use crate::lease::{Shared, TaskEvent};
use crate::warden::spec::{Spec, Term, boot_ms};
use crate::{Error, Kind, Result, isolation};

/// The time limit for testing one tool, in milliseconds.
const WITHIN: u64 = 10_000;

/// Builds each tool's sandbox and checks that the tool could start in it. Blocks.
///
/// Errors: no tool could start, or the lease directory cannot be created.
pub(crate) fn run(shared: &Shared) -> Result<()> {
    let _alone = shared.trying.lock().unwrap_or_else(PoisonError::into_inner);
    let (mut fit, mut first) = (false, None);
    for tool in &shared.config.tools {
        match one(shared, tool)? {
            Ok(()) => fit = true,
            Err(why) => {
                tracing::error!(
                    code = "N1006",
                    tool = tool.name,
                    why,
                    "this tool cannot start on this machine"
                );
                first.get_or_insert(why);
            }
        }
    }
    match first {
        Some(why) if !fit => Err(unfit(&why, &Machine::read(&shared.base))),
        _ => Ok(()),
    }
}

/// Tries the whole process sandbox first, and records the result. If that fails, tries what the configuration requires.
fn try_out(shared: &Shared, tool: &Tool, spec: &mut Spec) -> std::result::Result<(), String> {
    let configured = spec.require.clone();
    isolation::require_process(spec);
    let confined = match isolation::ruled_out(&shared.config) {
        Some(why) => Err(why.to_owned()),
        None => shared.runner.try_out(spec),
    };
    if shared.claims.record(tool, confined.is_ok()) {
        let why = format!("the isolation of {} has changed", tool.name);
        let _ = shared.said.send(TaskEvent::Drifted(why));
    }
    let Err(why) = confined else { return Ok(()) };
    tracing::info!(
        tool = tool.name,
        why,
        "this tool gets no runs that require isolation"
    );
    spec.require = configured;
    spec.term.kill_at_ms = boot_ms() + WITHIN;
    shared.runner.try_out(spec)
}

fn unfit(why: &str, machine: &Machine) -> Error {
    let message = format!("no run can start on this machine: {why}");
    Error::new(Kind::Unsupported, "N1006", message, machine.remedy(why))
}

fn one(shared: &Shared, tool: &Tool) -> Result<std::result::Result<(), String>> {
    let config = &shared.config;
    let disk = |error: std::io::Error| Error::io("create a lease's directory in", &shared.base, &error);
    let bounds = match config.bounds(tool, &palyra_proto::run::v1::Limits::default()) {
        Ok(bounds) => bounds,
        Err(why) => return Ok(Err(why)),
    };
    let id = format!("trial-{}", shared.device_id);
    let resources = Resources::make(&shared.base, &id, &bounds).map_err(disk)?;
    let tried = || -> Result<std::result::Result<(), String>> {
        // Skip a tool whose files changed since attestation. Its next run reports the change and triggers a new
        // attestation.
        let Ok(argv) = shared.install(&tool.name, &resources.tool()) else {
            return Ok(Ok(()));
        };
        let mut spec = config.spec(tool, &id, argv, bounds, 0);
        resources.fill(b"null", spec.uid).map_err(disk)?;
        resources.describe(&mut spec);
        spec.trial = true;
        spec.term = Term {
            kill_at_ms: boot_ms() + WITHIN,
            ahead_max_ms: i64::MAX,
        };
        Ok(try_out(shared, tool, &mut spec))
    };
    let tried = tried();
    resources.clean().map_err(disk)?;
    tried
}
