//! A reference model of a rollout's safety rules, which seeded random histories compare with apply.
//!
//! The model has no counters, indexes or reservations: it derives each rule from one record per machine. It learns of
//! results, sessions and commands from the test, and of timeouts from the jobs, which are another domain. Apply may
//! start any machine that the model allows, and must not stop while the model allows one.

use bytes::Bytes;
use palyra_state::dispatch::{self, Dispatch, Outcome};
use palyra_state::limits::DAY;
use palyra_state::rollouts::{Pace, PerLabel, Report, State, TargetState, limits};
use palyra_state::{Actor, nodes};
use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::Fleet;
use crate::kit::rollouts::{self as kit, amount};
use crate::kit::{commands, labels, operator};

const NODES: usize = 6;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Phase {
    #[default]
    Pending,
    Job,
    Check,
    Succeeded,
    Failed,
    Skipped,
}

#[derive(Clone, Debug, Default)]
struct Machine {
    phase: Phase,
    site: usize,
    is_offline: bool,
    is_cordoned: bool,
    is_revoked: bool,
    /// Apply looks at a waiting target's label only when a place in its old group becomes free.
    was_relabelled: bool,
    tries: u32,
    /// Whether the program ran in this try, and whether in any.
    has_run: (bool, bool),
    fills_wave: bool,
    /// It has failed, no resume has accepted that, and it has not succeeded since.
    owes: bool,
    is_missing: bool,
    /// The site at which it runs, is missing or settles.
    place: usize,
    ended_at: u64,
    silent_at: Option<u64>,
    settles_at: Option<u64>,
}

impl Machine {
    fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Job | Phase::Check)
    }

    fn is_out_of_service(&self) -> bool {
        self.is_running() || self.is_missing || self.settles_at.is_some()
    }
}

#[derive(Debug, Default)]
struct Model {
    pace: Pace,
    is_once: bool,
    machines: Vec<Machine>,
    now: u64,
    wave: u32,
    soak_until: u64,
    is_paused: bool,
    is_finished: bool,
}

impl Model {
    fn count(&self, holds: impl Fn(&Machine) -> bool) -> u32 {
        self.machines.iter().filter(|machine| holds(machine)).count() as u32
    }

    fn wave_end(&self) -> u32 {
        self.pace.wave_end(self.wave, NODES as u32)
    }

    fn exceeds_threshold(&self, failures: u32) -> bool {
        self.pace
            .max_failures
            .is_some_and(|limit| match limit.is_percent {
                true => failures * 100 > limit.value * self.wave_end(),
                false => failures > limit.value,
            })
    }

    fn may_start(&self, machine: &Machine) -> bool {
        let at_site = self.count(|other| other.is_out_of_service() && other.place == machine.site);
        (machine.phase, machine.is_offline, machine.is_cordoned) == (Phase::Pending, false, false)
            && !(self.is_paused || self.is_finished)
            && self.count(Machine::is_out_of_service) < self.pace.max_in_flight
            && self
                .pace
                .per_label
                .as_ref()
                .is_none_or(|limit| at_site < limit.limit)
            && self.count(|machine| machine.fills_wave) < self.wave_end()
            && (machine.tries > 0 || !self.exceeds_threshold(self.count(|machine| machine.owes)))
    }

    fn check_threshold(&mut self) {
        let failures =
            self.count(|machine| machine.owes && matches!(machine.phase, Phase::Failed | Phase::Skipped));
        self.is_paused |= self.exceeds_threshold(failures) && !self.is_finished;
    }

    /// Passes waves and finishes. A rollout that waits for missing nodes stays in its wave.
    fn progress(&mut self, awaits_nodes: bool) {
        self.check_threshold();
        let is_busy =
            |machine: &Machine| machine.is_running() || machine.silent_at.or(machine.settles_at).is_some();
        if self.count(is_busy) > 0 || self.now < self.soak_until {
            return;
        }
        self.is_finished |= self.count(|machine| machine.phase == Phase::Pending) == 0;
        while !(self.is_paused || self.is_finished || awaits_nodes)
            && (self.wave as usize) < self.pace.waves.len()
            && self.count(|machine| machine.fills_wave) >= self.wave_end()
        {
            self.wave += 1;
        }
    }

