//! `palyra-bench lists`: latency and memory cost of the first page of a node search in a large fleet.
//!
//! A client on loopback measures the times, so they are slightly above the server's own.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use palyra_client::Client;
use palyra_proto::common::v1::{Page, Query};
use palyra_proto::node::v1::{ListNodesRequest, RenameDeviceRequest};
use palyra_testkit::{Cluster, Settings, process, replica};
use serde_json::json;
use tokio::time::Instant;

use crate::Keep;
use crate::growth::grown::Grown;
use crate::report::Report;
use crate::spread::Spread;
use crate::usage::Usage;

/// Maximum median latency of a first page.
const FIRST_PAGE_MS: f64 = 50.0;
/// Maximum growth of a replica's memory during the second half of the searches, in MiB.
const GROWTH_MIB: u64 = 8;
/// The number of nodes in the team.
const TEAM: u32 = 100;
/// Maximum latency of a team's list, relative to an admin's list of the same nodes.
const OF_ADMIN: f64 = 1.5;

/// The test queries, each as text, selector, states and sort key. All request counts, so they scan every node.
const QUERIES: [[&str; 4]; 5] = [
    ["", "label0,label1!=x", "offline,suspect", "name"],
    ["grown-7", "", "", "name"],
    ["nowhere", "", "", "name"],
    ["", "!spare", "!gone", "changed"],
    ["linux", "label3 notin (a,b)", "", "label:label2"],
];

/// Arguments of `palyra-bench lists`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of registered nodes
    #[arg(long, default_value = "100000", value_parser = clap::value_parser!(u64).range(100..=1_900_000))]
    nodes: u64,
    /// Directory that keeps the cluster for the next run. Can be shared with `growth`
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Number of nodes per page
    #[arg(long, default_value = "100", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
    /// Number of times to run each query
    #[arg(long, default_value = "40", value_parser = clap::value_parser!(u32).range(2..=10_000))]
    rounds: u32,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("lists");
    let mut grown = Grown::start(args.dir.as_deref(), args.nodes, &Settings::new()).await?;
    grown.cluster.restart_all().await?;
    let (replica, pid) = grown.cluster.pids().pop().context("no replica runs")?;
    let client = grown.cluster.client_of(&[replica])?;
    let resident = || Usage::of(pid).map(|usage| usage.resident_kib / 1024);
    client.list_nodes(ListNodesRequest::default()).await?;
    let before = resident()?;
    let (cold, _) = first_page(&client, QUERIES[0], args.limit).await?;
    report.fact("nodes", args.nodes);
    report.fact("first_search_after_start_ms", cold.as_secs_f64() * 1e3);
    let (built, mut halfway) = (resident()?, 0);
    let mut found = QUERIES.map(|_| (Spread::new(), 0));
    for (round, device) in (0..args.rounds).zip(grown.sample.iter().cycle()) {
        if round == args.rounds / 2 {
            halfway = resident()?;
        }
        for (at, (spread, total)) in found.iter_mut().enumerate() {
            // Rename a device before each search, to simulate a fleet that keeps changing.
            let rename = RenameDeviceRequest {
                device_id: device.clone(),
                name: format!("renamed-{round}-{at}"),
                ..RenameDeviceRequest::default()
            };
            client.rename_device(rename).await?;
            let (took, matches) = first_page(&client, QUERIES[at], args.limit).await?;
            spread.record(took);
            *total = matches;
        }
    }
    let mut slowest = 0.0_f64;
    for (query, (spread, total)) in QUERIES.iter().zip(&found) {
        let median = spread.quantile_ms(0.5).context("nothing was measured")?;
        slowest = slowest.max(median);
        let mut row = query.map(|part| json!(part)).to_vec();
        row.extend([json!(total), json!(median), json!(spread.max_ms())]);
        report.row(
            "first_page",
            &[
                "text", "selector", "states", "sort", "matches", "p50_ms", "max_ms",
            ],
            row,
        );
    }
    let end = resident()?;
    let row = [before, built, halfway, end].map(|mib| json!(mib)).to_vec();
    report.row(
        "resident_mib",
        &["before", "after_first_search", "halfway", "end"],
        row,
    );
    let text = format!("the median first page of each query takes at most {FIRST_PAGE_MS} ms");
    report.promise(&text, slowest <= FIRST_PAGE_MS, format!("{slowest:.1} ms"));
    let text = format!("the second half of the searches adds at most {GROWTH_MIB} MiB");
    report.promise(
        &text,
        end <= halfway + GROWTH_MIB,
        format!("{halfway} to {end} MiB"),
    );
    let limited = add_team(&grown.cluster, replica).await?;
    compare_team([&client, &limited], args.rounds, &mut report).await?;
    grown.end(keep).await?;
    Ok(report)
}

/// Puts some nodes into a team and labels them. Returns a client of the replica `id` that is limited to the team.
async fn add_team(cluster: &Cluster, id: u64) -> Result<Client> {
    let palyra = async |line: &str| process::run(cluster.palyra().args(line.split_whitespace())).await;
    let nodes = palyra(&format!("node ls --limit {TEAM} -o name")).await?;
    palyra(&format!("team assign north {nodes}")).await?;
    palyra("node label --team north region=north --yes").await?;
    // The directory may be that of an earlier run.
    let name = format!("north-{}", palyra_client::wall_ms());
    let file = cluster.dir().join(&name);
    palyra(&format!(
        "operator add {name} --role viewer --team north --out {}",
        file.display()
    ))
    .await?;
    replica::client(
        &palyra_client::context::read_credential(&file)?,
        [cluster.node_address(id)].into_iter(),
    )
}

/// Lists the team's nodes in turn as an admin with a selector, and as an operator of the team.
async fn compare_team(clients: [&Client; 2], rounds: u32, report: &mut Report) -> Result<()> {
    let mut sides = [("region=north", Spread::new()), ("", Spread::new())];
    for _ in 0..rounds {
        for (client, (selector, spread)) in clients.into_iter().zip(&mut sides) {
            let (took, matches) = first_page(client, ["", selector, "", "name"], TEAM).await?;
            ensure!(matches == u64::from(TEAM), "the list has {matches} nodes");
            spread.record(took);
        }
    }
    let [admin, team] = sides.map(|(_, spread)| spread.quantile_ms(0.5).unwrap_or(f64::NAN));
    let text = format!("a team's list takes at most {OF_ADMIN} times as long as an admin's with a selector");
    let measured = format!("{:.2}: {team:.1} ms and {admin:.1} ms", team / admin);
    report.promise(&text, team / admin <= OF_ADMIN, measured);
    Ok(())
}

/// Returns the latency of a query's first page, and the number of matching nodes.
async fn first_page(client: &Client, query: [&str; 4], limit: u32) -> Result<(Duration, u64)> {
    let [text, selector, states, sort] = query.map(str::to_owned);
    let request = ListNodesRequest {
        page: Some(Page {
            after: String::new(),
            limit,
        }),
        query: Some(Query {
            text,
            selector,
            states: vec![states],
            sort,
            counts: true,
            ..Query::default()
        }),
        ..ListNodesRequest::default()
    };
    let began = Instant::now();
    let answer = client.list_nodes(request).await?;
    let (took, page) = (began.elapsed(), answer.page.unwrap_or_default());
    let whole = answer.nodes.len() as u64 == page.total.min(limit.into());
    ensure!(
        page.query_applied && whole,
        "the replica did not answer {query:?} with a whole page"
    );
    Ok((took, page.total))
}
