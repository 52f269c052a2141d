//! `palyra-bench storm`: how a large fleet recovers from a rolling restart, a lost replica and a restart of all.
//!
//! The nodes run the agent's own code. Each recovery is compared with a [`floor`] from the same run, while an
//! operator revokes devices and runs jobs ([`probe`]). [`play`] makes the storms.

pub(crate) mod command;
mod floor;
mod offline;
mod play;
mod probe;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use palyra_testkit::{Cluster, Network, Settings, Transport};
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::play::{Outcome, Stage, Storm};
use self::probe::{Probe, Times};
use crate::report::Report;
use crate::sim::fleet::{Fleet, Kind};
use crate::sim::pair::{enrol, load};
use crate::usage::{self, Usage};
use crate::{Keep, fleet, say};

/// The most that a recovery may take, relative to its floor.
const OF_FLOOR: f64 = 2.0;
/// The most handshakes for each node that moves.
const HANDSHAKES: f64 = 1.3;
/// The largest share of the fleet that one replica may hold during a rolling restart.
const SHARE: f64 = 0.6;
/// The most that an operator's p99 may be, relative to that of the idle cluster.
const OF_IDLE: f64 = 20.0;
/// The most that the CPU time for each node of a larger storm may be, relative to that of a smaller one.
const OF_SMALLER: f64 = 1.2;
/// The most memory for a session, in KiB.
const SESSION_KIB: f64 = 64.0;
/// The most devices that are enrolled beside the fleet, to measure the floor and to be revoked.
const SPARE: usize = 1_500;
/// How long the idle cluster is measured.
const IDLE: Duration = Duration::from_secs(15);

/// Arguments of `palyra-bench storm`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes. With several numbers, their CPU times are compared
    #[arg(
        long,
        default_value = "2500",
        value_delimiter = ',',
        value_parser = clap::value_parser!(u32).range(30..=150_000)
    )]
    nodes: Vec<u32>,
    #[command(flatten)]
    conditions: Conditions,
    /// Play only these storms
    #[arg(long, value_enum, value_delimiter = ',', default_value = "rolling,lost,all")]
    only: Vec<Storm>,
    /// End with a rollout on all nodes
    #[arg(long)]
    rollout: bool,
    /// Directory that keeps the clusters and node credentials (valid for a day), so the next run can skip enrolment
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// The arguments that configure the replicas and the nodes of a large fleet.
#[derive(Debug, clap::Args)]
struct Conditions {
    /// Connect all nodes over QUIC. By default, most use gRPC, because QUIC is limited
    #[arg(long)]
    quic: bool,
    /// Heartbeat interval, in seconds. Default: palyrad's default
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=600))]
    heartbeat: Option<u64>,
    /// The replicas' limits.connect_rate. Default: palyrad's default
    #[arg(long, value_name = "NODES")]
    connect_rate: Option<u32>,
}

impl Conditions {
    fn kind(&self) -> Kind {
        Kind {
            favoured: probe::TARGETS,
            yields: true,
            ..Kind::over(if self.quic { "quic" } else { "auto" })
        }
    }

    /// Returns the settings that differ from the defaults. All nodes have one address.
    fn settings(&self) -> Result<Settings> {
        let mut text = "[limits]\nconnections_per_source = 1000000\n".to_owned();
        if let Some(rate) = self.connect_rate {
            text += &format!("connect_rate = {rate}\n");
        }
        if self.quic {
            text += "[quic]\nconnections = 100000\nper_source = 100000\n";
        }
        if let Some(seconds) = self.heartbeat {
            let timeout = seconds * 7 / 2 + 1;
            text += &format!("[timers]\nheartbeat = \"{seconds}s\"\nheartbeat_timeout = \"{timeout}s\"\n");
            text += &format!("keepalive = \"{}s\"\n", seconds.clamp(10, 60));
        }
        Ok(text.parse()?)
    }
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("storm");
    report.fact("transport", if args.conditions.quic { "quic" } else { "auto" });
    usage::allow_files(SPARE as u64)?;
    let mut costs = Vec::new();
    for nodes in &args.nodes {
        let cpu = Box::pin(at_size(&args, *nodes, keep, &mut report)).await?;
        costs.push((*nodes, cpu));
    }
    if let [(small, of_small), .., (large, of_large)] = costs[..] {
        let ratio = of_large / of_small;
        let most = OF_SMALLER * f64::from(large) / f64::from(small);
        let text =
            format!("the storms of {large} take at most {most:.0} times the CPU time of those of {small}");
        report.promise(&text, ratio <= most, format!("{ratio:.1} times"));
    }
    report
        .note("floor_s: handshakes and attaches alone, for as many nodes as moved, with the fleet connected");
    report.note(
        "cpu_s: that of the replicas, less what the connected nodes would have cost when idle; raw_cpu_s includes that",
    );
    report.note("a revocation waits for all replicas only if all run, since a silent one costs a fixed wait");
    Ok(report)
}

/// The measurements of the idle cluster, with which a storm is compared.
struct Idle {
    /// The least time that one node's return takes.
    floor: Duration,
    /// The cores that the replicas use for the idle fleet and the operator.
    cores: f64,
    times: Times,
}

