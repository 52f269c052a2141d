//! Upgrades of the agent from the cluster: docs/guides/upgrade-agents.md.
//!
//! One job passes through up to four processes, which share the [`Record`]:
//!
//! 1. The old agent installs the new version, records a trial and hands over to the [`launcher`]: see [`prepare`].
//! 2. The new version runs as the launcher's child, connects, passes the check and exits.
//! 3. The launcher executes the new version, which connects, ends the trial and reports the success.
//! 4. After a failure in step 2 or 3, the launcher starts the old version, which reports the failure.
//!
//! Invariants: each of these agents holds the job before it connects, so the cluster never sees the job as lost; only
//! the new version reports a success, and only the old one a failure.

pub(crate) mod launcher;
pub(crate) mod older;
mod prepare;
mod record;
pub(crate) mod starts;

use std::process::Stdio;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt as _;
use palyra_bundle::{AGENT, Failure, Version};
use palyra_capability::{
    self as capability, Action, Builtin, Capability, Outcome, Stop, UPGRADE, parse_duration,
};
use palyra_host::error::{Error, Kind, Result};
use palyra_proto::node::v1::Assignment;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::base::status::AgentStatus;
use crate::base::task::{Event, Task};
use crate::base::{long, sys};
use crate::bundles::fetch::blocking;
use crate::bundles::{Context, Keys};
use crate::config::run::RunConfig;
use crate::data_dir::{DataDir, NodeConfig};
use launcher::{LAST_JOBS, THIS};
use record::{Record, Stage, Trial, Verdict};

/// The default, the shortest and the longest `upgrade_timeout`. The longest fits into a rollout's default timeout.
const TRIAL: Duration = Duration::from_secs(5 * 60);
const TRIALS: std::ops::RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(20 * 60);
/// How long a new version must keep running after its check, unless a tenth of the trial is shorter.
const STEADY: Duration = Duration::from_secs(10);
/// The timeout of the job. A rollout waits this long for a machine that never comes back.
const JOB_TIMEOUT: Duration = Duration::from_secs(3_600);
const INPUT: &str = concat!(
    r#"{"type":"object","properties":{"name":{"type":"string"},"version":{"type":"string"},"#,
    r#""head":{"type":"object","description":"The blob with the manifest and its signatures. "#,
    r#"Without it, the version must be the kept one"}},"required":["name","version"]}"#
);

/// Connects the job to the agent's process.
pub(crate) struct Upgrades {
    machine: Arc<Context>,
    status: watch::Receiver<AgentStatus>,
    events: mpsc::UnboundedSender<Event>,
    /// Asks the agent to stop, and to call [`launcher::hand_over`].
    pub(crate) handover: Notify,
    /// Why this node cannot be upgraded.
    refusal: OnceLock<&'static str>,
}

impl Upgrades {
    pub(crate) fn new(
        machine: Arc<Context>,
        status: watch::Receiver<AgentStatus>,
        events: mpsc::UnboundedSender<Event>,
    ) -> Arc<Upgrades> {
        Arc::new(Upgrades {
            machine,
            status,
            events,
            handover: Notify::new(),
            refusal: OnceLock::new(),
        })
    }
}

/// A running job of [`UPGRADE`].
type Job = long::Job<Arc<Upgrades>>;

/// Whether this agent is on trial, as the child of a launcher that holds the data directory's lock.
pub(crate) fn is_child() -> bool {
    THIS.is_child
}

/// The capability [`UPGRADE`], if the node has a list of trusted keys.
pub(crate) fn capability(keys: &Keys) -> Option<Capability> {
    let description = "upgrades the agent to a signed version, and goes back if that does not work";
    keys.is_configured().then(|| Capability {
        timeout: JOB_TIMEOUT,
        ..capability::long(UPGRADE, description, INPUT, Builtin::AgentUpgrade)
    })
}

/// Validates the owner's settings, and returns the time for a trial.
pub(crate) fn trial_time(owners: &NodeConfig) -> Result<Duration> {
    let invalid = |why: String| {
        let message = format!("`upgrade_timeout` or `upgrade_check` in node.toml is invalid: {why}");
        Error::new(Kind::Usage, "N1312", message, "correct node.toml")
    };
    if let Some(program) = owners.upgrade_check.first()
        && !std::path::Path::new(program).is_absolute()
    {
        return Err(invalid(format!("{program:?} is not an absolute path")));
    }
    let Some(text) = &owners.upgrade_timeout else {
        return Ok(TRIAL);
    };
    match parse_duration(text).map_err(invalid)? {
        time if TRIALS.contains(&time) => Ok(time),
        _ => Err(invalid(format!("{text:?} is not between 5s and 20m"))),
    }
}

