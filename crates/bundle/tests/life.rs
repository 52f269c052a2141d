//! Examples of [`life::step`]. The simulator's hosts, in `jepsen/sim`, run it under random faults.

use std::collections::BTreeSet;

use palyra_bundle::life::{
    self, Action, Answer, Conclusion, Effect, Event, Exit, JobError, Life, Millis, Observation, Order,
    Profile, ServiceState, Status,
};
use palyra_bundle::{Condition, Config, Error, Release, Result, State, Trial, Unpacked, code};

const MINUTE: Millis = 60_000;
const SECRET: &str = "password@1.1";

/// The state of a service at a given time after its activation.
type Program = fn(Millis) -> ServiceState;

fn steady(age: Millis) -> ServiceState {
    ServiceState::Running {
        run: 0,
        for_ms: age,
        is_restarted: false,
    }
}

/// A service that exits `lifetime` after each start, and is restarted two seconds later.
fn crashing(age: Millis, lifetime: Millis) -> ServiceState {
    let period = lifetime + 2_000;
    if age % period >= lifetime {
        return ServiceState::Exited(Exit::Status(1));
    }
    ServiceState::Running {
        run: age / period,
        for_ms: age % period,
        is_restarted: age >= period,
    }
}

fn copy_of(version: &str) -> Unpacked {
    Unpacked {
        release: Release {
            version: version.parse().unwrap(),
            digest: version.repeat(64),
        },
        dir: format!("{version}_1"),
        config: Config {
            secrets: [("password".to_owned(), SECRET.to_owned())].into(),
            ..Config::default()
        },
    }
}

/// One service, and a trial without a check.
fn profile_of(copy: &Unpacked) -> Profile {
    Profile {
        digest: copy.release.digest.clone(),
        trial: Some(Trial {
            check: String::new(),
            start_within_ms: MINUTE,
            healthy_for_ms: 30_000,
            restore_data: false,
            reaches_cluster: false,
        }),
        services: vec!["till".to_owned()],
        checks: Vec::new(),
        has_system_files: false,
        file_secrets: Vec::new(),
        readers: BTreeSet::new(),
    }
}

/// A machine with the steady version 1, on which a job installs version 2.
struct Machine {
    life: Life,
    now: Millis,
    wake_at: Millis,
    stored: State,
    /// The version whose service runs, and since when.
    active: Unpacked,
    activated_at: Millis,
    /// How long the last activation let the service postpone its stop.
    postpone_ms: Millis,
    old_program: Program,
    new_program: Program,
    /// Selects the actions that fail.
    fails: fn(&Action) -> bool,
    error_code: &'static str,
    reports: Vec<Status>,
    conclusion: Option<Conclusion>,
}

impl Machine {
    /// Returns the machine at the start of the trial.
    fn trying(new_program: Program) -> Machine {
        let mut machine = Machine {
            life: Life::new("shop"),
            now: MINUTE,
            wake_at: 0,
            stored: State::default(),
            active: copy_of("1"),
            activated_at: 0,
            postpone_ms: 0,
            old_program: steady,
            new_program,
            fails: |_| false,
            error_code: code::IO,
            reports: Vec::new(),
            conclusion: None,
        };
        machine.stored.accept(copy_of("1"));
        machine.order("job-1", Order::InstallFetched { is_deployed: true });
        assert_eq!(machine.active, copy_of("2"));
        machine
    }

    /// Returns the machine after version 2 has passed its trial.
    fn upgraded() -> Machine {
        let mut machine = Machine::trying(steady);
        machine.wait(MINUTE);
        assert_eq!(machine.conclusion.take().unwrap().error, None);
        machine
    }

    fn order(&mut self, job: &str, order: Order) {
        self.send(Event::Ordered {
            job: job.to_owned(),
            order,
            postpone_ms: 0,
            postpone_limit_ms: 5 * MINUTE,
        });
    }

    fn restart_agent(&mut self) {
        self.life = Life::new("shop");
        self.send(Event::AgentStarted { postpone_ms: 0 });
    }

