//! Computes a run's [`Results`] from the workload's checks, the cluster-wide checks and the coverage checks.

use std::collections::BTreeMap;
use std::path::Path;

use palyra_jepsen_check::export::{self, Title};
use palyra_jepsen_check::{
    Check, Event, Facts, History, Kind, Outcome, Process, Verdict, Violation, probe, status,
};
use serde::{Deserialize, Serialize};

use crate::store::Kept;
use crate::windows::{self, Gaps};
use crate::{existing, floors, program};

/// The results of a run; `results.json`, and with `-o json` what is printed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Results {
    /// Whether all checks passed, or `None` if the result is unknown.
    pub valid: Option<bool>,
    /// The workload.
    pub workload: String,
    /// The names of the requested fault injectors.
    pub nemesis: Vec<String>,
    /// The seed.
    pub seed: u64,
    /// How long clients worked, in seconds.
    pub seconds: f64,
    /// Operation counts, by outcome.
    pub ops: Counts,
    /// Fault counts, by outcome.
    pub faults: Faults,
    /// The number of leaders observed during the run.
    pub leaders: usize,
    /// The longest time without a successful write, in milliseconds.
    pub gap_max_ms: u64,
    /// Periods without a successful write, by kind of fault.
    pub gaps: BTreeMap<String, Gaps>,
    /// The harness's worst scheduling delay, in milliseconds.
    pub late_ms: u64,
    /// Whether the machine was so overloaded that timing results are unreliable.
    pub starved: bool,
    /// All checks.
    pub checks: Vec<Check>,
    /// The directory in which the run is stored.
    pub store: String,
    /// The command that applies the same faults again.
    pub replay: String,
}

/// Operations by outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// All operations.
    pub all: u64,
    /// Operations that took effect.
    pub ok: u64,
    /// Operations that had no effect.
    pub fail: u64,
    /// Operations with an unknown outcome.
    pub info: u64,
}

/// Faults by outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Faults {
    /// Faults with evidence that they took effect.
    pub installed: u64,
    /// Faults that were not started.
    pub skipped: u64,
    /// Faults that were started, with no evidence of an effect.
    pub indeterminate: u64,
}

/// A scheduling delay above this limit can trigger Raft elections even without a fault.
const STARVED_MS: u64 = 200;

/// Runs all checks on the run stored in `store`.
#[must_use]
pub fn judge(kept: &Kept, history: &History, store: &str) -> Results {
    let checks = checks(kept, history);
    let verdict = Verdict { checks };
    let faults = count_faults(kept);
    let spans = floors::phases(history);
    let seconds = match (
        spans.get(&crate::run::Phase::Before),
        spans.get(&crate::run::Phase::After),
    ) {
        (Some(before), Some(after)) => (after.to - before.from) as f64 / 1e9,
        _ => 0.0,
    };
    Results {
        valid: verdict.valid(),
        workload: kept.settings.workload.clone(),
        nemesis: kept.nemeses.clone(),
        seed: kept.settings.seed,
        seconds,
        ops: count(history),
        faults,
        leaders: history.faults().filter(|event| event.f == "leader").count(),
        gap_max_ms: windows::longest(history),
        gaps: windows::by_fault(history, &kept.course.faults),
        late_ms: kept.course.late_ms,
        starved: kept.course.late_ms > STARVED_MS,
        checks: verdict.checks,
        store: store.to_owned(),
        replay: replay(kept, store),
    }
}

fn checks(kept: &Kept, history: &History) -> Vec<Check> {
    let mut checks = workload_checks(kept, history);
    if let Some(report) = &kept.existing {
        checks.extend(existing::checks::commands(&kept.course.faults));
        checks.extend(existing::checks::check(report, &kept.facts.replicas, history));
    } else {
        checks.push(leaders_are_elected(history));
        checks.push(no_crash(kept));
        checks.extend(procedure(kept, history));
        checks.push(converges(kept, history));
        checks.extend(ends_on_disk_errors(kept, history));
    }
    checks.extend(status::check(history));
    if kept.existing.is_some() {
        for check in &mut checks {
            existing::checks::require_evidence(check, history);
        }
    }
    checks.extend(probe::check(history, kept.course.late_ms > STARVED_MS));
    let kinds: Vec<&str> = kept.floors.iter().map(String::as_str).collect();
    checks.push(floors::operations(history, &kinds));
    if !kept.nemeses.is_empty() {
        checks.push(floors::faults(&kept.nemeses, &kept.course.faults));
    }
    checks.extend(floors::leaders(history, &kept.course.faults));
    if kept.course.broken_off {
        checks.push(Check::unknown(
            "coverage.whole",
            "the run was broken off before its end",
        ));
    }
    checks
}

