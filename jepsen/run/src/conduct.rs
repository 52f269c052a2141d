//! Drives a run through its phases: preparation, a period without faults, faults, another period without faults,
//! recovery, final reads and the restore of backups.
//!
//! Every started fault is stopped before the final phase. That phase clears any remaining faults and waits, with a
//! timeout, for the replicas to converge. A harness problem is an error, never a verdict.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::backup;
use crate::cluster::{self, State};
use crate::nemesis::{Asked, Outcome};
use crate::plan::Step;
use crate::run::{Phase, Run};
use crate::workloads::Workload;

/// Timeout for the replicas to converge after recovery, which may need a snapshot transfer.
const CONVERGE: Duration = Duration::from_secs(60);
/// Timeout for a client to finish its current operation after it is told to stop.
const LAST_OPERATION: Duration = Duration::from_secs(40);
/// Timeout for starting a fault, which may have to replace, restart or copy a replica.
const BEGIN_OF_FAULT: Duration = Duration::from_secs(240);
/// Timeout for stopping a fault, which may have to start several replicas.
const END_OF_FAULT: Duration = Duration::from_secs(120);
/// Timeout for a workload's final reads, which may cover the whole journal of a half-hour run.
const LAST_READS: Duration = Duration::from_secs(600);
/// Timeout for the cluster to confirm its membership before the final restart.
const DOUBTS: Duration = Duration::from_secs(10);
/// How long a fault that targets the leader waits for one to be elected.
const LEADER: Duration = Duration::from_secs(3);

/// A planned fault and its outcome.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Done {
    /// The step of the plan.
    pub step: Step,
    /// The replicas that the fault targeted.
    pub targets: Vec<u64>,
    /// Whether a target was the leader when the fault began.
    #[serde(default)]
    pub led: bool,
    /// When the fault began, in nanoseconds since the start of the run.
    pub began: u64,
    /// When the fault ended. Equal to `began` if it was skipped.
    pub ended: u64,
    /// Replicas that the fault paused or cut off from a quorum.
    #[serde(default)]
    pub isolated: Vec<u64>,
    /// Whether the fault took effect.
    #[serde(flatten)]
    pub outcome: Outcome,
}

/// A summary of what happened in a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Course {
    /// All faults.
    pub faults: Vec<Done>,
    /// Why the replicas failed to converge, or `None` if they converged.
    pub diverged: Option<String>,
    /// The result of the workload's scripted procedure: what it observed, or the step at which it failed.
    #[serde(default)]
    pub procedure: Option<Result<String, String>>,
    /// Whether the run was interrupted.
    pub broken_off: bool,
    /// The harness's worst scheduling delay, in milliseconds.
    pub late_ms: u64,
}

/// Runs the workload under the plan.
///
/// # Errors
/// When the harness fails.
pub async fn conduct(
    run: &Arc<Run>,
    workload: &Arc<dyn Workload>,
    asked: Vec<Asked>,
    plan: Vec<Step>,
) -> Result<Course> {
    let over = CancellationToken::new();
    let _ends_watchers = over.clone().drop_guard();
    tokio::spawn(cluster::follow_leaders(
        Arc::clone(&run.cluster),
        run.leaders.clone(),
        run.record.clone(),
        over.clone(),
    ));
    tokio::spawn(cluster::mind(
        Arc::clone(&run.cluster),
        run.record.clone(),
        over.clone(),
    ));
    let late = tokio::spawn(lateness(over.clone()));
    workload
        .prepare(run)
        .await
        .context("the workload's preparation")?;

    run.enter(Phase::Before);
    let clients = start_clients(run, workload);
    pause(run, run.settings.quiet()).await;
    run.enter(Phase::Faults);
    let procedure = run.stop.run_until_cancelled(workload.procedure(run));
    let (faults, procedure) = tokio::join!(strike(run, asked, plan), procedure);
    run.enter(Phase::After);
    pause(run, run.settings.quiet()).await;
    run.enter(Phase::Final);
    finish_clients(clients).await?;

    let mut course = Course {
        faults,
        procedure: procedure
            .flatten()
            .map(|done| done.map_err(|error| format!("{error:#}"))),
        ..Course::default()
    };
    if run.stop.is_cancelled() {
        course.broken_off = true;
    } else {
        course.diverged = make_whole(run).await.err().map(|error| format!("{error:#}"));
        run.record.fault("healed", json!({}));
        last_reads(run, workload.as_ref(), &mut course).await?;
        let restores = run
            .stop
            .run_until_cancelled(Box::pin(backup::test_restores(run)))
            .await;
        course.broken_off |= restores.transpose().context("restoring the backups")?.is_none();
    }
    run.enter(Phase::Over);
    over.cancel();
    course.late_ms = late.await.unwrap_or(0);
    Ok(course)
}

