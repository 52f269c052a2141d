//! `palyra-bench footprint`: the disk space, memory and traffic of an idle `palyra-agent`, beside a Salt minion.
//!
//! Each of them runs in a network namespace of its own, whose one interface carries nothing but IPv4. The kernel's
//! counters for that interface, less the Ethernet headers, are therefore the IP bytes of that program.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use palyra_testkit::process::{self, run as output};
use palyra_testkit::{Cluster, Network, Process, Settings, pairing, write_file};
use serde_json::json;
use tokio::process::Command;
use tokio::time::sleep;

use super::peer::{self, Salt};
use crate::failover::agent;
use crate::report::Report;
use crate::usage::Usage;
use crate::{Keep, say};

/// The namespaces. The agents are named after their `--link`.
const MACHINES: [&str; 3] = ["standard", "metered", "minion"];
/// The wait before the measurement. An agent sends more heartbeats for a minute after a job.
const SETTLE: Duration = Duration::from_secs(70);
const ETHERNET_HEADER: f64 = 14.0;
const COLUMNS: [&str; 6] = [
    "program",
    "disk_mb",
    "processes",
    "resident_mib",
    "largest_process_mib",
    "idle_mb_per_day",
];

/// Arguments of `palyra-bench footprint`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The statically linked palyra-agent
    #[arg(long, value_name = "PROGRAM")]
    agent: PathBuf,
    /// How long to count idle traffic. Use a multiple of 300, the period of the rarest keepalive
    #[arg(long, default_value = "600", value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
}

/// The measurements of one machine.
struct Footprint {
    disk_mb: f64,
    /// The resident memory of each process.
    resident_mib: Vec<f64>,
    mb_per_day: f64,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let program = args.agent.canonicalize();
    let program = program.with_context(|| format!("--agent {}", args.agent.display()))?;
    let bin = peer::install().await.context("Salt cannot be installed")?;
    super::enter()?;
    lay_network().await?;
    let network = Network::Namespaces(|id| {
        // The replicas share this namespace, so their metrics cannot all be on loopback.
        let metrics = format!("PALYRAD_LISTEN_METRICS=10.78.0.{id}:7445");
        (format!("10.78.0.{id}"), vec!["env".to_owned(), metrics])
    });
    let cluster = Cluster::start(None, network, 3, Settings::new()).await?;
    let mut agents = Vec::new();
    for link in &MACHINES[..2] {
        agents.push(start_agent(&cluster, &program, link).await?);
    }
    let (ours, theirs) = (megabytes(&program).await?, megabytes(&bin.join("../lib")).await?);
    let salt = Salt::start(bin, cluster.dir().join("salt"), 1, "10.78.0.1", &inside("minion")).await?;
    run_jobs(&cluster).await?;
    say(&format!("counting idle traffic for {} s", args.seconds));
    sleep(SETTLE).await;
    let (standard, metered, minion) = tokio::try_join!(
        measure("standard", ours, args.seconds),
        measure("metered", ours, args.seconds),
        measure("minion", theirs, args.seconds),
    )?;
    // A program that has lost its connection would look cheap.
    run_jobs(&cluster).await?;
    salt.ping().await?;
    salt.stop().await?;
    drop(agents);
    keep.end(cluster).await?;
    Ok(report(args.seconds, &standard, &metered, &minion))
}

fn report(seconds: u32, standard: &Footprint, metered: &Footprint, minion: &Footprint) -> Report {
    let mut report = Report::new("footprint");
    report.fact("salt_version", peer::VERSION);
    report.fact("seconds", seconds);
    let resident = |it: &Footprint| it.resident_mib.iter().sum::<f64>();
    for (name, it) in MACHINES.into_iter().zip([standard, metered, minion]) {
        let largest = it.resident_mib.iter().copied().fold(0.0, f64::max);
        let row = vec![
            json!(name),
            json!(it.disk_mb),
            json!(it.resident_mib.len()),
            json!(resident(it)),
            json!(largest),
            json!(it.mb_per_day),
        ];
        report.row("footprint", &COLUMNS, row);
    }
    for (name, it) in MACHINES.into_iter().zip([standard, metered]) {
        let row = vec![
            json!(name),
            json!(it.disk_mb / minion.disk_mb),
            json!(resident(it) / resident(minion)),
            json!(it.mb_per_day / minion.mb_per_day),
        ];
        report.row(
            "divided_by_minion",
            &["program", "disk", "resident", "idle_traffic"],
            row,
        );
    }
    for (what, found, limit, unit) in [
        ("the agent's size", standard.disk_mb, 10.0, "MB"),
        (
            "its resident memory",
            resident(standard).max(resident(metered)),
            15.0,
            "MiB",
        ),
        (
            "its idle traffic on a metered link",
            metered.mb_per_day,
            0.3,
            "MB a day",
        ),
    ] {
        let promise = format!("{what} is at most {limit} {unit}");
        report.promise(&promise, found <= limit, format!("{found:.2} {unit}"));
    }
    report
}