/// Returns the command that repeats the same operations and faults. Thread timing is not reproduced.
fn replay(kept: &Kept, store: &str) -> String {
    if let Some(report) = &kept.existing {
        return report.replay.clone();
    }
    let asked = &kept.settings;
    let mut line = format!(
        "{} run --workload {} --time {}ms --seed {} --replicas {} --rate {} --concurrency {} \
         --plan {store}/plan.jsonl",
        program::name(),
        asked.workload,
        asked.time.as_millis(),
        asked.seed,
        asked.replicas,
        asked.rate,
        asked.concurrency
    );
    for (name, value, usual) in [("fabric", &asked.fabric, "auto"), ("disk", &asked.disk, "auto")] {
        if value != usual {
            line += &format!(" --{name} {value}");
        }
    }
    if asked.boot_offsets {
        line += " --boot-offsets";
    }
    for (name, folder) in [("binary", &asked.binary), ("old-binary", &asked.old_binary)] {
        if let Some(folder) = folder {
            line += &format!(" --{name} {}", folder.display());
        }
    }
    line
}

/// Runs the checks of `palyra-jepsen-check`. The history has already been validated.
fn workload_checks(kept: &Kept, history: &History) -> Vec<Check> {
    let facts = Facts {
        setting: kept.setting.clone(),
        ..kept.facts.clone()
    };
    let workload = &kept.settings.workload;
    match palyra_jepsen_check::judge::judge(workload, history, &facts) {
        Ok(verdict) => verdict.checks,
        Err(why) => vec![Check::unknown(format!("{workload}.judged"), why.to_string())],
    }
}

fn count(history: &History) -> Counts {
    let mut counts = Counts::default();
    for op in history.ops() {
        counts.all += 1;
        match op.kind() {
            Kind::Ok => counts.ok += 1,
            Kind::Fail => counts.fail += 1,
            Kind::Info | Kind::Invoke => counts.info += 1,
        }
    }
    counts
}

fn count_faults(kept: &Kept) -> Faults {
    use crate::nemesis::Outcome as What;
    let mut faults = Faults::default();
    for done in &kept.course.faults {
        match done.outcome {
            What::Installed(_) => faults.installed += 1,
            What::Skipped(_) => faults.skipped += 1,
            What::Indeterminate(_) => faults.indeterminate += 1,
        }
    }
    faults
}

/// Checks that a restarted replica leads only after a new election, in a later term. One term may have two successive
/// leaders, because votes are ordered by term and then by replica id.
fn leaders_are_elected(history: &History) -> Check {
    let mut first: BTreeMap<(u64, &str), &Event> = BTreeMap::new();
    let mut violations = Vec::new();
    for event in history.faults().filter(|event| event.f == "leader") {
        let (term, replica) = (event.value["term"].as_u64(), event.value["replica"].as_str());
        let Some(led) = term.zip(replica) else { continue };
        let before = *first.entry(led).or_insert(event);
        if before.value["start"] != event.value["start"] {
            violations.push(Violation {
                what: format!(
                    "{} leads in term {} still, after it was started again",
                    led.1, led.0
                ),
                time: event.time,
                events: vec![before.index, event.index],
            });
        }
    }
    Check::of("cluster.leaders-are-elected", violations).fact("leaders", first.len())
}

/// Checks that each step of the workload's procedure worked as documented.
fn procedure(kept: &Kept, history: &History) -> Option<Check> {
    let name = "cluster.procedure";
    Some(match kept.course.procedure.clone()? {
        Ok(seen) => Check::of(name, Vec::new()).fact("seen", seen),
        Err(what) => {
            let time = history.events.last().map_or(0, |event| event.time);
            Check::of(
                name,
                vec![Violation {
                    what,
                    time,
                    events: Vec::new(),
                }],
            )
        }
    })
}

/// Checks that no replica exited unless a fault allowed it.
fn no_crash(kept: &Kept) -> Check {
    let crashed = kept.ended.iter().filter(|end| !end.allowed);
    let violations = crashed.map(|end| Violation {
        what: format!("r{} ended by itself: {}", end.replica, end.how),
        time: end.time,
        events: Vec::new(),
    });
    Check::of("cluster.no-crash", violations.collect()).fact("ended", kept.ended.len())
}

