//! Compares the agent's reports and results with the true state of a [`Host`].
//!
//! A machine cannot recover from three events without a command, and the checks then require that it reports the cause:
//! the owner damages the agent's `state.json`; the owner deletes the root runner's store; the agent restarts after a
//! removal that the disk has refused to record. If the owner deletes the agent's store, the machine reports no bundle,
//! and leaves its services running. A rollback stays pending while the owner has damaged the kept version.

use std::collections::BTreeSet;

use palyra_bundle::life::switch::DataCopy;
use palyra_bundle::life::{Conclusion, JobError, Millis, Order};
use palyra_bundle::{Condition, Report, State, Unpacked};

use super::agent::CHECK_EVERY;
use super::catalog::Behaviour;
use super::{Host, Output, is_same};

/// How long the agent may take to notice a change: one run of the check, and two observations.
const NOTICED_WITHIN: Millis = CHECK_EVERY + 3_500;

/// Returns the message from the enclosing check unless the condition holds.
macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Some(format!($($message)+));
        }
    };
}

impl Host {
    /// Checks a host that has had time to settle since its last fault and its last job.
    pub(crate) fn problems(&self) -> Vec<String> {
        let disk = &self.system.disk;
        let found = match self.store.load() {
            _ if self.store.is_deleted && self.status.version.is_none() => {
                vec![("report-true", self.check_without_state())]
            }
            _ if disk.is_full && disk.reserve == 0 => vec![("report-true", self.check_without_state())],
            Err(_) => vec![("works-or-says-why", self.check_damaged())],
            Ok(state) => vec![
                ("report-true", self.check_report(state.current())),
                ("works-or-says-why", self.check_finished(&state)),
                (
                    "works-or-says-why",
                    state.current().and_then(|copy| self.check_works(copy)),
                ),
                ("data-restored", self.system.ledger.check(&self.system.data)),
            ],
        };
        let report = &self.status.report;
        found
            .into_iter()
            .filter_map(|(check, problem)| {
                Some(format!("deployment.{check}: {}; it reports {report}", problem?))
            })
            .collect()
    }

    /// The lasting condition of the services that `copy` declares. One that keeps crashing is failing in between, too.
    fn true_condition(&self, copy: &Unpacked) -> Condition {
        let profile = &self.catalog.build_of(copy).profile;
        let mut is_stopped = false;
        for service in &profile.services {
            match self.system.units.get(service).map(|unit| &unit.process) {
                Some(None) => is_stopped = true,
                Some(Some(process)) if process.exit.is_none() => {}
                _ => return Condition::Failing,
            }
        }
        if is_stopped {
            Condition::Stopped
        } else if profile.checks.is_empty() || self.system.passes_check(&profile.services) {
            Condition::Working
        } else {
            Condition::Failing
        }
    }

    /// Whether the version and the configuration in the last report serve at this moment.
    fn reported_version_serves(&self) -> bool {
        let report = &self.status.report;
        let mut builds = self.catalog.released.iter().chain(&self.catalog.drafts);
        let Some(build) = builds.find(|build| Report::short_digest(&build.release.digest) == report.digest)
        else {
            return false;
        };
        let services = &build.profile.services;
        let all_serve = services.iter().all(|service| {
            self.system.process(service).is_some_and(|process| {
                let copy = &process.command.copy;
                process.serves(self.system.now)
                    && copy.release == build.release
                    && copy.config.digest() == report.config
            })
        });
        all_serve && (build.profile.checks.is_empty() || self.system.passes_check(services))
    }

    /// The stored state was deleted, or is behind on a disk that refuses writes. Good news must be true all the same.
    fn check_without_state(&self) -> Option<String> {
        let report = &self.status.report;
        let says_working = report.condition == Some(Condition::Working);
        require!(
            !says_working || self.reported_version_serves(),
            "without its state, the version does not work"
        );
        let are_reported = self
            .system
            .values
            .keys()
            .all(|source| report.secrets.contains(source));
        require!(
            are_reported || !report.problem.is_empty(),
            "without its state, a secret is not reported"
        );
        None
    }

    /// A deployment installs its version again on a machine that reports it as altered.
    fn needs_reinstallation(&self) -> bool {
        self.faults.is_runner_copy_lost && self.status.report.is_altered
    }

    fn check_damaged(&self) -> Option<String> {
        let says_why = self.status.version.is_none() && !self.status.report.problem.is_empty();
        require!(says_why, "state.json is damaged");
        None
    }