    /// Applies an event, and performs the effects until the life sleeps.
    fn send(&mut self, event: Event) {
        let (life, effects) = life::step(std::mem::take(&mut self.life), self.now, event);
        self.life = life;
        for effect in effects {
            match effect {
                Effect::Run(action) => {
                    let result = self.perform(action);
                    self.send(Event::Done(result));
                }
                Effect::Observe(_) => self.send(Event::Observed(self.observe())),
                Effect::SleepUntil(time) => self.wake_at = time,
                Effect::Report(status) => self.reports.push(*status),
                Effect::Finish(_, conclusion) => self.conclusion = Some(*conclusion),
                Effect::Fetch(_) | Effect::Progress(..) => {}
            }
        }
    }

    fn perform(&mut self, action: Action) -> Result<Answer> {
        if (self.fails)(&action) {
            return Err(Error::new(self.error_code, "the disk has failed"));
        }
        Ok(match action {
            Action::Load => Answer::Loaded(Box::new(self.stored.clone()), BTreeSet::new()),
            Action::Save(state) => {
                self.stored = *state;
                Answer::Done
            }
            Action::Stage { kept, .. } => {
                let copy = copy_of(if kept.is_some() { "1" } else { "2" });
                Answer::Staged {
                    profile: profile_of(&copy),
                    copy: Box::new(copy),
                    is_rewritten: false,
                }
            }
            Action::Activate(activation) if activation.copy.as_ref() != Some(&self.active) => {
                self.postpone_ms = activation.postpone_ms;
                self.active = activation.copy.unwrap();
                self.activated_at = self.now;
                Answer::Done
            }
            Action::Inspect(copy) => Answer::Inspected {
                profile: Some(profile_of(&copy)),
                difference: None,
                rest_ms: 0,
            },
            Action::ReadOutput(_) => Answer::Output("till:\nno such table\n".to_owned()),
            _ => Answer::Done,
        })
    }

    fn observe(&self) -> Observation {
        let program = if self.active == copy_of("2") {
            self.new_program
        } else {
            self.old_program
        };
        Observation {
            services: vec![("till".to_owned(), program(self.now - self.activated_at))],
            ..Observation::default()
        }
    }

    fn wait(&mut self, duration: Millis) {
        let end = self.now + duration;
        while self.wake_at <= end {
            self.now = self.wake_at;
            self.send(Event::Woke);
        }
        self.now = end;
    }

    fn status(&self) -> &Status {
        self.reports.last().unwrap()
    }

    fn failure(&self) -> &str {
        match &self.conclusion.as_ref().unwrap().error {
            Some(JobError::Unhealthy { message, .. }) => message,
            other => panic!("the job has ended with {other:?}"),
        }
    }
}

#[test]
fn slow_start_without_check_passes_although_service_exits_at_first() {
    let mut machine = Machine::trying(|age| match age.checked_sub(20_000) {
        None => crashing(age, 2_000),
        Some(for_ms) => ServiceState::Running {
            run: 5,
            for_ms,
            is_restarted: true,
        },
    });
    machine.wait(49_000);
    assert_eq!(
        machine.conclusion, None,
        "the 30 seconds count from the last start"
    );
    machine.wait(2_000);
    assert_eq!(machine.stored.current(), Some(&copy_of("2")));
    assert_eq!(machine.status().report.condition, Some(Condition::Working));
    assert_eq!(machine.conclusion.unwrap().error, None);
}

#[test]
fn version_that_was_never_healthy_is_not_called_healthy() {
    let mut machine = Machine::trying(|age| crashing(age, 1_500));
    machine.wait(2 * MINUTE);
    assert_eq!(
        machine.failure(),
        "version 1 runs again, because version 2 was not healthy within 1m: the service till exited with status 1"
    );
    assert!(
        machine
            .reports
            .iter()
            .all(|status| status.version == "1".parse().ok())
    );
}

#[test]
fn undo_continues_when_save_fails_and_save_is_retried() {
    let mut machine = Machine::trying(|age| crashing(age, 0));
    machine.fails = |action| matches!(action, Action::Save(_));
    machine.wait(2 * MINUTE);
    assert_eq!(machine.active, copy_of("1"));
    assert_eq!(machine.stored.tried(), Some(&copy_of("2")));
    assert!(machine.failure().contains("cannot record its last change"));
    assert!(machine.status().pending.is_some());

    machine.fails = |_| false;
    machine.wait(30_000);
    assert_eq!(machine.stored.tried(), None);
    assert_eq!(machine.status().pending, None);
}

