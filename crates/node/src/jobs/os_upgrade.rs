//! The rest of a job of `os.upgrade` after its program has installed the image: the reboot, and the new system's trial.
//! The root runner keeps the upgrade's [`Phase`], so each agent continues where the last one stopped, in either slot.
//!
//! Invariants: the job succeeds only once the new slot is marked as good; that needs a new connection to the cluster,
//! and everything in the [`Baseline`] must work again.

use std::collections::BTreeSet;
use std::time::Duration;

use palyra_bundle::life::{CheckEnd, ServiceState};
use palyra_capability::{Outcome, Stop, reboot, standard, stopped};
use palyra_runner::os::{Phase, Status, Step};
use palyra_types::names::SERVICE_STATUS;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::disruption::Disruption;
use crate::base::task::{Event, Task};
use crate::bundles::Context;
use crate::data_dir::DataDir;
use crate::jobs::executor::Executor;
use crate::{runner_client, survey};

/// The file in the data directory with the [`Baseline`].
const BASELINE: &str = "run/os-upgrade.json";
/// The checks about packages. A new image has no package lists, which says nothing about its health.
const IGNORED_CHECKS: [&str; 2] = ["updates", "reboot"];
/// The time between two looks at the new system, and between two requests to a runner that fails.
const POLL: Duration = Duration::from_secs(3);
/// How long the new system must work without a break.
const STABLE_FOR: Duration = Duration::from_secs(10);
/// How long a machine may take to stop the agent after a reboot has been requested.
const REBOOT_WAIT: Duration = Duration::from_secs(10 * 60);

type Stopping = watch::Receiver<Option<Stop>>;

/// The checks, bundles and units that worked before the upgrade. A fault of the old system does not block its repair.
#[derive(Default, Serialize, Deserialize)]
struct Baseline {
    checks: Vec<String>,
    bundles: Vec<String>,
    #[serde(default)]
    units: Vec<String>,
}

/// Stores the baseline for the agent of the new system.
///
/// Errors: the outcome of a job that must not begin.
pub(super) async fn record_baseline(executor: &Executor) -> Result<(), Outcome> {
    let machine = &executor.machine;
    let units = expected_units(executor)
        .await
        .map_err(|cause| Outcome::rejected("runner_unavailable", cause))?;
    let mut checks = machine.checks.passing();
    checks.retain(|name| !IGNORED_CHECKS.contains(&name.as_str()));
    let baseline = Baseline {
        checks,
        bundles: machine.bundles.reports.working(),
        units,
    };
    let stored = DataDir::open(&machine.data).and_then(|data| data.write_json(BASELINE, &baseline, 0o600));
    stored.map_err(|error| Outcome::rejected("ledger_unwritable", error.message))
}

/// The owner's listed units that run now, and that a boot starts. No check notices a unit that an image merely lacks.
async fn expected_units(executor: &Executor) -> Result<Vec<String>, String> {
    let Some(status) = executor.slots.get(SERVICE_STATUS) else {
        return Ok(Vec::new());
    };
    let spellings = standard::units(&status.capability).iter();
    let listed: BTreeSet<&str> = spellings.map(|unit| unit.trim_end_matches(".service")).collect();
    let mut expected = Vec::new();
    for name in listed {
        let properties = runner_client::unit(name).await?;
        if properties.is_wanted() && matches!(properties.state(), ServiceState::Running { .. }) {
            expected.push(name.to_owned());
        }
    }
    Ok(expected)
}

/// Brings the job to its end. `program` is the outcome of the installation, if this boot has seen it.
pub(super) async fn finish(
    executor: &Executor,
    task: &Task,
    program: Option<Outcome>,
    stop: &mut Stopping,
) -> Outcome {
    let _ = executor.events.send(Event::Detached(task.id.clone()));
    let mut agent = stop.clone();
    tokio::select! {
        biased;
        _ = agent.wait_for(|reason| *reason == Some(Stop::Agent)) => Outcome::Detached,
        outcome = advance(&executor.machine, task, program, stop) => outcome,
    }
}

async fn advance(
    machine: &Context,
    task: &Task,
    mut program: Option<Outcome>,
    stop: &mut Stopping,
) -> Outcome {
    loop {
        let status = match runner_client::os_status().await {
            Ok(status) => status,
            Err(cause) => {
                report(task, &format!("waiting for RAUC: {cause}"));
                sleep(POLL).await;
                continue;
            }
        };
        let step = match status.phase {
            Phase::Installing => Step::GoBack(String::new()),
            Phase::Installed => {
                let outcome = reboot_when_idle(machine, task, stop).await;
                if outcome == Outcome::Detached {
                    return outcome;
                }
                program = Some(outcome);
                Step::GoBack(String::new())
            }
            Phase::OnTrial => match try_system(machine, task, &status).await {
                Ok(()) => Step::Keep,
                Err(cause) => Step::GoBack(cause),
            },
            Phase::GoingBack => Step::GoBack(status.cause.clone()),
            Phase::None | Phase::Kept | Phase::FellBack | Phase::Interrupted | Phase::NotInstalled => {
                // The next command may select machines by their slot.
                machine.facts.read_again();
                machine.facts.sent().await;
                return outcome_of(&status, program);
            }
        };
        let reboots = step != Step::Keep && matches!(status.phase, Phase::OnTrial | Phase::GoingBack);
        match runner_client::os_step(step).await {
            Ok(()) if reboots => sleep(REBOOT_WAIT).await,
            Ok(()) => {}
            Err(cause) => {
                report(task, &format!("waiting for RAUC: {cause}"));
                sleep(POLL).await;
            }
        }
    }
}

