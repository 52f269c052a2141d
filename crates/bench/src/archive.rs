//! `palyra-bench archive`: measures what the log archive costs saturated writes, and how fast it is replayed.
//!
//! Rounds with and without the archive alternate in one cluster. A last, long round fills the archive for the replay.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use palyra_proto::backup::v1::WaitArchivedRequest;
use palyra_proto::common::v1::Archival;
use palyra_testkit::{Cluster, Settings, process};
use serde_json::{Value, json};

use crate::Keep;
use crate::report::Report;
use crate::usage::Usage;
use crate::versus::drive::round;
use crate::versus::field::Field;
use crate::versus::record::Writer;
use crate::versus::{median, tell_round};

/// The least rate of writes with the archive, as a share of their rate without it.
const WRITE_TARGET: f64 = 0.9;
/// The least rate of a replay, as a multiple of the rate of saturated writes.
const REPLAY_TARGET: f64 = 2.0;
/// The most that a replay's memory may grow when its archive is three times as long.
const MEMORY_TARGET: f64 = 1.5;
const CONNECTIONS: u32 = 64;
const RECORD_BYTES: usize = 256;
const WARM_UP: Duration = Duration::from_secs(2);
/// How often a replay's memory is read.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
const KEY_FILE: &str = "exported.key";

/// Arguments of `palyra-bench archive`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of clients, each with one write in flight
    #[arg(long, default_value = "256", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Length of a round, in seconds
    #[arg(long, default_value = "10", value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Number of rounds with the archive, and without it
    #[arg(long, default_value = "5", value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Seconds of writes that are replayed
    #[arg(long, default_value = "90", value_parser = clap::value_parser!(u64).range(3..=3_600))]
    replayed: u64,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("archive");
    let connections = args.clients.min(CONNECTIONS);
    let field = Field::open(connections, None, Settings::new()).await?;
    let mut export = field.cluster.palyra();
    export.args(["vault", "kek", "export", "--out"]);
    process::run(export.arg(field.cluster.dir().join(KEY_FILE))).await?;
    let mut bench = Bench {
        writers: field
            .writers(args.clients, connections, RECORD_BYTES, false)
            .await?,
        store: field.cluster.dir().join("store"),
        cluster: &field.cluster,
    };
    let write_rate = bench.compare_writes(&args, &mut report).await?;
    bench.measure_replays(&args, write_rate, &mut report).await?;
    drop(bench);
    field.close(&mut report, &[], keep).await?;
    Ok(report)
}

struct Bench<'a> {
    cluster: &'a Cluster,
    writers: Vec<Writer>,
    store: PathBuf,
}

