//! Compares Palyra with etcd under the same load, on the same machine, in alternating rounds.
//!
//! `field` starts both systems, `drive` generates load, `record` defines the data, `etcd` runs etcd, and `machine`
//! measures the hardware's limits. Each workload, such as [`crate::heartbeat`], defines its own operation.
//!
//! Both systems use the same disk and TLS everywhere, and acknowledge a write only when a quorum has it on disk.
//! Figures are medians over rounds, and the range of the ratio is reported.

pub(crate) mod drive;
pub(crate) mod etcd;
pub(crate) mod field;
pub(crate) mod machine;
mod papers;
mod plot;
pub(crate) mod record;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};

use crate::report::Report;
use crate::say;
use crate::spread::Spread;
use machine::Machine;

/// Load and duration arguments shared by the comparisons.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Shape {
    /// Number of clients, each with one operation in flight. A list gives one comparison per number
    #[arg(long, default_value = "64", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) clients: Vec<u32>,
    /// Number of TLS connections that the clients share
    #[arg(long, default_value = "64", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) connections: u32,
    /// Length of a round, in seconds
    #[arg(long, default_value = "10", value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub(crate) seconds: u64,
    /// Unmeasured warm-up before each round, in seconds
    #[arg(long, default_value = "2", value_parser = clap::value_parser!(u64).range(0..=3_600))]
    pub(crate) warm_up: u64,
    /// Number of rounds for each system
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) rounds: u32,
    /// Fixed total rate, in operations per second. Default: as fast as responses arrive
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) rate: Option<u32>,
    /// Plot latency against load in this SVG file. Give several numbers to --clients
    #[arg(long, value_name = "FILE")]
    pub(crate) plot: Option<PathBuf>,
}

impl Shape {
    /// Returns the warm-up and measurement durations of a round.
    pub(crate) fn times(&self) -> (Duration, Duration) {
        (
            Duration::from_secs(self.warm_up),
            Duration::from_secs(self.seconds),
        )
    }

    /// Returns the performance target to check. With a fixed `--rate`, the throughput target does not apply.
    pub(crate) fn target(&self, wanted: Target) -> Target {
        match self.rate {
            Some(_) => Target { rate: 0.0, ..wanted },
            None => wanted,
        }
    }

    /// Writes the plot, if `--plot` was given.
    pub(crate) fn draw(&self, workload: &str, compared: &[Compared]) -> Result<()> {
        match &self.plot {
            Some(path) => plot::draw(path, workload, compared),
            None => Ok(()),
        }
    }

    /// Returns the number of connections for the largest client count.
    pub(crate) fn most_connections(&self) -> u32 {
        self.connections_of(self.clients.iter().copied().max().unwrap_or(1))
    }

    /// Returns the number of connections for `clients` clients.
    pub(crate) fn connections_of(&self, clients: u32) -> u32 {
        self.connections.min(clients)
    }
}

/// The results of one round for one system.
#[derive(Debug, Clone)]
pub(crate) struct Round {
    /// Operations that succeeded.
    pub(crate) ops: u64,
    /// Operations that failed.
    pub(crate) failed: u64,
    /// The first failure.
    pub(crate) why: Option<String>,
    /// The measured duration of the round.
    pub(crate) time: Duration,
    /// Latencies of the successful operations.
    pub(crate) spread: Spread,
}

impl Round {
    pub(crate) fn ops_per_s(&self) -> f64 {
        float(self.ops) / self.time.as_secs_f64().max(f64::EPSILON)
    }

    fn quantile_us(&self, quantile: f64) -> f64 {
        self.spread.quantile_us(quantile)
    }
}

#[expect(clippy::cast_precision_loss, reason = "counts of a run are exact in an f64")]
fn float(count: u64) -> f64 {
    count as f64
}

/// All rounds of one system.
#[derive(Debug, Clone, Default)]
pub(crate) struct Side(Vec<Round>);

impl Side {
    pub(crate) fn add(&mut self, round: Round) {
        self.0.push(round);
    }

    fn median(&self, of: impl Fn(&Round) -> f64) -> f64 {
        median(self.0.iter().map(of).collect())
    }

    /// Returns the median throughput, p50 and p99 across all rounds.
    pub(crate) fn figures(&self) -> Figures {
        Figures {
            ops_per_s: self.median(Round::ops_per_s),
            p50_us: self.median(|round| round.quantile_us(0.5)),
            p99_us: self.median(|round| round.quantile_us(0.99)),
        }
    }

