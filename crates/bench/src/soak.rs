//! `palyra-bench soak`: full write load for a long time, with frequent snapshots, a slow follower and a crashing
//! follower.
//!
//! This load can stop the Raft core inside a process that keeps running (openraft 2116). In each turn, one follower is
//! paused and resumed rapidly, and the other is killed and restarted. The checks use the replicas' own status and the
//! kernel's process data.

mod watch;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palyra_client::Client;
use palyra_proto::journal::v1::VerifyRequest;
use palyra_testkit::{Cluster, applied};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::watch::Watch;
use crate::growth::clients::NodeWriter;
use crate::report::Report;
use crate::sim::pair::identities;
use crate::spread::{self, Spread};
use crate::versus::drive::{self, round};
use crate::{Keep, say};

/// The slow follower alternates between being paused for `STOPPED` and running for `RUNNING`.
const STOPPED: Duration = Duration::from_millis(200);
const RUNNING: Duration = Duration::from_millis(100);
/// How long a killed replica stays down (`AWAY`), then runs (`BACK`). Thousands of entries are written in each period.
const AWAY: Duration = Duration::from_secs(2);
const BACK: Duration = Duration::from_secs(3);
/// Longest allowed gap between writes. It includes an election and the client's failover.
const SILENCE: Duration = Duration::from_secs(10);
/// Maximum ratio of a replica's memory in the second half of the run to its memory in the first half.
const GROWTH: f64 = 1.2;
/// Timeout for the replicas to recover at the end.
const WHOLE: Duration = Duration::from_secs(120);

/// Arguments of `palyra-bench soak`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of the run, in seconds
    #[arg(long, default_value = "600", value_parser = crate::lease::parse_seconds)]
    time: u64,
    /// Number of clients, each with one write in flight
    #[arg(long, default_value = "64", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    clients: u32,
    /// Number of log entries between snapshots. Half this number of entries are retained after a snapshot
    #[arg(long, default_value = "2000", value_parser = clap::value_parser!(u64).range(100..=1_000_000))]
    snapshot_every: u64,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let every = args.snapshot_every;
    let raft = format!(
        "[raft]\nsnapshot_entries = {every}\nlog_entries = {}\n",
        every / 2
    );
    let mut cluster = Cluster::temporary(raft.parse()?).await?;
    let clients = usize::try_from(args.clients)?;
    let identities = identities(&cluster, clients).await?;
    let writers = NodeWriter::all(&cluster, &identities, "w").await?;
    let mut report = Report::new("soak");
    report.fact("seconds", args.time);

    say(&format!("{} s under load, with faults", args.time));
    let (stop, client) = (CancellationToken::new(), cluster.client()?);
    let first = client.status().await?;
    let watch = tokio::spawn(Watch::new(client.clone(), cluster.dir()).run(stop.clone()));
    let writing = tokio::spawn(write(writers, Duration::from_secs(args.time)));
    let faults = faults(&mut cluster, &client, Duration::from_secs(args.time)).await;
    let written = writing.await??;
    stop.cancel();
    let watched = watch.await?;
    let faults = faults?;
    let last = cluster.settled(WHOLE).await?;
    report.fact("kills", faults.kills);
    report.fact("stops", faults.stops);
    report.fact("entries", applied(&last).saturating_sub(applied(&first)));
    tell_writes(&mut report, &written);
    tell_ends(&mut report, &cluster, &faults)?;
    watched.tell(&mut report, GROWTH);
    agree(&mut report, &cluster, &client).await?;
    keep.end(cluster).await?;
    Ok(report)
}

/// The results of the writes.
struct Written {
    spread: Spread,
    failed: u64,
    /// The longest gap between accepted writes.
    silence: Duration,
}

/// Writes for `time`, with no rate limit.
async fn write(writers: Vec<NodeWriter>, time: Duration) -> Result<Written> {
    let accepted = Arc::new(Accepted::since(Instant::now()));
    let noted = |writer| Noted {
        writer,
        accepted: Arc::clone(&accepted),
    };
    let writers = writers.into_iter().map(noted).collect();
    let (_, done) = round(writers, (Duration::ZERO, time), None).await?;
    Ok(Written {
        spread: done.spread,
        failed: done.failed,
        // Include the gap from the last write until now.
        silence: accepted.another(),
    })
}

/// The time of the last accepted write by any client, and the longest gap between writes.
struct Accepted(Mutex<(Instant, Duration)>);

impl Accepted {
    fn since(now: Instant) -> Accepted {
        Accepted(Mutex::new((now, Duration::ZERO)))
    }

    /// Records an accepted write. Returns the longest gap so far.
    fn another(&self) -> Duration {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        *known = (now, known.1.max(now - known.0));
        known.1
    }
}

/// A writer that records the time of each accepted write.
struct Noted {
    writer: NodeWriter,
    accepted: Arc<Accepted>,
}

impl drive::Client for Noted {
    async fn once(&mut self) -> Result<()> {
        self.writer.once().await?;
        self.accepted.another();
        Ok(())
    }
}

/// Counts of injected faults, and the replicas that exited unexpectedly.
#[derive(Default)]
struct Faults {
    kills: u64,
    stops: u64,
    ended: Vec<String>,
}