    fn end(&mut self, at: usize, phase: Phase) {
        let is_limited = self.pace.per_label.is_some() || self.pace.max_in_flight < NODES as u32;
        let has_pending = self.count(|machine| machine.phase == Phase::Pending) > 0;
        let settles = is_limited && has_pending && self.pace.soak_ms > 0 && self.pace.check.is_empty();
        let machine = &mut self.machines[at];
        machine.phase = phase;
        machine.owes = phase == Phase::Failed;
        machine.ended_at = self.now;
        machine.silent_at = None;
        machine.is_missing = machine.has_run.0 && machine.is_offline;
        let settle = self.pace.soak_ms.min(limits::SETTLE);
        machine.settles_at =
            (settles && machine.has_run.0 && !machine.is_offline).then_some(self.now + settle);
    }

    /// Ends a job or check with this outcome; `None` if the node reported none.
    fn finish(&mut self, at: usize, outcome: Option<Outcome>, is_unchanged: bool) {
        let machine = &mut self.machines[at];
        let has_succeeded = outcome == Some(Outcome::Succeeded);
        if machine.phase == Phase::Job {
            machine.has_run.0 = outcome != Some(Outcome::Rejected);
            machine.has_run.1 |= machine.has_run.0;
            machine.fills_wave = outcome == Some(Outcome::Failed) || (has_succeeded && !is_unchanged);
            if has_succeeded && !self.pace.check.is_empty() {
                machine.phase = Phase::Check;
                return;
            } else if has_succeeded && !is_unchanged {
                self.soak_until = self.now + self.pace.soak_ms;
            }
        }
        self.end(
            at,
            if has_succeeded {
                Phase::Succeeded
            } else {
                Phase::Failed
            },
        );
    }

    fn detach(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        machine.is_offline = true;
        let is_recent = self.now <= machine.ended_at + self.pace.soak_ms + limits::WATCH;
        let has_ended = matches!(machine.phase, Phase::Succeeded | Phase::Failed);
        if has_ended && machine.has_run.0 && is_recent && !self.is_finished {
            machine.is_missing = true;
            machine.place = machine.site;
            machine.settles_at = None;
        }
        if machine.phase == Phase::Check || (machine.phase == Phase::Succeeded && machine.is_missing) {
            machine.silent_at = Some(self.now + self.pace.silence_ms);
        }
    }

    fn attach(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        machine.is_offline = false;
        machine.silent_at = None;
        // A finished rollout does not follow its nodes, so a retry looks again.
        machine.is_missing &= self.is_finished;
    }

    fn revoke(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        machine.is_revoked = true;
        machine.is_offline = true;
        match machine.phase {
            _ if self.is_finished => return,
            Phase::Pending => machine.phase = Phase::Skipped,
            Phase::Job | Phase::Check => self.finish(at, None, false),
            Phase::Succeeded if machine.silent_at.is_some() => self.end(at, Phase::Failed),
            Phase::Succeeded => machine.settles_at = None,
            _ if !machine.is_missing => return,
            _ => {}
        }
        self.machines[at].is_missing = false;
    }

    fn expire_timers(&mut self) {
        for at in 0..NODES {
            let now = self.now;
            let machine = &mut self.machines[at];
            machine.settles_at.take_if(|due| *due <= now);
            if machine.silent_at.is_some_and(|due| due <= now) {
                self.end(at, Phase::Failed);
            }
        }
    }

    fn resume(&mut self) {
        self.is_paused = false;
        for machine in &mut self.machines {
            machine.owes = false;
            machine.is_missing &= machine.silent_at.is_some();
        }
    }

    fn retry(&mut self) {
        self.is_paused = false;
        self.is_finished = false;
        for machine in &mut self.machines {
            machine.is_missing &= machine.is_offline && !machine.is_revoked;
            let is_spent = machine.is_revoked || (self.is_once && machine.has_run.1);
            if matches!(machine.phase, Phase::Failed | Phase::Skipped) && !is_spent {
                machine.phase = Phase::Pending;
                machine.fills_wave = false;
                machine.has_run.0 = false;
                machine.settles_at = None;
            }
        }
    }
}

struct History {
    fleet: Fleet,
    model: Model,
    random: TestRng,
}

