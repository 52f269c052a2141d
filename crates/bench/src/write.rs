//! `palyra-bench write`: compares a small, durably replicated change of a node record with an etcd put of the same
//! size.
//!
//! The clients are in [`crate::versus::record`] and the rounds in [`crate::versus`]. In both systems, connections are
//! spread over all members, so two in three writes are forwarded to the leader. Each system is used as a busy client
//! would use it: nodes write within their session, and etcd clients make one call per write.

use anyhow::Result;
use palyra_testkit::Settings;

use crate::Keep;
use crate::report::Report;
use crate::versus::field::{Field, Peer};
use crate::versus::{Compared, Shape, Target, tell_all};

/// Target: three times etcd's throughput, at half its p99.
const WANTED: Target = Target { rate: 3.0, p99: 0.5 };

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
    #[command(flatten)]
    shape: Shape,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("write");
    let shape = &args.shape;
    let field = Field::open(shape.most_connections(), args.against, Settings::new()).await?;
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

/// Runs all rounds for one client count.
async fn one(args: &Args, clients: u32, field: &Field) -> Result<Compared> {
    let connections = args.shape.connections_of(clients);
    let bytes = usize::try_from(args.bytes)?;
    let mut ours = field.writers(clients, connections, bytes, args.calls).await?;
    let theirs = field.putters(clients, connections, bytes).await?;
    field.compare(&args.shape, clients, &mut ours, theirs).await
}
