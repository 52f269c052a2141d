//! `palyra-bench inventory`: the time of `palyra inventory ls --package` in a large fleet, beside `palyra node ls`.
//!
//! Simulated nodes report their systems over the network, as agents do. Both commands print a row for every node.

use std::io::Write as _;

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use palyra_proto::node::v1::{RegisterRequest, ReportFactsRequest, ReportInventoryRequest};
use palyra_state::Digest;
use palyra_testkit::session::Transport;
use palyra_testkit::{Cluster, Identity, Network, Settings, process};
use tokio::time::Instant;

use crate::Keep;
use crate::report::Report;
use crate::sim::pair::identities;
use crate::spread::Spread;

/// Maximum time of the search, relative to the list of nodes.
const OF_NODE_LIST: f64 = 3.0;
/// The number of nodes that report at one time.
const REPORTING: usize = 32;

/// Arguments of `palyra-bench inventory`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes
    #[arg(long, default_value = "10000")]
    nodes: usize,
    /// Number of distinct systems among them
    #[arg(long, default_value = "200", value_parser = clap::value_parser!(u16).range(1..))]
    systems: u16,
    /// Number of packages of each system
    #[arg(long, default_value = "800", value_parser = clap::value_parser!(u16).range(1..=5_000))]
    packages: u16,
    /// Number of times to run each command
    #[arg(long, default_value = "5", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
}

/// A system's digest and compressed list.
type System = (String, Bytes);

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("inventory");
    let cluster = Cluster::start(None, Network::loopback()?, 3, Settings::new()).await?;
    let nodes = identities(&cluster, args.nodes).await?;
    let systems: Vec<System> = (0..args.systems)
        .map(|number| system(number, args.packages))
        .collect::<Result<_>>()?;
    let address = cluster.node_address(1);
    let reports = nodes
        .iter()
        .zip(systems.iter().cycle())
        .map(|(node, system)| announce(&address, node, system));
    let uploads: Vec<bool> = stream::iter(Vec::from_iter(reports))
        .buffer_unordered(REPORTING)
        .try_collect()
        .await?;
    report.fact("nodes", args.nodes);
    report.fact("systems", args.systems);
    report.fact("list_bytes", systems[0].1.len());
    report.fact(
        "uploads",
        uploads.iter().filter(|has_uploaded| **has_uploaded).count(),
    );

    let list = format!("node ls --limit {}", args.nodes);
    let mut sides = [
        (&*list, Spread::new()),
        ("inventory ls --package package-0", Spread::new()),
    ];
    for _ in 0..args.rounds {
        for (line, spread) in &mut sides {
            let began = Instant::now();
            let printed = process::run(cluster.palyra().args(line.split(' '))).await?;
            spread.record(began.elapsed());
            let is_whole = printed.lines().count() == args.nodes + 1 && !printed.contains("unknown");
            ensure!(is_whole, "`palyra {line}` did not print every node");
        }
    }
    let [listed, searched] = sides.map(|(_, spread)| spread.quantile_ms(0.5).unwrap_or(f64::NAN));
    let text = format!("the search takes at most {OF_NODE_LIST} times as long as the list of nodes");
    let measured = format!("{:.2}: {searched:.0} ms and {listed:.0} ms", searched / listed);
    report.promise(&text, searched / listed <= OF_NODE_LIST, measured);
    keep.end(cluster).await?;
    Ok(report)
}

/// Makes a system whose first package has its number as the version. The others compress about as real ones do.
fn system(number: u16, packages: u16) -> Result<System> {
    let mut text = format!("manager dpkg\nos debian\nos_release 12\n\npackage-0\t1.{number}-1\tamd64\n");
    for package in 1..packages {
        let random = Digest::of(&package.to_be_bytes()).to_string();
        text += &format!(
            "lib{}\t{package}.0-1+deb12u1\tamd64\t{}\n",
            &random[..10],
            &random[..6]
        );
    }
    let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(text.as_bytes())?;
    Ok((Digest::of(text.as_bytes()).to_string(), encoder.finish()?.into()))
}

/// Registers a node and reports its system. Returns whether the cluster asked for the list.
async fn announce(address: &str, node: &Identity, (digest, list): &System) -> Result<bool> {
    let connection = node
        .connect(address, Transport::Grpc)
        .await
        .map_err(|end| anyhow!("{end:?}"))?;
    let refused = |failure| anyhow!("a node's call failed: {failure:?}");
    let registration = RegisterRequest {
        device_id: node.device_id.clone(),
        platform: "bench/simulated".to_owned(),
        agent_version: "0".to_owned(),
        ..RegisterRequest::default()
    };
    connection.register(registration).await.map_err(refused)?;
    let facts = ReportFactsRequest {
        device_id: node.device_id.clone(),
        added_facts: [("inventory".to_owned(), digest.clone())].into(),
        ..ReportFactsRequest::default()
    };
    let is_lacking = connection
        .report_facts(facts)
        .await
        .map_err(refused)?
        .lacks_inventory;
    if is_lacking {
        let upload = ReportInventoryRequest {
            device_id: node.device_id.clone(),
            list: list.clone(),
        };
        connection.report_inventory(upload).await.map_err(refused)?;
    }
    Ok(is_lacking)
}