/// Starts a cluster with its fleet, and measures both while nothing happens.
async fn prepare(args: &Args, nodes: u32, report: &mut Report) -> Result<(Stage, Idle)> {
    let size = usize::try_from(nodes)?;
    let dir = args.dir.as_ref().map(|dir| dir.join(nodes.to_string()));
    let cluster = Cluster::start(
        dir.as_deref(),
        Network::loopback()?,
        3,
        args.conditions.settings()?,
    )
    .await?;
    let identities = enrol(&cluster, size, true).await?;
    let spare = load(&enrol(&cluster, (size * 4).min(SPARE), false).await?)?;
    let transport = if args.conditions.quic {
        Transport::Quic
    } else {
        Transport::Grpc
    };

    say(&format!("attaching {nodes} nodes"));
    let replicas = |cluster: &Cluster| Usage::of_all(cluster.pids().into_iter().map(|(_, pid)| pid));
    let bare = replicas(&cluster)?;
    let began = Instant::now();
    let fleet = Fleet::start(&cluster, &identities, args.conditions.kind(), fleet::ATTACH).await?;
    let attach = began.elapsed();
    drop(identities);
    sleep(IDLE / 3).await;
    let connected = replicas(&cluster)?;
    let floor = floor::per_node(&cluster, &spare, transport).await?;
    let mut probe = Probe::new(&cluster, spare)?;
    let before = replicas(&cluster)?;
    let own = fleet.usage()?;
    let began = Instant::now();
    let times = probe.during(&fleet, 0, sleep(IDLE)).await.1;
    let after = replicas(&cluster)?;
    let wall = began.elapsed();
    let kib = f64::from(u32::try_from(
        connected.anonymous_kib.saturating_sub(bare.anonymous_kib),
    )?) / f64::from(nodes);
    let cores = after.percent_since(&before, wall) / 100.0;
    let columns = [
        "nodes",
        "floor_ms_per_node",
        "first_attach_s",
        "kib_per_session",
        "replica_cores",
        "node_cores",
    ];
    let own = fleet.usage()?.percent_since(&own, wall) / 100.0;
    let cells = [floor.as_secs_f64() * 1e3, attach.as_secs_f64(), kib, cores, own].map(|cell| json!(cell));
    report.row("idle", &columns, [&[json!(nodes)][..], &cells].concat());
    if nodes >= 10_000 {
        let text = format!("{nodes}: a session takes at most {SESSION_KIB} KiB");
        report.promise(&text, kib <= SESSION_KIB, format!("{kib:.0} KiB"));
    }
    times.report(&format!("{nodes} idle"), report);
    Ok((
        Stage::new(cluster, fleet, probe).await?,
        Idle { floor, cores, times },
    ))
}

/// Plays the storms with one fleet. Returns their CPU time in seconds.
async fn at_size(args: &Args, nodes: u32, keep: Keep, report: &mut Report) -> Result<f64> {
    let (mut stage, idle) = Box::pin(prepare(args, nodes, report)).await?;
    let mut cpu = 0.0;
    for storm in &args.only {
        let outcome = Box::pin(stage.play(*storm)).await?;
        let raw = outcome.cpu.as_secs_f64();
        let net = raw - idle.cores * outcome.connected.as_secs_f64();
        cpu += net;
        judge(&format!("{nodes} {storm}"), &outcome, net, &idle, report);
        if *storm == Storm::Rolling {
            let text = format!("{nodes} {storm}: no replica holds more than {SHARE} of the fleet");
            report.promise(&text, outcome.peak <= SHARE, format!("{:.2}", outcome.peak));
            stage.even_out(report).await?;
        }
    }
    if args.rollout {
        stage.roll_out(report).await?;
    }
    keep.end(stage.end(report)).await?;
    Ok(cpu)
}

fn judge(name: &str, outcome: &Outcome, cpu: f64, idle: &Idle, report: &mut Report) {
    let took = outcome.recovery.as_secs_f64();
    let floor = (idle.floor * outcome.moved).as_secs_f64();
    let each = |count: u32| f64::from(count) / f64::from(outcome.moved);
    let columns = [
        "storm",
        "moved",
        "recovery_s",
        "floor_s",
        "handshakes",
        "deferrals",
        "offline",
        "cpu_s",
        "raw_cpu_s",
        "quorum_s",
        "shares",
    ];
    let row = vec![
        json!(name),
        json!(outcome.moved),
        json!(took),
        json!(floor),
        json!(each(outcome.handshakes)),
        json!(each(outcome.deferrals)),
        json!(outcome.offline),
        json!(cpu),
        json!(outcome.cpu.as_secs_f64()),
        json!(outcome.without_quorum.as_secs_f64()),
        json!(outcome.shares),
    ];
    report.row("storms", &columns, row);
    outcome.times.report(name, report);
    let mut promise =
        |text: String, kept, found: String| report.promise(&format!("{name}: {text}"), kept, found);
    let ratio = took / floor;
    let handshakes = each(outcome.handshakes);
    promise(
        format!("all are back within {OF_FLOOR} times the floor"),
        ratio <= OF_FLOOR,
        format!("{ratio:.2}"),
    );
    let text = format!("at most {HANDSHAKES} handshakes for each node that moves");
    promise(text, handshakes <= HANDSHAKES, format!("{handshakes:.2}"));
    promise(
        "no node is marked offline".to_owned(),
        outcome.offline == 0,
        outcome.offline.to_string(),
    );
    let failures = &outcome.times.failures;
    let found = format!(
        "{} failed {}",
        failures.len(),
        failures.first().map_or("", String::as_str)
    );
    promise(
        "no revocation or job fails".to_owned(),
        failures.is_empty(),
        found,
    );
    let slower = outcome.times.relative_to(&idle.times);
    let text = format!("their p99 is at most {OF_IDLE} times the idle one");
    promise(text, slower <= OF_IDLE, format!("{slower:.1}"));
}
