//! `palyra-bench read` and `mixed`: compare reads of a node record with etcd gets of the same size, with or without
//! writes.
//!
//! The operations are in [`crate::versus::record`]. Unless `--at` is given, readers are spread over all replicas or
//! members, so two in three read from a follower.

use anyhow::Result;
use palyra_proto::common::v1::Consistency;
use palyra_testkit::Settings;

use crate::Keep;
use crate::report::Report;
use crate::versus::drive::Client;
use crate::versus::field::{At, Field, Peer};
use crate::versus::record::{Getter, Reader};
use crate::versus::{Compared, Shape, Target, tell_all};

/// Arguments shared by `read` and `mixed`.
#[derive(Debug, clap::Args)]
struct Common {
    /// System to compare with, under the same load
    #[arg(long, value_enum)]
    against: Option<Peer>,
    /// Size of a node record and of etcd's value, in bytes
    #[arg(long, default_value = "256", value_parser = clap::value_parser!(u32).range(64..=512))]
    bytes: u32,
    /// Read from the contacted replica only, without a quorum check
    #[arg(long, conflicts_with = "linearizable")]
    local: bool,
    /// Confirm each read with a quorum. This is the default
    #[arg(long)]
    linearizable: bool,
    /// Which replicas or etcd members the clients connect to
    #[arg(long, value_enum, default_value = "all")]
    at: At,
    /// Use one call per read instead of a stream
    #[arg(long)]
    calls: bool,
    #[command(flatten)]
    shape: Shape,
}

impl Common {
    fn consistency(&self) -> Consistency {
        if self.local && !self.linearizable {
            Consistency::Local
        } else {
            Consistency::Linearizable
        }
    }
}

/// Arguments of `palyra-bench read`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReadArgs {
    #[command(flatten)]
    common: Common,
}

/// Arguments of `palyra-bench mixed`.
#[derive(Debug, clap::Args)]
pub(crate) struct MixedArgs {
    /// The share of reads, from 0 to 1
    #[arg(long, default_value = "0.9", value_parser = share)]
    reads: f64,
    #[command(flatten)]
    common: Common,
}

fn share(text: &str) -> Result<f64, String> {
    let share = text.parse().ok().filter(|share| (0.0..=1.0).contains(share));
    share.ok_or_else(|| "it must lie between 0 and 1".to_owned())
}

/// Runs `read`.
pub(crate) async fn run(args: ReadArgs, keep: Keep) -> Result<Report> {
    let name = match args.common.consistency() {
        Consistency::Linearizable => "read",
        Consistency::Local => "read-local",
    };
    let target = Target {
        rate: 3.0,
        ..Target::NONE
    };
    both(name, &args.common, 1.0, target, keep).await
}

/// Runs `mixed`.
pub(crate) async fn run_mixed(args: MixedArgs, keep: Keep) -> Result<Report> {
    both("mixed", &args.common, args.reads, Target::NONE, keep).await
}

async fn both(workload: &str, args: &Common, reads: f64, target: Target, keep: Keep) -> Result<Report> {
    let mut report = Report::new(workload);
    let shape = &args.shape;
    let mut field = Field::open(shape.most_connections(), args.against, Settings::new()).await?;
    field.at = args.at;
    let mut compared = Vec::new();
    for clients in shape.clients.clone() {
        compared.push(one(args, reads, clients, &field).await?);
    }
    tell_all(&mut report, &compared, workload, shape.target(target));
    shape.draw(workload, &compared)?;
    if reads < 1.0 {
        report.fact("share_of_reads", reads);
    }
    field.close(&mut report, &compared, keep).await?;
    Ok(report)
}

async fn one(args: &Common, reads: f64, clients: u32, field: &Field) -> Result<Compared> {
    let connections = args.shape.connections_of(clients);
    let (bytes, consistency) = (usize::try_from(args.bytes)?, args.consistency());
    // Read-only clients need no session; the node's record is the same without one.
    let mut writers = field.writers(clients, connections, bytes, reads >= 1.0).await?;
    for first in writers.iter_mut().take(usize::try_from(connections)?) {
        first.once().await?;
    }
    let operators = field.as_operator(connections).await?;
    let mut ours = Vec::new();
    for (number, (write, operator)) in (0..).zip(writers.into_iter().zip(operators.iter().cycle())) {
        let read = Reader::open(operator.clone(), &write.device_id, consistency, args.calls).await?;
        ours.push(Mixed::new(read, write, reads, number));
    }
    let mut theirs = None;
    for (number, mut write) in (0..).zip(
        field
            .putters(clients, connections, bytes)
            .await?
            .into_iter()
            .flatten(),
    ) {
        write.once().await?;
        let read = Getter {
            client: write.client.clone(),
            key: write.key.clone(),
            consistency,
        };
        let client = Mixed::new(read, write, reads, number);
        theirs.get_or_insert_with(Vec::new).push(client);
    }
    field.compare(&args.shape, clients, &mut ours, theirs).await
}

/// A client that mixes reads and writes in a fixed proportion.
struct Mixed<R, W> {
    read: R,
    write: W,
    /// The share of writes.
    writes: f64,
    /// Grows by `writes` with each operation. When it reaches 1, the client writes instead of reading.
    due: f64,
}

impl<R, W> Mixed<R, W> {
    /// Creates a client. `number` staggers the clients, so that they do not all write at once.
    fn new(read: R, write: W, reads: f64, number: u32) -> Mixed<R, W> {
        Mixed {
            read,
            write,
            writes: 1.0 - reads,
            due: (f64::from(number) * 0.618_033_988_749).fract(),
        }
    }

    fn writes_now(&mut self) -> bool {
        self.due += self.writes;
        let whole = self.due >= 1.0;
        if whole {
            self.due -= 1.0;
        }
        whole
    }
}

impl<R: Client, W: Client> Client for Mixed<R, W> {
    async fn once(&mut self) -> Result<()> {
        if self.writes_now() {
            self.write.once().await
        } else {
            self.read.once().await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_client_writes_the_configured_fraction_of_its_operations() {
        for (reads, wanted) in [(1.0, 0), (0.9, 100), (0.5, 500), (0.0, 1_000)] {
            for number in 0..10 {
                let mut client = Mixed::new((), (), reads, number);
                let writes = (0..1_000).filter(|_| client.writes_now()).count();
                assert!(writes.abs_diff(wanted) <= 1, "{reads}: {writes}");
            }
        }
        assert!(share("0.5").is_ok() && share("1.1").is_err() && share("NaN").is_err());
    }
}
