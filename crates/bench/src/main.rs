//! `palyra-bench`: puts load on real replicas and checks the design's performance targets, called promises.
//!
//! This file parses the arguments; each workload has its own module. `palyra-testkit` starts `palyrad`, `sim` simulates
//! nodes, and `report` prints the results. All measurements are external, as operators, nodes and the kernel see them.
//! The exit code is 0 if every promise was kept, 14 if not, and 1 if the run itself failed.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archive;
mod blobs;
mod dispatch;
mod egress;
mod failover;
mod feed;
mod fleet;
mod growth;
mod heartbeat;
mod inventory;
mod lease;
mod link;
mod lists;
mod load;
mod netns;
mod pairing;
mod presence;
mod read;
mod recall;
mod report;
mod revoke;
mod rollout;
mod salt;
mod sessions;
mod sim;
mod snapshot;
mod soak;
mod spread;
mod storm;
mod stream;
mod takeover;
mod targets;
mod usage;
mod versus;
mod write;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Parser, Subcommand};

use crate::report::{Format, Report};

/// The same allocator as `palyrad`. The clients of both compared systems use it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The exit code for a failed check, the same as in `palyra` and `palyrad`.
const BROKEN: u8 = 14;

const EXAMPLES: &str = "\
Examples:
  palyra-bench fleet --nodes 10000 --dir /var/tmp/palyra-fleet
  palyra-bench -o json fleet --nodes 200 --steady 20
  palyra-bench storm --nodes 25000
  palyra-bench command --nodes 10000 --against /opt/palyra-old/bin
  palyra-bench sessions --nodes 10000 --against /opt/palyra-old/bin
  palyra-bench failover --kills 50 --transfers 50
  palyra-bench revoke --count 100 --partitioned 20
  palyra-bench feed --hops 200
  palyra-bench write --against etcd --calls --fill --clients 1,64,256 --seconds 10 --rounds 3
  palyra-bench read --linearizable --against etcd --clients 256
  palyra-bench takeover --against etcd --kills 20 --transfers 20
  palyra-bench growth --nodes 1000,100000,1000000 --against etcd --dir /var/tmp/palyra-growth
  palyra-bench rollout --nodes 10000 --sizes 1000,100000
  palyra-bench deployment --nodes 10000
  palyra-bench salt --agents 25
  palyra-bench soak --time 600s
  palyra-bench targets --against etcd --dir /var/tmp/palyra-growth
  palyra-bench lease --time 60s --workers 30 --slots 4 --runs 3000 --kill --pause

Exit codes:
  0 every promise was kept   1 the run failed   2 usage   14 a promise was not kept";