/// Gives this namespace the servers' addresses, and connects each machine to it. Both ends of a link have one hardware
/// address, so that they need no ARP.
async fn lay_network() -> Result<()> {
    let script = r#"
        mount -t tmpfs none /run
        for n in 1 2 3; do ip address add 10.78.0.$n/32 dev lo; done
        n=0
        for name; do
            n=$((n + 1))
            ip netns add "$name"
            ip link add "$name" type veth peer name eth0 netns "$name"
            quiet="address 02:00:00:00:00:01 arp off addrgenmode none"
            printf '%s\n' "link set $name $quiet" "link set $name up" "address add 10.78.$n.1/24 dev $name" | ip -b -
            printf '%s\n' "link set eth0 $quiet" "link set eth0 up" "address add 10.78.$n.2/24 dev eth0" \
                "link set lo up" "route add 10.78.0.0/24 via 10.78.$n.1" | ip -n "$name" -b -
        done"#;
    let laid = output(Command::new("sh").args(["-ec", script, "sh"]).args(MACHINES)).await;
    laid.map(drop).context("the network namespaces cannot be created")
}

fn inside(machine: &str) -> [String; 4] {
    ["ip", "netns", "exec", machine].map(str::to_owned)
}

async fn start_agent(cluster: &Cluster, program: &Path, link: &str) -> Result<Process> {
    let (client, dir) = (cluster.client()?, cluster.dir().join(link));
    let ticket = dir.with_extension("ticket");
    write_file(&ticket, &pairing::mint_ticket(&client, "").await?, 0o600)?;
    let mut command = process::command(program, &inside(link));
    command.args(["run", "--name", link, "--link", link]);
    command
        .arg("--data-dir")
        .arg(dir)
        .arg("--ticket-file")
        .arg(ticket);
    Ok(agent::start(cluster, &client, link, &mut command).await?.0)
}

async fn run_jobs(cluster: &Cluster) -> Result<()> {
    for name in &MACHINES[..2] {
        output(cluster.palyra().args(["node", "invoke", name, "echo", "--wait"])).await?;
    }
    Ok(())
}

/// Returns the size of a file or directory, without the installers that every virtual environment contains.
async fn megabytes(path: &Path) -> Result<f64> {
    let mut du = Command::new("du");
    let printed = output(
        du.args(["-sb", "--exclude=pip", "--exclude=setuptools"])
            .arg(path),
    )
    .await?;
    let bytes = printed.split_whitespace().next().context("du printed nothing")?;
    Ok(bytes.parse::<f64>()? / 1e6)
}

async fn measure(machine: &str, disk_mb: f64, seconds: u32) -> Result<Footprint> {
    let before = ip_bytes(machine).await?;
    sleep(Duration::from_secs(seconds.into())).await;
    let bytes = ip_bytes(machine).await? - before;
    let mut resident_mib = Vec::new();
    for pid in output(Command::new("ip").args(["netns", "pids", machine]))
        .await?
        .lines()
    {
        let kib = u32::try_from(Usage::of(pid.parse()?)?.resident_kib)?;
        resident_mib.push(f64::from(kib) / 1024.0);
    }
    ensure!(!resident_mib.is_empty(), "the program on {machine} has exited");
    Ok(Footprint {
        disk_mb,
        resident_mib,
        mb_per_day: bytes / f64::from(seconds) * 86_400.0 / 1e6,
    })
}

/// Returns the IP bytes that a machine has sent and received so far.
async fn ip_bytes(machine: &str) -> Result<f64> {
    let printed =
        output(Command::new("ip").args(["-json", "-stats", "link", "show", "dev", machine])).await?;
    let links: serde_json::Value = serde_json::from_str(&printed)?;
    let count = |direction: &str| {
        let counters = &links[0]["stats64"][direction];
        Some(counters["bytes"].as_f64()? - counters["packets"].as_f64()? * ETHERNET_HEADER)
    };
    let both = count("rx")
        .zip(count("tx"))
        .map(|(sent, received)| sent + received);
    both.with_context(|| format!("ip printed no counters: {printed}"))
}