fn outcome_of(status: &Status, program: Option<Outcome>) -> Outcome {
    let running = match status.version.as_str() {
        "" => format!("the slot {}", status.slot),
        version => format!("version {version} in the slot {}", status.slot),
    };
    match (status.phase, program) {
        (Phase::Kept, _) => {
            let output =
                json!({"rebooted": true, "changed": true, "slot": status.slot, "version": status.version});
            Outcome::Succeeded(output.to_string().into_bytes())
        }
        (Phase::FellBack, _) => Outcome::failed(
            "os_fell_back",
            format!("{}; the machine has gone back to {running}", status.cause),
        ),
        (Phase::NotInstalled, Some(outcome)) if !is_success(&outcome) => outcome,
        _ => Outcome::failed(
            "os_interrupted",
            format!("the installation was interrupted; the machine still runs {running}"),
        ),
    }
}

fn is_success(outcome: &Outcome) -> bool {
    let result = outcome.clone().into_result("");
    result.is_some_and(|result| result.outcome == "succeeded")
}

fn report(task: &Task, message: &str) {
    task.output.write(format!("::progress 0 {message}\n").as_bytes());
}

/// Returns [`Outcome::Detached`] once the machine reboots, or else the outcome that says why it has not.
async fn reboot_when_idle(machine: &Context, task: &Task, stop: &mut Stopping) -> Outcome {
    let disruption = Disruption::of_reboot(&machine.data);
    let waited = tokio::select! {
        biased;
        _ = stopped(stop) => Err(Outcome::cancelled("stopped", "the job was cancelled before the reboot")),
        locks = disruption.wait(task.deadline, |message| report(task, message)) => locks,
    };
    let _locks = match waited {
        Ok(locks) => locks,
        Err(outcome) => return outcome,
    };
    report(task, "rebooting into the new system");
    let begun = Instant::now();
    // The shutdown may end the runner before it responds, so only the wait shows whether the request has worked.
    if let Err(cause) = runner_client::os_step(Step::Reboot).await {
        tracing::warn!("the request for a reboot has failed: {cause}");
    }
    // A cancellation comes too late now.
    reboot::wait(begun, begun + REBOOT_WAIT, &mut watch::channel(None).1).await
}

/// Waits until the new system has worked for [`STABLE_FOR`].
///
/// Errors: what was still wrong at the end of the trial's time.
async fn try_system(machine: &Context, task: &Task, status: &Status) -> Result<(), String> {
    let stored = DataDir::open(&machine.data).and_then(|data| data.read_json(BASELINE));
    let baseline: Baseline = match stored {
        Ok(Some(baseline)) => baseline,
        _ => return Err("the new system cannot read the agent's files".to_owned()),
    };
    let end = Instant::now() + Duration::from_secs(status.trial_seconds);
    let mut cause = "no new connection to the cluster was made".to_owned();
    let mut working_since = None;
    while let Ok(fault) = timeout_at(end, find_fault(machine, &baseline)).await {
        if let Some(fault) = fault {
            if fault != cause {
                report(task, &format!("on trial: {fault}"));
            }
            cause = fault;
            working_since = None;
        } else if working_since.get_or_insert_with(Instant::now).elapsed() >= STABLE_FOR {
            return Ok(());
        }
        if Instant::now() >= end {
            break;
        }
        sleep(POLL).await;
    }
    if working_since.is_some() {
        cause = "it began to work too late; raise the parameter `trial`".to_owned();
    }
    Err(format!(
        "version {} has failed its trial of {} s: {cause}",
        status.version, status.trial_seconds
    ))
}

async fn find_fault(machine: &Context, baseline: &Baseline) -> Option<String> {
    if let Err(cause) = survey::dial(&machine.data, &machine.reloads.options()).await {
        return Some(format!("no new connection to the cluster was made: {cause}"));
    }
    for name in &baseline.bundles {
        if let Some(cause) = machine.bundles.reports.why_not_working(name) {
            return Some(format!("the bundle {name} does not work: {cause}"));
        }
    }
    for name in &baseline.units {
        let state = match runner_client::unit(name).await {
            Ok(properties) => properties.state(),
            Err(cause) => ServiceState::Unknown(cause),
        };
        if let Some(fault) = fault_of_unit(&state) {
            return Some(format!("the unit {name} {fault}"));
        }
    }
    for name in &baseline.checks {
        let result = machine.checks.result(name, true).await;
        // A warning passes, as it did for the baseline.
        if !matches!(result.end, CheckEnd::Exited(0 | 1)) {
            return Some(format!("the check {name} fails: {}", result.cause));
        }
    }
    None
}

/// Says why a unit does not count as working. One that keeps crashing can be running at each look, so its age counts.
fn fault_of_unit(state: &ServiceState) -> Option<String> {
    let fault = match state {
        ServiceState::Running { for_ms, .. } if Duration::from_millis(*for_ms) >= STABLE_FOR => return None,
        ServiceState::Running { .. } => format!("has run for less than {} s", STABLE_FOR.as_secs()),
        ServiceState::Starting => "is still starting".to_owned(),
        ServiceState::Exited(_) => "has failed".to_owned(),
        ServiceState::Stopped => "is stopped".to_owned(),
        ServiceState::Missing => "does not exist".to_owned(),
        ServiceState::Unknown(cause) => format!("could not be checked: {cause}"),
    };
    Some(fault)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_works_only_after_it_has_run_without_a_break() {
        let running = |for_ms| ServiceState::Running {
            run: 1,
            for_ms,
            is_restarted: true,
        };
        assert_eq!(fault_of_unit(&running(10_000)), None);
        let unknown = ServiceState::Unknown("no response".to_owned());
        for state in [
            running(9_999),
            ServiceState::Stopped,
            ServiceState::Missing,
            unknown,
        ] {
            assert!(fault_of_unit(&state).is_some(), "{state:?}");
        }
    }
}