#[test]
fn undo_waits_while_disk_names_new_version_as_accepted() {
    let mut machine = Machine::trying(steady);
    // The save of the passed trial reaches the disk, and fails all the same.
    machine.stored.end_trial(None);
    machine.fails = |action| matches!(action, Action::Save(_));
    machine.wait(2 * MINUTE);
    assert_eq!(machine.active, copy_of("2"));
    assert_eq!(machine.status().report.condition, Some(Condition::Unknown));

    machine.fails = |_| false;
    machine.wait(30_000);
    assert_eq!(machine.active, copy_of("1"));
    assert_eq!(machine.stored.current(), Some(&copy_of("1")));
}

#[test]
fn rollback_that_fails_before_its_commit_is_shown_and_retried() {
    let failing_steps: [fn(&Action) -> bool; 3] = [
        |action| matches!(action, Action::Stage { .. }),
        |action| matches!(action, Action::Import { .. }),
        |action| matches!(action, Action::Save(_)),
    ];
    for fails in failing_steps {
        let mut machine = Machine::upgraded();
        machine.fails = fails;
        machine.order("job-2", Order::Rollback);
        let Some(JobError::Step(error)) = machine.conclusion.take().unwrap().error else {
            panic!("the job has not failed");
        };
        assert!(error.message.ends_with("keeps trying to go back to version 1"));
        let reports = machine.reports.len();
        machine.wait(10 * MINUTE);
        assert_eq!(machine.reports.len(), reports, "a retry reports nothing new");
        assert!(machine.status().pending.is_some());
        assert_eq!(machine.active, copy_of("2"));

        machine.fails = |_| false;
        machine.wait(2 * MINUTE);
        assert_eq!(machine.active, copy_of("1"));
        assert_eq!(machine.postpone_ms, 5 * MINUTE, "a retry waits for a sale too");
        assert_eq!(machine.stored.current(), Some(&copy_of("1")));
        assert_eq!(machine.status().pending, None);
        assert_eq!(machine.status().report.condition, Some(Condition::Working));
        assert_eq!(machine.conclusion, None, "the job has had its result");
    }
}

#[test]
fn due_rollback_survives_restart_and_matches_golden_file() {
    let mut machine = Machine::upgraded();
    machine.fails = |action| matches!(action, Action::Import { .. });
    machine.order("job-2", Order::Rollback);
    let golden = include_str!("golden/rollback.json");
    assert_eq!(
        serde_json::to_string_pretty(&machine.stored).unwrap(),
        golden.trim_end()
    );

    machine.stored = serde_json::from_str(golden).unwrap();
    machine.restart_agent();
    assert_eq!(
        machine.status().pending.as_deref(),
        Some("cannot go back to version 1, and keeps trying: the disk has failed")
    );
    machine.fails = |_| false;
    machine.wait(30_000);
    assert_eq!(machine.active, copy_of("1"));
}

#[test]
fn later_installation_ends_a_due_rollback_even_if_it_fails() {
    let mut machine = Machine::upgraded();
    machine.fails = |action| matches!(action, Action::Import { .. });
    machine.order("job-2", Order::Rollback);
    machine.order("job-3", Order::InstallFetched { is_deployed: false });
    machine.fails = |_| false;
    machine.restart_agent();
    machine.wait(10 * MINUTE);
    assert_eq!(machine.active, copy_of("2"));
    assert_eq!(machine.status().pending, None);
}

#[test]
fn retried_rollback_to_a_failing_version_is_reported_and_delays_no_job() {
    let mut machine = Machine::upgraded();
    machine.old_program = |age| crashing(age, 0);
    machine.fails = |action| matches!(action, Action::Import { .. });
    machine.order("job-2", Order::Rollback);
    machine.fails = |_| false;
    machine.wait(5_000);
    assert_eq!(machine.status().report.condition, Some(Condition::Failing));
    machine.order("job-3", Order::Remove);
    assert_eq!(machine.stored.current(), None);
}

