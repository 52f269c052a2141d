//! `palyra-bench sessions`: a replica's memory and CPU time for each idle session, on each transport.
//!
//! All nodes attach to one follower. The other follower applies the same log and has no session, so the difference
//! between the two is the cost of the sessions, without the caches that the log fills.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use palyra_client::{ConnectOptions, Connection, Incoming, QuicOptions, link};
use palyra_proto::journal::v1::StreamEventsRequest;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_testkit::session::{End, Session};
use palyra_testkit::{Cluster, Identity, Network, Programs, Transport};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::report::Report;
use crate::sim::board::Board;
use crate::sim::{below, pair, session};
use crate::usage::{self, Usage};
use crate::{Keep, fleet, say};

/// The target for memory per idle session, in KiB.
const KIB: f64 = 32.0;
/// The target for CPU time per idle session, as a share of the baseline's.
const CPU_SHARE: f64 = 1.0 / 3.0;
/// With fewer nodes, a replica's fixed costs distort the figures, so the targets are not checked.
const ENOUGH: u32 = 2_000;
/// The number of nodes that connect at once.
const RAMP: usize = 48;
/// How often a node tries to attach, and how long it pauses in between.
const ATTEMPTS: u32 = 5;
const PAUSE: Duration = Duration::from_secs(1);
/// The delay before each measurement, so that earlier work can finish.
const SETTLE: Duration = Duration::from_secs(3);

/// Arguments of `palyra-bench sessions`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes
    #[arg(long, default_value = "2000", value_parser = clap::value_parser!(u32).range(1..=50_000))]
    nodes: u32,
    /// How long to measure the idle sessions, in seconds
    #[arg(long, default_value = "15", value_parser = clap::value_parser!(u64).range(1..=3_600))]
    steady: u64,
    /// Transports to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "quic,grpc")]
    transport: Vec<Transport>,
    /// Also measure the palyrad and palyra in DIR, with nodes that behave like agents without `--link`
    #[arg(long, value_name = "DIR")]
    against: Option<PathBuf>,
    /// The most nodes for `--against`, whose pings would otherwise overload a small machine
    #[arg(long, default_value = "2000", value_parser = clap::value_parser!(u32).range(1..=50_000))]
    against_nodes: u32,
    /// Directory that keeps the clusters and node credentials (valid for a day), so the next run can skip pairing
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// The programs under test. The simulated nodes behave like the agent of the same build.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Build {
    /// The nodes ask for a standard link and send no pings.
    Current,
    /// The nodes state no link and send pings.
    Baseline,
}

impl Build {
    fn name(self) -> &'static str {
        match self {
            Build::Current => "current",
            Build::Baseline => "baseline",
        }
    }
}

/// The cost of one idle session.
#[derive(Debug, Clone, Copy)]
struct Cost {
    kib: f64,
    cpu_us_per_s: f64,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("sessions");
    usage::allow_files(u64::from(args.nodes))?;
    // Find the baseline first, so that a wrong directory fails before the long part.
    let against = args.against.as_deref().map(|dir| Programs::find(Some(dir)));
    let against = against.transpose()?;
    let ours = measure(&args, Build::Current, Programs::find(None)?, keep, &mut report).await?;
    let theirs = match against {
        Some(programs) => measure(&args, Build::Baseline, programs, keep, &mut report).await?,
        None => Vec::new(),
    };
    for (at, (transport, ours)) in args.transport.iter().zip(ours).enumerate() {
        let (name, checks) = (name_of(*transport), args.nodes >= ENOUGH);
        if checks {
            let text = format!("an idle {name} session takes at most {KIB} KiB");
            report.promise(&text, ours.kib <= KIB, format!("{:.1} KiB", ours.kib));
        }
        let Some(theirs) = theirs.get(at) else { continue };
        let cpu = ours.cpu_us_per_s / theirs.cpu_us_per_s;
        let row = vec![json!(name), json!(ours.kib / theirs.kib), json!(cpu)];
        report.row("share_of_baseline", &["transport", "memory", "cpu"], row);
        if checks {
            let text = format!("an idle {name} session takes at most a third of the baseline's CPU time");
            report.promise(&text, cpu <= CPU_SHARE, format!("{cpu:.2} of it"));
        }
    }
    report
        .note("growth_kib is the replica's whole growth; kib leaves out that of a replica without sessions");
    Ok(report)
}

