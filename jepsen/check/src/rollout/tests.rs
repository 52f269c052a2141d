//! Tests of the rollout checks on hand-made histories.

use serde_json::{Value, json};

use super::operator::Change;
use super::*;
use crate::sketch::{Sketch, all_hold, violated};
use crate::{Kind, Outcome};

const NAME: &str = "r";
const NODES: [(&str, &str); 6] = [
    ("a", "brno"),
    ("b", "brno"),
    ("c", "oslo"),
    ("d", "oslo"),
    ("e", "riga"),
    ("f", "riga"),
];

/// A job's id, its start and its end.
type Job = (&'static str, u64, Option<(u64, End)>);

/// One rollout's history. Times are in milliseconds, and a job's id starts with its node's.
struct Story {
    spec: Spec,
    jobs: Vec<Job>,
    abandoned: Vec<&'static str>,
    changes: Vec<(Change, u64, Kind)>,
    /// The time, the state and the targets of each read.
    reads: Vec<(u64, &'static str, Vec<Target>)>,
}

fn target(job: &str, state: &str, wave: u32, (started_at_ms, ended_at_ms): (u64, u64)) -> Target {
    let (state, reason) = state.split_once(' ').unwrap_or((state, ""));
    Target {
        device_id: job[..1].to_owned(),
        state: state.to_owned(),
        reason: reason.to_owned(),
        wave,
        tries: u32::from(wave > 0),
        job_id: if wave > 0 { job } else { "" }.to_owned(),
        started_at_ms,
        ended_at_ms,
    }
}

/// A correct history that exercises every check. The first wave is `a`. Then `c` times out and `b` fails, which pauses
/// the rollout while `e` is in flight. The operator cancels it, and retries `d` and `f` until the time limit passes.
fn story() -> Story {
    let targets = |unstarted| {
        vec![
            target("a1", "succeeded", 1, (10, 22)),
            target("b1", "failed error", 2, (23, 42)),
            target("c1", "unknown timed_out", 2, (23, 28)),
            target("d", unstarted, 0, (0, 0)),
            target("e1", "succeeded", 2, (29, 72)),
            target("f", unstarted, 0, (0, 0)),
        ]
    };
    let spec = Spec {
        capability: node::ONCE.to_owned(),
        sites: NODES
            .map(|(node, site)| (node.to_owned(), site.to_owned()))
            .into(),
        waves: vec!["1".to_owned()],
        max_in_flight: 2,
        per_label: "site=1".to_owned(),
        max_failures: "1".to_owned(),
        ..Spec::default()
    };
    Story {
        spec,
        jobs: vec![
            ("a1", 11, Some((20, End::Succeeded))),
            ("b1", 25, Some((40, End::Failed))),
            ("c1", 25, None),
            ("e1", 30, Some((70, End::Succeeded))),
        ],
        abandoned: vec!["c1"],
        changes: vec![(Change::Cancel, 110, Kind::Ok), (Change::Retry, 120, Kind::Ok)],
        reads: vec![
            (100, "paused", targets("pending")),
            (200, "failed", targets("skipped offline")),
        ],
    }
}

impl Story {
    fn sketch(&self) -> Sketch {
        let (mut sketch, named) = (Sketch::default(), json!({"rollout": NAME}));
        sketch.ok(
            1,
            5,
            START,
            json!({"rollout": NAME, "spec": self.spec}),
            Value::Null,
        );
        for (job, from, end) in &self.jobs {
            let rollout = if job.ends_with("check") { "" } else { NAME };
            let began = json!({"device": job[..1], "job": job, "attempt": 1, "rollout": rollout});
            sketch.ok(*from, *from, BEGAN, began, Value::Null);
            if let Some((at, outcome)) = end {
                let ended = json!({"job": job, "attempt": 1, "outcome": outcome});
                sketch.ok(*at, *at, ENDED, ended, Value::Null);
            }
        }
        for (change, at, kind) in &self.changes {
            let line = sketch.line(*at, at + 1, *kind, change.f(), named.clone(), Value::Null);
            line.request = Some(format!("request at {at}"));
        }
        for (at, state, targets) in &self.reads {
            sketch.ok(*at, at + 1, GET, named.clone(), json!({"state": state}));
            sketch.ok(
                at + 2,
                at + 3,
                TARGETS,
                named.clone(),
                json!({"targets": targets}),
            );
        }
        let row = |(job, index): (&&str, u64)| {
            let detail = json!({"event": "finished", "job": job});
            json!({"index": index, "ordinal": 0, "at_ms": 0, "action": "rollout.job", "subject": "", "detail": detail})
        };
        let rows: Vec<Value> = self.abandoned.iter().zip(1..).map(row).collect();
        sketch.ok(900, 901, "rows", json!({}), json!({"rows": rows, "end": true}));
        sketch
    }

    /// Replaces a node's target in every read.
    fn list(&mut self, new: &Target) {
        let targets = self.reads.iter_mut().flat_map(|read| &mut read.2);
        targets
            .filter(|it| it.device_id == new.device_id)
            .for_each(|it| *it = new.clone());
    }

    /// Adds a job that ran for 5 ms, and lists its target accordingly.
    fn run(&mut self, job: &'static str, from: u64, end: End) {
        self.jobs.push((job, from, Some((from + 5, end))));
        let state = if end == End::Failed {
            "failed error"
        } else {
            "succeeded"
        };
        self.list(&target(job, state, 2, (from - 1, from + 6)));
    }
}

fn broken(change: impl FnOnce(&mut Story)) -> Vec<String> {
    let mut story = story();
    change(&mut story);
    let checks = check(&story.sketch().history());
    assert_eq!(checks.len(), CHECKS.len(), "{checks:?}");
    violated(&checks).into_iter().map(str::to_owned).collect()
}

const NONE: [&str; 0] = [];

#[test]
fn correct_history_passes_every_check() {
    all_hold(&check(&story().sketch().history()));
}

#[test]
fn checks_that_were_not_exercised_are_unknown() {
    let mut story = story();
    story.spec.sites.retain(|node, _| node == "a");
    story.jobs.truncate(1);
    story.reads = vec![(100, "succeeded", vec![target("a1", "succeeded", 1, (10, 22))])];
    let checks = check(&story.sketch().history());
    assert_eq!(checks.len(), CHECKS.len());
    // A run need not lose a node or overlap two rollouts. Mutants show that these two checks can fail.
    for check in checks
        .iter()
        .filter(|it| ![MISSING, ORDER].contains(&it.name.as_str()))
    {
        let is_untested =
            matches!(&check.outcome, Outcome::Unknown { why } if why.contains("tested too little"));
        assert!(is_untested, "{check:?}");
    }
}

#[test]
fn history_without_the_journal_gets_no_verdict() {
    let mut sketch = story().sketch();
    sketch.without("rows");
    let checks = check(&sketch.history());
    assert!(checks[0].name == "rollout.history" && !checks[0].holds());
}

#[test]
fn second_run_is_a_violation_only_for_a_once_program_that_had_started() {
    let again = |story: &mut Story| {
        story.jobs.push(("b2", 130, Some((135, End::Succeeded))));
        story.reads[1].2[1] = target("b2", "succeeded", 2, (129, 136));
        story.reads[1].2[1].tries = 2;
    };
    assert_eq!(broken(again), [ONCE]);
    let idempotent = |story: &mut Story| {
        again(story);
        story.spec.capability = node::IDEMPOTENT.to_owned();
    };
    assert_eq!(broken(idempotent), NONE);
    let rejected = |story: &mut Story| {
        again(story);
        story.jobs[1].2 = Some((40, End::Rejected));
        story.reads[0].2[1].reason = "rejected".to_owned();
    };
    assert_eq!(broken(rejected), NONE);
}

#[test]
fn start_past_the_threshold_is_a_violation_unless_a_resume_may_have_taken_effect() {
    for (resume, expected) in [(Kind::Fail, &[THRESHOLD][..]), (Kind::Ok, &[]), (Kind::Info, &[])] {
        let found = broken(|story| {
            story.changes.push((Change::Resume, 75, resume));
            story.run("d1", 80, End::Succeeded);
        });
        assert_eq!(found, expected, "{resume:?}");
    }
}

#[test]
fn failures_on_the_nodes_reveal_an_overshoot_that_no_listing_shows() {
    let fail = |jobs: &[(&'static str, u64)]| {
        broken(|story| {
            story.reads.remove(0);
            story.jobs[3].2 = Some((70, End::Failed));
            story.list(&target("e1", "failed error", 2, (29, 72)));
            jobs.iter().for_each(|(job, at)| story.run(job, *at, End::Failed));
        })
    };
    assert_eq!(
        fail(&[("d1", 50)]),
        NONE,
        "one is tolerated, and two were in flight"
    );
    assert_eq!(fail(&[("d1", 50), ("f1", 80)]), [THRESHOLD]);
}

#[test]
fn too_many_jobs_on_the_nodes_violate_the_window() {
    assert_eq!(broken(|story| story.run("d1", 31, End::Succeeded)), [WINDOW]);
    assert_eq!(
        broken(|story| story.run("f1", 41, End::Succeeded)),
        [WINDOW],
        "two at one site"
    );
    let beside_abandoned = |story: &mut Story| {
        story.jobs[2].2 = Some((150, End::Cancelled));
        story.run("d1", 41, End::Succeeded);
    };
    assert_eq!(broken(beside_abandoned), NONE);
}

#[test]
fn too_many_listed_running_targets_violate_the_window() {
    let running = |nodes: &[usize]| {
        broken(|story| {
            nodes
                .iter()
                .for_each(|at| story.reads[0].2[*at].state = "running".to_owned())
        })
    };
    assert_eq!(running(&[1, 2]), NONE);
    assert_eq!(running(&[1, 2, 4]), [WINDOW]);
}

#[test]
fn oversized_or_overlapping_waves_violate_the_window() {
    assert_eq!(broken(|story| story.reads[0].2[1].wave = 1), [WINDOW]);
    assert_eq!(broken(|story| story.jobs[3].1 = 15), [WINDOW]);
}

#[test]
fn state_that_contradicts_the_node_is_a_violation() {
    for (node, state) in [
        (0, "failed error"),
        (0, "failed rejected"),
        (0, "failed cancelled"),
        (0, "unknown timed_out"),
        (0, "skipped cancelled"),
        (1, "succeeded"),
        (1, "failed silent"),
        (2, "succeeded"),
        (2, "failed error"),
        (2, "pending"),
    ] {
        let found = broken(|story| {
            story.spec.max_failures = "100%".to_owned();
            let (listed, wrong) = (&mut story.reads[0].2[node], target("x", state, 0, (0, 0)));
            (listed.state, listed.reason) = (wrong.state, wrong.reason);
        });
        assert_eq!(found, [TRUE_STATE], "{node} {state}");
    }
}

#[test]
fn success_must_be_listed_only_after_the_node_has_succeeded() {
    assert_eq!(
        broken(|story| story.jobs[3].2 = Some((150, End::Succeeded))),
        [TRUE_STATE]
    );
}

#[test]
fn job_on_a_skipped_target_is_a_violation_even_after_the_last_read() {
    assert_eq!(broken(|story| story.jobs.push(("d1", 300, None))), [TRUE_STATE]);
}

#[test]
fn target_with_a_check_succeeds_only_if_the_check_does() {
    let checked = |end: Option<End>| {
        broken(|story| {
            story.spec.check = node::CHECK.to_owned();
            story.list(&target("a1", "failed silent", 1, (10, 60)));
            if let Some(end) = end {
                story.jobs.push(("e-check", 71, Some((72, end))));
                story.list(&target("e-check", "succeeded", 2, (29, 73)));
            }
        })
    };
    assert_eq!(checked(Some(End::Succeeded)), NONE);
    assert_eq!(checked(Some(End::Failed)), [TRUE_STATE]);
    assert_eq!(checked(None), [TRUE_STATE]);
}

#[test]
fn rollout_that_does_not_finish_properly_is_a_violation() {
    assert_eq!(broken(|story| story.reads.truncate(1)), [TRUE_STATE]);
    assert_eq!(broken(|story| story.reads.clear()), [TRUE_STATE]);
    assert_eq!(broken(|story| story.reads[1].1 = "succeeded"), [TRUE_STATE]);
    assert_eq!(broken(|story| story.reads[1].2.truncate(5)), [TRUE_STATE]);
    assert_eq!(
        broken(|story| story.reads[1].2[3].state = "pending".to_owned()),
        [TRUE_STATE]
    );
}
