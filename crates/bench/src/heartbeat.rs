//! `palyra-bench heartbeat`: compares node heartbeats with etcd lease keep-alives, and checks that heartbeats write no
//! log entries.
//!
//! Each client sends the next heartbeat as soon as it gets a reply, much faster than a real node. Each has its own
//! connection and stream, and the clients are spread over all replicas or members.

use std::time::Duration;

use anyhow::{Context, Result};
use palyra_client::Connection;
use palyra_testkit::Cluster;
use tokio::time::{Instant, sleep};

use crate::Keep;
use crate::report::Report;
use crate::sim::session::Session;
use crate::versus::drive::Client;
use crate::versus::etcd::{Etcd, KeepAlive};
use crate::versus::field::{Field, Peer};
use crate::versus::{Shape, Target, tell_all};

/// Target: ten times etcd's keep-alive rate.
const WANTED: Target = Target {
    rate: 10.0,
    ..Target::NONE
};
/// Long timers, so that neither system expires its clients while the other is being measured.
const PATIENCE: &str = "[timers]\nheartbeat = \"60s\"\nheartbeat_timeout = \"3600s\"\n";
const TTL: i64 = 3_600;
/// Startup and attach work counts as finished when the log has not grown for this long.
const QUIET: Duration = Duration::from_secs(5);
/// Maximum wait for the log to stop growing.
const SETTLE: Duration = Duration::from_secs(60);

/// Arguments of `palyra-bench heartbeat`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// System to compare with, under the same load
    #[arg(long, value_enum)]
    against: Option<Peer>,
    #[command(flatten)]
    shape: Shape,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("heartbeat");
    let most = args.shape.clients.iter().copied().max().unwrap_or(1);
    let field = Field::open(most, args.against, PATIENCE.parse()?).await?;
    let mut compared = Vec::new();
    let (mut entries, mut elections) = (0, 0);
    for clients in args.shape.clients.clone() {
        let mut ours = sessions(&field, clients).await?;
        let theirs = match &field.etcd {
            Some(etcd) => Some(leases(etcd, clients).await?),
            None => None,
        };
        let before = at_rest(&field.cluster).await?;
        compared.push(field.compare(&args.shape, clients, &mut ours, theirs).await?);
        let after = position(&field.cluster).await?;
        // Drop the sessions only now, because closing them writes log entries.
        drop(ours);
        entries += after.index - before.index;
        elections += after.term - before.term;
    }
    tell_all(&mut report, &compared, "heartbeat", args.shape.target(WANTED));
    args.shape.draw("heartbeat", &compared)?;
    report.fact("log_entries", entries);
    report.fact("elections", elections);
    report.promise(
        "heartbeats cost no log entries; a new leader writes one of its own",
        entries <= elections,
        format!("{entries} entries, {elections} elections"),
    );
    field.close(&mut report, &compared, keep).await?;
    Ok(report)
}

/// The current term and index of the Raft log.
struct Position {
    term: u64,
    index: u64,
}

async fn at_rest(cluster: &Cluster) -> Result<Position> {
    let until = Instant::now() + SETTLE;
    let mut last = position(cluster).await?;
    loop {
        sleep(QUIET).await;
        let now = position(cluster).await?;
        if now.index == last.index || Instant::now() >= until {
            return Ok(now);
        }
        last = now;
    }
}

async fn position(cluster: &Cluster) -> Result<Position> {
    let status = cluster.settled(Duration::from_secs(30)).await?;
    Ok(Position {
        term: status.term,
        index: palyra_testkit::applied(&status),
    })
}

impl Client for Session {
    async fn once(&mut self) -> Result<()> {
        self.beat().await.context("the session ended")
    }
}

async fn sessions(field: &Field, count: u32) -> Result<Vec<Session>> {
    let mut nodes = Vec::new();
    for (channel, identity) in field.as_nodes(count).await? {
        let opened = Session::open(&Connection::Grpc(channel), identity).await;
        nodes.push(opened.context("a node cannot attach")?);
    }
    Ok(nodes)
}

impl Client for KeepAlive {
    async fn once(&mut self) -> Result<()> {
        self.renew().await
    }
}

async fn leases(etcd: &Etcd, count: u32) -> Result<Vec<KeepAlive>> {
    let mut leases = Vec::new();
    for number in 1..=count {
        leases.push(etcd.client(u16::try_from(number)?).await?.lease(TTL).await?);
    }
    Ok(leases)
}
