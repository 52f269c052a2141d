//! The life of a bundle whose system files can cut the machine off.

use std::collections::BTreeSet;

use palyra_bundle::life::{
    self, Action, Answer, Conclusion, Effect, Event, JobError, Life, Millis, Observation, Order, Profile,
    Status,
};
use palyra_bundle::{Config, Error, Release, Result, State, Trial, Unpacked, code};

const MINUTE: Millis = 60_000;
const WIFI: &str = "wifi@1.1";
/// The files that the machine has without the bundle.
const ORIGINALS: &str = "0";
/// A version without system files or a trial.
const PLAIN: &str = "9";

fn copy_of(version: &str) -> Unpacked {
    Unpacked {
        release: Release {
            version: version.parse().unwrap(),
            digest: version.repeat(64),
        },
        dir: format!("{version}_1"),
        config: Config {
            secrets: [("wifi".to_owned(), WIFI.to_owned())].into(),
            ..Config::default()
        },
    }
}

fn profile_of(copy: &Unpacked) -> Profile {
    let has_files = copy.release.version.as_str() != PLAIN;
    Profile {
        digest: copy.release.digest.clone(),
        trial: has_files.then(|| Trial {
            check: String::new(),
            start_within_ms: MINUTE,
            healthy_for_ms: 30_000,
            restore_data: false,
            reaches_cluster: true,
        }),
        services: Vec::new(),
        checks: Vec::new(),
        has_system_files: has_files,
        file_secrets: vec!["wifi".to_owned()],
        readers: BTreeSet::new(),
    }
}

/// A machine with version 1.
struct Machine {
    life: Life,
    now: Millis,
    wake_at: Millis,
    stored: State,
    /// The version that the next installation brings.
    next: &'static str,
    /// The version whose files are in `/etc`.
    files: String,
    /// Says whether a new connection works with these files at this time.
    connects: fn(&str, Millis) -> bool,
    /// The error code with which the root runner responds to a confirmation.
    refusal: Option<&'static str>,
    rehearsals: u32,
    is_secret_deleted: bool,
    status: Status,
    conclusion: Option<Conclusion>,
}

impl Machine {
    fn new(connects: fn(&str, Millis) -> bool) -> Machine {
        let mut machine = Machine {
            life: Life::new("base"),
            now: 0,
            wake_at: 0,
            stored: State::default(),
            next: "2",
            files: "1".to_owned(),
            connects,
            refusal: None,
            rehearsals: 0,
            is_secret_deleted: false,
            status: Status::default(),
            conclusion: None,
        };
        machine.stored.accept(copy_of("1"));
        machine.send(Event::AgentStarted { postpone_ms: 0 });
        machine
    }

    fn begin(&mut self, order: Order) {
        self.send(Event::Ordered {
            job: format!("job-{}", self.now),
            order,
            postpone_ms: 0,
            postpone_limit_ms: 0,
        });
    }

    /// Runs a job, and returns its error code and message.
    fn run(&mut self, order: Order) -> Option<(String, String)> {
        self.begin(order);
        self.wait(5 * MINUTE);
        match self.conclusion.take().unwrap().error? {
            JobError::Unhealthy { code, message } => Some((code, message)),
            other => panic!("the job has ended with {other:?}"),
        }
    }

    fn install(&mut self) -> Option<(String, String)> {
        self.run(Order::InstallFetched { is_deployed: true })
    }

    fn withdraw(&mut self) {
        self.send(Event::SecretsWithdrawn([WIFI.to_owned()].into()));
        self.wait(5 * MINUTE);
    }

    fn send(&mut self, event: Event) {
        let (life, effects) = life::step(std::mem::take(&mut self.life), self.now, event);
        self.life = life;
        for effect in effects {
            match effect {
                Effect::Run(action) => {
                    let result = self.perform(action);
                    self.send(Event::Done(result));
                }
                Effect::Observe(_) => self.send(Event::Observed(Observation::default())),
                Effect::SleepUntil(time) => self.wake_at = time,
                Effect::Report(status) => self.status = *status,
                Effect::Finish(_, conclusion) => self.conclusion = Some(*conclusion),
                Effect::Fetch(_) | Effect::Progress(..) => {}
            }
        }
    }

    fn perform(&mut self, action: Action) -> Result<Answer> {
        match action {
            Action::Load => return Ok(Answer::Loaded(Box::new(self.stored.clone()), BTreeSet::new())),
            Action::Stage { kept, .. } => {
                let copy = copy_of(if kept.is_some() { "1" } else { self.next });
                return Ok(Answer::Staged {
                    profile: profile_of(&copy),
                    copy: Box::new(copy),
                    is_rewritten: false,
                });
            }
            Action::Inspect(copy) => {
                return Ok(Answer::Inspected {
                    profile: Some(profile_of(&copy)),
                    difference: None,
                    rest_ms: 0,
                });
            }
            Action::Dial if !(self.connects)(&self.files, self.now) => {
                return Err(Error::new(code::IO, "timed out"));
            }
            Action::Confirm => {
                if let Some(code) = self.refusal {
                    return Err(Error::new(code, "ssh.service has not kept running"));
                }
            }
            Action::Save(state) => self.stored = *state,
            Action::Activate(activation) => self.files = activation.copy.unwrap().release.version.into(),
            Action::Rehearse(_) => {
                self.rehearsals += 1;
                self.files = ORIGINALS.to_owned();
            }
            Action::Remove { .. } => self.files = ORIGINALS.to_owned(),
            Action::Forget(_) => self.is_secret_deleted = true,
            _ => {}
        }
        Ok(Answer::Done)
    }

