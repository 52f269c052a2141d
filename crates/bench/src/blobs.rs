//! `palyra-bench blobs`: moves a large file each way while replicas die, then compares the CLI with `curl` and nginx.
//!
//! In the first part this process is the client, so that it can kill the serving replica at a chosen offset.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use palyra_client::blob::{self, Holder, Progress, Stage, Transfers};
use palyra_testkit::{Cluster, Process, Settings, applied, process, retry};
use serde_json::json;
use tokio::process::Command;
use tokio::sync::watch;

use crate::report::Report;
use crate::{Keep, say};

const MIB: u64 = 1 << 20;
/// The most that a process may grow, and the most that a replica's database may grow, in MiB.
const MEMORY_MIB: u64 = 64;
const DATABASE_MIB: u64 = 8;
const SETTLE: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The size of the file, in MiB or GiB. The run needs about 20 times as much disk space
    #[arg(long, default_value = "1GiB", value_parser = parse_size)]
    size: u64,
    /// Number of rounds for each throughput
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=20))]
    rounds: u8,
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    let lower = text.trim().to_ascii_lowercase();
    let number = lower.trim_end_matches("ib");
    let mebibytes = match number.strip_suffix('g') {
        Some(number) => number
            .trim()
            .parse::<u64>()
            .map(|number| number.saturating_mul(1024)),
        None => number.trim_end_matches('m').trim().parse(),
    };
    // A smaller file fits into the sockets' buffers, so the kills would not interrupt it.
    let size = mebibytes.ok().filter(|size| (64..=16_384).contains(size));
    size.map(|size| size * MIB)
        .ok_or("write a size from 64MiB to 16GiB")
}

pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut cluster = Cluster::temporary(Settings::new()).await?;
    let client = cluster.client()?;
    let has_blobs = || async {
        ensure!(
            palyra_state::Feature::JobFiles.is_in(client.status().await?.feature_level),
            "the feature level is below 5"
        );
        Ok(())
    };
    retry(SETTLE, Duration::from_millis(100), has_blobs).await?;
    let files = cluster.dir().join("files");
    fs::create_dir(&files)?;
    let mut report = Report::new("blobs");
    report.fact("build", if cfg!(debug_assertions) { "dev" } else { "release" });
    report.fact("size_mib", args.size / MIB);
    let (_nginx, url) = start_nginx(&cluster, &files).await?;
    write_random(&files.join("sent"), args.size)?;
    Box::pin(with_kills(&mut cluster, &files, args.size, &mut report)).await?;
    throughput(&cluster, &files, &url, &args, &mut report).await?;
    keep.end(cluster).await?;
    Ok(report)
}

fn write_random(path: &Path, size: u64) -> Result<()> {
    let (mut file, mut piece) = (File::create(path)?, vec![0; 1 << 20]);
    for _ in 0..size / MIB {
        palyra_client::fill_random(&mut piece);
        file.write_all(&piece)?;
    }
    Ok(file.sync_all()?)
}

/// Returns the highest resident memory of a process so far, in MiB.
fn peak_mib(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib: u64 = line.context("no VmHWM")?.trim_end_matches("kB").trim().parse()?;
    Ok(kib / 1024)
}

/// Returns the highest peak among the running replicas.
fn replicas_peak_mib(cluster: &Cluster) -> Result<u64> {
    let mut pids = cluster.pids().into_iter();
    pids.try_fold(0, |most, (_, pid)| Ok(peak_mib(pid)?.max(most)))
}

/// Returns the size of a replica's directory without its blobs.
fn database_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries
        .filter(|entry| entry.file_name() != "blobs")
        .map(|entry| match entry.metadata() {
            Ok(found) if found.is_dir() => database_bytes(&entry.path()),
            found => found.map_or(0, |found| found.len()),
        });
    sizes.sum()
}

/// Drives one transfer, and kills its replica twice.
struct Kills<'a> {
    cluster: &'a mut Cluster,
    transfers: &'a Transfers,
    position: watch::Receiver<u64>,
    size: u64,
    replica_peak_mib: u64,
}

