//! Tests of the order in which overlapping changes reach a node. `echo` with another input overlaps.

use palyra_state::dispatch::{self, Outcome};
use palyra_state::rollouts::{self, Cancel, Pace, Pause, Report, Resume, Retry};
use palyra_state::{Actor, Command, Id};
use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::{Fleet, pace};
use crate::kit::rollouts::{self as kit, amount};
use crate::kit::{commands, operator};

impl Fleet {
    /// Starts a rollout whose input is this version.
    fn change(&mut self, version: usize, pace: Pace) -> Id {
        let mut start = kit::start(&mut self.world, "echo", pace);
        start.input = version.to_string().into();
        self.world.accept(operator("root"), start.clone());
        self.lead();
        start.rollout_id
    }

    fn tell_one(&mut self, verb: &str, rollout_id: Id) {
        let reason = String::new();
        let policy_decision = None;
        let command: Command = match verb {
            "pause" => Pause { rollout_id, reason }.into(),
            "cancel" => Cancel { rollout_id, reason }.into(),
            "resume" => Resume {
                rollout_id,
                reason,
                policy_decision,
            }
            .into(),
            _ => Retry {
                rollout_id,
                reason,
                policy_decision,
            }
            .into(),
        };
        self.world.run(operator("root"), command);
        self.lead();
    }

    /// The node's assigned jobs, with their versions.
    fn held(&self, number: usize) -> Vec<(usize, dispatch::Dispatch)> {
        let jobs = dispatch::open_of_device(&self.world.state, self.device(number), None, usize::MAX);
        let version = |id| {
            str::from_utf8(&dispatch::payload(&self.world.state, id)?)
                .ok()?
                .parse()
                .ok()
        };
        let jobs = jobs.into_iter().filter(|job| job.state().is_bound());
        jobs.map(|job| (version(job.id).unwrap(), job)).collect()
    }

    /// Ends the node's only job, and returns its version.
    fn run_one(&mut self, number: usize, outcome: Outcome) -> Option<usize> {
        let mut jobs = self.held(number);
        assert!(jobs.len() <= 1, "n{number} has two changes at once: {jobs:?}");
        let (version, job) = jobs.pop()?;
        self.world.accept(
            Actor::System,
            Report {
                results: vec![kit::result(&job, outcome)],
            },
        );
        self.lead();
        Some(version)
    }

    fn run_all(&mut self, number: usize) -> Vec<usize> {
        std::iter::from_fn(|| self.run_one(number, Outcome::Succeeded)).collect()
    }
}

#[test]
fn node_that_was_offline_gets_changes_in_the_order_of_their_rollouts() {
    let mut fleet = Fleet::of(1);
    fleet.detach(0);
    (1..=3).for_each(|version| _ = fleet.change(version, Pace::unlimited()));
    fleet.attach(0, &[]);
    assert_eq!(fleet.run_all(0), [1, 2, 3]);
}

#[test]
fn paused_rollout_neither_blocks_a_newer_one_nor_undoes_it() {
    let mut fleet = Fleet::of(2);
    let old = fleet.change(
        1,
        pace(|pace| {
            pace.waves = vec![amount("1")];
            pace.max_failures = Some(amount("0"));
        }),
    );
    fleet.run_one(0, Outcome::Failed);
    fleet.change(2, Pace::unlimited());
    assert_eq!([fleet.run_all(0), fleet.run_all(1)], [[2], [2]]);
    for verb in ["retry", "resume"] {
        fleet.tell_one(verb, old);
        assert!(fleet.held(0).is_empty() && fleet.held(1).is_empty(), "{verb}");
    }
    let skipped = rollouts::target(&fleet.world.state, old, fleet.device(1)).unwrap();
    assert_eq!(skipped.reason, "superseded");
}

#[test]
fn retry_of_a_finished_rollout_skips_nodes_with_a_newer_change() {
    let mut fleet = Fleet::of(1);
    let old = fleet.change(1, Pace::unlimited());
    fleet.run_one(0, Outcome::Failed);
    fleet.change(2, Pace::unlimited());
    assert_eq!(fleet.run_all(0), [2]);
    fleet.tell_one("retry", old);
    assert_eq!(fleet.run_all(0), [0; 0]);
}

#[test]
fn single_job_supersedes_a_rollout_only_if_it_has_changed_the_same_thing() {
    for (unless, outcome, expected) in [
        ("", Outcome::Succeeded, 0),
        ("/other", Outcome::Succeeded, 0),
        ("/sub/b", Outcome::Succeeded, 1),
        ("", Outcome::Rejected, 1),
    ] {
        let mut fleet = Fleet::of(1);
        let old = fleet.change(1, Pace::unlimited());
        fleet.run_one(0, Outcome::Failed);
        let mut submit = commands::submit(&mut fleet.world, "job", "n0", "echo");
        submit.payload = "2".into();
        submit.supersedes = vec![kit::overlap(old, unless)];
        fleet.world.accept(operator("root"), submit);
        let mut complete = kit::result(&fleet.held(0)[0].1, outcome).complete;
        complete.result = r#"{"path":"/srv/sub/b"}"#.into();
        let node = fleet.world.node("n0");
        fleet.world.accept(node, complete);
        fleet.tell_one("retry", old);
        assert_eq!(fleet.run_all(0).len(), expected, "{unless} {outcome:?}");
    }
}

#[test]
fn no_node_gets_an_older_change_after_a_newer_one_in_random_histories() {
    const NODES: usize = 3;
    let mut base = Fleet::of(NODES);
    base.world.checked = false;
    for seed in 0..40 {
        println!("seed {seed}");
        let mut fleet = base.clone();
        let mut random = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let mut below = |bound: usize| random.next_u32() as usize % bound;
        let mut ids = Vec::new();
        let mut versions = [0; NODES];
        let mut is_offline = [false; NODES];
        for _ in 0..80 {
            let at = below(NODES);
            let max_in_flight = 1 + below(NODES) as u32;
            match below(10) {
                0 if ids.len() < 4 => {
                    ids.push(fleet.change(ids.len() + 1, pace(|pace| pace.max_in_flight = max_in_flight)))
                }
                1 | 2 if !ids.is_empty() => {
                    let verb = ["pause", "pause", "resume", "retry", "retry", "cancel"][below(6)];
                    fleet.tell_one(verb, ids[below(ids.len())]);
                }
                3 if fleet.held(at).is_empty() && !std::mem::replace(&mut is_offline[at], true) => {
                    fleet.detach(at)
                }
                4 | 5 if std::mem::take(&mut is_offline[at]) => fleet.attach(at, &[]),
                _ => {
                    let version = fleet.run_one(at, [Outcome::Succeeded, Outcome::Failed][below(2)]);
                    assert!(
                        version.is_none_or(|version| version >= versions[at]),
                        "n{at} went back to {version:?}"
                    );
                    versions[at] = version.unwrap_or(versions[at]);
                }
            }
        }
        // Whatever state the others are in, the last command reaches every node.
        (0..NODES)
            .filter(|at| is_offline[*at])
            .for_each(|at| fleet.attach(at, &[]));
        fleet.change(9, Pace::unlimited());
        for _ in 0..12 {
            (0..NODES).for_each(|at| versions[at] = fleet.run_all(at).pop().unwrap_or(versions[at]));
        }
        assert_eq!(versions, [9; NODES]);
        assert_eq!(palyra_state::invariants::check_records(&fleet.world.state), []);
    }
}
