//! `palyra-bench growth`: how the number of registered nodes affects writes, memory and replica startup.
//!
//! `grown` builds the clusters, `clients` sends writes, `files` times a read of a replica's files, and `keys` fills
//! etcd. All cluster sizes run at once and alternate rounds at the same fixed rate, so machine noise affects them
//! equally.

pub(crate) mod clients;
mod files;
pub(crate) mod grown;
mod keys;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow};
use palyra_testkit::Settings;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use self::clients::{Dispatcher, NodeWriter};
use self::grown::Grown;
use crate::report::Report;
use crate::spread::Spread;
use crate::usage::Usage;
use crate::versus::drive::{Client, round};
use crate::versus::etcd::Etcd;
use crate::versus::field::Peer;
use crate::versus::record::Putter;
use crate::versus::tell_round;
use crate::{Keep, say};

/// Maximum cost of a write, as a multiple of its cost in the smallest cluster.
const COST: f64 = 1.3;
/// Maximum memory of a replica, as a multiple of an etcd member's.
const MEMORY: f64 = 0.5;
/// The memory target applies only to clusters with at least this many nodes. In smaller ones, fixed overhead dominates.
const MEMORY_FROM: u64 = 100_000;
/// Maximum startup time in the largest cluster, as a multiple of the time to read all files once.
const START: f64 = 10.0;
/// How long idle CPU usage is measured before a round.
const QUIET: Duration = Duration::from_secs(2);
/// Delay after a round of jobs, so that the last ones expire.
const OVER: Duration = Duration::from_secs(3);

/// Arguments of `palyra-bench growth`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Numbers of registered nodes. One cluster is built for each number
    #[arg(
        long,
        default_value = "1000,100000",
        value_delimiter = ',',
        value_parser = clap::value_parser!(u64).range(100..=1_900_000)
    )]
    nodes: Vec<u64>,
    /// System to compare with. It stores one key of the same size for each node record
    #[arg(long, value_enum)]
    against: Option<Peer>,
    /// Directory that keeps the clusters for the next run (credentials are valid for a day)
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Writes per second
    #[arg(long, default_value = "500", value_parser = clap::value_parser!(u32).range(10..=100_000))]
    rate: u32,
    /// Length of a round, in seconds
    #[arg(long, default_value = "5", value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of rounds for each cluster size
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

/// The cluster of one size, with its clients and measurements.
struct Size {
    grown: Grown,
    writers: Vec<NodeWriter>,
    dispatchers: Vec<Dispatcher>,
    register: Cost,
    dispatch: Cost,
}

/// The cost of one kind of write, summed over all rounds.
#[derive(Debug, Default)]
struct Cost {
    ops: u64,
    /// CPU time of all replicas, minus their idle usage.
    cpu: Duration,
    spread: Spread,
}

impl Cost {
    /// Returns the CPU time per write, in microseconds.
    #[expect(clippy::cast_precision_loss, reason = "counts of a run are exact in an f64")]
    fn cpu_us(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.ops.max(1) as f64
    }

    fn p50_ms(&self) -> f64 {
        self.spread.quantile_ms(0.5).unwrap_or(f64::NAN)
    }

    /// Returns this cost as a multiple of `other`, for CPU time and median latency.
    fn over(&self, other: &Cost) -> [f64; 2] {
        [self.cpu_us() / other.cpu_us(), self.p50_ms() / other.p50_ms()]
    }
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("growth");
    let mut numbers = args.nodes.clone();
    numbers.sort_unstable();
    numbers.dedup();
    let mut sizes = Vec::new();
    for nodes in numbers {
        let size = Size::open(&args, nodes).await?;
        size.tell_state(&mut report);
        sizes.push(size);
    }
    for _ in 0..args.rounds {
        for size in &mut sizes {
            size.round(&args).await?;
        }
    }
    tell_writes(&mut report, &sizes);
    let pids = |size: &Size| size.grown.cluster.pids().into_iter().map(|(_, pid)| pid);
    let ours = sizes.iter().map(|size| most(pids(size)));
    let ours = ours.collect::<Result<Vec<_>>>()?;
    let theirs = match args.against {
        Some(Peer::Etcd) => Some(peer(&args, &sizes, &mut report).await?),
        None => None,
    };
    for (at, size) in sizes.iter().enumerate() {
        let peer = theirs.as_deref().and_then(|theirs| theirs.get(at));
        tell_memory(&mut report, size.grown.nodes, &ours[at], peer);
    }
    let largest = sizes.last().map_or(0, |size| size.grown.nodes);
    for mut size in sizes {
        size.restart(&mut report, largest).await?;
        size.grown.end(keep).await?;
    }
    Ok(report)
}

