//! [`Watch`]: turns the observations of the current version into the condition that the machine reports.
//!
//! Each change of that condition is an entry in the cluster's log. Invariants: bad news wait for at most one more
//! observation; good news wait longer after each relapse, so a flapping bundle stays at its worse condition.

use super::finding::{Finding, Kind};
use super::{Health, Look, Millis, Observation, Profile};
use crate::Condition;

/// The cause while nothing can be said about the current version.
pub(super) const CHANGING: &str = "a change of its version or settings is in progress";
/// The pause between two observations. It is shorter than the delay of a restart, so that each exit status is seen.
pub(super) const PAUSE: Millis = 1_500;
/// How often the checks of a bundle that does not work are run, whatever their own interval.
const RECHECK_EVERY: Millis = 10_000;
/// How long a failed bundle must do well before it is reported as working. Each relapse doubles this time.
const RECOVERY_MIN: Millis = 10_000;
const RECOVERY_MAX: Millis = 10 * 60_000;
/// After this time without a failure, the next one is no relapse.
const FORGOTTEN_AFTER: Millis = 3_600_000;

#[derive(Debug, Clone, Default)]
enum Reported {
    /// This agent has not looked yet.
    #[default]
    Nothing,
    Working,
    NotWorking {
        finding: Finding,
        last_seen_at: Millis,
        /// Whether the finding is about a later exit than the first.
        is_later_exit: bool,
    },
}

/// The reported condition, and what is needed to damp it.
#[derive(Debug, Clone, Default)]
pub(super) struct Watch {
    reported: Reported,
    /// Whether the last observation had a finding that the next must confirm.
    is_in_doubt: bool,
    /// The runs of the services that have been seen working.
    working_runs: Vec<u64>,
    /// When the bundle was last as bad as it is reported.
    last_bad_at: Millis,
    failures: u32,
    recheck_at: Millis,
    /// The last [`Observation::stopped_reader`]. It fails no trial of a version that leaves its file as it is.
    stopped_reader: Option<String>,
}

impl Watch {
    /// The watch of a bundle that is being changed.
    pub(super) fn changing(now: Millis) -> Watch {
        Watch::not_working(now, Finding::new(Kind::Starting, CHANGING))
    }

    /// The watch after a proof that has passed with this observation.
    pub(super) fn working(observation: &Observation) -> Watch {
        Watch {
            reported: Reported::Working,
            working_runs: observation.run_ids(),
            stopped_reader: observation.stopped_reader.clone(),
            ..Watch::default()
        }
    }

    /// The watch after a proof that has failed.
    pub(super) fn not_working(now: Millis, finding: Finding) -> Watch {
        let mut watch = Watch::default();
        watch.report(now, finding);
        watch
    }

    pub(super) fn health(&self) -> Option<Health> {
        if let (Reported::Working, Some(unit)) = (&self.reported, &self.stopped_reader) {
            let cause = format!("{unit} is not running, so its system file is not in effect");
            return Some(Finding::new(Kind::Stopped, cause).health());
        }
        self.health_of_services()
    }

    fn health_of_services(&self) -> Option<Health> {
        match &self.reported {
            Reported::Nothing => None,
            Reported::Working => Some(Health::working()),
            Reported::NotWorking { finding, .. } => Some(finding.health()),
        }
    }

    /// The finding, if the bundle is reported as failing.
    pub(super) fn failure(&self) -> Option<&Finding> {
        self.finding()
            .filter(|finding| finding.kind.condition() == Condition::Failing)
    }

    fn finding(&self) -> Option<&Finding> {
        match &self.reported {
            Reported::NotWorking { finding, .. } => Some(finding),
            _ => None,
        }
    }

    /// Whether the bundle is reported as working, and the observation has nothing against that.
    pub(super) fn is_still_working(&self, profile: &Profile, observation: &Observation) -> bool {
        matches!(self.reported, Reported::Working) && self.find(profile, observation).is_none()
    }

    pub(super) fn look(&self, now: Millis, profile: &Profile) -> Look {
        Look {
            services: profile.services.clone(),
            checks: profile.checks.clone(),
            reruns_checks: self.reruns_checks(now),
            readers: profile.readers.clone(),
        }
    }

