//! [`Proof`]: judges a series of observations of a version that has just been started.

use super::finding::{Finding, Kind, SETTLED_AFTER};
use super::{Look, Millis, Observation, Profile};
use crate::{Failure, Trial};

/// The pause between two observations.
pub(super) const PAUSE: Millis = 1_000;

/// The observations so far.
#[derive(Debug, Clone)]
pub(super) struct Proof {
    /// When the version must be healthy at the latest.
    deadline: Millis,
    /// Since when the version has been healthy, and the runs of its services.
    healthy: Option<(Millis, Vec<u64>)>,
    /// The last exit of a service and its time. The exit status can be seen only until the restart.
    last_exit: Option<(Millis, Finding)>,
}

/// The state of a proof after an observation.
pub(super) enum Judgement<T> {
    Open,
    Passed,
    Failed(T),
}

impl Proof {
    pub(super) fn until(deadline: Millis) -> Proof {
        Proof {
            deadline,
            healthy: None,
            last_exit: None,
        }
    }

    pub(super) fn deadline(&self) -> Millis {
        self.deadline
    }

    /// A trial depends only on the check that it names.
    pub(super) fn look(profile: &Profile, is_trial: bool) -> Look {
        let has_checks = !is_trial || profile.has_trial_check();
        Look {
            services: profile.services.clone(),
            checks: if has_checks {
                profile.checks.clone()
            } else {
                Vec::new()
            },
            reruns_checks: true,
            readers: profile.readers.clone(),
        }
    }

    /// A version passes its trial if it becomes healthy in time, and then stays so without a restart.
    ///
    /// Without a check, "healthy" only means that the processes exist, which is also true of one that is about to exit
    /// because its database is still starting. So an exit then begins the count again, until the deadline.
    pub(super) fn judge_trial(
        &mut self,
        now: Millis,
        profile: &Profile,
        trial: &Trial,
        observation: &Observation,
    ) -> Judgement<(Failure, Finding)> {
        let Some(finding) = first_finding(profile, observation).or_else(|| self.restart(observation)) else {
            let (since, _) = self.healthy.get_or_insert_with(|| (now, observation.run_ids()));
            if now >= *since + trial.healthy_for_ms {
                return Judgement::Passed;
            }
            return Judgement::Open;
        };
        let finding = self.most_telling(now, finding, observation);
        let was_healthy = self.healthy.take().is_some();
        let cause = &finding.text;
        let failure = if finding.kind == Kind::CannotStart {
            Failure::not_started(cause)
        } else if was_healthy && profile.has_trial_check() {
            Failure::unhealthy(format!("failed after it had been healthy: {cause}"))
        } else if now >= self.deadline {
            let limit = palyra_types::duration(trial.start_within_ms);
            Failure::unhealthy(format!("was not healthy within {limit}: {cause}"))
        } else {
            return Judgement::Open;
        };
        Judgement::Failed((failure, finding))
    }

    /// A version without a trial, such as the one that the machine has gone back to, works once its services have
    /// settled and its checks pass.
    pub(super) fn judge_start(
        &mut self,
        now: Millis,
        profile: &Profile,
        observation: &Observation,
    ) -> Judgement<Finding> {
        let (finding, deadline) = match (
            first_finding(profile, observation),
            observation.run_younger_than(profile.settled_after()),
        ) {
            (None, None) => return Judgement::Passed,
            (None, Some(run)) => (run.finding(), self.deadline + profile.settled_after()),
            (
                Some(Finding {
                    kind: Kind::Starting,
                    service: Some(service),
                    ..
                }),
                _,
            ) => (
                Finding::of_service(Kind::Late, &service, "has not started in time"),
                self.deadline,
            ),
            (Some(finding), _) => (finding, self.deadline),
        };
        let finding = self.most_telling(now, finding, observation);
        if now >= deadline || finding.kind == Kind::CannotStart {
            return Judgement::Failed(finding);
        }
        Judgement::Open
    }

    /// A service that was started again since the version became healthy.
    fn restart(&self, observation: &Observation) -> Option<Finding> {
        let (_, healthy_runs) = self.healthy.as_ref()?;
        let (run, _) = observation
            .runs()
            .zip(healthy_runs)
            .find(|(run, earlier)| run.id != **earlier)?;
        Some(Finding::of_service(Kind::Restarted, run.service, "was restarted"))
    }

    /// A service that keeps crashing also fails its check, or is seen starting. Its exit is the better explanation.
    fn most_telling(&mut self, now: Millis, finding: Finding, observation: &Observation) -> Finding {
        if finding.kind == Kind::Exited {
            self.last_exit = Some((now, finding.clone()));
        }
        let is_consequence = matches!(
            finding.kind,
            Kind::Restarted | Kind::CheckFailed | Kind::Late | Kind::Starting
        );
        let is_young =
            finding.kind == Kind::Restarted || observation.run_younger_than(SETTLED_AFTER).is_some();
        match &self.last_exit {
            Some((at, exit)) if is_consequence && (is_young || now < at + SETTLED_AFTER) => exit.clone(),
            _ => finding,
        }
    }
}

fn first_finding(profile: &Profile, observation: &Observation) -> Option<Finding> {
    observation
        .service_finding()
        .or_else(|| observation.check_finding(profile))
}
