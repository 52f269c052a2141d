//! Measures the log entries and the replicas' CPU time that some work costs ([`Meter`]), and compares the costs.
//!
//! A measurement continues for a quiet period after the work, so that it includes what the replicas put off, such as
//! indexing. Raw CPU time therefore includes idle sessions, and net CPU time subtracts them. A limit applies to both.

use std::time::Duration;

use anyhow::Result;
use palyra_testkit::{Cluster, applied};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::report::Report;
use crate::versus::median;
use crate::{say, usage};

const COLUMNS: [&str; 8] = [
    "work",
    "round",
    "targets",
    "work_s",
    "measured_s",
    "entries",
    "raw_cpu_s",
    "idle_cpu_percent",
];
const PER_TARGET: [&str; 4] = ["work", "entries_per_1000", "raw_cpu_us", "net_cpu_us"];

/// One measurement. Times are in seconds.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    work: f64,
    /// The time of the work and of the quiet period after it.
    measured: f64,
    entries: u32,
    cpu: f64,
    /// The cores that the idle cluster used before the work.
    idle: f64,
}

/// The measurements of one kind of work.
pub(super) struct Costs {
    name: String,
    /// The number of targets or jobs in each measurement.
    targets: u32,
    samples: Vec<Sample>,
}

impl Costs {
    /// Creates an empty series for work that handles `targets` targets each time.
    pub(super) fn new(name: &str, targets: u32) -> Costs {
        Costs {
            name: name.to_owned(),
            targets,
            samples: Vec::new(),
        }
    }

    fn per_target(&self, idle: f64) -> PerTarget {
        let each = |of: &dyn Fn(&Sample) -> f64| {
            median(self.samples.iter().map(of).collect()) / f64::from(self.targets)
        };
        PerTarget {
            entries: each(&|sample| f64::from(sample.entries)),
            raw: each(&|sample| sample.cpu),
            net: each(&|sample| sample.cpu - idle * sample.measured),
        }
    }
}

/// The median cost of one target.
#[derive(Debug, Clone, Copy)]
pub(super) struct PerTarget {
    /// Log entries.
    pub(super) entries: f64,
    /// CPU seconds, with and without the cost of the idle cluster.
    raw: f64,
    net: f64,
}

impl PerTarget {
    /// Reports the ratios of this CPU time to that of `base`, and checks both against a limit.
    pub(super) fn compare(&self, base: &PerTarget, name: &str, limit: (&str, f64), report: &mut Report) {
        let (raw, net) = (self.raw / base.raw, self.net / base.net);
        report.fact(&format!("raw_cpu_{name}"), raw);
        report.fact(&format!("net_cpu_{name}"), net);
        let (text, most) = limit;
        if self.net > 0.0 && base.net > 0.0 {
            report.promise(text, raw.max(net) <= most, format!("{raw:.3} raw, {net:.3} net"));
        } else {
            let found =
                format!("{raw:.3} raw; the idle cost hides the net cost, so raise --heartbeat or the size");
            report.promise(text, false, found);
        }
    }
}

/// Reports every measurement of two kinds of work, and returns their costs per target. Work on the same cluster has the
/// same idle cost subtracted.
pub(super) fn summarise(sides: &[Costs; 2], same_cluster: bool, report: &mut Report) -> [PerTarget; 2] {
    sides.each_ref().map(|costs| {
        for (round, it) in (1..).zip(&costs.samples) {
            let (name, idle) = (&costs.name, it.idle * 100.0);
            let row = json!([
                name,
                round,
                costs.targets,
                it.work,
                it.measured,
                it.entries,
                it.cpu,
                idle
            ]);
            report.row(
                "measurements",
                &COLUMNS,
                row.as_array().cloned().unwrap_or_default(),
            );
        }
        let sources = if same_cluster {
            &sides[..]
        } else {
            std::slice::from_ref(costs)
        };
        let samples = sources.iter().flat_map(|costs| &costs.samples);
        let each = costs.per_target(median(samples.map(|sample| sample.idle).collect()));
        let figures = [each.entries * 1e3, each.raw * 1e6, each.net * 1e6].map(|figure| json!(figure));
        report.row(
            "per_target",
            &PER_TARGET,
            [&[json!(costs.name)][..], &figures].concat(),
        );
        each
    })
}

/// Measures work on one cluster.
pub(super) struct Meter<'a> {
    cluster: &'a Cluster,
    quiet: Duration,
}

impl<'a> Meter<'a> {
    /// Creates a meter that waits for `quiet` before it samples the idle cluster, during that, and after the work.
    pub(super) fn new(cluster: &'a Cluster, quiet: Duration) -> Meter<'a> {
        Meter { cluster, quiet }
    }

    /// Returns the time and the CPU time of all replicas so far.
    fn read(&self) -> Result<(Instant, Duration)> {
        let times = self
            .cluster
            .pids()
            .into_iter()
            .map(|(_, pid)| usage::cpu_time(pid));
        Ok((Instant::now(), times.sum::<Result<_>>()?))
    }

    /// Returns the seconds and the CPU seconds since an earlier reading.
    fn since(&self, (began, before): (Instant, Duration)) -> Result<(f64, f64)> {
        let (now, cpu) = self.read()?;
        Ok(((now - began).as_secs_f64(), (cpu - before).as_secs_f64()))
    }

    /// Measures the idle cluster and then `work`, and adds the measurement to `costs`.
    pub(super) async fn measure<T>(
        &self,
        costs: &mut Costs,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        say(&format!("round {}: {}", costs.samples.len() + 1, costs.name));
        let client = self.cluster.client()?;
        let first = applied(&client.status().await?);
        sleep(self.quiet).await;
        let start = self.read()?;
        sleep(self.quiet).await;
        let (idle_time, idle_cpu) = self.since(start)?;
        let start = self.read()?;
        let output = Box::pin(work).await?;
        let work = start.0.elapsed().as_secs_f64();
        sleep(self.quiet).await;
        let (measured, cpu) = self.since(start)?;
        costs.samples.push(Sample {
            work,
            measured,
            entries: u32::try_from(applied(&client.status().await?) - first)?,
            cpu,
            idle: idle_cpu / idle_time,
        });
        Ok(output)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a limit of 0.2 holds, given the seconds and CPU seconds of both sides and half an idle core.
    fn holds(base: (f64, f64), other: (f64, f64)) -> bool {
        let sides = [base, other].map(|(measured, cpu)| Costs {
            samples: vec![Sample {
                measured,
                cpu,
                idle: 0.5,
                ..Sample::default()
            }],
            ..Costs::new("work", 100)
        });
        let mut report = Report::new("rollout");
        let [base, other] = summarise(&sides, true, &mut report);
        other.compare(&base, "ratio", ("limit", 0.2), &mut report);
        report.kept()
    }

    #[test]
    fn cpu_limit_must_hold_with_and_without_the_idle_cost() {
        assert!(holds((20.0, 30.0), (4.0, 4.0)));
        assert!(!holds((40.0, 25.0), (4.0, 4.0)), "only the raw ratio is low");
        assert!(!holds((20.0, 30.0), (16.0, 9.0)), "only the net ratio is low");
        assert!(
            !holds((20.0, 30.0), (4.0, 1.0)),
            "a negative net cost proves nothing"
        );
    }
}