impl History {
    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.next_u32() as usize % choices.len()].clone()
    }

    fn start(&mut self) {
        let per_label = |limit| {
            Some(PerLabel {
                key: "site".to_owned(),
                limit,
            })
        };
        let waves: &[&str] = self.pick(&[&[][..], &["1"], &["1", "50%"], &["25%", "4"]]);
        let pace = Pace {
            waves: waves.iter().map(|size| amount(size)).collect(),
            soak_ms: self.pick(&[0, 0, 4_000, 15_000]),
            check: self.pick(&["", "", "echo"]).to_owned(),
            max_in_flight: self.pick(&[1, 2, 3, limits::IN_FLIGHT]),
            per_label: self.pick(&[None, per_label(1), per_label(1), per_label(2)]),
            max_failures: self
                .pick(&[None, Some("0"), Some("1"), Some("5"), Some("40%")])
                .map(amount),
            until_ms: DAY,
            timeout_ms: 20_000,
            silence_ms: 8_000,
            hours: None,
        };
        let capability = self.pick(&["pay", "bundle.install", "bundle.install"]);
        self.model.pace = pace.clone();
        self.model.is_once = capability == "pay";
        self.fleet.start(capability, pace);
    }

    fn job(&self, at: usize) -> Option<Dispatch> {
        let id = self.fleet.target(at).dispatch_id?;
        dispatch::dispatch(&self.fleet.world.state, id)
    }

    fn step(&mut self) {
        let at = self.random.next_u32() as usize % NODES;
        let machine = self.model.machines[at].clone();
        let device_id = self.fleet.device(at);
        match self.random.next_u32() % 40 {
            0..3 => self.wait(),
            3..6 => self.command(),
            _ if machine.is_revoked => {}
            6..10 if !machine.is_offline => {
                self.model.detach(at);
                self.fleet.detach(at);
            }
            10..14 if machine.is_offline => {
                self.model.attach(at);
                let held = Vec::from_iter(
                    self.job(at)
                        .filter(|job| job.state().is_bound())
                        .map(|job| job.id),
                );
                self.fleet.attach(at, &held);
            }
            // A cordon lets a running job finish, but holds back a check.
            14 if !machine.is_running() => {
                self.model.machines[at].is_cordoned ^= true;
                let command: palyra_state::Command = match machine.is_cordoned {
                    true => nodes::Uncordon {
                        device_id,
                        ..Default::default()
                    }
                    .into(),
                    false => nodes::Cordon {
                        device_id,
                        ..Default::default()
                    }
                    .into(),
                };
                self.fleet.world.accept(operator("root"), command);
            }
            15 => {
                let relabelled = &mut self.model.machines[at];
                relabelled.site = 1 - relabelled.site;
                relabelled.was_relabelled = true;
                self.fleet.world.accept(
                    operator("root"),
                    labels::label(device_id, &format!("site=s{}", relabelled.site)),
                );
            }
            16 if self.pick(&[true, false]) => {
                self.model.revoke(at);
                let revoke = commands::revoke(&mut self.fleet.world, &format!("n{at}"));
                self.fleet.world.accept(operator("root"), revoke);
            }
            _ if !machine.is_offline => self.report(at),
            _ => {}
        }
        self.fleet.lead();
    }

    fn report(&mut self, at: usize) {
        let Some(job) = self.job(at).filter(|job| job.state().is_bound()) else {
            return;
        };
        let good = Outcome::Succeeded;
        let outcome = self.pick(&[good, good, good, good, Outcome::Failed, Outcome::Rejected]);
        let is_unchanged = job.capability == "bundle.install" && self.pick(&[true, false, false]);
        let mut result = kit::result(&job, outcome);
        result.complete.result = Bytes::from(format!(r#"{{"changed":{}}}"#, !is_unchanged));
        self.model.finish(at, Some(outcome), is_unchanged);
        self.fleet.world.accept(
            Actor::System,
            Report {
                results: vec![result],
            },
        );
    }

    fn wait(&mut self) {
        let time = self.pick(&[1_000, 5_000, 11_000, 21_000, 80_000]);
        self.model.now += time;
        for at in 0..NODES {
            if self.job(at).is_some_and(|job| job.deadline_at <= self.model.now) {
                self.model.finish(at, None, false);
            } else if self.job(at).is_some_and(|job| job.state().is_bound()) {
                // A check that the node has got decides its target, even if the node stays silent.
                self.model.machines[at]
                    .silent_at
                    .take_if(|due| *due <= self.model.now);
            }
        }
        self.model.expire_timers();
        self.fleet.wait(time);
    }

    fn command(&mut self) {
        let verb = self.pick(&["pause", "resume", "resume", "retry", "retry"]);
        let state = self.fleet.it().state();
        let command = kit::command(&mut self.fleet.world, verb);
        match (
            verb,
            self.fleet.world.run(operator("root"), command).reply.is_ok(),
        ) {
            ("pause", true) => self.model.is_paused = true,
            ("resume", true) if state == State::Paused => self.model.resume(),
            ("retry", true) => self.model.retry(),
            _ => {}
        }
    }

    /// Checks the starts and skips since the last step, and then the states.
    fn compare(&mut self) {
        let rollout = self.fleet.it();
        let model = &mut self.model;
        let targets = Vec::from_iter((0..NODES).map(|at| self.fleet.target(at)));
        let is_new = |model: &Model, at: usize| targets[at].tries > model.machines[at].tries;
        model.progress(rollout.awaits_nodes);
        for at in Vec::from_iter((0..NODES).filter(|at| is_new(model, *at))) {
            assert!(
                model.may_start(&model.machines[at]),
                "n{at} may not start: {model:#?}"
            );
            let machine = &mut model.machines[at];
            machine.phase = Phase::Job;
            machine.place = machine.site;
            machine.fills_wave = true;
            machine.tries += 1;
        }
        for (machine, target) in model.machines.iter_mut().zip(&targets) {
            if (machine.phase, machine.is_cordoned, target.state())
                == (Phase::Pending, true, TargetState::Skipped)
            {
                machine.phase = Phase::Skipped;
            }
        }
        model.progress(rollout.awaits_nodes);
        // A finished rollout has no places.
        let is_open = rollout.state().is_open();
        let expected = model
            .machines
            .iter()
            .map(|machine| (machine.phase, machine.is_missing && is_open));
        let found = targets.iter().map(|target| {
            let phase = match target.state() {
                TargetState::Pending => Phase::Pending,
                TargetState::Running if target.reason.is_empty() => Phase::Job,
                TargetState::Running => Phase::Check,
                TargetState::Succeeded => Phase::Succeeded,
                TargetState::Failed | TargetState::Unknown => Phase::Failed,
                TargetState::Skipped => Phase::Skipped,
            };
            (phase, target.is_missing && is_open)
        });
        assert_eq!(Vec::from_iter(found), Vec::from_iter(expected), "{model:#?}");
        let is_paused = rollout.state() == State::Paused && !rollout.awaits_nodes;
        let expected = (model.is_finished, model.is_paused && !model.is_finished);
        assert_eq!((!is_open, is_paused), expected, "{rollout:#?} {model:#?}");
        let idle = model
            .machines
            .iter()
            .position(|machine| model.may_start(machine) && !machine.was_relabelled);
        assert_eq!(idle, None, "this machine could start: {rollout:#?} {model:#?}");
    }
}

fn play(seeds: std::ops::Range<u32>) {
    let mut base = Fleet::of(NODES);
    base.offer("bundle.install");
    // The invariants have their own random histories, and would make these ten times as slow.
    base.world.checked = false;
    for at in 0..NODES {
        let label = labels::label(base.device(at), &format!("site=s{}", at % 2));
        base.world.accept(operator("root"), label);
    }
    for seed in seeds {
        println!("seed {seed}");
        let machine = |at| Machine {
            site: at % 2,
            ..Machine::default()
        };
        let mut history = History {
            model: Model {
                machines: (0..NODES).map(machine).collect(),
                now: base.world.at,
                ..Model::default()
            },
            fleet: base.clone(),
            random: TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(8)),
        };
        history.start();
        for _ in 0..150 {
            history.compare();
            history.step();
        }
        assert_eq!(
            palyra_state::invariants::check_records(&history.fleet.world.state),
            []
        );
    }
}

#[test]
fn apply_agrees_with_the_model_of_the_safety_limits() {
    play(0..100);
}

#[test]
#[ignore = "takes minutes without optimisation"]
fn apply_agrees_with_the_model_in_many_histories() {
    play(100..3_000);
}
