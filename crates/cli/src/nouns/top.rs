//! `palyra top`: shows each replica's load and the busiest calls, computed from two samples.
//!
//! Rates use the replica's own clock, and are omitted across its restart. The terminal's modes are never changed, so
//! nothing needs restoring when the command exits.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use palyra_client::{Client, wall_ms};
use palyra_proto::cluster::v1::{ReplicaStatus, StatusResponse};
use palyra_proto::debug::v1::{InspectReplicasRequest, Vitals};
use serde::Serialize;

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Column, Style, column, draw, harmless, text, wide};
use crate::shared::output::time::{Moment, parse_limit, span};
use crate::shared::output::{Format, Out, clock, note};
use crate::shared::reports::{bytes, micros};

/// The shortest interval. Each refresh sends two requests to every replica.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The delay before the first frame. It is short, so that the user sees something quickly.
const FIRST_INTERVAL: Duration = Duration::from_millis(500);
const CALLS_SHOWN: usize = 10;

const REPLICAS: &[Column] = &[
    column("REPLICA"),
    column("ROLE"),
    column("CPU"),
    column("MEMORY"),
    column("CALLS/S"),
    column("WRITES/S"),
    column("FSYNC"),
    column("LAG"),
    column("SESSIONS"),
    wide("FILES"),
    wide("UP"),
];
const CALLS: &[Column] = &[
    text("CALL"),
    column("CALLS/S"),
    column("ERRORS/S"),
    column("MEAN"),
];

/// The options of `palyra top`.
#[derive(Debug, Args)]
pub(crate) struct Top {
    /// The time between screen refreshes
    #[arg(short = 'd', long, default_value = "2s", value_parser = parse_limit, value_name = "DURATION")]
    interval: Duration,
    /// Exit after this many refreshes. Default: run until Ctrl-C
    #[arg(short = 'n', long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

#[derive(Default)]
struct Sample {
    status: StatusResponse,
    vitals: BTreeMap<u64, Vitals>,
    problems: Vec<String>,
}

impl Sample {
    async fn take(client: &Client) -> Result<Sample> {
        let request = InspectReplicasRequest::default();
        let (status, reports) = tokio::join!(client.status(), client.inspect_replicas(&request));
        let mut sample = Sample {
            status: status?,
            ..Sample::default()
        };
        for report in crate::shared::reports::reports_or_cause(reports, &sample.status)? {
            match report.vitals {
                Some(vitals) => drop(sample.vitals.insert(report.id, vitals)),
                None => sample
                    .problems
                    .push(format!("{}: {}", report.name, report.problem)),
            }
        }
        Ok(sample)
    }
}

#[derive(Serialize)]
struct Frame {
    at: Moment,
    leader: Option<String>,
    term: u64,
    nodes: u64,
    nodes_online: u64,
    open_jobs: u64,
    replicas: Vec<ReplicaLoad>,
    calls: Vec<CallLoad>,
    problems: Vec<String>,
}

#[derive(Default, Serialize)]
struct ReplicaLoad {
    name: String,
    role: String,
    cpu_percent: Option<f64>,
    resident_bytes: Option<u64>,
    calls_per_second: Option<f64>,
    writes_per_second: Option<f64>,
    fsync_mean_us: Option<u64>,
    lag: Option<u64>,
    sessions: Option<u64>,
    open_files: Option<u64>,
    uptime_ms: Option<u64>,
}

#[derive(Default, Serialize)]
struct CallLoad {
    call: String,
    calls_per_second: f64,
    errors_per_second: f64,
    mean_us: u64,
    #[serde(skip)]
    busy_us_per_second: f64,
}

impl ReplicaLoad {
    fn new(replica: &ReplicaStatus, vitals: Option<&Vitals>, head: u64) -> ReplicaLoad {
        ReplicaLoad {
            name: replica.name.clone(),
            role: replica.role.clone(),
            lag: replica
                .reachable
                .then(|| head.saturating_sub(replica.applied_index)),
            sessions: replica.reachable.then_some(replica.sessions),
            resident_bytes: vitals.map(|vitals| vitals.resident_bytes),
            open_files: vitals.map(|vitals| vitals.open_files),
            uptime_ms: vitals.map(|vitals| vitals.uptime_ms),
            ..ReplicaLoad::default()
        }
    }