impl Kills<'_> {
    async fn during<T>(
        &mut self,
        transfer: impl Future<Output = Result<T, palyra_client::Error>>,
    ) -> Result<T> {
        let mut transfer = pin!(transfer);
        for twelfths in [3, 7] {
            self.advance(transfer.as_mut(), twelfths).await?;
            let address = self.transfers.replica();
            let mut ids = self.cluster.ids().into_iter();
            let id = ids.find(|id| Some(self.cluster.node_address(*id)) == address);
            let id = id.context("the transfer uses an unknown replica")?;
            self.note_memory()?;
            self.cluster.kill(id).await?;
            self.advance(transfer.as_mut(), twelfths + 3).await?;
            // The transfer pauses here, so that the second kill leaves a majority however fast the machine is.
            self.cluster.start_replica(id).await?;
            self.cluster.settled(SETTLE).await?;
        }
        let done = transfer.await?;
        self.note_memory()?;
        Ok(done)
    }

    async fn advance<T>(
        &mut self,
        transfer: Pin<&mut impl Future<Output = Result<T, palyra_client::Error>>>,
        twelfths: u64,
    ) -> Result<()> {
        let wanted = self.size / 12 * twelfths;
        tokio::select! {
            biased;
            _ = self.position.wait_for(|position| *position >= wanted) => Ok(()),
            done = transfer => bail!("the transfer ended before both kills: {:?}", done.err()),
        }
    }

    fn note_memory(&mut self) -> Result<()> {
        self.replica_peak_mib = self.replica_peak_mib.max(replicas_peak_mib(self.cluster)?);
        Ok(())
    }
}

async fn with_kills(cluster: &mut Cluster, files: &Path, size: u64, report: &mut Report) -> Result<()> {
    let (sent, received) = (files.join("sent"), files.join("received"));
    let (transfers, own) = (Transfers::new(&cluster.client()?), Holder::default());
    let databases = |cluster: &Cluster| -> Vec<u64> {
        let ids = cluster.ids().into_iter();
        ids.map(|id| database_bytes(&cluster.replica(id).dir)).collect()
    };
    let (entries, stored) = (applied(&cluster.settled(SETTLE).await?), databases(cluster));
    let (client_before, replica_before) = (peak_mib(std::process::id())?, replicas_peak_mib(cluster)?);
    let (moving, position) = watch::channel(0);
    let progress =
        |it: Progress| _ = moving.send_replace(if it.stage == Stage::Moving { it.done } else { 0 });
    let mut kills = Kills {
        cluster,
        transfers: &transfers,
        position,
        size,
        replica_peak_mib: 0,
    };
    say("uploading, with two kills");
    let file = kills.during(transfers.upload(&sent, &own, &progress)).await?;
    let uploaded = transfers.moved();
    moving.send_replace(0);
    say("downloading, with two kills");
    kills
        .during(transfers.download(&file, &own, &received, &progress))
        .await?;
    let (replica_peak, client_peak) = (kills.replica_peak_mib, peak_mib(std::process::id())?);

    let digest = blob::digest_text(&blob::digest_file(&received).await?.0);
    report.promise(
        "the downloaded file has the same digest",
        digest == file.digest,
        digest,
    );
    for (direction, moved) in [("upload", uploaded), ("download", transfers.moved() - uploaded)] {
        let twice = moved.saturating_sub(size);
        let percent = twice as f64 * 100.0 / size as f64;
        let row = vec![json!(direction), json!(twice), json!(percent)];
        report.row("kills", &["direction", "bytes_twice", "percent"], row);
        let promise = format!("the {direction} moves under 10 % twice");
        report.promise(&promise, percent < 10.0, format!("{percent:.2} %"));
    }
    report_memory(report, "client", client_before, client_peak);
    report_memory(report, "replica", replica_before, replica_peak);
    let grown = databases(cluster).into_iter().zip(stored);
    let grown = grown
        .map(|(now, before)| now.saturating_sub(before))
        .max()
        .unwrap_or(0);
    report.fact(
        "log_entries_added",
        applied(&cluster.settled(SETTLE).await?) - entries,
    );
    report.fact("database_bytes_added", grown);
    let promise = format!("the log and the state grow by at most {DATABASE_MIB} MiB");
    report.promise(
        &promise,
        grown <= DATABASE_MIB * MIB,
        format!("{} KiB", grown / 1024),
    );
    Ok(fs::remove_file(received)?)
}

