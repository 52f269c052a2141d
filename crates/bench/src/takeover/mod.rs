//! `palyra-bench takeover`: measures write downtime after a leader kill or transfer, alternating with etcd.
//!
//! Writes go to every live member at a fixed rate without waiting for responses, so client timeouts and member choice
//! do not affect the result. Only writes that began after the fault count; otherwise a late response to an older write
//! would hide the downtime.

mod sides;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use palyra_testkit::Settings;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::report::Report;
use crate::spread::Spread;
use crate::versus::field::{Field, Peer};
use crate::versus::put_objects;
use crate::{Keep, say};

/// Interval between writes. Each write goes to the next member in turn.
const PERIOD: Duration = Duration::from_millis(5);
/// Timeout for one write.
const WRITE: Duration = Duration::from_secs(10);
/// Timeout for writes to be accepted again.
const BACK: Duration = Duration::from_secs(60);
/// How long to keep watching after writes resume, in case the new leader stalls.
const AFTER: Duration = Duration::from_millis(500);
/// Delay between faults, so that the cluster is stable before each.
const REST: Duration = Duration::from_secs(1);
/// Maximum downtime after a kill, as a fraction of etcd's.
const PART: f64 = 0.5;
/// Maximum downtime for a leader transfer.
const TRANSFER_MS: f64 = 100.0;

/// Arguments of `palyra-bench takeover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// System to compare with, under the same faults
    #[arg(long, value_enum)]
    against: Option<Peer>,
    /// Number of leader kills for each system
    #[arg(long, default_value = "20", value_parser = clap::value_parser!(u32).range(0..=1_000))]
    kills: u32,
    /// Number of leader transfers for each system
    #[arg(long, default_value = "20", value_parser = clap::value_parser!(u32).range(0..=1_000))]
    transfers: u32,
}

/// A fault applied to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Strike {
    Kill,
    Transfer,
}

/// A client that sends writes to one member.
trait Writer: Clone + Send + 'static {
    /// Sends one write and waits for the response. `number` makes the write unique.
    fn write(self, number: u64) -> impl Future<Output = Result<()>> + Send;
}

/// A replicated system of three members.
trait System {
    type Writer: Writer;
    const NAME: &'static str;
    /// Returns the current leader. All members must be up.
    async fn leader(&self) -> Result<u16>;
    /// Returns a client connected to one member.
    async fn writer(&self, member: u16) -> Result<Self::Writer>;
    /// Kills a member with SIGKILL. Returns the time of the kill.
    async fn kill(&mut self, member: u16) -> Result<Instant>;
    /// Restarts a member, and waits until the system has recovered.
    async fn restart(&mut self, member: u16) -> Result<()>;
    /// Transfers leadership to another member.
    async fn hand_over(&self, from: u16, to: u16) -> Result<()>;
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("takeover");
    let mut field = Field::open(3, args.against, Settings::new()).await?;
    let strikes = [(Strike::Kill, args.kills), (Strike::Transfer, args.transfers)];
    let mut told = Vec::new();
    for (strike, count) in strikes.into_iter().filter(|(_, count)| *count > 0) {
        let (mut ours, mut theirs) = (Spread::new(), Spread::new());
        for turn in 1..=count {
            let mut palyra = sides::Palyra {
                cluster: &mut field.cluster,
                identities: &field.identities,
            };
            ours.record(struck(&mut palyra, strike, turn).await?);
            if let Some(etcd) = &mut field.etcd {
                theirs.record(struck(etcd, strike, turn).await?);
            }
        }
        told.push(tell(&mut report, strike, &ours, &theirs));
    }
    put_objects(&mut report, told);
    report.note("resolution: a write begins every 5 ms, at one member after the other");
    field.close(&mut report, &[], keep).await?;
    Ok(report)
}

/// Kills the leader or transfers leadership. Returns the longest gap in accepted writes afterwards.
async fn struck<S: System>(system: &mut S, strike: Strike, turn: u32) -> Result<Duration> {
    sleep(REST).await;
    let leader = system.leader().await?;
    let others: Vec<u16> = (1..=3).filter(|member| *member != leader).collect();
    let mut writers = Vec::new();
    for member in 1..=3 {
        if strike == Strike::Transfer || member != leader {
            let writer = system.writer(member).await?;
            writer.clone().write(u64::from(turn) << 32).await?;
            writers.push(writer);
        }
    }
    let mut watch = Watch::start(writers, (u64::from(turn) << 32) + 1);
    // Wait for the first responses. The delay varies so that faults hit different points of the heartbeat interval.
    sleep(Duration::from_millis(100 + u64::from(turn * 37 % 100))).await;
    let at = match strike {
        Strike::Kill => system.kill(leader).await?,
        Strike::Transfer => {
            let to = others[usize::try_from(turn)? % others.len()];
            let at = Instant::now();
            system.hand_over(leader, to).await?;
            at
        }
    };
    let silent = watch.silence_from(at).await?;
    drop(watch);
    if strike == Strike::Kill {
        system.restart(leader).await?;
    } else {
        let now = system.leader().await?;
        ensure!(now != leader, "{} did not hand over", S::NAME);
    }
    say(&format!(
        "{} {strike:?} {turn}: {} ms",
        S::NAME,
        silent.as_millis()
    ));
    Ok(silent)
}

/// The start and response times of an accepted write.
type Accepted = (Instant, Instant);

/// Sends writes at a fixed rate, regardless of their outcome, until dropped.
struct Watch {
    accepted: mpsc::UnboundedReceiver<Accepted>,
    _writing: JoinSet<()>,
}

