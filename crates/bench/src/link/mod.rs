//! `link`: real agents on fast and slow links, all at once, each behind its own [`wire::Wire`].
//!
//! Each agent pairs, runs jobs, idles, renews its certificate and loses its signal. Before that, two idle agents lose
//! their replica, because waiting out an outage must not slow down failover. The run mostly waits.

mod wire;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use palyra_client::Client;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::node::v1::{NodeInfo, RotateDeviceRequest};
use palyra_testkit::process::run as run_command;
use palyra_testkit::{Cluster, Process, Settings, retry};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::failover::agent;
use crate::netns::Net;
use crate::report::Report;
use crate::{Keep, say};
use wire::Wire;

const OUTAGE: Duration = Duration::from_secs(20);
/// How long heartbeats stay frequent after a job, with a margin.
const SETTLE: Duration = Duration::from_secs(70);
const PATIENCE: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(100);
/// A node renews its certificate at half of its lifetime of a day.
const RENEWALS_A_DAY: u64 = 2;
/// The agents' `--link` and `--transport`, and the most bytes that they may use on an idle day.
const AGENTS: [(&str, &str, u64); 3] = [
    ("standard", "quic", 8_000_000),
    ("standard", "grpc", 8_000_000),
    ("metered", "grpc", 300_000),
];

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// The round trip of the slow link, in milliseconds
    #[arg(long, default_value_t = 1_500)]
    round_trip: u64,
    /// The percentage of packets that the slow link loses in each direction
    #[arg(long, default_value_t = 5.0)]
    loss: f64,
    /// The number of jobs for each agent
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: u16,
    /// The number of metered heartbeat intervals (150 s) over which idle bytes are counted
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    idle: u32,
    /// Skip the failover of idle agents
    #[arg(long)]
    no_failover: bool,
}

/// An online agent on its own link.
struct Machine {
    name: String,
    wire: Wire,
    client: Client,
    paired_in: Duration,
    _agent: Process,
}

fn seconds(span: Duration) -> Value {
    json!((span.as_secs_f64() * 10.0).round() / 10.0)
}

impl Machine {
    async fn start(
        cluster: &Cluster,
        name: String,
        wire: Wire,
        link: &str,
        transport: &str,
    ) -> Result<Machine> {
        let client = cluster.client()?;
        let plain = agent::command(cluster, &client, &name, "").await?;
        let mut command = wire.command(&cluster.programs.palyra);
        command.args(plain.as_std().get_args());
        command.args(["--link", link, "--transport", transport]);
        let since = Instant::now();
        let (agent, _) = agent::start(cluster, &client, &name, &mut command).await?;
        Ok(Machine {
            name,
            wire,
            client,
            paired_in: since.elapsed(),
            _agent: agent,
        })
    }

    async fn until(&self, what: &str, wanted: impl Fn(&NodeInfo) -> bool) -> Result<NodeInfo> {
        let found = retry(PATIENCE, LOOK, || async {
            let node = agent::node(&self.client, &self.name).await?;
            ensure!(node.link.is_some() && wanted(&node), "it is {}", node.status);
            Ok(node)
        });
        found.await.with_context(|| format!("{} never {what}", self.name))
    }

    async fn job(&self) -> Result<Duration> {
        let request = InvokeRequest {
            device_id: self.name.clone(),
            capability: "echo".to_owned(),
            payload: "{}".into(),
            timeout_ms: 120_000,
            wait_ms: 120_000,
            ..InvokeRequest::default()
        };
        let since = Instant::now();
        let state = self
            .client
            .invoke(request)
            .await?
            .dispatch
            .unwrap_or_default()
            .state;
        ensure!(state == "succeeded", "a job on {} is {state}", self.name);
        Ok(since.elapsed())
    }