/// Says why an agent with this configuration cannot be replaced by `palyra-agent`.
fn refusal(data: &DataDir, config: &RunConfig) -> Option<&'static str> {
    if !cfg!(target_os = "linux") {
        Some("the launcher works only on Linux")
    } else if config.proxy.is_some() {
        Some("it is an egress proxy, and palyra-agent has no such role")
    } else if config.worker.is_some() || data.config().is_ok_and(|owners| owners.worker.is_some()) {
        Some("it is a worker, and palyra-agent has no such role")
    } else {
        None
    }
}

/// Returns the job of an upgrade that an earlier process began, which the caller assigns before the first session.
/// `offered` is the node's capability with the name [`UPGRADE`].
pub(crate) fn resume(
    data: &DataDir,
    config: &RunConfig,
    upgrades: &Upgrades,
    offered: Option<&Capability>,
) -> Option<Assignment> {
    if let Some(why) = refusal(data, config) {
        let _ = upgrades.refusal.set(why);
    }
    // The owner's own program may have this name.
    if offered.is_none_or(|capability| capability.action != Action::Builtin(Builtin::AgentUpgrade)) {
        return None;
    }
    // The launcher has logged a record that cannot be read.
    let record = Record::read(data).unwrap_or_default();
    if record.trial.is_none() && !palyra_runner::has_agent(&THIS.version) {
        // The owner may have installed the runner after an upgrade.
        let (data, keys) = (data.clone(), upgrades.machine.bundles.keys());
        tokio::task::spawn_blocking(move || {
            if let Err(error) = prepare::upgrade_runner(&data, &keys) {
                tracing::warn!("the root runner keeps its version: {}", error.message);
            }
        });
    }
    let unreported = record.last.filter(|last| !last.is_reported).map(|last| last.job);
    let job = record.trial.map(|trial| trial.job).or(unreported)?;
    // The cluster enforces the real deadline.
    Some(Assignment {
        dispatch_id: job,
        capability: UPGRADE.to_owned(),
        effect: capability::Effect::Idempotent.as_str().to_owned(),
        remaining_ms: u64::MAX,
        ..Assignment::default()
    })
}

/// Runs this process's part of an `agent.upgrade` job.
pub(crate) async fn perform(
    upgrades: &Arc<Upgrades>,
    task: &Task,
    capability: &Capability,
    stop: &mut watch::Receiver<Option<Stop>>,
) -> Outcome {
    let found = DataDir::open(&upgrades.machine.data).and_then(|data| Ok((Record::read(&data)?, data)));
    let (mut record, data) = match found {
        Ok(found) => found,
        Err(error) => return failed(error),
    };
    let own = data.clone();
    let outcome = match record.trial.clone().filter(|trial| trial.job == task.id) {
        Some(trial) if trial.version == THIS.version => {
            let outcome = long::run(upgrades, task, capability, stop, |job| {
                prove(job, own, trial).boxed()
            })
            .await;
            go_back_after(outcome, &data)
        }
        None if record.last.as_ref().is_none_or(|last| last.job != task.id) => {
            long::run(upgrades, task, capability, stop, |job| {
                prepare::run(job, own).boxed()
            })
            .await
        }
        _ => {
            record.decide(Some(Failure::new(
                "start_failed",
                "did not take over; see the agent's log",
            )));
            match report(record, &data) {
                Ok(output) => Outcome::Succeeded(output.to_string().into_bytes()),
                Err(outcome) => outcome,
            }
        }
    };
    // As during a reboot, the job stays open without a result, and does not delay the agent's stop.
    if outcome == Outcome::Detached {
        let _ = upgrades.events.send(Event::Detached(task.id.clone()));
        upgrades.handover.notify_one();
    }
    outcome
}

/// Ends the trial if the new version's part of the job has failed, and leaves the report to the old version.
fn go_back_after(outcome: Outcome, data: &DataDir) -> Outcome {
    let failure = match outcome {
        Outcome::Failed { code, message, .. } if code != "agent_stopped" => Failure::new(&code, message),
        Outcome::Cancelled { .. } => Failure::cancelled(),
        other => return other,
    };
    tracing::error!("version {} {}; going back", THIS.version, failure.reason);
    if let Err(error) = change(data, |record| record.decide(Some(failure))) {
        tracing::error!(%error, "the end of the trial could not be stored");
    }
    Outcome::Detached
}

