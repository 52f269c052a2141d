//! `palyra-bench pair`: measures complete pairings, from ticket creation through approval to the certificate.
//!
//! The steps are in [`crate::sim::pair`]. Each simulated machine generates its own key and verifies the server's proof,
//! so the figures include that client-side cost.

use std::time::Duration;

use anyhow::Result;
use palyra_testkit::pairing::Pairer;
use palyra_testkit::{Cluster, Settings};

use crate::Keep;
use crate::report::Report;
use crate::sim::pair::{UNDER_WAY, pairers};
use crate::versus::drive::{Client, round};
use crate::versus::machine;
use crate::versus::{Compared, Side, Target, tell_all, tell_round};

/// Arguments of `palyra-bench pair`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of concurrent pairings. A list gives one measurement per number
    #[arg(long, default_value = "1,16", value_delimiter = ',', value_parser = at_once())]
    clients: Vec<u32>,
    /// Length of a round, in seconds
    #[arg(long, default_value = "10", value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Number of rounds
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

/// Parses `--clients`, which must not exceed the maximum number of unused pairing tickets.
fn at_once() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::try_from(UNDER_WAY).unwrap_or(1))
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("pair");
    let cluster = Cluster::temporary(Settings::new()).await?;
    let mut compared = Vec::new();
    for clients in args.clients {
        let mut machines = pairers(&cluster, usize::try_from(clients)?)?;
        let mut ours = Side::default();
        for _ in 0..args.rounds {
            let times = (Duration::from_secs(1), Duration::from_secs(args.seconds));
            let (back, done) = round(machines, times, None).await?;
            machines = back;
            tell_round("palyra", &done)?;
            ours.add(done);
        }
        compared.push(Compared {
            clients,
            ours,
            peer: None,
            machine: machine::Machine::default(),
        });
    }
    tell_all(&mut report, &compared, "pair", Target::NONE);
    keep.end(cluster).await?;
    Ok(report)
}

impl Client for Pairer {
    async fn once(&mut self) -> Result<()> {
        self.pair("bench").await.map(drop)
    }
}