    fn failed(&self) -> u64 {
        self.0.iter().map(|round| round.failed).sum()
    }

    fn to_json(&self) -> Value {
        let mut figures = self.figures().to_json();
        let rounds: Vec<f64> = self.0.iter().map(|round| rounded(round.ops_per_s())).collect();
        figures["rounds"] = json!(self.0.len());
        figures["each_ops_per_s"] = json!(rounds);
        figures["failed"] = json!(self.failed());
        figures
    }
}

/// One system's medians over all rounds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Figures {
    pub(crate) ops_per_s: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

impl Figures {
    fn to_json(self) -> Value {
        json!({
            "ops_per_s": rounded(self.ops_per_s),
            "p50_us": rounded(self.p50_us),
            "p99_us": rounded(self.p99_us),
        })
    }
}

/// The results of both systems for one client count.
#[derive(Debug)]
pub(crate) struct Compared {
    pub(crate) clients: u32,
    pub(crate) ours: Side,
    pub(crate) peer: Option<Side>,
    /// The machine's limits, measured between these rounds.
    pub(crate) machine: Machine,
}

/// A performance target: the minimum throughput and the maximum p99, each as a ratio to etcd's.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target {
    pub(crate) rate: f64,
    pub(crate) p99: f64,
}

impl Target {
    /// No target.
    pub(crate) const NONE: Target = Target {
        rate: 0.0,
        p99: f64::INFINITY,
    };
}

const COLUMNS: [&str; 9] = [
    "clients",
    "side",
    "ops_per_s",
    "p50_us",
    "p99_us",
    "failed",
    "ratio_ops",
    "ratio_p50",
    "ratio_p99",
];

impl Compared {
    /// Adds this comparison and its target checks to the report. Returns the results as a JSON object.
    fn tell(&self, report: &mut Report, workload: &str, target: Target) -> Value {
        let ours = self.ours.figures();
        let mut object = json!({
            "workload": workload, "clients": self.clients, "ours": self.ours.to_json(),
        });
        self.row(
            report,
            "palyra",
            &self.ours,
            [Value::Null, Value::Null, Value::Null],
        );
        if let Some(peer) = &self.peer {
            let theirs = peer.figures();
            let ratio = Figures {
                ops_per_s: ours.ops_per_s / theirs.ops_per_s,
                p50_us: ours.p50_us / theirs.p50_us,
                p99_us: ours.p99_us / theirs.p99_us,
            };
            object["peer"] = peer.to_json();
            object["ratio"] = json!({
                "ops_per_s": hundredths(ratio.ops_per_s),
                "p50_us": hundredths(ratio.p50_us),
                "p99_us": hundredths(ratio.p99_us),
            });
            object["ratio"]["rounds"] = json!(self.ours.0.len().min(peer.0.len()));
            let (low, high) = self.spread_of_ratio(peer);
            object["ratio"]["ops_per_s_low"] = json!(hundredths(low));
            object["ratio"]["ops_per_s_high"] = json!(hundredths(high));
            let cells = [ratio.ops_per_s, ratio.p50_us, ratio.p99_us].map(|ratio| json!(hundredths(ratio)));
            self.row(report, "etcd", peer, cells);
            let (clients, Target { rate, p99 }) = (self.clients, target);
            // Any failed operation fails the check, because failures are excluded from the rates and latencies.
            let failed = self.ours.failed() + peer.failed();
            let told = |text: String| match failed {
                0 => text,
                _ => format!("{text}; {failed} operations failed"),
            };
            if rate > 0.0 {
                report.promise(
                    &format!("{workload}, {clients} clients: at least {rate} times the peer's rate"),
                    failed == 0 && ratio.ops_per_s >= rate,
                    told(format!("{:.2}, from {low:.2} to {high:.2}", ratio.ops_per_s)),
                );
            }
            if p99.is_finite() {
                report.promise(
                    &format!("{workload}, {clients} clients: p99 at most {p99} of the peer's"),
                    failed == 0 && ratio.p99_us <= p99,
                    told(format!("{:.2}", ratio.p99_us)),
                );
            }
        }
        object
    }