/// Injects faults until `time` has passed or a replica exits unexpectedly. All other replicas are running on return.
async fn faults(cluster: &mut Cluster, client: &Client, time: Duration) -> Result<Faults> {
    let (until, mut done) = (Instant::now() + time, Faults::default());
    while Instant::now() < until && done.ended.is_empty() {
        // During an election the leader is unknown (0). The next iteration chooses the followers again.
        let leader = client.status().await.map_or(0, |status| status.leader_id);
        let followers: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
        let (Some(&slow), Some(&dying)) = (followers.first(), followers.last()) else {
            continue;
        };
        let pid = cluster.pids().into_iter().find(|(id, _)| *id == slow);
        let pid = pid.ok_or_else(|| anyhow!("replica {slow} does not run"))?.1;
        let stop = CancellationToken::new();
        let slowed = tokio::spawn(slow_down(Pid::from_raw(i32::try_from(pid)?), stop.clone()));
        let died = die(cluster, dying).await;
        stop.cancel();
        done.stops += slowed.await??;
        died?;
        done.kills += 1;
        for (id, process) in &mut cluster.running {
            done.ended
                .extend(process.exited()?.map(|status| format!("replica {id}: {status}")));
        }
    }
    Ok(done)
}

async fn die(cluster: &mut Cluster, id: u64) -> Result<()> {
    cluster.kill(id).await?;
    sleep(AWAY).await;
    cluster.start_replica(id).await?;
    sleep(BACK).await;
    Ok(())
}

/// Pauses and resumes a process until `stop`, and leaves it running. Returns the number of pauses.
async fn slow_down(pid: Pid, stop: CancellationToken) -> Result<u64> {
    let mut stops = 0;
    while !stop.is_cancelled() {
        kill(pid, Signal::SIGSTOP)?;
        sleep(STOPPED).await;
        kill(pid, Signal::SIGCONT)?;
        stops += 1;
        sleep(RUNNING).await;
    }
    Ok(stops)
}

fn tell_writes(report: &mut Report, written: &Written) {
    let columns = [&["writes"][..], &spread::COLUMNS[..], &["failed"][..]].concat();
    let cells = [
        vec![json!("all")],
        written.spread.cells(),
        vec![json!(written.failed)],
    ]
    .concat();
    report.row("writes", &columns, cells);
    let text = format!("writes go on: never {} s without one", SILENCE.as_secs());
    let found = format!("{:.1} s at most", written.silence.as_secs_f64());
    report.promise(&text, written.silence < SILENCE, found);
}

fn tell_ends(report: &mut Report, cluster: &Cluster, faults: &Faults) -> Result<()> {
    let mut found = faults.ended.clone();
    for id in cluster.ids() {
        let log = std::fs::read_to_string(cluster.dir().join(format!("logs/r{id}.err")))?;
        let panics = log.lines().filter(|line| line.contains("panicked at"));
        found.extend(panics.take(3).map(|line| format!("replica {id}: {line}")));
    }
    let told = if found.is_empty() {
        "none did".to_owned()
    } else {
        found.join("; ")
    };
    report.promise(
        "no replica ends by itself, and none panics",
        found.is_empty(),
        told,
    );
    Ok(())
}

/// Checks that all replicas have the same state and journal.
async fn agree(report: &mut Report, cluster: &Cluster, client: &Client) -> Result<()> {
    let until = Instant::now() + WHOLE;
    let last = loop {
        let status = client.status().await?;
        let first = status.replicas.first().map(|replica| replica.applied_index);
        if status
            .replicas
            .iter()
            .all(|replica| Some(replica.applied_index) == first)
        {
            break status;
        }
        ensure!(
            Instant::now() < until,
            "the replicas do not come to rest at one index"
        );
        sleep(Duration::from_millis(100)).await;
    };
    let hashes: Vec<&str> = last
        .replicas
        .iter()
        .map(|replica| replica.state_hash.as_str())
        .collect();
    let equal = hashes.iter().all(|hash| !hash.is_empty() && *hash == hashes[0]);
    let text = format!("equal state hashes at entry {}", applied(&last));
    report.promise(&text, equal, hashes.join(" "));
    let mut heads = Vec::new();
    for id in cluster.ids() {
        let own = cluster.client_of(&[id])?.with_timeout(WHOLE);
        let verdict = own.verify_journal(VerifyRequest::default()).await?;
        ensure!(
            verdict.intact,
            "the journal of replica {id} is broken: {}",
            verdict.problem
        );
        heads.push(verdict.head);
    }
    let equal = heads.iter().all(|head| *head == heads[0]);
    let found = format!("{} replicas compared", heads.len());
    report.promise("an intact journal with one head", equal, found);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn longest_write_gap_includes_the_time_since_the_last_write() {
        let accepted = Accepted::since(Instant::now());
        for pause in [10, 700, 20] {
            sleep(Duration::from_millis(pause)).await;
            accepted.another();
        }
        assert_eq!(accepted.another(), Duration::from_millis(700));
        sleep(Duration::from_secs(30)).await;
        assert_eq!(accepted.another(), Duration::from_secs(30));
    }
}