#[test]
fn rollback_that_fails_before_a_short_deadline_has_the_output() {
    let mut machine = Machine::upgraded();
    machine.old_program = |age| crashing(age, 0);
    machine.order("job-2", Order::Rollback);
    machine.wait(5_000);
    machine.send(Event::DeadlineNear("job-2".to_owned()));
    assert!(machine.failure().contains("exited with status 1"));
    assert!(machine.conclusion.unwrap().output.contains("no such table"));
}

#[test]
fn refused_rollback_is_not_retried() {
    let mut machine = Machine::upgraded();
    machine.fails = |action| matches!(action, Action::Stage { .. });
    machine.error_code = code::UNTRUSTED;
    machine.order("job-2", Order::Rollback);
    machine.fails = |_| false;
    machine.wait(10 * MINUTE);
    assert_eq!(machine.active, copy_of("2"));
    assert_eq!(machine.status().pending, None);
}

#[test]
fn rollback_succeeds_before_a_short_deadline_without_claiming_that_it_works() {
    let mut machine = Machine::upgraded();
    machine.order("job-2", Order::Rollback);
    machine.wait(5_000);
    assert_eq!(machine.conclusion, None);
    machine.send(Event::DeadlineNear("job-2".to_owned()));
    let conclusion = machine.conclusion.take().unwrap();
    assert_eq!(conclusion.error, None);
    assert_eq!(conclusion.health.unwrap().condition, Condition::Unknown);
    machine.wait(MINUTE);
    assert_eq!(machine.status().report.condition, Some(Condition::Working));
}

#[test]
fn near_deadline_does_not_shorten_a_trial() {
    let mut machine = Machine::trying(steady);
    machine.send(Event::DeadlineNear("job-1".to_owned()));
    machine.wait(29_000);
    assert_eq!(machine.conclusion, None);
    machine.wait(2_000);
    assert_eq!(machine.stored.current(), Some(&copy_of("2")));
}

#[test]
fn read_error_does_not_make_bundle_look_uninstalled() {
    let mut machine = Machine::trying(steady);
    machine.fails = |action| matches!(action, Action::Load);
    machine.wait(MINUTE);
    assert_eq!(machine.status().version, "2".parse().ok());
    assert_eq!(machine.status().report.problem, "the disk has failed");
}

#[test]
fn flapping_service_causes_bounded_number_of_reports() {
    let mut machine = Machine::trying(|age| crashing(age, 2 * MINUTE));
    machine.wait(MINUTE);
    machine.reports.clear();
    machine.wait(180 * MINUTE);
    assert!(machine.reports.len() < 10, "{:#?}", machine.reports);
    assert_eq!(machine.status().report.condition, Some(Condition::Failing));
}

#[test]
fn service_that_was_killed_reports_why_it_does_not_come_back() {
    let mut machine = Machine::trying(|age| match age / MINUTE {
        0..5 => crashing(age, 60 * MINUTE),
        5 => ServiceState::Exited(Exit::Signal(9)),
        minute => ServiceState::Exited(Exit::Status(i32::try_from(minute).unwrap() - 5)),
    });
    machine.wait(MINUTE);
    machine.reports.clear();
    machine.wait(30 * MINUTE);
    let causes = Vec::from_iter(machine.reports.iter().map(|status| status.report.cause.as_str()));
    let expected = [
        "the service till was killed by signal 9",
        "the service till exited with status 1",
    ];
    assert_eq!(causes, expected);
}

#[test]
fn state_with_unfinished_steps_matches_golden_file() {
    let mut machine = Machine::trying(|age| crashing(age, 0));
    machine.fails = |action| matches!(action, Action::Activate(_) | Action::Forget(_));
    machine.send(Event::SecretsWithdrawn(BTreeSet::from([SECRET.to_owned()])));
    machine.wait(3 * MINUTE);
    let mut state = machine.stored;
    let mut reconfigured = copy_of("1");
    reconfigured
        .config
        .settings
        .insert("greeting".to_owned(), "hello".to_owned());
    state.accept(reconfigured);

    let golden = std::fs::read_to_string("tests/golden/unfinished.json").unwrap();
    assert_eq!(serde_json::to_string_pretty(&state).unwrap(), golden.trim_end());
    assert_eq!(serde_json::from_str::<State>(&golden).unwrap(), state);
}
