//! `palyra-bench egress`: compares the egress proxy with tinyproxy and with a direct connection.
//!
//! Everything runs in a network namespace with only a loopback device. Each proxy is a separate process with one
//! allowed host. The contenders alternate, and each figure is the median of the rounds.

mod wire;

use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use palyra_egress::{Cluster, Proxy, Refusal, Secret, Terms};
use palyra_state::allowlist::Allowlist;
use serde_json::json;
use tokio::process::{Child, Command};

use crate::report::Report;
use crate::usage::{Usage, allow_files};
use wire::{Client, HOST};

/// Environment variable that marks the re-executed process inside the namespace.
const INSIDE: &str = "PALYRA_BENCH_EGRESS_INSIDE";
const PORT: u16 = 3128;
const CONTENDERS: [&str; 3] = ["direct", "palyra", "tinyproxy"];
/// The name of each metric of a round, and whether a higher value is better.
const FIGURES: [(&str, bool); 10] = [
    ("kib_per_open_tunnel", false),
    ("latency_p50_us", false),
    ("kept_requests_per_s", true),
    ("cpu_us_per_kept_request", false),
    ("fresh_requests_per_s", true),
    ("cpu_us_per_fresh_request", false),
    ("tunnels_per_s", true),
    ("cpu_us_per_tunnel", false),
    ("tunnel_mib_per_s", true),
    ("cpu_us_per_tunnel_mib", false),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Seconds of each measurement
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of rounds for each proxy
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256))]
    clients: u32,
    /// Number of tunnels to open when measuring memory. The maximum is due to tinyproxy's use of select()
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..=500))]
    tunnels: u32,
    /// Run as the proxy process
    #[arg(long, hide = true)]
    serve: bool,
}

pub(crate) async fn run(args: Args) -> Result<Report> {
    enter()?;
    allow_files(4 * u64::from(args.tunnels))?;
    if args.serve {
        return tokio::spawn(serve()).await?;
    }
    tokio::task::spawn_blocking(move || compare(&args)).await?
}

/// Re-executes this program in a new namespace. Returns `Ok` only inside the namespace.
fn enter() -> Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(());
    }
    // The server needs a private address, because the proxy never dials loopback.
    let network = format!("ip link set lo up && ip addr add {HOST}/32 dev lo");
    // Disable TIME_WAIT. Otherwise ports would run out, and the kernel's search for one would distort results.
    let script = format!("{network} && echo 0 >/proc/sys/net/ipv4/tcp_max_tw_buckets && exec \"$@\"");
    let error = std::process::Command::new("unshare")
        .args(["--map-root-user", "--net", "sh", "-c", &script, "sh"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, "1")
        .exec();
    Err(error).context("unshare does not start; apt-get install util-linux iproute2")
}

struct Fixed(Arc<Terms>);

#[async_trait::async_trait]
impl Cluster for Fixed {
    fn terms(&self) -> Arc<Terms> {
        Arc::clone(&self.0)
    }

    async fn secrets_for(&self, _host: &str) -> Result<Vec<Secret>, String> {
        Ok(Vec::new())
    }

    async fn refused(&self, refusal: Refusal) {
        crate::say(&refusal.denial.message);
    }
}

async fn serve() -> Result<Report> {
    let allowlist = Allowlist {
        schemes: vec!["http".into(), "https".into()],
        hosts: vec![HOST.into()],
        ports: vec![80, 443],
        allow_private: vec![HOST.into()],
        max_connections: 4096,
        max_sent_bytes: u64::MAX,
        max_received_bytes: u64::MAX,
        ..Allowlist::default()
    };
    let terms = Arc::new(Terms {
        allowlist,
        ..Terms::default()
    });
    let lease = Proxy::default().lease("bench", Arc::new(Fixed(terms)));
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", PORT)).await?;
    loop {
        let ((socket, _), lease) = (listener.accept().await?, lease.clone());
        socket.set_nodelay(true)?;
        tokio::spawn(async move { lease.serve(socket).await });
    }
}