    /// Returns the bytes of a certificate renewal and the session that follows it.
    async fn renewal(&self) -> Result<u64> {
        let (epoch, bytes) = (
            self.until("attached", |_| true).await?.session_epoch,
            self.wire.bytes(),
        );
        let request = RotateDeviceRequest {
            device_id: self.name.clone(),
            ..RotateDeviceRequest::default()
        };
        self.client.rotate_device(request).await?;
        self.until("renewed", |node| node.session_epoch > epoch).await?;
        sleep(Duration::from_secs(5)).await;
        Ok(self.wire.bytes() - bytes)
    }

    /// Cuts the link `early` before a heartbeat. Returns whether that cost a handshake, and whether a new session.
    async fn outage(&self, early: Duration) -> Result<(bool, bool)> {
        let before = self.until("attached", |_| true).await?;
        let link = before.link.unwrap_or_default();
        let since_sent = before.last_seen_age_ms + u64::from(link.round_trip_ms) / 2;
        let next = Duration::from_millis(link.heartbeat_interval_ms.saturating_sub(since_sent));
        sleep(next.saturating_sub(early)).await;
        let packets = self.wire.handshake_packets().await?;
        self.wire.set_signal(false)?;
        sleep(OUTAGE).await;
        self.wire.set_signal(true)?;
        self.until("returned", |node| node.last_seen_age_ms < 10_000)
            .await?;
        // An answer may still be on its way, and a node that gets none would reconnect.
        sleep(Duration::from_secs(15)).await;
        let after = self.until("attached", |_| true).await?;
        let shook = self.wire.handshake_packets().await? > packets;
        Ok((shook, after.session_epoch != before.session_epoch))
    }
}

/// The figures of one agent.
struct Figures {
    name: String,
    cells: Vec<Value>,
    day_bytes: u64,
    handshakes: u32,
}

const COLUMNS: [&str; 11] = [
    "agent",
    "pair_s",
    "job_p50_s",
    "job_max_s",
    "cli_s",
    "idle_bytes_a_day",
    "agent_counted_%",
    "renewal_bytes",
    "outages",
    "handshakes",
    "new_sessions",
];

async fn measure(cluster: &Cluster, machine: Machine, args: Args) -> Result<Figures> {
    let mut jobs = Vec::new();
    for _ in 0..args.jobs {
        jobs.push(machine.job().await?);
    }
    jobs.sort_unstable();
    let link = machine
        .until("attached", |_| true)
        .await?
        .link
        .unwrap_or_default();
    sleep(SETTLE).await;
    let (span, bytes) = (Duration::from_secs(150) * args.idle, machine.wire.bytes());
    sleep(span).await;
    let idle = (machine.wire.bytes() - bytes) * 86_400 / span.as_secs();
    let counted = machine
        .until("attached", |_| true)
        .await?
        .link
        .unwrap_or_default();
    let counted = (counted.sent_bytes + counted.received_bytes) * 100 / machine.wire.bytes();
    let (mut outages, mut handshakes, mut sessions) = (0, 0, 0);
    for early_ms in [500, 2_500, 4_500] {
        let (shook, attached) = machine.outage(Duration::from_millis(early_ms)).await?;
        outages += 1;
        handshakes += u32::from(shook);
        sessions += u32::from(attached);
        if link.kind == "metered" {
            break;
        }
    }
    let renewal = machine.renewal().await?;
    machine.job().await?;
    let (mut cli, since) = (machine.wire.command(&cluster.programs.palyra), Instant::now());
    run_command(
        cli.env("PALYRA_HOME", cluster.operator_home())
            .args(["node", "list"]),
    )
    .await?;
    let day_bytes = idle + RENEWALS_A_DAY * renewal;
    let times = [
        machine.paired_in,
        jobs[jobs.len() / 2],
        jobs[jobs.len() - 1],
        since.elapsed(),
    ];
    let counts = [
        day_bytes,
        counted,
        renewal,
        outages,
        handshakes.into(),
        sessions.into(),
    ];
    let cells = [json!(machine.name)].into_iter().chain(times.map(seconds));
    Ok(Figures {
        cells: cells.chain(counts.map(Value::from)).collect(),
        name: machine.name,
        day_bytes,
        handshakes,
    })
}

