//! `palyra-bench takeover`: how long nobody's write is accepted after the leader was killed, and after it was told to
//! hand over; the same done to etcd, in turn.
//!
//! What never lives here: how either side is struck (see `sides`). Invariants: writes begin at every member that is up
//! by a schedule that waits for nobody, so no client's patience or choice of a member is in the figures; a write counts
//! when it began after the strike. Otherwise the answer to an old one would end the silence.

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

/// Between two writes, all members together.
const PERIOD: Duration = Duration::from_millis(5);
/// For one write; later answers are of no use.
const WRITE: Duration = Duration::from_secs(10);
/// For writes to be accepted again.
const BACK: Duration = Duration::from_secs(60);
/// How long it is watched after writes were accepted again: a leader that stumbles has not taken over.
const AFTER: Duration = Duration::from_millis(500);
/// Between two strikes, so that each finds a cluster at rest.
const REST: Duration = Duration::from_secs(1);
/// Of etcd's silence after a kill.
const PART: f64 = 0.5;
/// The longest silence that a transfer may bring.
const TRANSFER_MS: f64 = 100.0;

/// Arguments of `palyra-bench takeover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A peer that is struck in the same way
    #[arg(long, value_enum)]
    against: Option<Peer>,
    /// How many leaders are killed, of each side
    #[arg(long, default_value = "20", value_parser = clap::value_parser!(u32).range(0..=1_000))]
    kills: u32,
    /// How many leaders are told to hand over, of each side
    #[arg(long, default_value = "20", value_parser = clap::value_parser!(u32).range(0..=1_000))]
    transfers: u32,
}

/// What happens to a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Strike {
    Kill,
    Transfer,
}

/// Something that a write is sent to.
trait Writer: Clone + Send + 'static {
    /// One write, to its answer; `number` makes it another one.
    fn write(self, number: u64) -> impl Future<Output = Result<()>> + Send;
}

/// A replicated system of three members.
trait System {
    type Writer: Writer;
    const NAME: &'static str;
    /// The member that leads; all are up.
    async fn leader(&self) -> Result<u16>;
    /// A client of one member, connected.
    async fn writer(&self, member: u16) -> Result<Self::Writer>;
    /// SIGKILL. Answers when that was.
    async fn kill(&mut self, member: u16) -> Result<Instant>;
    /// Starts a member again, and waits until the system is whole.
    async fn restart(&mut self, member: u16) -> Result<()>;
    /// Has another member lead.
    async fn hand_over(&self, from: u16, to: u16) -> Result<()>;
}

/// Runs it.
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

/// Strikes a leader. Answers the longest time without an accepted write from then on.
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
    // Long enough for the first answers, and every time another part of a heartbeat's interval.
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

/// When an accepted write began, and when it was answered.
type Accepted = (Instant, Instant);

/// Writes that go on whatever becomes of them; they end with this value.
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
                        // The watch may be over.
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

    /// Watches until writes have been accepted for a while.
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

/// The longest time without an accepted write, from the strike to the last one that was seen.
fn silence(struck: Instant, mut ends: Vec<Instant>) -> Option<Duration> {
    ends.sort_unstable();
    let begins = std::iter::once(struck).chain(ends.iter().copied());
    begins.zip(&ends).map(|(from, to)| *to - from).max()
}

/// Puts one kind of strikes into the report; answers the object that says it all.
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
    async fn silence_is_the_longest_wait_and_begins_with_the_strike() {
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

    /// Takes no write for half a second, and answers late what was sent before that.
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
    async fn a_write_counts_when_it_began_after_the_strike() {
        let began = Instant::now();
        let mut watch = Watch::start(vec![Stumbles(began), Stumbles(began)], 0);
        sleep(Duration::from_millis(100)).await;
        let silent = watch.silence_from(Instant::now()).await.unwrap();
        assert!((500..=530).contains(&silent.as_millis()), "{silent:?}");
    }
}