fn start(contender: &str, folder: &Path) -> Result<Child> {
    let mut command;
    if contender == "palyra" {
        command = Command::new(std::env::current_exe()?);
        // With huge pages the resident memory would grow in steps of 2 MiB.
        command.args(["egress", "--serve"]).env("MIMALLOC_ALLOW_THP", "0");
    } else {
        let settings = format!(
            "Port {PORT}\nListen 127.0.0.1\nTimeout 600\nMaxClients 4096\nLogLevel Critical\n\
             Filter \"filter\"\nFilterDefaultDeny Yes\nConnectPort 443\n"
        );
        std::fs::write(folder.join("filter"), format!("^{HOST}$\n"))?;
        std::fs::write(folder.join("settings"), settings)?;
        command = Command::new("tinyproxy");
        command.args(["-d", "-c", "settings"]).current_dir(folder);
    }
    let child = command.stdout(Stdio::null()).kill_on_drop(true).spawn();
    let mut child =
        child.with_context(|| format!("{contender} does not start; apt-get install tinyproxy-bin"))?;
    let deadline = Instant::now() + wire::PATIENCE;
    while TcpStream::connect(("127.0.0.1", PORT)).is_err() {
        ensure!(
            child.try_wait()?.is_none() && Instant::now() < deadline,
            "{contender} does not listen"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(child)
}

fn compare(args: &Args) -> Result<Report> {
    let (folder, hello) = (tempfile::tempdir()?, wire::start_servers()?);
    let mut results = CONTENDERS.map(|_| Vec::new());
    for number in 1..=args.rounds {
        for (contender, rounds) in CONTENDERS.into_iter().zip(&mut results) {
            crate::say(&format!("round {number}: {contender}"));
            let proxy = (contender != "direct")
                .then(|| start(contender, folder.path()))
                .transpose()?;
            rounds.push(round(args, proxy.as_ref().and_then(Child::id), &hello)?);
            if let Some(mut proxy) = proxy {
                tokio::runtime::Handle::current().block_on(proxy.kill())?;
            }
        }
    }
    let mut report = Report::new("egress");
    report.fact("build", if cfg!(debug_assertions) { "dev" } else { "release" });
    for (at, (figure, more_is_better)) in FIGURES.into_iter().enumerate() {
        let [direct, ours, theirs] = results
            .each_ref()
            .map(|rounds| median(rounds.iter().map(|round| round[at]).collect()).round() as u64);
        let row = vec![json!(figure), json!(direct), json!(ours), json!(theirs)];
        report.row("figures", &[&["figure"], &CONTENDERS[..]].concat(), row);
        let kept = if more_is_better {
            ours >= theirs
        } else {
            ours <= theirs
        };
        report.promise(
            &format!("{figure} is no worse than tinyproxy's"),
            kept,
            format!("{ours} and {theirs}"),
        );
    }
    Ok(report)
}

/// Measures the [`FIGURES`] of a newly started proxy, or of a direct connection.
fn round(args: &Args, pid: Option<u32>, hello: &[u8]) -> Result<Vec<f64>> {
    let usage = || pid.map_or(Ok(Usage::default()), Usage::of);
    let client = || Client::new(pid.map(|_| PORT), hello);
    let tunnels = |count| (0..count).map(|_| client().tunnel()).collect::<Result<Vec<_>>>();
    let timed = |clients: u32, step: fn(&mut Client) -> Result<()>| -> Result<Vec<f64>> {
        let end = Instant::now() + Duration::from_secs(args.seconds);
        let work = || {
            let (mut client, mut micros) = (client(), Vec::new());
            while micros.is_empty() || Instant::now() < end {
                let began = Instant::now();
                step(&mut client)?;
                micros.push(began.elapsed().as_secs_f64() * 1e6);
            }
            Ok(micros)
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..clients).map(|_| scope.spawn(work)).collect();
            let done = threads
                .into_iter()
                .map(|thread| thread.join().expect("a client has panicked"));
            Ok(done.collect::<Result<Vec<_>>>()?.concat())
        })
    };
    let rate_and_cost = |clients, step| -> Result<[f64; 2]> {
        let (before, began) = (usage()?, Instant::now());
        let count = timed(clients, step)?.len() as f64;
        Ok([
            count / began.elapsed().as_secs_f64(),
            (usage()?.cpu - before.cpu).as_secs_f64() * 1e6 / count,
        ])
    };

    let (warm, before) = (tunnels(4)?, usage()?);
    let (open, after) = (tunnels(args.tunnels)?, usage()?);
    drop((warm, open));
    let mut figures =
        vec![after.anonymous_kib.saturating_sub(before.anonymous_kib) as f64 / f64::from(args.tunnels)];
    figures.push(median(timed(1, |client| client.get(true))?));
    figures.extend(rate_and_cost(args.clients, |client| client.get(true))?);
    figures.extend(rate_and_cost(args.clients, |client| client.get(false))?);
    figures.extend(rate_and_cost(args.clients, |client| client.tunnel().map(drop))?);
    figures.extend(rate_and_cost(1, |client| client.download_mib())?);
    Ok(figures)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