/// Times how long an idle agent needs to leave a replica that is paused, partitioned or killed.
async fn failover(cluster: &mut Cluster, net: &Net, mut machine: Machine) -> Result<Vec<Value>> {
    let mut cells = vec![json!(machine.name)];
    for fault in ["pause", "partition", "kill"] {
        // The worst moment is just after a heartbeat.
        let fresh = machine.until("sent a heartbeat", |node| node.last_seen_age_ms < 300);
        let id = fresh.await?.session_replica;
        let others: Vec<u64> = cluster.ids().into_iter().filter(|other| *other != id).collect();
        machine.client = cluster.client_of(&others)?;
        let since = Instant::now();
        match fault {
            "pause" => cluster.running[&id].signal(Signal::SIGSTOP)?,
            "partition" => net.cut(id).await?,
            _ => drop(cluster.kill(id).await?),
        }
        machine.until("moved", |node| node.session_replica != id).await?;
        cells.push(seconds(since.elapsed()));
        match fault {
            "pause" => cluster.running[&id].signal(Signal::SIGCONT)?,
            "partition" => net.heal(id).await?,
            _ => cluster.start_replica(id).await?,
        }
        cluster.settled(PATIENCE).await?;
    }
    Ok(cells)
}

pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let net = Net::build(3).await?;
    wire::route(3).await?;
    let mut cluster = Cluster::start(None, Net::NETWORK, 3, Settings::new()).await?;
    let mut report = Report::new("link");
    let (fast, slow) = (Duration::from_millis(40), Duration::from_millis(args.round_trip));
    if !args.no_failover {
        for (number, transport) in [(1, "quic"), (2, "grpc")] {
            say(&format!("an idle agent over {transport} loses its replica"));
            let wire = Wire::lay(number, fast, 0.0).await?;
            let machine = Machine::start(&cluster, transport.to_owned(), wire, "standard", transport).await?;
            let cells = failover(&mut cluster, &net, machine).await?;
            report.row(
                "failover",
                &["agent", "paused_s", "partitioned_s", "killed_s"],
                cells,
            );
        }
    }
    say("six agents pair, run jobs, idle and lose their signal");
    let (cluster, mut running) = (Arc::new(cluster), Vec::new());
    let paths = [("fast", fast, 0.0), ("slow", slow, args.loss)];
    let cases = paths
        .into_iter()
        .flat_map(|path| AGENTS.map(|agent| (path, agent)));
    for (number, ((path, round_trip, loss), (link, transport, most))) in (3..).zip(cases) {
        let (wire, cluster) = (Wire::lay(number, round_trip, loss).await?, Arc::clone(&cluster));
        let measuring = tokio::spawn(async move {
            let name = format!("{path}-{link}-{transport}");
            let machine = Machine::start(&cluster, name, wire, link, transport).await?;
            measure(&cluster, machine, args).await
        });
        running.push((measuring, most));
    }
    for (measuring, most) in running {
        let found = match measuring.await? {
            Ok(found) => found,
            Err(error) => {
                report.promise("every agent pairs and runs its jobs", false, format!("{error:#}"));
                continue;
            }
        };
        let text = format!("{} uses at most {most} bytes on an idle day", found.name);
        report.promise(&text, found.day_bytes <= most, found.day_bytes.to_string());
        let text = format!("{} needs no handshake after 20 s without signal", found.name);
        report.promise(&text, found.handshakes == 0, found.handshakes.to_string());
        report.row("agents", &COLUMNS, found.cells);
    }
    report.fact("slow_round_trip_ms", args.round_trip);
    report.fact("slow_loss_percent", args.loss);
    report.note(
        "Fast links have a round trip of 40 ms. A day's bytes include two renewals with their new sessions.",
    );
    keep.end(Arc::into_inner(cluster).context("the cluster is still in use")?)
        .await?;
    Ok(report)
}