impl Size {
    async fn open(args: &Args, nodes: u64) -> Result<Size> {
        let mut grown = Grown::start(args.dir.as_deref(), nodes, &Settings::new()).await?;
        // Restart, so that memory used to build the cluster is not measured.
        grown.cluster.restart_all().await?;
        let round = format!("g{}-", std::process::id());
        Ok(Size {
            writers: NodeWriter::all(&grown.cluster, &grown.identities, &round).await?,
            dispatchers: Dispatcher::all(&grown.cluster, &grown.sample, grown::WRITERS)?,
            grown,
            register: Cost::default(),
            dispatch: Cost::default(),
        })
    }

    fn tell_state(&self, report: &mut Report) {
        let columns = [
            "nodes",
            "entries_per_node",
            "keys_per_node",
            "bytes_per_node",
            "state_mib",
            "join_s",
            "join_mib_per_s",
        ];
        let (grown, mib) = (&self.grown, self.grown.told("bytes") / 1_048_576.0);
        let tables = grown.told["tables"].as_array();
        let keys: f64 = tables
            .into_iter()
            .flatten()
            .filter_map(|table| table["keys"].as_f64())
            .sum();
        let nodes = grown.told("nodes");
        let joined = grown.told("join_seconds");
        let row = vec![
            json!(grown.nodes),
            json!(grown.told("entries") / nodes),
            json!(keys / nodes),
            json!(grown.told("bytes") / nodes),
            json!(mib),
            json!(joined),
            json!(mib / joined),
        ];
        report.row("state", &columns, row);
    }

    /// Runs one round: registrations by the same few nodes, then jobs for a different node each time.
    async fn round(&mut self, args: &Args) -> Result<()> {
        say(&format!("a round with {} nodes", self.grown.nodes));
        let before = cpu(&self.grown)?;
        sleep(QUIET).await;
        let idle = cpu(&self.grown)?
            .saturating_sub(before)
            .div_f64(QUIET.as_secs_f64());
        let writers = std::mem::take(&mut self.writers);
        self.writers = self.register.take(&self.grown, writers, args, idle).await?;
        let dispatchers = std::mem::take(&mut self.dispatchers);
        self.dispatchers = self.dispatch.take(&self.grown, dispatchers, args, idle).await?;
        sleep(OVER).await;
        Ok(())
    }

    /// Kills a follower and times its restart with a cold page cache.
    async fn restart(&mut self, report: &mut Report, largest: u64) -> Result<()> {
        let cluster = &mut self.grown.cluster;
        let leader = cluster.client()?.status().await?.leader_id;
        let follower = cluster.ids().into_iter().find(|id| *id != leader);
        let follower = follower.ok_or_else(|| anyhow!("no follower"))?;
        cluster.kill(follower).await?;
        let folder = cluster.replica(follower).dir.join("db");
        files::forget(&folder)?;
        let (bytes, reading) = files::read(&folder)?;
        files::forget(&folder)?;
        let began = Instant::now();
        cluster.start_replica(follower).await?;
        let serves = began.elapsed();
        cluster.settled(Duration::from_secs(120)).await?;
        let ready = began.elapsed();
        let ratio = ready.as_secs_f64() / reading.as_secs_f64();
        let columns = [
            "nodes",
            "files_mib",
            "read_once_s",
            "serves_s",
            "caught_up_s",
            "ratio",
        ];
        let row = vec![
            json!(self.grown.nodes),
            json!(bytes / 1_048_576),
            json!(reading.as_secs_f64()),
            json!(serves.as_secs_f64()),
            json!(ready.as_secs_f64()),
            json!(ratio),
        ];
        report.row("start", &columns, row);
        if self.grown.nodes == largest {
            let text = format!(
                "with {largest} nodes a killed replica is back within {START} times reading its files"
            );
            report.promise(&text, ratio <= START, format!("{ratio:.2}"));
        }
        Ok(())
    }
}

