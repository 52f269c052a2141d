//! `palyra-bench rollout`: what a rollout costs the replicas for each target.
//!
//! The `jobs` part compares a rollout with single jobs on the same nodes. The `scale` part compares a large rollout
//! with small ones, and then checks that the cluster has kept its records (`records`). `meter` measures both parts.

pub(crate) mod deployment;
mod meter;
mod records;
pub(crate) mod work;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use palyra_testkit::{Cluster, Identity};

use crate::growth::grown::Grown;
use crate::report::Report;
use crate::sim::fleet::{Fleet, Kind};
use crate::sim::pair::identities;
use crate::{Keep, fleet, say, usage};
use meter::{Costs, Meter};
use records::Earlier;
use work::Finished;

/// The most log entries for each target of a rollout.
const ENTRIES_PER_TARGET: f64 = 0.05;
/// The most CPU time of a rollout, relative to single jobs on the same nodes.
const OF_SINGLE_JOBS: f64 = 0.2;
/// The most that a target of the large rollout costs, relative to one of the small rollout.
const OF_SMALL: f64 = 1.3;
const CPU_NOTE: &str =
    "CPU time is that of all three replicas; net is raw less what the idle cluster uses in the same time";

/// A part of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// A rollout compared with single jobs
    Jobs,
    /// A large rollout compared with small ones
    Scale,
}

/// Arguments of `palyra-bench rollout`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes for the comparison with single jobs
    #[arg(long, default_value = "10000", value_parser = clap::value_parser!(u32).range(3..=50_000))]
    nodes: u32,
    /// Number of targets of the small and of the large rollout
    #[arg(
        long,
        value_name = "SMALL,LARGE",
        default_value = "1000,100000",
        value_delimiter = ',',
        value_parser = clap::value_parser!(u32).range(10..=200_000)
    )]
    sizes: Vec<u32>,
    /// Percentage of the targets that are online, at both sizes
    #[arg(long, value_name = "PERCENT", default_value = "10", value_parser = clap::value_parser!(u32).range(1..=99))]
    online: u32,
    /// Number of alternating rounds
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u32).range(1..=10))]
    rounds: u32,
    /// How long to measure the idle cluster before each round, and to keep measuring after it, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = clap::value_parser!(u64).range(1..=600))]
    quiet: u64,
    /// Heartbeat interval, in seconds. It is long so that idle sessions do not hide the cost of the work. 0 keeps the
    /// default timers; add `--quiet 70` to count the fast heartbeats that then follow a job
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = clap::value_parser!(u64).range(0..=600))]
    heartbeat: u64,
    /// Run only this part
    #[arg(long, value_enum)]
    only: Option<Part>,
    /// Directory that keeps the clusters of the scale part and their nodes' credentials (valid for a day)
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Args {
    /// Returns how many of `targets` nodes are online.
    fn online_of(&self, targets: u32) -> u32 {
        targets * self.online / 100
    }

    /// Returns the small and the large size. Both must have exactly the same share of online nodes.
    fn sizes(&self) -> Result<[u32; 2]> {
        let [small, large] = self.sizes[..] else {
            bail!("--sizes takes two numbers, such as 1000,100000");
        };
        ensure!(
            large % small == 0,
            "--sizes {small},{large}: the second size must be a multiple of the first"
        );
        ensure!(
            (small * self.online).is_multiple_of(100),
            "--online {} of {small} targets is not a whole number of nodes",
            self.online
        );
        Ok([small, large])
    }
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let sizes = args.sizes()?;
    let mut report = Report::new("rollout");
    report.fact("rounds", args.rounds);
    report.fact("heartbeat_seconds", args.heartbeat);
    if args.only != Some(Part::Scale) {
        Box::pin(against_single_jobs(&args, keep, &mut report)).await?;
    }
    if args.only != Some(Part::Jobs) {
        Box::pin(at_two_sizes(&args, sizes, keep, &mut report)).await?;
    }
    report.note(CPU_NOTE);
    Ok(report)
}

async fn attach(cluster: &Cluster, identities: Vec<Identity>) -> Result<Fleet> {
    say(&format!("attaching {} nodes", identities.len()));
    Fleet::start(cluster, &identities, Kind::over("grpc"), fleet::ATTACH).await
}

/// Returns the order of the two sides in a round. It alternates, so that neither side always runs first.
fn order(round: u32) -> [usize; 2] {
    if round.is_multiple_of(2) { [0, 1] } else { [1, 0] }
}

