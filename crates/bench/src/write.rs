//! `palyra-bench write`: compares a small, durably replicated change of a node record with an etcd put of the same
//! size.
//!
//! The clients are in [`crate::versus::record`] and the rounds in [`crate::versus`]. In both systems, connections are
//! spread over all members, so two in three writes are forwarded to the leader. etcd's clients make one call per
//! write. So do Palyra's with `--calls`, like the agent; otherwise they write within their session.

use std::time::Duration;

use anyhow::{Result, ensure};
use palyra_testkit::Settings;

use crate::report::Report;
use crate::versus::drive::{Client, round};
use crate::versus::field::{Field, Peer};
use crate::versus::{Compared, Shape, Target, tell_all};
use crate::{Keep, say};

/// Target: three times etcd's throughput, at half its p99.
const WANTED: Target = Target { rate: 3.0, p99: 0.5 };

/// The writes of `--fill`: more than the journal and the log keep.
const FILL: u64 = 210_000;
/// The connections of `--fill`. Each has four clients.
const FILLERS: u32 = 64;

/// Arguments of `palyra-bench write`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// System to compare with, under the same load
    #[arg(long, value_enum)]
    against: Option<Peer>,
    /// Size of a node record and of etcd's value, in bytes
    #[arg(long, default_value = "256", value_parser = clap::value_parser!(u32).range(64..=512))]
    bytes: u32,
    /// Use one call per write instead of the node's session
    #[arg(long)]
    calls: bool,
    /// Write to both systems first, until the journal is trimmed and the log is purged as in an old cluster
    #[arg(long)]
    fill: bool,
    #[command(flatten)]
    shape: Shape,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("write");
    let shape = &args.shape;
    let nodes = shape.most_connections().max(if args.fill { FILLERS } else { 0 });
    let field = Field::open(nodes, args.against, Settings::new()).await?;
    if args.fill {
        fill(&args, &field).await?;
    }
    let mut compared = Vec::new();
    for clients in shape.clients.clone() {
        compared.push(one(&args, clients, &field).await?);
    }
    tell_all(&mut report, &compared, "write", shape.target(WANTED));
    shape.draw("write", &compared)?;
    if let Some(single) = compared.iter().find(|one| one.clients == 1) {
        let times = single.ours.figures().p50_us / single.machine.floor_us();
        report.promise(
            "one client's p50 is at most 3 times an fdatasync and a round trip",
            times <= 3.0,
            format!("{times:.2}"),
        );
    }
    field.close(&mut report, &compared, keep).await?;
    Ok(report)
}

async fn fill(args: &Args, field: &Field) -> Result<()> {
    say(&format!("filling the tables with {FILL} writes"));
    let bytes = usize::try_from(args.bytes)?;
    fill_with(field.writers(4 * FILLERS, FILLERS, bytes, true).await?).await?;
    match field.putters(4 * FILLERS, FILLERS, bytes).await? {
        Some(putters) => fill_with(putters).await,
        None => Ok(()),
    }
}

async fn fill_with<C: Client>(mut clients: Vec<C>) -> Result<()> {
    let mut written = 0;
    while written < FILL {
        let (back, done) = round(clients, (Duration::ZERO, Duration::from_secs(5)), None).await?;
        ensure!(
            done.ops > 0,
            "no write has succeeded: {}",
            done.why.unwrap_or_default()
        );
        written += done.ops;
        clients = back;
    }
    Ok(())
}

/// Runs all rounds for one client count.
async fn one(args: &Args, clients: u32, field: &Field) -> Result<Compared> {
    let connections = args.shape.connections_of(clients);
    let bytes = usize::try_from(args.bytes)?;
    let mut ours = field.writers(clients, connections, bytes, args.calls).await?;
    let theirs = field.putters(clients, connections, bytes).await?;
    field.compare(&args.shape, clients, &mut ours, theirs).await
}
