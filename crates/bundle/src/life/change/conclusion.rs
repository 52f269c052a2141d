//! Ends a job with its [`Conclusion`], from the stored verdict and the last observation.

use super::{Job, Phase, unfinished};
use crate::life::finding::Kind;
use crate::life::{Conclusion, Effect, Health, JobError, Life, Order, watch};
use crate::state::Verdict;
use crate::{Condition, Failure, Version, output};

impl Life {
    pub(super) fn finish(&mut self) {
        self.phase = Phase::Idle;
        let Some(job) = self.job.take() else { return };
        if job.id.is_empty() {
            return self.end_retry();
        }
        let verdict = self.verdict_of(&job);
        let kept = self.state.previous().map(|copy| copy.release.version.clone());
        let conclusion = Conclusion {
            error: self.error_of(&job),
            version: self.state.current().map(|copy| copy.release.version.clone()),
            previous: job.removed.clone().or(kept),
            is_changed: job.is_changed || verdict.is_some(),
            health: self.health(),
            output: output::join(&[verdict.map_or("", |verdict| &verdict.output), &job.output]),
        };
        self.report();
        self.effects.push(Effect::Finish(job.id, Box::new(conclusion)));
    }

    fn error_of(&self, job: &Job) -> Option<JobError> {
        if job.error.is_some() {
            return job.error.clone();
        }
        if let Some(verdict) = self.verdict_of(job)
            && let Some(failure) = &verdict.failure
        {
            let message = self.describe_undo(&verdict.version, failure);
            return Some(JobError::Unhealthy {
                code: failure.code.clone(),
                message,
            });
        }
        // A deployment shows the health of its machines itself. If its job failed for a machine that has the right
        // version, one broken machine would halt the rollback of all others. A passed trial stays passed, too.
        let is_judged =
            job.order != Order::InstallFetched { is_deployed: true } && self.verdict_of(job).is_none();
        if let (Some(finding), Some(current)) = (self.watch.failure(), self.state.current())
            && (is_judged || finding.kind == Kind::CannotStart)
        {
            let code = if finding.kind == Kind::CannotStart {
                Failure::NOT_STARTED
            } else {
                Failure::UNHEALTHY
            };
            let id = format!("{}@{}", self.name, current.release.version);
            let message = format!("{id} is installed, but does not run: {}", finding.text);
            return Some(JobError::Unhealthy {
                code: code.to_owned(),
                message,
            });
        }
        let pending = self.pending()?;
        Some(JobError::Step(unfinished(&format!("the machine {pending}"))))
    }

    /// Says that the old version runs again only if it was seen working.
    fn describe_undo(&self, tried: &Version, failure: &Failure) -> String {
        let current = self.state.current().map(|copy| &copy.release.version);
        let health = self.health().unwrap_or(Health::unknown(watch::CHANGING));
        let way_back = match (current, health.condition) {
            (None, _) | (_, Condition::Working) => {
                let more = self
                    .pending()
                    .map_or(String::new(), |pending| format!(". But the machine {pending}"));
                return failure.message(tried, current) + &more;
            }
            (Some(version), Condition::Failing) => format!("version {version} is back, but fails too"),
            (Some(version), _) => format!("version {version} is not known to run again"),
        };
        let subject = if current == Some(tried) {
            "With its new settings or secrets, it".to_owned()
        } else {
            format!("Version {tried}")
        };
        format!("{way_back}: {}. {subject} {}", health.cause, failure.reason)
    }

    pub(super) fn verdict_of(&self, job: &Job) -> Option<&Verdict> {
        // All retried rollbacks have the empty id.
        self.state
            .last
            .as_ref()
            .filter(|verdict| verdict.job == job.id && !job.id.is_empty())
    }
}