/// The new version's part: steps 2 and 3.
async fn prove(job: Job, data: DataDir, trial: Trial) -> std::result::Result<Value, Outcome> {
    let limit = Duration::from_millis(trial.timeout_ms);
    let is_connected = |status: &AgentStatus| status.state == "connected";
    let unstored =
        |error: Error| Outcome::failed("upgrade_failed", format!("could not go on: {}", error.message));
    if !THIS.is_child {
        if timeout(limit, until(&job, is_connected)).await.is_err() {
            let reason = format!("did not connect within {limit:?} at its second start");
            return Err(Outcome::failed("not_connected", reason));
        }
        let (own, keys) = (data.clone(), job.context.machine.bundles.keys());
        let refused = |error: palyra_bundle::Error| error.at("was refused by the root runner");
        blocking(move || prepare::upgrade_runner(&own, &keys).map_err(refused)).await?;
        return report(
            change(&data, |record| record.decide(None)).map_err(unstored)?,
            &data,
        );
    }
    let reach = |stage| {
        change(&data, |record| {
            record.trial.iter_mut().for_each(|it| it.stage = stage)
        })
    };
    until(&job, is_connected).await;
    reach(Stage::Connected).map_err(unstored)?;
    job.progress(95, &format!("checking version {}", trial.version));
    let checked = check(&job, &data, &trial).await;
    checked.map_err(|why| Outcome::failed("check_failed", format!("failed its check: {why}")))?;
    sleep(STEADY.min(limit / 10)).await;
    until(&job, is_connected).await;
    reach(Stage::Passed).map_err(unstored)?;
    drop(timeout(LAST_JOBS, idle(&job)).await);
    Err(Outcome::Detached)
}

/// Checks that this version can start what the old one could, and runs the owner's program.
async fn check(job: &Job, data: &DataDir, trial: &Trial) -> std::result::Result<(), String> {
    let now = obstacles(&job.context.status.borrow());
    if let Some((name, why)) = now.iter().find(|(name, _)| !trial.obstacles.contains(name)) {
        // An agent of release 0.3 begins a trial without checking its files, and exits if they have a fault.
        let record = Record::read(data).map_err(|error| error.message)?;
        let earlier = record.release(&trial.from, &THIS.installed);
        if prepare::check_older(job, data, earlier, &trial.from)
            .await
            .is_ok()
        {
            return Err(format!("{name} cannot be run: {why}"));
        }
        tracing::warn!(
            "continuing without {name}, because version {} could not start",
            trial.from
        );
    }
    let owners = data.config().map_err(|error| error.message)?;
    let Some((program, arguments)) = owners.upgrade_check.split_first() else {
        return Ok(());
    };
    let mut command = tokio::process::Command::new(program);
    command
        .args(arguments)
        .current_dir(data.dir())
        .env_remove(launcher::VARIABLE);
    command.stdin(Stdio::null()).stdout(std::io::stderr());
    let cannot = |error: std::io::Error| format!("cannot run {program}: {error}");
    let (mut child, _tree) = sys::Tree::spawn(&mut command).map_err(cannot)?;
    match child.wait().await.map_err(cannot)? {
        status if status.success() => Ok(()),
        status => Err(format!("{program}: {}", sys::describe(status))),
    }
}

/// The capabilities and bundles that the agent cannot run, each with the reason.
fn obstacles(status: &AgentStatus) -> Vec<(String, String)> {
    let all = status.obstacles.iter().filter_map(|text| text.split_once(": "));
    all.map(|(name, why)| (name.to_owned(), why.to_owned())).collect()
}

/// Waits for a state of the agent.
async fn until(job: &Job, is_reached: impl FnMut(&AgentStatus) -> bool) {
    let mut status = job.context.status.clone();
    if status.wait_for(is_reached).await.is_err() {
        // The agent has stopped, which also stops this job.
        std::future::pending::<()>().await;
    }
}

/// Waits until this is the only job.
async fn idle(job: &Job) {
    until(job, |now| {
        now.mediation.is_empty() && now.running.iter().all(|id| *id == job.task.id)
    })
    .await;
}

fn change(data: &DataDir, edit: impl FnOnce(&mut Record)) -> Result<Record> {
    let mut record = Record::read(data)?;
    edit(&mut record);
    record.write(data).map(|()| record)
}

/// Turns the verdict of the last trial into the job's result.
fn report(mut record: Record, data: &DataDir) -> std::result::Result<Value, Outcome> {
    let Some(last) = &mut record.last else {
        return Err(Outcome::failed("upgrade_failed", "lost the record of its trial"));
    };
    last.is_reported = true;
    let Verdict {
        version,
        from,
        failure,
        ..
    } = last.clone();
    match record.write(data) {
        Ok(()) => prepare::prune(&record, data),
        Err(error) => tracing::warn!(%error, "the end of the upgrade could not be stored"),
    }
    match failure {
        Some(it) => Err(Outcome::failed(
            &it.code,
            it.message(&version, Some(&THIS.version)),
        )),
        None => Ok(output(&version, Some(&from), true)),
    }
}

fn output(version: &Version, previous: Option<&Version>, changed: bool) -> Value {
    // The keys are sorted, so that every build returns the same bytes and a rollout groups them.
    json!({ "changed": changed, "name": AGENT, "previous": previous, "version": version })
}

fn failed(error: Error) -> Outcome {
    let message = format!("{}: {}; next: {}", error.code, error.message, error.next);
    Outcome::failed("upgrade_failed", message)
}
