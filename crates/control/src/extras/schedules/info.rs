//! Converts schedules to wire messages for operators, and finds those that need attention.

use palyra_platform as platform;
use palyra_proto::schedule::v1 as wire;
use palyra_replica::View;
use palyra_state::schedules::{self, Occurrence, Schedule, Target};
use palyra_state::{Id, Read};

use super::health::{self, Checker};
use crate::base::convert::run as convert;
use crate::base::selector::device_label;
use crate::control::Control;

impl Control {
    /// Returns the names of the schedules whose next occurrence is more than a minute late.
    #[must_use]
    pub fn overdue_schedules(&self) -> Vec<String> {
        schedules::overdue(&self.replica().view(), self.wall_time_estimate())
    }

    /// Returns the names of the schedules that are more than a minute ahead: they already handled future occurrences.
    #[must_use]
    pub fn schedules_ahead(&self) -> Vec<String> {
        schedules::ahead(&self.replica().view(), self.wall_time_estimate())
    }

    pub(crate) fn schedule_warnings(&self) -> impl Iterator<Item = String> {
        let found = [
            ("E1710", "overdue", self.overdue_schedules()),
            ("E1711", "ahead", self.schedules_ahead()),
        ];
        found.into_iter().filter_map(|(code, state, names)| {
            let (first, count) = (names.first()?, names.len());
            Some(format!(
                "{code}: schedules are {state}: {count}, such as {first}; palyra schedule ls --state {state}"
            ))
        })
    }

    /// Runs `body` on a blocking thread, passing it a schedule health checker for `view`.
    async fn check<T: Send + 'static>(
        &self,
        view: View,
        body: impl FnOnce(&mut Checker<'_>) -> T + Send + 'static,
    ) -> T {
        let control = self.clone();
        platform::blocking(move || {
            let evaluator = control.policies().evaluator(&view);
            body(&mut control.checker(&view, &evaluator))
        })
        .await
    }

    pub(super) async fn schedule_infos(&self, view: View, found: Vec<Schedule>) -> Vec<wire::ScheduleInfo> {
        let notice_ms = self.notice_ms();
        self.check(view, move |checker| {
            found.into_iter().map(|it| info(checker, it, notice_ms)).collect()
        })
        .await
    }

    /// Names of the schedules that cannot start without this device.
    pub(crate) async fn schedules_that_need(&self, view: View, device_id: Id) -> Vec<String> {
        if schedules::count(&view) == 0 {
            return Vec::new();
        }
        self.check(view, move |checker| {
            let found = health::all(checker.view).filter(|it| checker.depends_on(it, device_id));
            found.map(|it| it.name).collect()
        })
        .await
    }
}

fn info(checker: &mut Checker<'_>, it: Schedule, notice_ms: u64) -> wire::ScheduleInfo {
    let (health, token) = (checker.health(&it), it.expiring_token(checker.view));
    let target = it.spec.target.as_ref();
    let mut work = match (target, &it.spec.rollout) {
        (Some(target), _) => wire::ScheduleInfo {
            input: String::from_utf8_lossy(target.input()).into_owned(),
            ..target_info(checker.view, target)
        },
        (None, Some(start)) => super::rollouts::info(checker.view, start),
        (None, None) => match &it.spec.task {
            Some(start) => super::tasks::info(checker.view, start),
            None => wire::ScheduleInfo::default(),
        },
    };
    work.notes.extend(super::rollouts::warnings(
        checker.view,
        &it.spec,
        it.next_at,
        notice_ms,
    ));
    work.notes
        .extend(palyra_calendar::notes(&it.spec.rhythm, &it.spec.zone));
    let mut slots: Vec<_> = it
        .history
        .into_iter()
        .map(|slot| slot_info(checker.view, slot))
        .collect();
    if !work.device_id.is_empty() {
        for slot in &mut slots {
            slot.reason = slot.reason.replace(&work.device_id, &work.device_name);
        }
    }
    wire::ScheduleInfo {
        state: health.state.to_owned(),
        plain_state: match health.state {
            "blocked" | "failing" => "active".to_owned(),
            other => other.to_owned(),
        },
        problem: health.problem,
        fix: health.fix,
        token_expires_at_ms: token.as_ref().map_or(0, |token| token.expires_at),
        token: token.map(|token| token.name).unwrap_or_default(),
        overlap: it.spec.overlap().as_str().to_owned(),
        start_within_ms: it.spec.start_within,
        pause_after: it.spec.pause_after,
        approval_id: it.approval_id.map(|id| id.to_string()).unwrap_or_default(),
        next_at_ms: if it.paused.is_empty() { it.next_at } else { 0 },
        due: it.due,
        started: it.started,
        skipped: it.skipped,
        waiting: it.waiting.len() as u32,
        failures: it.failures,
        slots,
        name: it.name,
        teams: crate::base::teams::names(it.teams.as_ref()),
        rhythm: it.spec.rhythm,
        zone: it.spec.zone,
        owner: it.owner,
        pause_reason: it.paused,
        ..work
    }
}

/// The fields that describe a schedule's job or run, except its input.
fn target_info(view: &dyn Read, target: &Target) -> wire::ScheduleInfo {
    match target {
        Target::Job(job) => {
            let device_name = device_label(view, job.device_id);
            wire::ScheduleInfo {
                kind: "job".to_owned(),
                target: format!("{} on {device_name}", job.capability),
                timeout_ms: job.timeout_ms,
                deliver_within_ms: job.deliver_within_ms,
                max_attempts: job.max_attempts,
                device_id: job.device_id.to_string(),
                device_name,
                capability: job.capability.clone(),
                priority: job.priority().as_str().to_owned(),
                ..wire::ScheduleInfo::default()
            }
        }
        Target::Run(run) => wire::ScheduleInfo {
            kind: "run".to_owned(),
            target: run.tool.clone(),
            timeout_ms: run.timeout_ms,
            max_attempts: run.max_attempts,
            tool: run.tool.clone(),
            scope: run.scope.clone().map(convert::scope),
            limits: run.limits.map(convert::limits),
            effect: run.effect().as_str().to_owned(),
            ttl_ms: run.ttl_ms,
            min_evidence: run.min_evidence().as_str().to_owned(),
            min_isolation: run.min_isolation().as_str().to_owned(),
            prefer_local: run.prefer_local,
            labels: run.labels.clone(),
            ..wire::ScheduleInfo::default()
        },
    }
}

fn slot_info(view: &dyn Read, slot: Occurrence) -> wire::SlotInfo {
    let rollout = slot.work.and_then(|id| palyra_state::rollouts::rollout(view, id));
    let (outcome, reason) = match slot.work {
        None => ("skipped".to_owned(), slot.outcome),
        Some(_) if slot.outcome.is_empty() => ("started".to_owned(), String::new()),
        Some(_) if slot.only_absent => (
            slot.outcome,
            "only offline or cordoned nodes missed it".to_owned(),
        ),
        Some(_) => (slot.outcome, String::new()),
    };
    wire::SlotInfo {
        at_ms: slot.at,
        outcome,
        work_id: slot.work.map(|id| id.to_string()).unwrap_or_default(),
        reason,
        rollout: rollout.map(|it| it.name).unwrap_or_default(),
    }
}
