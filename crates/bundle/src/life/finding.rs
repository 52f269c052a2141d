//! [`Finding`]: what is wrong in an [`Observation`]. Trials, the way back and the watch all read observations here.

use super::{CheckEnd, CheckResult, Exit, Health, Millis, Observation, Profile, ServiceState};
use crate::Condition;

/// How long a service must have run before it counts as working. Many a program that cannot start takes a moment to
/// find that out.
pub(super) const SETTLED_AFTER: Millis = 5_000;
const SETTLED_AFTER_MAX: Millis = 60_000;

impl Profile {
    /// Without a check, time is the only evidence that a service works, so it must run for as long as in a trial.
    pub(super) fn settled_after(&self) -> Millis {
        match &self.trial {
            Some(trial) if !self.has_trial_check() => {
                trial.healthy_for_ms.clamp(SETTLED_AFTER, SETTLED_AFTER_MAX)
            }
            _ => SETTLED_AFTER,
        }
    }
}

/// The kinds of findings, from the worst and most telling to the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// The system cannot start a service, and waiting will not help.
    CannotStart,
    Exited,
    /// A service runs again, and its exit was not seen.
    Restarted,
    CheckFailed,
    /// A service is still starting at the end of a proof.
    Late,
    Stopped,
    /// A service or a check could not be looked at.
    Unseen,
    Starting,
}

impl Kind {
    pub(super) fn condition(self) -> Condition {
        match self {
            Kind::CannotStart | Kind::Exited | Kind::Restarted | Kind::CheckFailed | Kind::Late => {
                Condition::Failing
            }
            Kind::Stopped => Condition::Stopped,
            Kind::Unseen | Kind::Starting => Condition::Unknown,
        }
    }
}

/// A reason not to say that a bundle works.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) kind: Kind,
    /// `None` if it is not about one service.
    pub(super) service: Option<String>,
    pub(super) text: String,
}

impl Finding {
    pub(super) fn new(kind: Kind, text: impl Into<String>) -> Finding {
        Finding {
            kind,
            service: None,
            text: text.into(),
        }
    }

    pub(super) fn of_service(kind: Kind, service: &str, predicate: &str) -> Finding {
        Finding {
            kind,
            service: Some(service.to_owned()),
            text: format!("the service {service} {predicate}"),
        }
    }

    pub(super) fn health(&self) -> Health {
        Health {
            condition: self.kind.condition(),
            cause: self.text.clone(),
        }
    }
}

/// One start of a service that is running.
#[derive(Clone, Copy)]
pub(super) struct Run<'a> {
    pub(super) service: &'a str,
    pub(super) id: u64,
    pub(super) for_ms: Millis,
    pub(super) is_restarted: bool,
}

impl Run<'_> {
    /// Describes a run that is too young to count as working.
    pub(super) fn finding(self) -> Finding {
        if self.is_restarted {
            Finding::of_service(Kind::Restarted, self.service, "has exited, and was restarted")
        } else {
            Finding::of_service(Kind::Starting, self.service, "has only just started")
        }
    }
}

impl Observation {
    pub(super) fn runs(&self) -> impl Iterator<Item = Run<'_>> {
        self.services.iter().filter_map(|(service, state)| match *state {
            ServiceState::Running {
                run,
                for_ms,
                is_restarted,
            } => Some(Run {
                service,
                id: run,
                for_ms,
                is_restarted,
            }),
            _ => None,
        })
    }

    pub(super) fn run_ids(&self) -> Vec<u64> {
        self.runs().map(|run| run.id).collect()
    }

    /// The latest run, if it began less than `age` ago.
    pub(super) fn run_younger_than(&self, age: Millis) -> Option<Run<'_>> {
        self.runs()
            .filter(|run| run.for_ms < age)
            .min_by_key(|run| run.for_ms)
    }

    /// The worst finding about a service that does not run.
    pub(super) fn service_finding(&self) -> Option<Finding> {
        let findings = self
            .services
            .iter()
            .filter_map(|(name, state)| of_state(name, state));
        findings.min_by_key(|finding| finding.kind)
    }

    /// The worst finding about a check.
    pub(super) fn check_finding(&self, profile: &Profile) -> Option<Finding> {
        let findings = self
            .checks
            .iter()
            .filter_map(|result| of_check(result, profile.has_trial_check()));
        findings.min_by_key(|finding| finding.kind)
    }
}

fn of_state(service: &str, state: &ServiceState) -> Option<Finding> {
    let (kind, predicate) = match state {
        ServiceState::Running { .. } => return None,
        ServiceState::Starting => (Kind::Starting, "is still starting".to_owned()),
        ServiceState::Exited(Exit::Status(0)) => (
            Kind::Exited,
            "exited with status 0, but must stay in the foreground".to_owned(),
        ),
        ServiceState::Exited(Exit::Status(status)) => (Kind::Exited, format!("exited with status {status}")),
        ServiceState::Exited(Exit::Signal(signal)) => {
            (Kind::Exited, format!("was killed by signal {signal}"))
        }
        ServiceState::Exited(Exit::NotStarted(why)) => (Kind::CannotStart, why.clone()),
        ServiceState::Stopped => (Kind::Stopped, "was stopped".to_owned()),
        ServiceState::Missing => (Kind::CannotStart, "has no unit".to_owned()),
        ServiceState::Unknown(why) => (Kind::Unseen, format!("cannot be looked at: {why}")),
    };
    Some(Finding::of_service(kind, service, &predicate))
}

/// The check of a trial is the author's definition of "works", and only 0 passes it. For any other check, the exit
/// codes of Nagios plugins apply. In both, 3 means that the check cannot tell.
fn of_check(result: &CheckResult, is_of_trial: bool) -> Option<Finding> {
    let kind = match result.end {
        CheckEnd::Exited(0) => return None,
        CheckEnd::Exited(3) | CheckEnd::NotRun => Kind::Unseen,
        _ if is_of_trial => Kind::CheckFailed,
        CheckEnd::Exited(1) => return None,
        CheckEnd::Exited(2) => Kind::CheckFailed,
        CheckEnd::Exited(_) | CheckEnd::TimedOut => Kind::Unseen,
    };
    Some(Finding::new(
        kind,
        format!("the check {}: {}", result.name, result.cause),
    ))
}
