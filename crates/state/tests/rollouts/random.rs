//! Seeded random histories of concurrent rollouts on nodes that come and go. `World` checks the invariants after each
//! entry. This adds what only a whole history shows: `once` jobs start once, and every rollout finishes.

use std::collections::{BTreeMap, BTreeSet};

use palyra_state::dispatch::{self, Outcome};
use palyra_state::rollouts::{self, Cancel, Pace, Pause, PerLabel, Report, Resume, Retry};
use palyra_state::{Actor, Command, Id, limits::DAY};
use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::Fleet;
use crate::kit::rollouts::{self as kit, amount};
use crate::kit::{commands, labels, operator};

const NODES: usize = 6;

struct History {
    fleet: Fleet,
    random: TestRng,
    /// The jobs of `pay` that were assigned and not rejected, by rollout and node.
    runs: BTreeMap<(Id, Id), BTreeSet<Id>>,
}

impl History {
    fn below(&mut self, bound: usize) -> usize {
        self.random.next_u32() as usize % bound
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        choices.get(self.below(choices.len().max(1))).cloned()
    }

    fn start(&mut self) {
        let capability = ["pay", "echo"][self.below(2)];
        let per_label = PerLabel {
            key: "site".to_owned(),
            limit: 1 + self.below(2) as u32,
        };
        let pace = Pace {
            waves: [amount("1"), amount("50%")][..self.below(3)].to_vec(),
            soak_ms: [0, 5_000][self.below(2)],
            check: if capability == "pay" && self.below(2) == 0 {
                "echo"
            } else {
                ""
            }
            .to_owned(),
            max_in_flight: 1 + self.below(NODES) as u32,
            per_label: (self.below(2) == 0).then_some(per_label),
            max_failures: self
                .pick(&[None, Some(amount("0")), Some(amount("40%"))])
                .flatten(),
            until_ms: [60_000, DAY][self.below(2)],
            silence_ms: 10_000,
            ..Pace::unlimited()
        };
        self.fleet.start(capability, pace);
    }

    fn step(&mut self) {
        let (number, all) = (self.below(NODES), rollouts::all(&self.fleet.world.state));
        let device_id = self.fleet.device(number);
        let mut jobs = dispatch::open_of_device(&self.fleet.world.state, device_id, None, usize::MAX);
        jobs.retain(|job| job.state().is_bound());
        match self.below(16) {
            0 if rollouts::open(&self.fleet.world.state).len() < 3 => self.start(),
            1 => self.fleet.detach(number),
            2 | 3 => {
                let held: Vec<Id> = jobs.iter().map(|job| job.id).skip(self.below(2)).collect();
                self.fleet.attach(number, &held);
            }
            4 => {
                let time = [1_000, 6_000, 31_000][self.below(3)];
                self.fleet.wait(time);
            }
            5 => {
                let site = format!("site=s{}", self.below(2));
                self.fleet
                    .world
                    .accept(operator("root"), labels::label(device_id, &site));
            }
            6 | 7 => {
                let (rollout_id, reason) = (self.pick(&all).unwrap_or_default().id, String::new());
                let command: Command = match self.below(6) {
                    0 => Pause { rollout_id, reason }.into(),
                    1 => Cancel { rollout_id, reason }.into(),
                    2 | 3 => Resume {
                        rollout_id,
                        reason,
                        policy_decision: None,
                    }
                    .into(),
                    _ => Retry {
                        rollout_id,
                        reason,
                        policy_decision: None,
                    }
                    .into(),
                };
                self.fleet.world.run(operator("root"), command);
            }
            _ => {
                let Some(job) = self.pick(&jobs) else { return };
                let outcomes = [Outcome::Failed, Outcome::Rejected, Outcome::Cancelled];
                let outcome = outcomes
                    .get(self.below(12))
                    .copied()
                    .unwrap_or(Outcome::Succeeded);
                let results = vec![kit::result(&job, outcome)];
                self.fleet.world.accept(Actor::System, Report { results });
                for runs in self.runs.values_mut().filter(|_| outcome == Outcome::Rejected) {
                    runs.remove(&job.id);
                }
            }
        }
        self.fleet.lead();
    }

    fn count_runs(&mut self) {
        for it in rollouts::open(&self.fleet.world.state)
            .iter()
            .filter(|it| it.capability == "pay")
        {
            for job in kit::assigned(&self.fleet.world, it.id)
                .iter()
                .filter(|job| job.capability == "pay")
            {
                let runs = self.runs.entry((it.id, job.device_id)).or_default();
                runs.insert(job.id);
                assert_eq!(runs.len(), 1, "{job:?} is the second run on its node");
            }
        }
    }
}

fn play(seeds: std::ops::Range<u8>) {
    let mut base = Fleet::of(NODES);
    for name in ["n0", "n1"] {
        // With one slot, the jobs of concurrent rollouts have to queue.
        let register = commands::limited(commands::register(&mut base.world, name), [1, 0], [0, 0]);
        let node = base.world.node(name);
        base.world.accept(node, register);
    }
    for seed in seeds {
        println!("seed {seed}");
        let mut history = History {
            fleet: base.clone(),
            random: TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]),
            runs: BTreeMap::new(),
        };
        history.start();
        for _ in 0..120 {
            history.count_runs();
            history.step();
        }
        let world = &mut history.fleet;
        if seed % 2 == 0 {
            crate::kit::backup::restore(&mut world.world, true);
        }
        for _ in 0..4 {
            world.wait(DAY);
        }
        assert_eq!(rollouts::open(&world.world.state), []);
    }
}

#[test]
fn random_rollouts_keep_their_invariants_and_finish() {
    play(0..2);
}

#[test]
#[ignore = "takes minutes without optimisation"]
fn many_random_rollouts_keep_their_invariants_and_finish() {
    play(2..60);
}