/// Starts the workload's clients, and the task that records each replica's status.
pub(crate) fn start_clients(run: &Arc<Run>, workload: &Arc<dyn Workload>) -> JoinSet<Result<()>> {
    let mut clients = JoinSet::new();
    clients.spawn(cluster::follow_status(Arc::clone(run)));
    for number in 0..run.settings.concurrency {
        let workload = Arc::clone(workload);
        let run = Arc::clone(run);
        clients.spawn(async move { workload.client(&run, number).await });
    }
    clients
}

pub(crate) async fn pause(run: &Arc<Run>, for_: Duration) {
    tokio::select! {
        () = sleep(for_) => {},
        () = run.stop.cancelled() => {},
    }
}

pub(crate) async fn finish_clients(mut clients: JoinSet<Result<()>>) -> Result<()> {
    let all = async {
        while let Some(ended) = clients.join_next().await {
            ended.context("a client panicked")?.context("a client")?;
        }
        anyhow::Ok(())
    };
    let ended = timeout(LAST_OPERATION, all).await;
    ended.with_context(|| format!("clients did not end within {} s", LAST_OPERATION.as_secs()))?
}

/// Runs the workload's final reads. If the cluster failed to recover, a failed read is not a harness error.
pub(crate) async fn last_reads(run: &Arc<Run>, workload: &dyn Workload, course: &mut Course) -> Result<()> {
    let read = tokio::select! {
        read = timeout(LAST_READS, workload.finish(run)) => read,
        () = run.stop.cancelled() => {
            course.broken_off = true;
            return Ok(());
        }
    };
    let read = read.unwrap_or_else(|_| Err(anyhow!("they did not end within {} s", LAST_READS.as_secs())));
    match read {
        Err(error) if course.diverged.is_some() => {
            eprintln!("jepsen: the last reads are not complete: {error:#}");
            Ok(())
        }
        read => read.context("the workload's last reads"),
    }
}

/// Measures this process's worst wake-up delay. An overloaded machine causes spurious failovers.
pub(crate) async fn lateness(over: CancellationToken) -> u64 {
    let step = Duration::from_millis(100);
    let mut worst = Duration::ZERO;
    while !over.is_cancelled() {
        let asked = tokio::time::Instant::now();
        sleep(step).await;
        worst = worst.max(asked.elapsed().saturating_sub(step));
    }
    u64::try_from(worst.as_millis()).unwrap_or(u64::MAX)
}

/// Injects the planned faults. Returns when the fault phase is over and every fault has ended.
async fn strike(run: &Arc<Run>, asked: Vec<Asked>, plan: Vec<Step>) -> Vec<Done> {
    let asked = Arc::new(asked);
    let began = tokio::time::Instant::now();
    let mut steps = JoinSet::new();
    for step in plan {
        let run = Arc::clone(run);
        let asked = Arc::clone(&asked);
        steps.spawn(async move {
            tokio::select! {
                () = sleep_until(began + Duration::from_millis(step.at_ms)) => {},
                () = run.stop.cancelled() => {},
            }
            one_fault(&run, &asked, step).await
        });
    }
    let window = run.settings.window();
    tokio::select! {
        () = sleep_until(began + window) => {},
        () = run.stop.cancelled() => {},
    }
    let mut done = Vec::new();
    while let Some(ended) = steps.join_next().await {
        // A nemesis that panicked has no outcome, so the coverage check does not count it.
        done.extend(ended.ok());
    }
    done.sort_by_key(|done| done.step.number);
    done
}