    fn check_report(&self, current: Option<&Unpacked>) -> Option<String> {
        let report = &self.status.report;
        let version = current.map(|copy| &copy.release.version);
        require!(
            self.status.version.as_ref() == version,
            "the version is {version:?}"
        );
        let digest = current.map_or("", |copy| Report::short_digest(&copy.release.digest));
        require!(report.digest == digest, "the manifest has the digest {digest:?}");
        let config = current.map_or(String::new(), |copy| copy.config.digest());
        require!(
            report.config == config,
            "the configuration has the digest {config:?}"
        );
        let difference = current.and_then(|copy| self.difference(copy));
        require!(
            report.is_altered == difference.is_some(),
            "the difference is {difference:?}"
        );
        let held: BTreeSet<String> = self.system.values.keys().cloned().collect();
        let were_deleted = self.needs_reinstallation() && held.is_subset(&report.secrets);
        require!(
            held == report.secrets || were_deleted,
            "the machine holds the secrets {held:?}"
        );

        let mut condition = current.map(|copy| self.true_condition(copy));
        if condition == Some(Condition::Working) && difference.is_some() {
            condition = Some(Condition::Unknown);
        }
        // Without the manifest, a restarted agent does not know which services to observe.
        let lacks_manifest = current.is_some_and(|copy| !self.store.dirs.contains_key(&copy.dir));
        let cannot_know = lacks_manifest && report.condition == Some(Condition::Unknown);
        require!(
            report.condition == condition || cannot_know,
            "the condition is {condition:?}"
        );
        let says_working = report.condition == Some(Condition::Working);
        require!(
            !says_working || self.reported_version_serves(),
            "another version or configuration runs"
        );
        None
    }

    /// Checks that nothing is left of any change.
    fn check_finished(&self, state: &State) -> Option<String> {
        require!(self.jobs.is_empty(), "a job has no result");
        require!(state.tried().is_none(), "the agent's trial has not ended");
        require!(
            self.runner_state().tried().is_none(),
            "the root runner's trial has not ended"
        );
        require!(
            self.offered.as_ref() == state.current(),
            "the agent offers another version"
        );
        if self.needs_reinstallation() {
            return None;
        }
        require!(
            self.status.pending.is_none() || self.lacks_way_back(state),
            "a step is still pending"
        );
        require!(
            self.system.data_copy == DataCopy::None,
            "the copy of the data is left over"
        );
        for process in self
            .system
            .units
            .values()
            .filter_map(|unit| unit.process.as_ref())
        {
            let copy = &process.command.copy;
            let is_accepted = state.current().is_some_and(|current| is_same(current, copy));
            require!(
                is_accepted,
                "a service runs a version that is not accepted: {copy:?}"
            );
        }
        None
    }

    /// Whether the pending step is a rollback to a version whose files the owner has damaged.
    fn lacks_way_back(&self, state: &State) -> bool {
        let pending = self.status.pending.as_deref().unwrap_or_default();
        let Some(kept) = state.previous().filter(|_| pending.starts_with("cannot go back")) else {
            return false;
        };
        let has_runner_copy = self
            .runner_state()
            .copies()
            .any(|own| own.release == kept.release && self.system.store.is_intact(own));
        let is_intact =
            self.store.is_intact(kept) && (has_runner_copy || !self.catalog.build_of(kept).has_services());
        !is_intact && self.faults.owner_acted_at.is_some()
    }

    fn check_works(&self, current: &Unpacked) -> Option<String> {
        let difference = self.difference(current);
        let condition = self.true_condition(current);
        if condition == Condition::Working && difference.is_none() {
            return None;
        }
        require!(
            !self.status.report.cause.is_empty(),
            "no cause is given for {condition:?}, {difference:?}"
        );
        let build = self.catalog.build_of(current);
        let is_good = matches!(
            build.behaviour,
            Behaviour::Good | Behaviour::StartsSlowly | Behaviour::NoServices
        );
        let must_work = is_good && self.system.suits(&build, current) && self.faults.owner_acted_at.is_none();
        require!(
            !must_work || self.needs_reinstallation(),
            "a good version that nobody has touched is {condition:?}, {difference:?}"
        );
        None
    }

    /// Checks the result of a job at the moment when the agent gives it.
    pub(super) fn check_conclusion(&mut self, job: &str, conclusion: &Conclusion) {
        let now = self.system.now;
        let was_disturbed = self
            .faults
            .owner_acted_at
            .is_some_and(|at| now < at + NOTICED_WITHIN);
        let order = self.request(job).order;
        let mut is_true = true;
        match &conclusion.error {
            // The operator reads this sentence, so the check reads it too.
            Some(JobError::Unhealthy { message, .. }) if message.contains("runs again") => {
                self.reach("host-old-version-runs-again");
                is_true = self.reported_version_serves();
            }
            Some(JobError::Unhealthy { message, .. }) if message.contains("fails too") => {
                self.reach("host-old-version-fails-too");
            }
            Some(JobError::Unhealthy { code, .. }) if code == "cancelled" => {
                self.reach("host-trial-cancelled")
            }
            Some(_) => {}
            None if order == Order::Remove => {
                self.reach("host-removed");
                is_true = self.system.units.is_empty() && self.system.values.is_empty();
            }
            None => {
                self.reach(if order == Order::Rollback {
                    "host-rolled-back"
                } else {
                    "host-installed"
                });
                let condition = conclusion.health.as_ref().map(|health| health.condition);
                is_true = condition != Some(Condition::Working)
                    || self.reported_version_serves()
                    || self.has_just_crashed();
            }
        }
        if !is_true && !was_disturbed {
            let problem = format!("deployment.report-true: the result of a job is false: {conclusion:?}");
            self.outputs.push(Output::Problem(problem));
        }
    }

    /// Whether a service that had been serving has exited since the agent's last observation.
    fn has_just_crashed(&self) -> bool {
        let mut processes = self
            .system
            .units
            .values()
            .filter_map(|unit| unit.process.as_ref());
        processes.any(|process| process.serves(self.observed_at) && !process.serves(self.system.now))
    }
}