fn name_of(transport: Transport) -> String {
    format!("{transport:?}").to_lowercase()
}

/// Starts a cluster of one build, pairs the nodes, and returns the cost on each transport.
async fn measure(
    args: &Args,
    build: Build,
    programs: Programs,
    keep: Keep,
    report: &mut Report,
) -> Result<Vec<Cost>> {
    let nodes = match build {
        Build::Current => args.nodes,
        Build::Baseline => args.nodes.min(args.against_nodes),
    };
    let dir = args.dir.as_deref().map(|dir| dir.join(build.name()));
    let settings = fleet::settings(nodes, None)?;
    let mut cluster =
        Cluster::start_with(programs, dir.as_deref(), Network::loopback()?, 3, settings).await?;
    let identities = pair::identities(&cluster, usize::try_from(nodes)?).await?;
    let mut costs = Vec::new();
    for &transport in &args.transport {
        cluster.restart_all().await?;
        let round = Round {
            build,
            transport,
            steady: Duration::from_secs(args.steady),
        };
        costs.push(round.run(&cluster, &identities, report).await?);
    }
    keep.end(cluster).await?;
    Ok(costs)
}

/// One measurement: one build on one transport.
#[derive(Debug, Clone, Copy)]
struct Round {
    build: Build,
    transport: Transport,
    steady: Duration,
}

/// A process's anonymous memory in KiB, and its CPU time in microseconds.
#[expect(clippy::cast_precision_loss, reason = "KiB of a process")]
fn sample(pid: u32) -> Result<(f64, f64)> {
    let kib = Usage::of(pid)?.anonymous_kib as f64;
    Ok((kib, usage::cpu_time(pid)?.as_secs_f64() * 1e6))
}

impl Round {
    async fn run(self, cluster: &Cluster, identities: &[Identity], report: &mut Report) -> Result<Cost> {
        sleep(SETTLE).await;
        let leader = cluster.client()?.status().await?.leader_id;
        let mut followers = cluster.pids();
        followers.retain(|(id, _)| *id != leader);
        let [(id, serving), (_, bare)] = followers[..] else {
            bail!("the cluster has no leader");
        };
        let address = cluster.replica(id).node_address(self.transport);
        let (count, name) = (identities.len(), name_of(self.transport));
        let before = (sample(serving)?.0, sample(bare)?.0);
        say(&format!("attaching {count} nodes to replica {id} over {name}"));
        let shared = Arc::new((Board::new(count), Semaphore::new(RAMP), address));
        let mut nodes = JoinSet::new();
        for (seat, identity) in identities.iter().cloned().enumerate() {
            let shared = Arc::clone(&shared);
            nodes.spawn(async move { self.node(seat, &identity, &shared).await });
        }
        let idle = async {
            shared.0.await_attached(count, fleet::ATTACH).await?;
            sleep(SETTLE).await;
            say(&format!(
                "measuring {} s in which nothing happens",
                self.steady.as_secs()
            ));
            let (first, began) = ((sample(serving)?, sample(bare)?), Instant::now());
            sleep(self.steady).await;
            anyhow::Ok((first, (sample(serving)?, sample(bare)?), began.elapsed()))
        };
        let (first, last, wall) = tokio::select! {
            idle = idle => idle?,
            Some(end) = nodes.join_next() => {
                return Err(end?).context("a node lost its session; on a busy machine, try fewer nodes");
            }
        };
        nodes.shutdown().await;
        let count = f64::from(u32::try_from(count)?);
        let growth = (last.0.0 - before.0) / count;
        let cost = Cost {
            kib: growth - (last.1.0 - before.1) / count,
            cpu_us_per_s: ((last.0.1 - first.0.1) - (last.1.1 - first.1.1)) / wall.as_secs_f64() / count,
        };
        let columns = [
            "build",
            "transport",
            "sessions",
            "kib",
            "growth_kib",
            "cpu_us_per_s",
        ];
        let row = vec![
            json!(self.build.name()),
            json!(name),
            json!(identities.len()),
            json!(cost.kib),
            json!(growth),
            json!(cost.cpu_us_per_s),
        ];
        report.row("per_session", &columns, row);
        Ok(cost)
    }

