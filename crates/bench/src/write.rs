//! `palyra-bench write`: a small change to a node's record, replicated and on the disks of a quorum before it is
//! answered; beside etcd's put of as many bytes.
//!
//! What never lives here: the clients (see [`crate::versus::record`]), rounds and ratios (see [`crate::versus`]).
//! Invariants: connections are dealt to all replicas, so that two of three writes are forwarded to the leader, on both
//! sides alike. Each side is used as its busy clients use it: a node registers in its session, of which it has one
//! anyhow; a client of etcd calls, for there is no other way.

use anyhow::Result;
use palyra_testkit::Settings;

use crate::Keep;
use crate::report::Report;
use crate::versus::field::{Field, Peer};
use crate::versus::{Compared, Shape, Target, tell_all};

/// What we want to be.
const WANTED: Target = Target { rate: 3.0, p99: 0.5 };

/// Arguments of `palyra-bench write`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A peer that gets the same load
    #[arg(long, value_enum)]
    against: Option<Peer>,
    /// Bytes of a record, and of etcd's value
    #[arg(long, default_value = "256", value_parser = clap::value_parser!(u32).range(64..=512))]
    bytes: u32,
    /// A call for each of our writes, in place of a message in the node's session
    #[arg(long)]
    calls: bool,
    #[command(flatten)]
    shape: Shape,
}

/// Runs it.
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

/// All rounds with so many clients.
async fn one(args: &Args, clients: u32, field: &Field) -> Result<Compared> {
    let connections = args.shape.connections_of(clients);
    let bytes = usize::try_from(args.bytes)?;
    let mut ours = field.writers(clients, connections, bytes, args.calls).await?;
    let theirs = field.putters(clients, connections, bytes).await?;
    field.compare(&args.shape, clients, &mut ours, theirs).await
}
