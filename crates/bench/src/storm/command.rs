//! `palyra-bench command`: one command on every node of a connected fleet, from its start to the last result.
//!
//! Each round starts a cluster and its fleet, and measures the idle replicas before the command. The two builds of a
//! comparison take turns, and never run at the same time. The nodes run this build's agent code on both sides.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use palyra_testkit::{Cluster, Network, Programs};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::offline::OfflineMarks;
use super::probe::Probe;
use super::{Conditions, IDLE};
use crate::report::Report;
use crate::rollout::work::rollout;
use crate::sim::fleet::{Fleet, Kind};
use crate::sim::pair::enrol;
use crate::versus::median;
use crate::{Keep, fleet, say, usage};

/// The most time and CPU time, relative to the other build.
const OF_BASELINE: f64 = 0.5;
const COLUMNS: [&str; 9] = [
    "build",
    "round",
    "idle_cores",
    "command_s",
    "cpu_s",
    "total_cpu_s",
    "operator_p99_ms",
    "attaches",
    "offline",
];

/// Arguments of `palyra-bench command`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes
    #[arg(long, default_value = "10000", value_parser = clap::value_parser!(u32).range(30..=150_000))]
    nodes: u32,
    /// Also measure the palyrad and palyra in DIR
    #[arg(long, value_name = "DIR")]
    against: Option<PathBuf>,
    /// Number of rounds for each build
    #[arg(long, default_value = "5", value_parser = clap::value_parser!(u32).range(1..=20))]
    rounds: u32,
    /// How long the replicas' CPU time is counted after the last result, in seconds. Fast heartbeats last 65 s
    #[arg(long, value_name = "SECONDS", default_value = "70", value_parser = clap::value_parser!(u64).range(0..=600))]
    after: u64,
    #[command(flatten)]
    conditions: Conditions,
    /// Directory that keeps the clusters and node credentials (valid for a day), so the next run can skip enrolment
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// The measurements of one round.
struct Sample {
    /// The cores that the three replicas use for the idle fleet.
    idle_cores: f64,
    /// The seconds from the start of the command to its last result.
    time: f64,
    /// The replicas' CPU seconds during the command and after it, less those of the idle fleet.
    cpu: f64,
    /// The replicas' CPU seconds until the last result, with those of the idle fleet.
    total_cpu: f64,
    /// The p99 of an operator's single jobs during the command.
    operator_p99_ms: f64,
    /// The sessions that began during the command.
    attaches: u64,
    /// How many sessions ended during the command, by the cause that their nodes gave.
    session_ends: BTreeMap<String, u64>,
    offline: u32,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("command");
    report.fact("nodes", args.nodes);
    let mut builds = vec![("current", Programs::find(None)?, Vec::new())];
    if let Some(dir) = &args.against {
        builds.push(("baseline", Programs::find(Some(dir))?, Vec::new()));
    }
    let scratch = tempfile::tempdir()?;
    let root = args.dir.as_deref().unwrap_or(scratch.path());
    for round in 1..=args.rounds {
        for (name, programs, samples) in &mut builds {
            say(&format!("round {round}: {name}"));
            let dir = root.join(format!("{name}-{}", args.nodes));
            let sample = Box::pin(measure(&args, programs.clone(), &dir, keep)).await?;
            let row = vec![
                json!(name),
                json!(round),
                json!(sample.idle_cores),
                json!(sample.time),
                json!(sample.cpu),
                json!(sample.total_cpu),
                json!(sample.operator_p99_ms),
                json!(sample.attaches),
                json!(sample.offline),
            ];
            report.row("rounds", &COLUMNS, row);
            for (cause, count) in &sample.session_ends {
                let row = vec![json!(name), json!(round), json!(cause), json!(count)];
                report.row("session_ends", &["build", "round", "cause", "count"], row);
            }
            samples.push(sample);
        }
    }
    let offline: u32 = builds[0].2.iter().map(|sample| sample.offline).sum();
    report.promise("no node is marked offline", offline == 0, offline.to_string());
    if let [(_, _, current), (_, _, baseline)] = &builds[..] {
        compare(current, baseline, &mut report);
    }
    report.note("cpu_s: that of the replicas during and after the command, less what the idle fleet costs");
    Ok(report)
}

fn compare(current: &[Sample], baseline: &[Sample], report: &mut Report) {
    let mut check = |what: &str, figure: fn(&Sample) -> f64| {
        let [ours, theirs] = [current, baseline].map(|samples| median(samples.iter().map(figure).collect()));
        let text = format!("{what} is at most {OF_BASELINE} of the baseline's");
        report.promise(
            &text,
            ours <= OF_BASELINE * theirs,
            format!("{:.2}", ours / theirs),
        );
    };
    check("the command's time", |sample| sample.time);
    check("the command's CPU time", |sample| sample.cpu);
    check("the idle fleet's CPU time", |sample| sample.idle_cores);
}

/// The CPU seconds of all replicas so far.
fn cpu_seconds(cluster: &Cluster) -> Result<f64> {
    let times = cluster.pids().into_iter().map(|(_, pid)| usage::cpu_time(pid));
    Ok(times.sum::<Result<Duration>>()?.as_secs_f64())
}

async fn measure(args: &Args, programs: Programs, dir: &Path, keep: Keep) -> Result<Sample> {
    let settings = args.conditions.settings()?;
    let cluster = Cluster::start_with(programs, Some(dir), Network::loopback()?, 3, settings).await?;
    let identities = enrol(&cluster, usize::try_from(args.nodes)?, true).await?;
    say(&format!("attaching {} nodes", args.nodes));
    let kind = Kind {
        yields: false,
        ..args.conditions.kind()
    };
    let fleet = Fleet::start(&cluster, &identities, kind, fleet::ATTACH).await?;
    drop(identities);
    let mut marks = OfflineMarks::follow(&cluster, &fleet).await?;
    sleep(IDLE).await;

    say("measuring the idle fleet");
    let before = cpu_seconds(&cluster)?;
    sleep(IDLE).await;
    let idle_cores = (cpu_seconds(&cluster)? - before) / IDLE.as_secs_f64();

    say("running the command");
    let client = cluster.client()?;
    let before = cpu_seconds(&cluster)?;
    let attached = fleet.board().attaches();
    // Only the command's session ends are reported.
    fleet.board().take_troubles();
    let began = Instant::now();
    let command = async { (rollout(&client).await, began.elapsed()) };
    let ((finished, time), operator) = Probe::new(&cluster, Vec::new())?.during(&fleet, 0, command).await;
    let total_cpu = cpu_seconds(&cluster)? - before;
    let attaches = fleet.board().attaches() - attached;
    let session_ends = fleet.board().take_troubles();
    let succeeded = finished?.info.targets.unwrap_or_default().succeeded;
    ensure!(
        succeeded == args.nodes,
        "the command has succeeded on only {succeeded} nodes"
    );
    ensure!(
        operator.failures.is_empty(),
        "an operator's jobs have failed: {:?}",
        operator.failures
    );
    say(&format!(
        "the last result came after {time:.1?}; CPU time: {total_cpu:.1}s; new sessions: {attaches}"
    ));
    sleep(Duration::from_secs(args.after)).await;
    let sample = Sample {
        idle_cores,
        time: time.as_secs_f64(),
        cpu: cpu_seconds(&cluster)? - before - idle_cores * began.elapsed().as_secs_f64(),
        operator_p99_ms: operator.job_p99_us() / 1e3,
        total_cpu,
        attaches,
        session_ends,
        offline: marks.take().await?,
    };
    drop(marks);
    drop(fleet);
    keep.end(cluster).await?;
    Ok(sample)
}