/// Benchmark a cluster of real replicas and report which targets it meets.
#[derive(Debug, Parser)]
#[command(name = "palyra-bench", version, about, after_help = EXAMPLES, disable_help_subcommand = true)]
struct Cli {
    /// Output format
    #[arg(short, long, value_enum, default_value = "table", global = true)]
    output: Format,
    /// Keep the cluster's directory and logs after the run
    #[arg(long, global = true)]
    keep: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure the idle cost of many node sessions, and the effect of losing a replica or the leader
    Fleet(fleet::Args),
    /// Measure how a large fleet recovers from a lost replica, a rolling restart and a restart of all replicas
    Storm(storm::Args),
    /// Measure one command on every node of a large fleet, and the idle fleet, compared with another build
    #[command(name = "command")]
    OnAllNodes(storm::command::Args),
    #[command(hide = true)]
    Host(sim::host::Args),
    /// Measure a replica's memory and CPU time for each idle session, compared with another build
    Sessions(sessions::Args),
    /// Send jobs to real agents during replica kills and leader transfers
    Failover(failover::Args),
    /// Measure how fast revocation closes a device's connections, and check that its certificate is rejected
    Revoke(revoke::Args),
    /// Check that a feed reader that switches replicas under load gets every journal row once
    Feed(feed::Args),
    /// Measure replicated writes of a node record, compared with etcd puts
    Write(write::Args),
    /// Measure reads of a node record, compared with etcd gets
    Read(read::ReadArgs),
    /// Measure a mix of reads and writes, compared with etcd gets and puts
    Mixed(read::MixedArgs),
    /// Measure node heartbeats, compared with etcd lease keep-alives
    Heartbeat(heartbeat::Args),
    /// Measure write downtime after a leader kill or transfer, compared with etcd
    Takeover(takeover::Args),
    /// Measure job latency from invoke to result on an idle cluster, and its components
    Dispatch(dispatch::Args),
    /// Measure the log entries and CPU time of a rollout, compared with single jobs and at two sizes
    Rollout(rollout::Args),
    /// Measure the log entries of a converged deployment, and the CPU time of a revision compared with a rollout
    Deployment(rollout::deployment::Args),
    /// Measure the time to run a trivial program on every agent, compared with Salt
    Salt(salt::Args),
    /// Measure the size, memory and traffic of an idle palyra-agent, compared with a Salt minion
    Footprint(salt::footprint::Args),
    /// Measure pairing, jobs, idle bytes and outages of real agents on slow and metered links. Needs root
    Link(link::Args),
    /// Measure pairing, from ticket creation to the issued certificate
    Pair(pairing::Args),
    /// Measure how the number of registered nodes affects writes, memory and replica startup
    Growth(growth::Args),
    /// Measure latency and memory for the first page of a filtered, sorted list in a large fleet
    Lists(lists::Args),
    /// Measure the search for a package in a large fleet, beside the list of its nodes
    Inventory(inventory::Args),
    /// Measure latency and memory of a recall among many memory items, by words and with vectors
    Recall(recall::Args),
    /// Measure the cost of the log archive for writes, and the speed and memory of its replay
    Archive(archive::Args),
    /// Measure snapshot transfer to a lagging replica, and its effect on concurrent writes
    Snapshot(snapshot::Args),
    /// Run full write load for a long time, with frequent snapshots, a slow follower and a crashing follower
    Soak(soak::Args),
    /// Run the benchmarks for all performance targets and print one summary table
    Targets(targets::Args),
    /// Check leases and fencing tokens while replicas are killed or frozen and workers pause
    Lease(lease::Args),
    /// Measure requests and tunnels through the egress proxy, compared with tinyproxy
    Egress(egress::Args),
    /// Measure the throughput and latency of a stream to a tool, compared with a direct TLS connection
    Stream(stream::Args),
    /// Move a large file each way while replicas are killed, and compare the throughput with curl and nginx
    Blobs(blobs::Args),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if let Command::Host(args) = &cli.command {
        return exit_code(sim::host::run(args).map(|()| ExitCode::SUCCESS));
    }
    let has_partitions = matches!(&cli.command, Command::Revoke(args) if args.partitioned > 0);
    if (has_partitions || matches!(cli.command, Command::Link(_)))
        && let Err(error) = netns::enter()
    {
        eprintln!("error: {error:#}");
        return ExitCode::FAILURE;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let done = runtime.map_err(anyhow::Error::from).and_then(|runtime| {
        let done = runtime.block_on(until_interrupted(cli));
        // Do not let leftover node and connection tasks delay the exit.
        runtime.shutdown_background();
        done
    });
    exit_code(done)
}

fn exit_code(done: Result<ExitCode>) -> ExitCode {
    match done {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn until_interrupted(cli: Cli) -> Result<ExitCode> {
    let format = cli.output;
    let report = tokio::select! {
        report = run(cli) => report?,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    };
    print!("{}", report.render(format));
    Ok(if report.kept() {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(BROKEN)
    })
}

async fn run(cli: Cli) -> Result<Report> {
    let keep = Keep(cli.keep);
    match cli.command {
        Command::Fleet(args) => Box::pin(fleet::run(args, keep)).await,
        Command::Storm(args) => Box::pin(storm::run(args, keep)).await,
        Command::Host(_) => bail!("a host has a runtime of its own"),
        Command::Sessions(args) => Box::pin(sessions::run(args, keep)).await,
        Command::Failover(args) => Box::pin(failover::run(args, keep)).await,
        Command::Revoke(args) => Box::pin(revoke::run(args, keep)).await,
        Command::Feed(args) => Box::pin(feed::run(args, keep)).await,
        Command::Write(args) => Box::pin(write::run(args, keep)).await,
        Command::Read(args) => Box::pin(read::run(args, keep)).await,
        Command::Mixed(args) => Box::pin(read::run_mixed(args, keep)).await,
        Command::Heartbeat(args) => Box::pin(heartbeat::run(args, keep)).await,
        Command::Takeover(args) => Box::pin(takeover::run(args, keep)).await,
        Command::Dispatch(args) => Box::pin(dispatch::run(args, keep)).await,
        Command::OnAllNodes(args) => Box::pin(storm::command::run(args, keep)).await,
        Command::Rollout(args) => Box::pin(rollout::run(args, keep)).await,
        Command::Deployment(args) => Box::pin(rollout::deployment::run(args, keep)).await,
        Command::Salt(args) => Box::pin(salt::run(args, keep)).await,
        Command::Footprint(args) => Box::pin(salt::footprint::run(args, keep)).await,
        Command::Pair(args) => Box::pin(pairing::run(args, keep)).await,
        Command::Growth(args) => Box::pin(growth::run(args, keep)).await,
        Command::Inventory(args) => Box::pin(inventory::run(args, keep)).await,
        Command::Lists(args) => Box::pin(lists::run(args, keep)).await,
        Command::Recall(args) => Box::pin(recall::run(args, keep)).await,
        Command::Archive(args) => Box::pin(archive::run(args, keep)).await,
        Command::Snapshot(args) => Box::pin(snapshot::run(args, keep)).await,
        Command::Soak(args) => Box::pin(soak::run(args, keep)).await,
        Command::Targets(args) => Box::pin(targets::run(args, keep)).await,
        Command::Egress(args) => Box::pin(egress::run(args)).await,
        Command::Stream(args) => Box::pin(stream::run(args, keep)).await,
        Command::Blobs(args) => Box::pin(blobs::run(args, keep)).await,
        Command::Link(args) => Box::pin(link::run(args, keep)).await,
        Command::Lease(args) => Box::pin(lease::run(args, keep)).await,
    }
}

/// Whether to keep the temporary directories after a run (`--keep`).
#[derive(Debug, Clone, Copy)]
struct Keep(bool);

impl Keep {
    /// Stops a cluster, and keeps its directory if requested.
    async fn end(self, mut cluster: palyra_testkit::Cluster) -> Result<()> {
        if self.0 {
            let folder: PathBuf = cluster.keep();
            say(&format!("the cluster's folder stays: {}", folder.display()));
        }
        cluster.stop().await
    }
}

/// Prints progress to stderr. Stdout is reserved for the report.
fn say(text: &str) {
    eprintln!("{text}");
}