    fn wait(&mut self, duration: Millis) {
        let end = self.now + duration;
        while self.wake_at <= end {
            self.now = self.wake_at;
            self.send(Event::Woke);
        }
        self.now = end;
    }

    /// Asserts that the stored state and the files agree on this version.
    fn assert_has(&self, version: &str) {
        assert_eq!(self.stored.running().unwrap().release, copy_of(version).release);
        assert_eq!(self.files, version);
    }
}

#[test]
fn version_that_blocks_new_connections_is_undone() {
    let mut machine = Machine::new(|files, _| files != "2");
    let (code, message) = machine.install().unwrap();
    assert_eq!(code, "cut_off");
    assert!(
        message.starts_with("version 1 runs again, because version 2 cut the machine off"),
        "{message}"
    );
    machine.assert_has("1");
}

#[test]
fn cluster_that_is_down_does_not_make_a_version_bad() {
    let mut machine = Machine::new(|_, now| now > 4 * MINUTE);
    let (code, message) = machine.install().unwrap();
    assert_eq!(code, "could_not_check", "{message}");
    machine.assert_has("1");
    assert_eq!(machine.install(), None);
    machine.assert_has("2");
}

#[test]
fn short_outage_does_not_fail_a_trial() {
    let mut machine = Machine::new(|_, now| now > 50_000);
    assert_eq!(machine.install(), None);
    machine.assert_has("2");
}

#[test]
fn agent_that_restarts_before_it_has_dialled_again_blames_no_version() {
    let mut machine = Machine::new(|_, _| false);
    machine.begin(Order::InstallFetched { is_deployed: true });
    machine.wait(MINUTE + 5_000);
    machine.assert_has("1");
    let stored = serde_json::to_string(&machine.stored).unwrap();
    assert!(stored.contains("could_not_check"), "{stored}");
}

#[test]
fn trial_fails_if_a_reloaded_unit_has_stopped_or_the_runner_has_undone_it() {
    for (refusal, expected) in [("N1321", "check_failed"), (code::UNDONE, "unconfirmed")] {
        let mut machine = Machine::new(|_, _| true);
        machine.refusal = Some(refusal);
        assert_eq!(machine.install().unwrap().0, expected);
        machine.assert_has("1");
    }
}

#[test]
fn rollback_that_would_cut_the_machine_off_is_undone() {
    let mut machine = Machine::new(|files, _| files != "1");
    assert_eq!(machine.install(), None);
    assert_eq!(machine.run(Order::Rollback).unwrap().0, "cut_off");
    machine.assert_has("2");
    machine.connects = |_, _| true;
    assert_eq!(machine.run(Order::Rollback), None);
    machine.assert_has("1");
}

#[test]
fn files_stay_if_the_originals_would_cut_the_machine_off() {
    for order in [Order::Remove, Order::InstallFetched { is_deployed: true }] {
        let mut machine = Machine::new(|files, _| files == "1");
        machine.next = PLAIN;
        let (code, message) = machine.run(order).unwrap();
        assert_eq!(code, "cut_off");
        assert!(message.starts_with("nothing was changed"), "{message}");
        machine.assert_has("1");
        machine.connects = |_, _| true;
        assert_eq!(machine.run(order), None);
        assert_ne!(machine.files, "1");
    }
}

#[test]
fn cancelled_removal_writes_the_files_again() {
    let mut machine = Machine::new(|_, _| true);
    machine.begin(Order::Remove);
    assert_eq!(machine.files, ORIGINALS);
    machine.send(Event::Cancelled {
        job: "job-0".to_owned(),
        postpone_ms: 0,
    });
    machine.wait(MINUTE);
    assert!(machine.conclusion.as_ref().unwrap().error.is_some());
    machine.assert_has("1");
}

#[test]
fn secret_that_the_connection_needs_stays_and_is_reported() {
    let mut machine = Machine::new(|files, _| files == "1");
    machine.withdraw();
    machine.withdraw();
    machine.assert_has("1");
    assert_eq!(machine.rehearsals, 1, "each rehearsal interrupts the network");
    assert!(!machine.is_secret_deleted && machine.status.report.secrets.contains(WIFI));
    assert!(
        machine
            .status
            .report
            .problem
            .starts_with("keeps a withdrawn secret")
    );

    machine.connects = |_, _| true;
    machine.wait(60 * MINUTE);
    machine.withdraw();
    assert!(machine.is_secret_deleted && machine.status.report.secrets.is_empty());
    assert_eq!(machine.status.report.problem, "");
}