    /// Computes this replica's rates from two samples, and adds its calls to the cluster-wide totals in `calls`.
    fn measure(&mut self, old: &Vitals, new: &Vitals, calls: &mut BTreeMap<String, CallLoad>) {
        if new.uptime_ms <= old.uptime_ms || new.cpu_ms < old.cpu_ms {
            return;
        }
        let rate = |from: u64, to: u64| {
            to.saturating_sub(from) as f64 * 1e3 / (new.uptime_ms - old.uptime_ms) as f64
        };
        self.cpu_percent = Some(rate(old.cpu_ms, new.cpu_ms) / 10.0);
        self.writes_per_second = Some(rate(old.applied_index, new.applied_index));
        self.fsync_mean_us = new
            .sync_us
            .saturating_sub(old.sync_us)
            .checked_div(new.syncs.saturating_sub(old.syncs));
        let total = self.calls_per_second.insert(0.0);
        for now in &new.calls {
            let before = old
                .calls
                .iter()
                .find(|before| before.call == now.call)
                .cloned()
                .unwrap_or_default();
            if now.count > before.count {
                let load = calls.entry(now.call.clone()).or_default();
                load.call.clone_from(&now.call);
                *total += rate(before.count, now.count);
                load.calls_per_second += rate(before.count, now.count);
                load.errors_per_second += rate(before.errors, now.errors);
                load.busy_us_per_second += rate(before.total_us, now.total_us);
                load.mean_us = (load.busy_us_per_second / load.calls_per_second) as u64;
            }
        }
    }

    fn cells(&self) -> Vec<String> {
        let number = |number: u64| number.to_string();
        let cells = [
            Some(self.name.clone()),
            Some(self.role.clone()),
            self.cpu_percent.map(|percent| format!("{percent:.0}%")),
            self.resident_bytes.map(bytes),
            self.calls_per_second.map(tenths),
            self.writes_per_second.map(tenths),
            self.fsync_mean_us.map(micros),
            self.lag.map(number),
            self.sessions.map(number),
            self.open_files.map(number),
            self.uptime_ms.map(span),
        ];
        cells.map(Option::unwrap_or_default).into()
    }
}

fn tenths(rate: f64) -> String {
    format!("{rate:.1}")
}

impl Frame {
    fn between(old: &Sample, new: &Sample) -> Frame {
        let (status, fleet) = (&new.status, new.status.fleet.unwrap_or_default());
        let head = status.replicas.iter().map(|replica| replica.last_log_index).max();
        let (mut replicas, mut calls) = (Vec::new(), BTreeMap::new());
        for replica in &status.replicas {
            let vitals = new.vitals.get(&replica.id);
            let mut load = ReplicaLoad::new(replica, vitals, head.unwrap_or(0));
            if let Some((old, new)) = old.vitals.get(&replica.id).zip(vitals) {
                load.measure(old, new, &mut calls);
            }
            replicas.push(load);
        }
        let mut calls: Vec<CallLoad> = calls.into_values().collect();
        calls.sort_by(|a, b| b.calls_per_second.total_cmp(&a.calls_per_second));
        let leader = status
            .replicas
            .iter()
            .find(|replica| replica.id == status.leader_id);
        Frame {
            at: Moment(wall_ms()),
            leader: leader.map(|leader| leader.name.clone()),
            term: status.term,
            nodes: fleet.nodes,
            nodes_online: fleet.online,
            open_jobs: fleet.open_dispatches,
            replicas,
            calls,
            problems: new.problems.clone(),
        }
    }