impl Bench<'_> {
    /// Returns the median rate of writes without the archive.
    async fn compare_writes(&mut self, args: &Args, report: &mut Report) -> Result<f64> {
        let mut rates = Vec::new();
        let mut ratios = Vec::new();
        for number in 1..=args.rounds {
            self.schedule(false).await?;
            let without = self.write("without the archive", WARM_UP, args.seconds).await?;
            self.schedule(true).await?;
            let with = self.write("with the archive", WARM_UP, args.seconds).await?;
            let lag_ms = self.await_archive().await?;
            report.row(
                "writes",
                &["round", "without_per_s", "with_per_s", "ratio", "lag_ms"],
                vec![
                    json!(number),
                    json!(without),
                    json!(with),
                    json!(with / without),
                    json!(lag_ms),
                ],
            );
            rates.push(without);
            ratios.push(with / without);
        }
        let ratio = median(ratios);
        report.promise(
            &format!("with the archive, writes reach at least {WRITE_TARGET} of their rate"),
            ratio >= WRITE_TARGET,
            format!("{ratio:.2}"),
        );
        Ok(median(rates))
    }

    /// Replays a third of the writes, and then all of them.
    async fn measure_replays(&mut self, args: &Args, write_rate: f64, report: &mut Report) -> Result<()> {
        self.schedule(true).await?;
        let mut writes = 0.0;
        let mut rate = 0.0;
        let mut peaks = Vec::new();
        for seconds in [args.replayed / 3, args.replayed / 3 * 2] {
            writes += self.write("for the replay", Duration::ZERO, seconds).await?
                * Duration::from_secs(seconds).as_secs_f64();
            self.await_archive().await?;
            let (replay, peak_mib) = replay(self.cluster, &self.store).await?;
            let duration_ms = replay["duration_ms"]
                .as_f64()
                .context("the restore reports no replay")?;
            rate = writes * 1000.0 / duration_ms;
            report.row(
                "replays",
                &["entries", "duration_ms", "writes_per_s", "anonymous_mib"],
                vec![
                    replay["entries"].clone(),
                    json!(duration_ms),
                    json!(rate),
                    json!(peak_mib),
                ],
            );
            peaks.push(f64::from(peak_mib));
        }
        report.promise(
            &format!("a replay is at least {REPLAY_TARGET} times as fast as saturated writes"),
            rate >= REPLAY_TARGET * write_rate,
            format!("{:.2}", rate / write_rate),
        );
        let growth = peaks[1] / peaks[0];
        report.promise(
            &format!("three times the archive needs at most {MEMORY_TARGET} times the memory"),
            growth <= MEMORY_TARGET,
            format!("{growth:.2}"),
        );
        Ok(())
    }

    /// Sets a schedule with a new, empty store, and waits for its first backup. So both kinds of rounds follow one.
    async fn schedule(&mut self, archives: bool) -> Result<()> {
        let store = tempfile::tempdir_in(self.cluster.dir())?.keep();
        let mut command = self.cluster.palyra();
        command.args([
            "backup",
            "schedule",
            "--every",
            "1d",
            "--trial-every",
            "0s",
            "--to",
        ]);
        process::run(command.arg(&store).args(archives.then_some("--log"))).await?;
        // There is no earlier store in the first round.
        let _ = std::fs::remove_dir_all(std::mem::replace(&mut self.store, store));
        Ok(())
    }

    /// Runs one round, and returns its writes per second.
    async fn write(&mut self, label: &str, warm_up: Duration, seconds: u64) -> Result<f64> {
        let times = (warm_up, Duration::from_secs(seconds));
        let (writers, done) = round(std::mem::take(&mut self.writers), times, None).await?;
        self.writers = writers;
        tell_round(label, &done)?;
        ensure!(done.failed == 0, "writes have failed");
        Ok(done.ops_per_s())
    }

    /// Waits for the last write, and returns the lag before that. An archive that did not keep up is an error.
    async fn await_archive(&self) -> Result<u64> {
        let client = self.cluster.client()?;
        let status = client
            .get_backups()
            .await?
            .status
            .and_then(|status| status.archive);
        let status = status.context("the cluster has no archive")?;
        ensure!(status.problem.is_empty(), "{}", status.problem);
        let request = WaitArchivedRequest {
            index: status.index + status.lag_entries,
            wait_ms: 0,
        };
        let archival = client.wait_archived(request).await?.archival();
        ensure!(
            archival == Archival::Confirmed,
            "the archive did not keep up: {archival:?}"
        );
        Ok(status.lag_ms)
    }
}

/// Restores the store as a dry run. Returns the report of the replay, and the peak of anonymous memory in MiB.
async fn replay(cluster: &Cluster, store: &Path) -> Result<(Value, u32)> {
    let mut command = cluster.palyra();
    command.args(["backup", "restore", "--dry-run", "-o", "json"]);
    command.arg(store).arg("--log").arg(store);
    command.arg("--kek").arg(cluster.dir().join(KEY_FILE));
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pid = child.id().context("the restore did not start")?;
    let mut ending = std::pin::pin!(child.wait_with_output());
    let mut peak_kib = 0;
    let output = loop {
        match tokio::time::timeout(SAMPLE_INTERVAL, &mut ending).await {
            Ok(output) => break output?,
            // `palyra` runs the replay in a `palyrad`.
            Err(_) => peak_kib = peak_kib.max(Usage::of_all(children(pid)).unwrap_or_default().anonymous_kib),
        }
    };
    ensure!(output.status.success(), "the restore has failed: {output:?}");
    let mut restored: Value = serde_json::from_slice(&output.stdout)?;
    Ok((restored["replay"].take(), u32::try_from(peak_kib / 1024)?))
}

/// The processes whose parent is `parent`.
fn children(parent: u32) -> impl Iterator<Item = u32> {
    let line = format!("\nPPid:\t{parent}\n");
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(move |entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let status = std::fs::read_to_string(entry.path().join("status")).ok()?;
        status.contains(&line).then_some(pid)
    })
}
