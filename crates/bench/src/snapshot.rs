//! `palyra-bench snapshot`: measures how a replica catches up by snapshot, and the effect on concurrent writes.
//!
//! For each cluster size (`growth::grown`), writes run at a fixed rate throughout. One follower is killed, and
//! restarted after the entries it lacks have been purged. It has caught up when it has applied what the leader had
//! applied at that moment.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use palyra_client::Client;
use palyra_proto::cluster::v1::ReplicaStatus;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::growth::clients::NodeWriter;
use crate::growth::grown::Grown;
use crate::report::Report;
use crate::spread::{self, Spread};
use crate::versus::drive::round;
use crate::{Keep, say};

/// Number of log entries between snapshots (`EVERY`), and number retained after a snapshot (`KEPT`).
const EVERY: u64 = 1_000;
const KEPT: u64 = 100;
/// Poll interval while a replica catches up.
const LOOK: Duration = Duration::from_millis(50);
/// Timeout for the log to be purged, and for a replica to catch up.
const PATIENCE: Duration = Duration::from_secs(600);

/// Arguments of `palyra-bench snapshot`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Numbers of registered nodes. One cluster is built for each number
    #[arg(
        long,
        default_value = "1000,100000",
        value_delimiter = ',',
        value_parser = clap::value_parser!(u64).range(100..=1_900_000)
    )]
    nodes: Vec<u64>,
    /// Directory that keeps the clusters for the next run. Can be shared with `growth`
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Background writes per second
    #[arg(long, default_value = "500", value_parser = clap::value_parser!(u32).range(10..=100_000))]
    rate: u32,
    /// How long to measure writes before the follower is killed, in seconds
    #[arg(long, default_value = "10", value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("snapshot");
    report.fact("writes_per_s", args.rate);
    for nodes in &args.nodes {
        one(&args, *nodes, keep, &mut report).await?;
    }
    report.note(format!(
        "a snapshot every {EVERY} entries, {KEPT} of them kept; palyrad's own: 50000 and 100000"
    ));
    Ok(report)
}

async fn one(args: &Args, nodes: u64, keep: Keep, report: &mut Report) -> Result<()> {
    let raft = format!("[raft]\nsnapshot_entries = {EVERY}\nlog_entries = {KEPT}\n");
    let mut grown = Grown::start(args.dir.as_deref(), nodes, &raft.parse()?).await?;
    let run = format!("s{}-", std::process::id());
    let mut load = Load {
        writers: NodeWriter::all(&grown.cluster, &grown.identities, &run).await?,
        rate: args.rate,
    };
    let client = grown.cluster.client()?;
    load.until(Duration::from_secs(1), async || Ok(true)).await?;
    let began = Instant::now();
    let before = load
        .until(PATIENCE, async || Ok(began.elapsed().as_secs() >= args.seconds))
        .await?;

    let leader = client.status().await?.leader_id;
    let away = grown.cluster.ids().into_iter().find(|id| *id != leader);
    let away = away.ok_or_else(|| anyhow!("no follower"))?;
    let had = of(&client, away).await?.last_log_index;
    say(&format!("replica {away} is away from entry {had} on"));
    grown.cluster.kill(away).await?;
    let gone = |status: &ReplicaStatus| status.snapshot_index > had + KEPT + EVERY;
    let meanwhile = load
        .until(PATIENCE, async || Ok(gone(&of(&client, leader).await?)))
        .await?;

    let began = Instant::now();
    grown.cluster.start_replica(away).await?;
    let wanted = of(&client, leader).await?.applied_index;
    let (own, mut took) = (grown.cluster.client_of(&[away])?.with_local_reads(), None);
    let beside = load
        .until(PATIENCE, async || {
            let there = of(&own, away)
                .await
                .is_ok_and(|status| status.applied_index >= wanted);
            took = took.or(there.then(|| began.elapsed()));
            Ok(there)
        })
        .await?;
    let took = took.ok_or_else(|| anyhow!("replica {away} did not catch up"))?;
    let mib = grown.told("bytes") / 1_048_576.0;
    let columns = ["nodes", "state_mib", "caught_up_s", "mib_per_s"];
    let seconds = took.as_secs_f64();
    report.row(
        "return",
        &columns,
        vec![json!(nodes), json!(mib), json!(seconds), json!(mib / seconds)],
    );
    let columns: Vec<&str> = [&["nodes", "writes"][..], &spread::COLUMNS[..]].concat();
    for (when, spread) in [
        ("all replicas there", before),
        ("one away", meanwhile),
        ("it is sent the state", beside),
    ] {
        let row = [vec![json!(nodes), json!(when)], spread.cells()].concat();
        report.row("writes", &columns, row);
    }
    grown.end(keep).await
}

async fn of(client: &Client, id: u64) -> Result<ReplicaStatus> {
    let status = client.status().await?;
    let mut replicas = status.replicas.into_iter();
    let found = replicas.find(|replica| replica.id == id);
    let found = found.ok_or_else(|| anyhow!("the cluster knows no replica {id}"))?;
    ensure!(found.reachable, "replica {id} can't be reached");
    Ok(found)
}

/// Background writes at a fixed rate.
struct Load {
    writers: Vec<NodeWriter>,
    rate: u32,
}

impl Load {
    /// Writes in one-second rounds until `over` returns true. Returns the write latencies.
    async fn until(
        &mut self,
        limit: Duration,
        mut over: impl AsyncFnMut() -> Result<bool>,
    ) -> Result<Spread> {
        let (began, mut sum, mut failed) = (Instant::now(), Spread::new(), 0);
        loop {
            let times = (Duration::ZERO, Duration::from_secs(1));
            let writers = std::mem::take(&mut self.writers);
            let writing = round(writers, times, Some(self.rate));
            tokio::pin!(writing);
            let mut ended = false;
            let (back, done) = loop {
                tokio::select! {
                    done = &mut writing => break done?,
                    () = sleep(LOOK), if !ended => ended = over().await?,
                }
            };
            self.writers = back;
            sum.add(&done.spread);
            failed += done.failed;
            if ended {
                break;
            }
            ensure!(
                began.elapsed() < limit,
                "nothing came of it within {} s",
                limit.as_secs()
            );
        }
        if failed > 0 {
            say(&format!("{failed} writes failed"));
        }
        Ok(sum)
    }
}