    /// Runs one node until its session ends.
    async fn node(self, seat: usize, identity: &Identity, shared: &(Board, Semaphore, String)) -> End {
        let (board, ramp, address) = shared;
        let turn = ramp.acquire().await;
        let mut attempts = 1;
        let (_connection, mut session, mut feed) = loop {
            match Box::pin(self.attach(identity, address)).await {
                Ok(attached) => break attached,
                Err(end) if attempts == ATTEMPTS => return end,
                Err(_) => sleep(PAUSE).await,
            }
            attempts += 1;
        };
        drop(turn);
        board.attached(seat, session.replica);
        let phase = below(u64::try_from(session.interval.as_millis()).unwrap_or_default());
        let (mut beat_at, mut sequence) = (Instant::now() + Duration::from_millis(phase), 0);
        loop {
            let event = async { Some(feed.as_mut()?.message().await) };
            let step = tokio::select! {
                received = session.receive() => received.map(drop),
                Some(event) = event => match event {
                    Ok(Some(_)) => Ok(()),
                    Ok(None) => Err(End::lost("the replica ended the feed")),
                    Err(failure) => Err(failure.into()),
                },
                () = sleep_until(beat_at) => {
                    (beat_at, sequence) = (Instant::now() + session.interval, sequence + 1);
                    let beat = heartbeat(identity, sequence, self.usage());
                    session.sender.try_send(beat).map_err(|_| End::lost("the replica stopped reading"))
                }
            };
            if let Err(end) = step {
                return end;
            }
        }
    }

    fn usage(self) -> Option<wire::LinkUsage> {
        (self.build == Build::Current).then_some(wire::LinkUsage {
            sent_bytes: 100_000,
            received_bytes: 100_000,
            round_trip_ms: 1,
            memory_percent: 50,
            disk_percent: 50,
        })
    }

    /// Connects, registers and attaches, as an agent does when it starts. The baseline also opens the event feed.
    async fn attach(
        self,
        identity: &Identity,
        address: &str,
    ) -> Result<(Connection, Session, Option<Incoming<wire::NodeEventsResponse>>), End> {
        let mut attach = wire::Attach::default();
        let (mut tcp, mut udp) = (ConnectOptions::default(), QuicOptions::default());
        if self.build == Build::Current {
            (tcp, udp) = (link::session_options(), link::session_quic_options());
            "standard".clone_into(&mut attach.link);
            (attach.heartbeat_interval_ms, attach.usage) = (600_000, self.usage());
        }
        let connection = identity.connect_with(address, self.transport, tcp, udp).await?;
        session::register(&connection, identity).await?;
        let session = identity.attach_with(&connection, attach).await?;
        if self.build == Build::Current {
            return Ok((connection, session, None));
        }
        let request = wire::NodeEventsRequest {
            device_id: identity.device_id.clone(),
            events: Some(StreamEventsRequest {
                action_prefix: "cluster.".to_owned(),
                heartbeat_ms: 60_000,
                ..StreamEventsRequest::default()
            }),
        };
        let feed = connection.events(request).await?;
        Ok((connection, session, Some(feed)))
    }
}

fn heartbeat(identity: &Identity, sequence: u64, usage: Option<wire::LinkUsage>) -> wire::NodeMessage {
    let body = Body::Heartbeat(wire::Heartbeat { sequence, usage });
    palyra_testkit::session::message(&identity.device_id, body)
}