impl Cost {
    /// Runs one round and records the replicas' CPU time, minus `idle` for each second. Returns the clients.
    async fn take<C: Client>(
        &mut self,
        grown: &Grown,
        clients: Vec<C>,
        args: &Args,
        idle: Duration,
    ) -> Result<Vec<C>> {
        let warm_up = (Duration::ZERO, Duration::from_secs(1));
        let (clients, _) = round(clients, warm_up, Some(args.rate)).await?;
        let before = cpu(grown)?;
        let times = (Duration::ZERO, Duration::from_secs(args.seconds));
        let (clients, done) = round(clients, times, Some(args.rate)).await?;
        let idle = idle.mul_f64(times.1.as_secs_f64());
        self.cpu += cpu(grown)?.saturating_sub(before + idle);
        tell_round(&format!("{} nodes", grown.nodes), &done)?;
        self.ops += done.ops;
        self.spread.add(&done.spread);
        Ok(clients)
    }
}

fn cpu(grown: &Grown) -> Result<Duration> {
    let pids = grown.cluster.pids().into_iter();
    pids.map(|(_, pid)| Ok(Usage::of(pid)?.cpu)).sum()
}

fn tell_writes(report: &mut Report, sizes: &[Size]) {
    let columns = [
        "nodes",
        "write",
        "count",
        "cpu_us",
        "p50_ms",
        "p99_ms",
        "ratio_cpu",
        "ratio_p50",
    ];
    let Some(least) = sizes.first() else { return };
    for size in sizes {
        for (kind, cost, first) in [
            ("registration", &size.register, &least.register),
            ("dispatch", &size.dispatch, &least.dispatch),
        ] {
            let ratios = cost.over(first);
            let row = vec![
                json!(size.grown.nodes),
                json!(kind),
                json!(cost.ops),
                json!(cost.cpu_us()),
                json!(cost.p50_ms()),
                json!(cost.spread.quantile_ms(0.99)),
                json!(ratios[0]),
                json!(ratios[1]),
            ];
            report.row("writes", &columns, row);
            if size.grown.nodes > least.grown.nodes {
                let (many, few) = (size.grown.nodes, least.grown.nodes);
                let text =
                    format!("a {kind} costs at {many} nodes at most {COST} times what it costs at {few}");
                let found = format!("{:.2} in processor time, {:.2} in time", ratios[0], ratios[1]);
                report.promise(&text, ratios.iter().all(|ratio| *ratio <= COST), found);
            }
        }
    }
}