    fn text(&self, style: Style) -> String {
        let mut head = format!(
            "{}  leader {}, term {}; {} of {} nodes online, {} open jobs\n",
            clock::to_text(self.at),
            self.leader.as_deref().unwrap_or("none"),
            self.term,
            self.nodes_online,
            self.nodes,
            self.open_jobs
        );
        head.extend(self.problems.iter().flat_map(|problem| [problem, "\n"]));
        let replicas: Vec<_> = self.replicas.iter().map(ReplicaLoad::cells).collect();
        let cells = |load: &CallLoad| {
            vec![
                load.call.clone(),
                tenths(load.calls_per_second),
                tenths(load.errors_per_second),
                micros(load.mean_us),
            ]
        };
        let calls: Vec<_> = self.calls.iter().take(CALLS_SHOWN).map(cells).collect();
        [
            harmless(&head),
            draw(REPLICAS, &replicas, style, true),
            draw(CALLS, &calls, style, true),
        ]
        .join("\n")
    }

    fn print(&self, mut out: Out) -> Result {
        let redraws =
            std::io::stdout().is_terminal() && std::env::var("TERM").is_ok_and(|term| term != "dumb");
        match out.format {
            Format::Table | Format::Wide if redraws => {
                let rows = terminal_size::terminal_size().map_or(usize::MAX, |(_, height)| height.0.into());
                let text = self.text(out.style);
                // Each line is overwritten and the rest erased, because clearing the screen first would flicker.
                let lines: Vec<&str> = text.lines().take(rows.saturating_sub(1)).collect();
                return out.write(&format!("\x1b[H\x1b[K{}\n\x1b[J", lines.join("\n\x1b[K")));
            }
            Format::Table | Format::Wide => return out.write(&(self.text(out.style) + "\n")),
            Format::Yaml => out.write("---\n")?,
            _ => out.format = Format::Jsonl,
        }
        out.plain(self, "")
    }
}

pub(crate) async fn run(global: &Global, options: Top) -> Result {
    if options.interval < INTERVAL_MIN {
        return Err(Failure::usage(
            "the interval is shorter than 100ms",
            "palyra top --interval 100ms",
        ));
    }
    let session = global.open()?;
    let mut old = Sample::take(&session.client).await?;
    // With `--count`, the first frame also uses the full interval, because scripts expect that.
    let mut pause = options
        .count
        .map_or(options.interval.min(FIRST_INTERVAL), |_| options.interval);
    for _ in 0..options.count.unwrap_or(u64::MAX) {
        tokio::time::sleep(std::mem::replace(&mut pause, options.interval)).await;
        match Sample::take(&session.client).await {
            Ok(new) => {
                // Call `out()` again, because the terminal may have been resized.
                Frame::between(&old, &new).print(global.out())?;
                old = new;
            }
            Err(failure) if failure.is_retryable() && options.count.is_none() => {
                note(&format!("{}; still watching", failure.words()));
                old = Sample::default();
            }
            Err(failure) => return Err(failure),
        }
    }
    session.close().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use palyra_proto::debug::v1::CallCount;

    use super::*;

    fn after(seconds: u64) -> Sample {
        let call = CallCount {
            call: "A/B".to_owned(),
            count: 10 * seconds,
            errors: seconds,
            total_us: 30_000 * seconds,
        };
        let vitals = Vitals {
            uptime_ms: 1_000 * seconds,
            cpu_ms: 250 * seconds,
            calls: vec![call],
            ..Vitals::default()
        };
        let mut sample = Sample::default();
        for id in [1, 2] {
            sample.status.replicas.push(ReplicaStatus {
                id,
                ..ReplicaStatus::default()
            });
            sample.vitals.insert(id, vitals.clone());
        }
        sample
    }

    #[test]
    fn top_sums_call_rates_over_replicas_that_have_not_restarted() {
        let frame = Frame::between(&after(5), &after(7));
        assert_eq!(frame.replicas[0].cpu_percent, Some(25.0));
        let call = &frame.calls[0];
        assert_eq!(
            (call.calls_per_second, call.errors_per_second, call.mean_us),
            (20.0, 2.0, 3_000)
        );
        let frame = Frame::between(&after(7), &after(1));
        assert!(frame.replicas[0].cpu_percent.is_none() && frame.calls.is_empty());
    }
}