fn report_memory(report: &mut Report, name: &str, before: u64, peak: u64) {
    let row = vec![json!(name), json!(before), json!(peak)];
    report.row("memory", &["process", "peak_before_mib", "peak_mib"], row);
    let grown = peak.saturating_sub(before);
    let promise = format!("the {name} grows by at most {MEMORY_MIB} MiB");
    report.promise(&promise, grown <= MEMORY_MIB, format!("{grown} MiB"));
}

/// Serves `files` over TLS on a loopback port, with uploads by PUT. Returns the process and the base URL.
async fn start_nginx(cluster: &Cluster, files: &Path) -> Result<(Process, String)> {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    fs::write(files.join("cert.pem"), made.cert.pem())?;
    fs::write(files.join("key.pem"), made.signing_key.serialize_pem())?;
    let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let temporary =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path tmp;"));
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}\n\
         http {{ access_log off; client_max_body_size 0; {}\n\
         server {{ listen {address} ssl; ssl_protocols TLSv1.3; ssl_certificate cert.pem; \
         ssl_certificate_key key.pem; root .; dav_methods PUT; }} }}\n",
        temporary.join(" ")
    );
    fs::write(files.join("nginx.conf"), config)?;
    let installed = Some(PathBuf::from("/usr/sbin/nginx")).filter(|path| path.exists());
    let mut nginx = Command::new(installed.unwrap_or_else(|| "nginx".into()));
    nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(files);
    let nginx = cluster
        .spawn("nginx", &mut nginx)
        .context("this benchmark needs nginx")?;
    let listens = || async { Ok(tokio::net::TcpStream::connect(address).await?) };
    let started = retry(Duration::from_secs(20), Duration::from_millis(50), listens).await;
    started.with_context(|| format!("nginx did not start: {}", process::log_tail(&nginx.log)))?;
    Ok((nginx, format!("https://{address}")))
}

async fn throughput(
    cluster: &Cluster,
    files: &Path,
    url: &str,
    args: &Args,
    report: &mut Report,
) -> Result<()> {
    let timed = async |command: &mut Command| -> Result<(f64, String)> {
        // Finish the previous command's writes, so that they do not slow this one down.
        process::run(Command::new("sync").arg("-f").arg(files)).await?;
        let began = Instant::now();
        let output = process::run(command.current_dir(files)).await?;
        let rate = (args.size / MIB) as f64 / began.elapsed().as_secs_f64();
        let _ = fs::remove_file(files.join("received"));
        Ok((rate, output))
    };
    let curl = |option: &str, file: &str, name: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-fsS", "--noproxy", "*", "--cacert", "cert.pem", option, file]);
        curl.arg(format!("{url}/{name}"));
        curl
    };
    let mut rates: [Vec<f64>; 4] = Default::default();
    for round in 1..=args.rounds {
        say(&format!("throughput, round {round}"));
        // A new digest makes the replicas take all bytes again.
        let mut sent = File::options().write(true).open(files.join("sent"))?;
        sent.write_all(palyra_client::new_ulid().as_bytes())?;
        let (put, digest) = timed(cluster.palyra().args(["blob", "put", "sent"])).await?;
        let digest = digest.trim();
        rates[0].push(put);
        rates[1].push(timed(&mut curl("-T", "sent", "received")).await?.0);
        rates[2].push(
            timed(
                cluster
                    .palyra()
                    .args(["blob", "get", digest, "--out", "received"]),
            )
            .await?
            .0,
        );
        rates[3].push(timed(&mut curl("-o", "received", "sent")).await?.0);
        process::run(cluster.palyra().args(["blob", "rm", digest])).await?;
    }
    let [put, curl_put, get, curl_get] = rates.map(|mut rates| {
        rates.sort_by(f64::total_cmp);
        rates[rates.len() / 2]
    });
    for (direction, ours, theirs) in [("upload", put, curl_put), ("download", get, curl_get)] {
        let row = vec![json!(direction), json!(ours), json!(theirs), json!(ours / theirs)];
        report.row(
            "throughput",
            &["direction", "palyra_mib_per_s", "curl_mib_per_s", "ratio"],
            row,
        );
    }
    let promise = "a download is at least half as fast as curl from nginx";
    report.promise(
        promise,
        get >= curl_get / 2.0,
        format!("{:.2} of it", get / curl_get),
    );
    report
        .note("Palyra hashes and syncs each file, and uploads to three replicas. curl and nginx do neither.");
    Ok(())
}