/// Measures an etcd member's memory with one key per node, for each cluster size.
async fn peer(args: &Args, sizes: &[Size], report: &mut Report) -> Result<Vec<Usage>> {
    let parent = sizes
        .first()
        .ok_or_else(|| anyhow!("no sizes"))?
        .grown
        .cluster
        .dir();
    let mut etcd = Etcd::start(parent).await?;
    report.fact("peer_version", format!("etcd {}", etcd.version()));
    let (mut found, mut filled) = (Vec::new(), 0);
    for size in sizes {
        let grown = &size.grown;
        let bytes = record_bytes(&grown.told);
        say(&format!("etcd: {} keys of {bytes} bytes", grown.nodes));
        keys::fill(&etcd, filled, grown.nodes, bytes).await?;
        filled = grown.nodes;
        // Treat etcd like Palyra: restart it, then apply load for the same time.
        for member in 1..=3 {
            etcd.kill(member).await?;
            etcd.start_member(member)?;
            etcd.ready().await?;
        }
        let mut putters = Vec::new();
        for number in 0..u64::try_from(grown::WRITERS)? {
            putters.push(Putter {
                client: etcd.client(u16::try_from(number)? + 1).await?,
                key: keys::key(number),
                bytes,
                turn: 0,
            });
        }
        let time = Duration::from_secs(2 * args.seconds * u64::from(args.rounds));
        let (_, done) = round(putters, (Duration::ZERO, time), Some(args.rate)).await?;
        tell_round("etcd", &done)?;
        found.push(most(etcd.pids())?);
    }
    etcd.stop().await?;
    Ok(found)
}

/// Returns the average size of a node record, in bytes.
fn record_bytes(told: &Value) -> usize {
    let mut tables = told["tables"].as_array().into_iter().flatten();
    let nodes = tables.find(|table| table["table"] == "nodes");
    let number = |name: &str| nodes.and_then(|nodes| nodes[name].as_u64()).unwrap_or(0);
    usize::try_from(number("bytes") / number("keys").max(1)).unwrap_or(0)
}

/// Returns the usage of the process with the most resident memory.
fn most(pids: impl IntoIterator<Item = u32>) -> Result<Usage> {
    let all = pids.into_iter().map(Usage::of).collect::<Result<Vec<_>>>()?;
    let largest = all.into_iter().max_by_key(|usage| usage.resident_kib);
    largest.ok_or_else(|| anyhow!("no process runs"))
}

fn tell_memory(report: &mut Report, nodes: u64, ours: &Usage, peer: Option<&Usage>) {
    let columns = [
        "nodes",
        "resident_mib",
        "anonymous_mib",
        "etcd_resident_mib",
        "etcd_anonymous_mib",
        "ratio",
    ];
    #[expect(clippy::cast_precision_loss, reason = "KiB of a process")]
    let ratio = peer.map(|peer| ours.resident_kib as f64 / peer.resident_kib as f64);
    let row = vec![
        json!(nodes),
        json!(ours.resident_kib / 1024),
        json!(ours.anonymous_kib / 1024),
        json!(peer.map(|peer| peer.resident_kib / 1024)),
        json!(peer.map(|peer| peer.anonymous_kib / 1024)),
        json!(ratio),
    ];
    report.row("memory", &columns, row);
    if let Some(ratio) = ratio.filter(|_| nodes >= MEMORY_FROM) {
        let text = format!(
            "with {nodes} nodes a replica holds at most {MEMORY} of what etcd holds for as many keys"
        );
        report.promise(&text, ratio <= MEMORY, format!("{ratio:.2}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_cost_is_reported_as_cpu_time_per_write_and_as_a_ratio() {
        let cost = |ops, ms, each| Cost {
            ops,
            cpu: Duration::from_millis(ms),
            spread: [Duration::from_millis(each)].into_iter().collect(),
        };
        let (few, many) = (cost(100, 10, 2), cost(200, 30, 4));
        assert!((few.cpu_us() - 100.0).abs() < 1e-9);
        let [cpu, time] = many.over(&few);
        assert!(
            (cpu - 1.5).abs() < 1e-9 && (time - 2.0).abs() < 0.01,
            "{cpu} {time}"
        );
    }

    #[test]
    fn node_record_size_is_the_average_over_the_nodes_table() {
        let table = |name: &str, keys, bytes| json!({"table": name, "keys": keys, "bytes": bytes});
        let told = json!({"tables": [table("devices", 1, 9), table("nodes", 2, 900)]});
        assert_eq!(record_bytes(&told), 450);
        assert_eq!(record_bytes(&json!({})), 0);
    }
}