/// Checks that a replica exits after a failed write or sync, since the disk's contents are then unknown.
fn ends_on_disk_errors(kept: &Kept, history: &History) -> Option<Check> {
    let asked = kept
        .nemeses
        .iter()
        .any(|name| name.starts_with("disk:") && name.contains("eio"));
    let survived = history
        .faults()
        .filter(|event| event.f == crate::nemesis::disk::SURVIVED);
    let violations = survived.map(|event| {
        let word = |key: &str| event.value[key].as_str().unwrap_or("?").to_owned();
        Violation {
            what: format!("{} went on after {} had met it", word("replica"), word("nemesis")),
            time: event.time,
            events: vec![event.index],
        }
    });
    asked.then(|| Check::of("cluster.ends-on-disk-errors", violations.collect()))
}

/// Checks that all replicas converged after the faults were cleared.
fn converges(kept: &Kept, history: &History) -> Check {
    let end = history.events.last();
    let violations = kept.course.diverged.iter().map(|why| Violation {
        what: format!("after all faults had ended: {why}"),
        time: end.map_or(0, |event| event.time),
        events: Vec::new(),
    });
    Check::of("cluster.converges", violations.collect())
}

impl Results {
    /// Writes the results and derived reports; see `palyra_jepsen_check::export`.
    ///
    /// # Errors
    /// The first file that can't be written.
    pub fn export(&self, folder: &Path, history: &History) -> anyhow::Result<()> {
        let title = Title {
            workload: self.workload.clone(),
            nemesis: self.nemesis.join(","),
            seed: self.seed,
            replay: self.replay.clone(),
        };
        let verdict = Verdict {
            checks: self.checks.clone(),
        };
        let results = serde_json::to_value(self)?;
        Ok(export::write_all(folder, &title, history, &verdict, &results)?)
    }

    /// Returns the process's exit code for these results.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self.valid {
            Some(true) => 0,
            Some(false) => 1,
            None => 2,
        }
    }

    /// Returns the one-line summary, which scripts also read.
    #[must_use]
    pub fn line(&self) -> String {
        let word = match self.valid {
            Some(true) => "PASS",
            Some(false) => "FAIL",
            None => "UNKNOWN",
        };
        let held = self.checks.iter().filter(|check| check.holds()).count();
        let nemesis = if self.nemesis.is_empty() {
            "none".to_owned()
        } else {
            self.nemesis.join(",")
        };
        let mut line = format!(
            "{word} {} nemesis={nemesis} seed={} {:.0}s ops={} ok={} fail={} info={} faults={} leaders={} \
             gap_max={:.1}s checks={held}/{} store={}",
            self.workload,
            self.seed,
            self.seconds,
            self.ops.all,
            self.ops.ok,
            self.ops.fail,
            self.ops.info,
            self.faults.installed,
            self.leaders,
            self.gap_max_ms as f64 / 1e3,
            self.checks.len(),
            self.store,
        );
        let verdict = Verdict {
            checks: self.checks.clone(),
        };
        if let Some((check, first)) = verdict.first() {
            let at = first.time as f64 / 1e9;
            line += &format!(" first: {check}: {} t={at:.3}s", first.what);
            line += &format!(" replay: {}", self.replay);
        } else if let Some(why) = self.checks.iter().find_map(unknown) {
            line += &format!(" why: {why}");
        }
        line
    }
}

fn unknown(check: &Check) -> Option<String> {
    match &check.outcome {
        Outcome::Unknown { why } => Some(format!("{}: {why}", check.name)),
        _ => None,
    }
}

/// Running counts of operation outcomes, for the progress display.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Glance {
    /// Number of events counted so far.
    seen: usize,
    /// Operations that took effect.
    pub ok: u64,
    /// Operations that had no effect.
    pub fail: u64,
    /// Operations with an unknown outcome.
    pub info: u64,
}

impl Glance {
    /// Counts the events added since the last call.
    pub fn renew(&mut self, history: &History) {
        for event in history.events.get(self.seen..).unwrap_or_default() {
            self.seen += 1;
            match (event.process, event.kind) {
                (Process::Nemesis(_), _) | (_, Kind::Invoke) => {}
                (_, Kind::Ok) => self.ok += 1,
                (_, Kind::Fail) => self.fail += 1,
                (_, Kind::Info) => self.info += 1,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use palyra_jepsen_check::Recorder;
    use serde_json::json;

    #[test]
    fn checker_detects_a_restarted_replica_leading_without_a_new_election() {
        let judged = |leaders: &[(&str, u64, u64)]| {
            let mut recorder = Recorder::default();
            for (replica, term, start) in leaders {
                recorder.fault(
                    1,
                    "leader",
                    json!({"replica": replica, "term": term, "start": start}),
                );
            }
            leaders_are_elected(recorder.history()).holds()
        };
        assert!(judged(&[("r1", 2, 1), ("r2", 2, 1), ("r1", 3, 2)]));
        assert!(!judged(&[("r1", 2, 1), ("r2", 2, 1), ("r1", 2, 2)]));
    }
}