    fn row(&self, report: &mut Report, side: &str, of: &Side, ratios: [Value; 3]) {
        let figures = of.figures();
        let mut cells = vec![
            json!(self.clients),
            json!(side),
            json!(rounded(figures.ops_per_s)),
            json!(rounded(figures.p50_us)),
            json!(rounded(figures.p99_us)),
            json!(of.failed()),
        ];
        cells.extend(ratios);
        report.row("compared", &COLUMNS, cells);
    }

    /// Returns the lowest and highest ratio of Palyra's throughput to etcd's, comparing them round by round.
    fn spread_of_ratio(&self, peer: &Side) -> (f64, f64) {
        let pairs = self.ours.0.iter().zip(&peer.0);
        let ratios = pairs.map(|(ours, theirs)| ours.ops_per_s() / theirs.ops_per_s());
        ratios.fold((f64::INFINITY, 0.0), |(low, high), ratio| {
            (f64::min(low, ratio), f64::max(high, ratio))
        })
    }
}

/// Puts comparisons into the report.
pub(crate) fn tell_all(report: &mut Report, compared: &[Compared], workload: &str, target: Target) {
    let told = compared.iter().map(|one| one.tell(report, workload, target));
    let objects = told.collect();
    put_objects(report, objects);
}

/// Adds results to the JSON output: one comparison at the top level, several as a list.
pub(crate) fn put_objects(report: &mut Report, mut objects: Vec<Value>) {
    objects.iter_mut().for_each(Value::sort_all_objects);
    match (objects.len(), objects.pop()) {
        (1, Some(Value::Object(only))) => only
            .into_iter()
            .for_each(|(name, value)| report.fact(&name, value)),
        (_, last) => {
            objects.extend(last);
            report.fact("comparisons", objects);
        }
    }
}

/// Prints a round's results and its first failure. Fails if no operation succeeded.
pub(crate) fn tell_round(side: &str, round: &Round) -> Result<()> {
    say(&format!(
        "{side}: {:.0} operations a second, p50 {:.0} us, p99 {:.0} us",
        round.ops_per_s(),
        round.quantile_us(0.5),
        round.quantile_us(0.99)
    ));
    if let Some(why) = &round.why {
        say(&format!("{side}: {} failed, the first: {why}", round.failed));
    }
    anyhow::ensure!(round.ops > 0, "{side} did nothing in a round");
    Ok(())
}

/// Returns the median, or 0 if there are no values.
pub(crate) fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    match all.len() {
        0 => 0.0,
        odd if odd % 2 == 1 => all[odd / 2],
        even => f64::midpoint(all[even / 2 - 1], all[even / 2]),
    }
}

fn rounded(value: f64) -> f64 {
    value.round()
}

fn hundredths(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(ops: u64, ms: u64) -> Round {
        Round {
            ops,
            failed: 0,
            why: None,
            time: Duration::from_secs(1),
            spread: [Duration::from_millis(ms)].into_iter().collect(),
        }
    }

    #[test]
    fn comparison_reports_the_ratio_of_medians_and_its_range_across_rounds() {
        let compared = Compared {
            clients: 4,
            ours: Side(vec![round(300, 1), round(100, 1), round(900, 1)]),
            peer: Some(Side(vec![round(100, 4), round(100, 4), round(100, 4)])),
            machine: Machine::default(),
        };
        let mut report = Report::new("write");
        tell_all(&mut report, &[compared], "write", Target { rate: 3.0, p99: 0.5 });
        let object: Value = serde_json::from_str(&report.render(crate::report::Format::Json)).unwrap();
        assert_eq!(object["clients"], 4);
        assert_eq!(object["ratio"]["ops_per_s"], 3.0);
        assert_eq!(object["ratio"]["ops_per_s_low"], 1.0);
        assert_eq!(object["ratio"]["ops_per_s_high"], 9.0);
        assert_eq!(object["ratio"]["p99_us"], 0.25);
        assert!(report.kept());
    }

    #[test]
    fn report_fails_when_a_performance_target_is_missed() {
        let compared = Compared {
            clients: 1,
            ours: Side(vec![round(299, 3)]),
            peer: Some(Side(vec![round(100, 4)])),
            machine: Machine::default(),
        };
        let mut report = Report::new("write");
        tell_all(&mut report, &[compared], "write", Target { rate: 3.0, p99: 0.5 });
        assert!(!report.kept());
    }

    #[test]
    fn median_of_an_even_number_of_values_averages_the_middle_two() {
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(Vec::new()), 0.0);
    }
}