async fn against_single_jobs(args: &Args, keep: Keep, report: &mut Report) -> Result<()> {
    let nodes = args.nodes;
    usage::allow_files(u64::from(nodes))?;
    let cluster = Cluster::temporary(fleet::settings(nodes, Some(args.heartbeat))?).await?;
    let fleet = attach(&cluster, identities(&cluster, usize::try_from(nodes)?).await?).await?;
    let client = cluster.client()?;
    let meter = Meter::new(&cluster, Duration::from_secs(args.quiet));
    let mut sides = [Costs::new("single jobs", nodes), Costs::new("rollout", nodes)];
    let (mut jobs, mut targets) = (0, 0);
    for round in 0..args.rounds {
        for side in order(round) {
            let costs = &mut sides[side];
            if side == 0 {
                jobs += meter
                    .measure(costs, work::single_jobs(&cluster, &fleet.device_ids))
                    .await?;
            } else {
                let finished = meter.measure(costs, work::rollout(&client)).await?;
                targets += records::targets(&client, &finished, &fleet.device_ids)
                    .await?
                    .succeeded;
            }
        }
    }
    report.fact("nodes", nodes);
    let all = nodes * args.rounds;
    report.promise(
        "every single job and every target succeeds, with the right result",
        jobs == all && targets == all,
        format!("{jobs} jobs and {targets} targets of {all}"),
    );
    let [single, rollout] = meter::summarise(&sides, true, report);
    report.fact("entries_per_target", rollout.entries);
    report.promise(
        &format!("a rollout costs at most {ENTRIES_PER_TARGET} log entries per target"),
        rollout.entries <= ENTRIES_PER_TARGET,
        format!("{:.4}; a single job costs {:.2}", rollout.entries, single.entries),
    );
    let text = format!("a rollout takes at most {OF_SINGLE_JOBS} times the CPU time of single jobs");
    rollout.compare(&single, "rollout_to_single_jobs", (&text, OF_SINGLE_JOBS), report);
    drop(fleet);
    keep.end(cluster).await
}

/// A cluster of the scale part, with the rollouts that ran on it.
struct Site {
    size: u32,
    grown: Grown,
    fleet: Fleet,
    finished: Vec<Finished>,
}

impl Site {
    async fn start(args: &Args, size: u32) -> Result<Site> {
        let online = args.online_of(size);
        let settings = fleet::settings(online, Some(args.heartbeat))?;
        let dir = args.dir.as_ref().map(|dir| dir.join(format!("online-{online}")));
        // The paired nodes register when they attach, so they come on top of the populated ones.
        let (offline, paired) = (u64::from(size - online), usize::try_from(online)?);
        let mut grown = Grown::with_paired(dir.as_deref(), offline, paired, &settings).await?;
        let fleet = attach(&grown.cluster, std::mem::take(&mut grown.identities)).await?;
        Ok(Site {
            size,
            grown,
            fleet,
            finished: Vec::new(),
        })
    }
}

async fn at_two_sizes(args: &Args, sizes: [u32; 2], keep: Keep, report: &mut Report) -> Result<()> {
    let [small, large] = sizes;
    usage::allow_files(u64::from(args.online_of(small + large)))?;
    let mut sites = [Site::start(args, small).await?, Site::start(args, large).await?];
    let client = sites[1].grown.cluster.client()?;
    let earlier = Earlier::record(&client, &sites[1].fleet.device_ids[0]).await?;
    let mut sides = sizes.map(|size| Costs::new(&format!("rollouts of {size}"), large));
    for round in 0..args.rounds {
        for side in order(round) {
            let site = &mut sites[side];
            let (cluster, repeats) = (&site.grown.cluster, large / site.size);
            let meter = Meter::new(cluster, Duration::from_secs(args.quiet));
            let rollouts = work::rollouts(cluster.client()?, repeats);
            site.finished
                .extend(meter.measure(&mut sides[side], rollouts).await?);
        }
    }
    report.fact("online_percent", args.online);
    let [of_small, of_large] = meter::summarise(&sides, false, report);
    let text =
        format!("a target of {large} takes at most {OF_SMALL} times the CPU time of a target of {small}");
    of_large.compare(&of_small, "large_to_small", (&text, OF_SMALL), report);
    let entries = of_large.entries / of_small.entries;
    report.fact("entries_large_to_small", entries);
    let text =
        format!("a target of {large} takes at most {OF_SMALL} times the log entries of a target of {small}");
    report.promise(&text, entries <= OF_SMALL, format!("{entries:.2} times"));
    say("reading the records");
    for site in &sites {
        let client = site.grown.cluster.client()?;
        records::check(&client, site.size, &site.finished, &site.fleet.device_ids, report).await?;
    }
    earlier.check(&client, report).await?;
    for site in sites {
        drop(site.fleet);
        site.grown.end(keep).await?;
    }
    Ok(())
}
