//! Schedules as operators see them.

use palyra_proto::schedule::v1 as wire;
use palyra_state::schedules::{self, Schedule, Slot, Target};
use palyra_state::{Read, approvals, limits};

use crate::base::selector::device_name;
use crate::control::Control;

impl Control {
    /// Names of the schedules whose slot is more than a minute late.
    #[must_use]
    pub fn overdue_schedules(&self) -> Vec<String> {
        schedules::overdue(&self.replica().view(), self.civil_estimate())
    }

    /// Names of the schedules that have used up slots more than a minute in the future.
    #[must_use]
    pub fn schedules_ahead(&self) -> Vec<String> {
        schedules::ahead(&self.replica().view(), self.civil_estimate())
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

    pub(super) fn schedule_info(&self, view: &dyn Read, it: Schedule) -> wire::ScheduleInfo {
        let state = match it.approval_id {
            _ if !it.paused.is_empty() => "paused",
            _ if it.is_ahead(self.civil_estimate()) => "ahead",
            _ if it.next_at + limits::SLOT_OVERDUE <= self.civil_estimate() => "overdue",
            Some(id) if approvals::allows_schedule(view, id, self.now_ms(view)) != Some(true) => "unapproved",
            _ => "active",
        };
        let (kind, target) = match &it.spec.target {
            Some(Target::Job(job)) => (
                "job",
                format!("{} on {}", job.capability, device_name(view, job.device_id)),
            ),
            Some(Target::Run(run)) => ("run", run.tool.clone()),
            None => ("", String::new()),
        };
        wire::ScheduleInfo {
            state: state.to_owned(),
            overlap: it.spec.overlap().as_str().to_owned(),
            start_within_ms: it.spec.start_within,
            pause_after: it.spec.pause_after,
            kind: kind.to_owned(),
            target,
            input: String::from_utf8_lossy(it.spec.target.as_ref().map_or(&[], Target::input)).into_owned(),
            approval_id: it.approval_id.map(|id| id.to_string()).unwrap_or_default(),
            next_at_ms: if it.paused.is_empty() { it.next_at } else { 0 },
            due: it.due,
            started: it.started,
            skipped: it.skipped,
            waiting: it.waiting.len() as u32,
            failures: it.failures,
            slots: it.history.into_iter().map(slot_info).collect(),
            name: it.name,
            rhythm: it.spec.rhythm,
            zone: it.spec.zone,
            owner: it.owner,
            pause_reason: it.paused,
        }
    }
}

fn slot_info(slot: Slot) -> wire::SlotInfo {
    let (outcome, reason) = match slot.work {
        None => ("skipped".to_owned(), slot.outcome),
        Some(_) if slot.outcome.is_empty() => ("started".to_owned(), String::new()),
        Some(_) => (slot.outcome, String::new()),
    };
    wire::SlotInfo {
        at_ms: slot.at,
        outcome,
        work_id: slot.work.map(|id| id.to_string()).unwrap_or_default(),
        reason,
    }
}