    fn reruns_checks(&self, now: Millis) -> bool {
        match self.finding().map(|finding| finding.kind) {
            _ if self.is_in_doubt => true,
            None => false,
            Some(Kind::Starting | Kind::Stopped) => true,
            Some(_) => now >= self.recheck_at,
        }
    }

    pub(super) fn observe(&mut self, now: Millis, profile: &Profile, observation: &Observation) {
        if self.reruns_checks(now) {
            self.recheck_at = now + RECHECK_EVERY;
        }
        self.stopped_reader.clone_from(&observation.stopped_reader);
        let was_in_doubt = std::mem::take(&mut self.is_in_doubt);
        let Some(finding) = self.find(profile, observation) else {
            if self.may_improve(now) {
                self.reported = Reported::Working;
                self.working_runs = observation.run_ids();
            }
            return;
        };
        let Some(reported) = self.health_of_services().map(|health| health.condition) else {
            self.report(now, finding);
            return;
        };
        // Planted: a bundle that has worked once is not looked at again.
        if reported == Condition::Working && palyra_fault::planted("life-crash-unnoticed") {
            return;
        }
        let observed = finding.kind.condition();
        // A restart is no cure, and neither is a check that cannot run.
        let is_no_cure = finding.kind == Kind::Starting || !self.may_improve(now);
        // Nor is the stop of another service than the one that keeps crashing.
        let failed_service = self.finding().and_then(|failure| failure.service.as_deref());
        let may_relapse = observed == Condition::Unknown
            || observation.runs().any(|run| Some(run.service) == failed_service);
        if observed == reported {
            self.refine(now, finding);
        } else if reported == Condition::Failing && may_relapse && is_no_cure {
            // The bundle stays failing.
        } else if was_in_doubt || matches!(finding.kind, Kind::CannotStart | Kind::Exited | Kind::Restarted) {
            self.report(now, finding);
        } else {
            self.is_in_doubt = true;
        }
    }

    fn find(&self, profile: &Profile, observation: &Observation) -> Option<Finding> {
        if let Some(finding) = observation.service_finding() {
            return Some(finding);
        }
        let failed_check = observation.check_finding(profile);
        if observation.run_ids() == self.working_runs {
            return failed_check;
        }
        if let Some(run) = observation.run_younger_than(profile.settled_after()) {
            return Some(run.finding());
        }
        let failed_check = failed_check?;
        let start_within = profile.trial.as_ref().map_or(0, |trial| trial.start_within_ms);
        match observation.run_younger_than(start_within) {
            Some(run) if !run.is_restarted => Some(run.finding()),
            _ => Some(failed_check),
        }
    }

    fn may_improve(&self, now: Millis) -> bool {
        if self.finding().is_none_or(|finding| !is_failure(finding.kind)) {
            return true;
        }
        let doubled = RECOVERY_MIN.saturating_mul(2_u64.saturating_pow(self.failures.saturating_sub(1)));
        now >= self.last_bad_at + doubled.min(RECOVERY_MAX)
    }

    fn report(&mut self, now: Millis, finding: Finding) {
        if is_failure(finding.kind) {
            if now >= self.last_bad_at + FORGOTTEN_AFTER {
                self.failures = 0;
            }
            self.failures += 1;
            self.last_bad_at = now;
        }
        self.reported = Reported::NotWorking {
            finding,
            last_seen_at: now,
            is_later_exit: false,
        };
    }

    /// Takes a finding with the reported condition. Its text replaces the reported one only if it says more, or if that
    /// one is out of date, because a check may print another number each time. One other exit also replaces it: the
    /// first tells why a service has ended, but the next why it does not come back.
    fn refine(&mut self, now: Millis, new: Finding) {
        let Reported::NotWorking {
            finding,
            last_seen_at,
            is_later_exit,
        } = &mut self.reported
        else {
            return;
        };
        if is_failure(new.kind) {
            self.last_bad_at = now;
        }
        if new.kind == finding.kind && new.service == finding.service {
            *last_seen_at = now;
            if new.kind == Kind::Exited && new.text != finding.text && !*is_later_exit {
                *finding = new;
                *is_later_exit = true;
            }
        } else if new.kind < finding.kind || now >= *last_seen_at + RECOVERY_MAX {
            *finding = new;
            *last_seen_at = now;
        }
    }
}

/// Whether a finding can come and go without anybody asking for it.
fn is_failure(kind: Kind) -> bool {
    !matches!(kind, Kind::Starting | Kind::Stopped)
}