impl Watch {
    fn start<W: Writer>(writers: Vec<W>, first: u64) -> Watch {
        let (tell, accepted) = mpsc::unbounded_channel();
        let mut writing = JoinSet::new();
        writing.spawn(async move {
            let mut under_way = JoinSet::new();
            let mut ticks = interval(PERIOD);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            for (number, member) in (first..).zip((0..writers.len()).cycle()) {
                ticks.tick().await;
                while under_way.try_join_next().is_some() {}
                let (writer, tell) = (writers[member].clone(), tell.clone());
                under_way.spawn(async move {
                    let begun = Instant::now();
                    if let Ok(Ok(())) = timeout(WRITE, writer.write(number)).await {
                        // The receiver may have been dropped.
                        let _ = tell.send((begun, Instant::now()));
                    }
                });
            }
        });
        Watch {
            accepted,
            _writing: writing,
        }
    }

    /// Waits until writes have resumed for a while. Returns the longest gap since `struck`.
    async fn silence_from(&mut self, struck: Instant) -> Result<Duration> {
        let mut ends = Vec::new();
        let mut until = Instant::now() + BACK;
        while let Ok(Some((begun, ended))) = tokio::time::timeout_at(until, self.accepted.recv()).await {
            if begun >= struck {
                if ends.is_empty() {
                    until = Instant::now() + AFTER;
                }
                ends.push(ended);
            }
        }
        silence(struck, ends).context("no write was accepted again within a minute")
    }
}

/// Returns the longest gap in accepted writes, from the fault to the last observed write.
fn silence(struck: Instant, mut ends: Vec<Instant>) -> Option<Duration> {
    ends.sort_unstable();
    let begins = std::iter::once(struck).chain(ends.iter().copied());
    begins.zip(&ends).map(|(from, to)| *to - from).max()
}

/// Adds the results for one kind of fault to the report. Returns them as a JSON object.
fn tell(report: &mut Report, strike: Strike, ours: &Spread, theirs: &Spread) -> Value {
    let (workload, what) = match strike {
        Strike::Kill => ("takeover", "kill of the leader"),
        Strike::Transfer => ("transfer", "leader transfer"),
    };
    let figures = |of: &Spread| (of.quantile_ms(0.5), of.max_ms());
    let us = |ms: Option<f64>| ms.map(|ms| (ms * 1_000.0).round());
    let object =
        |(median, worst): (Option<f64>, Option<f64>)| json!({"p50_us": us(median), "max_us": us(worst)});
    let columns = [
        "strike",
        "side",
        "count",
        "p50_ms",
        "max_ms",
        "ratio_p50",
        "ratio_max",
    ];
    let mine = figures(ours);
    let mut row = |side: &str, of: &Spread, ratio: [Option<f64>; 2]| {
        let (median, worst) = figures(of);
        let cells = json!([what, side, of.count(), median, worst, ratio[0], ratio[1]]);
        if let Value::Array(cells) = cells {
            report.row("silence", &columns, cells);
        }
    };
    row("palyra", ours, [None, None]);
    let mut all = json!({"workload": workload, "clients": 1, "ours": object(mine)});
    all["ours"]["rounds"] = json!(ours.count());
    if let ((Some(median), Some(worst)), (Some(their_median), Some(their_worst))) = (mine, figures(theirs)) {
        let ratio = [median / their_median, worst / their_worst].map(hundredths);
        row("etcd", theirs, ratio.map(Some));
        all["peer"] = object(figures(theirs));
        all["peer"]["rounds"] = json!(theirs.count());
        all["ratio"] =
            json!({"p50_us": ratio[0], "max_us": ratio[1], "rounds": ours.count().min(theirs.count())});
        if strike == Strike::Kill {
            let text = format!("{what}: median and worst silence at most {PART} of the peer's");
            let kept = ratio.iter().all(|ratio| *ratio <= PART);
            report.promise(&text, kept, format!("{:.2} and {:.2}", ratio[0], ratio[1]));
        }
    }
    if let (Strike::Transfer, (Some(median), Some(worst))) = (strike, mine) {
        let text = format!("{what}: no silence longer than {TRANSFER_MS} ms");
        let found = format!("median {median:.0} ms, worst {worst:.0} ms");
        report.promise(&text, worst <= TRANSFER_MS, found);
    }
    all
}

fn hundredths(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn downtime_is_the_longest_gap_between_writes_after_the_fault() {
        let struck = Instant::now();
        let at = |ms| struck + Duration::from_millis(ms);
        assert_eq!(silence(struck, Vec::new()), None);
        assert_eq!(
            silence(struck, vec![at(310), at(300)]),
            Some(Duration::from_millis(300))
        );
        assert_eq!(
            silence(struck, vec![at(2), at(90), at(95)]),
            Some(Duration::from_millis(88)),
            "the old leader took one more write before it let go"
        );
    }

    /// A fake system that rejects writes for half a second, and responds to each write after a delay.
    #[derive(Clone)]
    struct Stumbles(Instant);

    impl Writer for Stumbles {
        async fn write(self, _: u64) -> Result<()> {
            sleep(Duration::from_millis(20)).await;
            let since = self.0.elapsed().as_millis();
            ensure!(!(120..620).contains(&since), "nobody leads");
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn downtime_ignores_writes_that_began_before_the_fault() {
        let began = Instant::now();
        let mut watch = Watch::start(vec![Stumbles(began), Stumbles(began)], 0);
        sleep(Duration::from_millis(100)).await;
        let silent = watch.silence_from(Instant::now()).await.unwrap();
        assert!((500..=530).contains(&silent.as_millis()), "{silent:?}");
    }
}