async fn one_fault(run: &Arc<Run>, asked: &[Asked], step: Step) -> Done {
    let now = || run.record.clock().nanos();
    let began = now();
    let skipped = |why: String, targets: Vec<u64>| Done {
        step: step.clone(),
        targets,
        led: false,
        began,
        ended: began,
        isolated: Vec::new(),
        outcome: Outcome::Skipped(why),
    };
    if run.stop.is_cancelled() {
        return skipped("the run was broken off".to_owned(), Vec::new());
    }
    let Some(found) = asked.iter().find(|asked| asked.nemesis.name() == step.nemesis) else {
        return skipped(format!("nobody asked for {}", step.nemesis), Vec::new());
    };
    if let Err(why) = run.abilities.have(found.kind.needs) {
        return skipped(why, Vec::new());
    }
    let leader = run.leaders.wait(LEADER).await.map(|leader| leader.replica);
    let targets = match step.aim.resolve(&run.cluster.replicas(), leader) {
        Ok(targets) => targets,
        Err(why) => return skipped(why, Vec::new()),
    };
    let names: Vec<String> = targets.iter().map(|id| format!("r{id}")).collect();
    let mut told = json!({"id": step.number, "phase": "start", "targets": names, "draw": step.draw});
    run.record.fault(&step.nemesis, told.clone());
    told["phase"] = "stop".into();
    let begun = timeout(BEGIN_OF_FAULT, found.nemesis.start(run, &step, &targets)).await;
    let late = |_| Err(anyhow!("it did not begin within {} s", BEGIN_OF_FAULT.as_secs()));
    let fault = match begun.unwrap_or_else(late) {
        Ok(fault) => fault,
        Err(error) => {
            let why = format!("{error:#}");
            run.record.fault(&step.nemesis, with(told, "skipped", &why));
            return skipped(why, targets);
        }
    };
    let isolated = fault.isolated();
    pause(run, Duration::from_millis(step.for_ms)).await;
    let outcome = match timeout(END_OF_FAULT, fault.stop(run)).await {
        Ok(Ok(evidence)) if evidence.happened => Outcome::Installed(evidence.seen),
        Ok(Ok(evidence)) => Outcome::Indeterminate(evidence.seen),
        Ok(Err(error)) => Outcome::Indeterminate(format!("it can't be ended: {error:#}")),
        Err(_) => Outcome::Indeterminate(format!("it did not end within {} s", END_OF_FAULT.as_secs())),
    };
    let (word, why) = match &outcome {
        Outcome::Installed(why) => ("installed", why),
        Outcome::Skipped(why) => ("skipped", why),
        Outcome::Indeterminate(why) => ("indeterminate", why),
    };
    run.record.fault(&step.nemesis, with(told, word, why));
    Done {
        step,
        led: leader.is_some_and(|leader| targets.contains(&leader)),
        targets,
        began,
        ended: now(),
        isolated,
        outcome,
    }
}

fn with(mut told: serde_json::Value, outcome: &str, why: &str) -> serde_json::Value {
    told["outcome"] = outcome.into();
    told["why"] = why.into();
    told
}

/// Clears all faults, restarts all replicas, and waits until they converge.
async fn make_whole(run: &Arc<Run>) -> Result<()> {
    run.net.heal().await?;
    run.cluster.clocks().heal()?;
    run.cluster.disks().heal();
    for id in run.cluster.replicas() {
        run.cluster.resume(id)?;
    }
    // First find out whether pending removals succeeded, so that a removed replica is not restarted.
    drop(run.cluster.settled(DOUBTS).await);
    // Restart every replica, so that the final reads cannot rely on state held only in memory.
    let restarts = run.cluster.replicas().into_iter().map(|id| async move {
        if matches!(run.cluster.state(id), State::Up) {
            run.cluster.terminate(id).await?;
        }
        if run.cluster.pid(id).is_none() {
            run.cluster.start(id).await?;
        }
        anyhow::Ok(())
    });
    for restarted in futures::future::join_all(restarts).await {
        restarted.context("restarting everyone at the end")?;
    }
    run.cluster.settled(CONVERGE).await?;
    Ok(())
}
