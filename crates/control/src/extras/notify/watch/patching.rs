//! The summary of routine patching: one message a day, in place of the warnings of the checks `updates` and `reboot`.
//!
//! Invariants: only what is expected is summarised, so a check that is critical or unknown, and a rollout that has not
//! succeeded, are still reported at once; a day without pending or finished patches causes no message and no log entry.

use palyra_state::facts::{CHECK, Health};
use palyra_state::labels::Selector;
use palyra_state::limits::{DAY, HOUR};
use palyra_state::names::{MACHINE_REBOOT, PACKAGES_UPGRADE};
use palyra_state::notify::{Event, Severity};
use palyra_state::{Id, Read, failures, rollouts};

use super::batch::{Batch, ITEMS, Report, span};
use super::presence::is_selected;
use crate::domains::nodes::health::{Fleet, is_ok};
use crate::domains::work::rollouts::selection::{fleet, trusted_name};
use crate::extras::notify::events::PATCHING_SUMMARY;
use crate::extras::notify::format::SUMMARY;

/// The checks of routine patching, with the words for the machines whose warning has ended, and for those that have it.
const CHECKS: [(&str, &str, &str); 2] = [
    ("updates", "updated", "waiting for security updates"),
    ("reboot", "rebooted", "waiting for a reboot"),
];
/// A machine that has waited for longer has missed a weekly schedule, which makes the summary a warning.
const OVERDUE: u64 = 8 * DAY;

/// Whether the summary replaces the events of a check with this state and cause.
pub(super) fn is_routine_check(check: &str, state: &str, cause: &str) -> bool {
    // The standard checks join their findings with semicolons, and only one of them is routine.
    let is_fault = cause.contains("; ") || cause.starts_with("dpkg is broken");
    state == Health::Warning.as_str() && !is_fault && CHECKS.iter().any(|(name, ..)| *name == check)
}

/// Whether the summary replaces the event of this finished rollout.
pub(super) fn is_routine_rollout(view: &dyn Read, id: Id) -> bool {
    rollouts::rollout(view, id).is_some_and(|rollout| {
        let patches =
            [PACKAGES_UPGRADE, "packages.updates", MACHINE_REBOOT].contains(&rollout.capability.as_str());
        patches && !rollout.schedule.is_empty() && rollout.state() == rollouts::State::Succeeded
    })
}

/// One receiver's timer.
#[derive(Default)]
pub(super) struct Watch {
    /// A look reads every node, so after one that has found nothing, the next waits until this time.
    next_look_at: u64,
}

impl Watch {
    pub(super) fn step(&mut self, batch: &mut Batch<'_>, selector: &Selector) {
        if !batch.wants(PATCHING_SUMMARY) || batch.now < self.next_look_at || !batch.receiver.has_room() {
            return;
        }
        let since = batch.sent(PATCHING_SUMMARY).until.max(batch.receiver.created_at);
        if batch.now < since.saturating_add(DAY) {
            return;
        }
        let now = batch.now;
        match Survey::of(batch.view, selector, since, now).into_event(now) {
            Some(event) => batch.send(event, |sent| sent.until = now),
            None => self.next_look_at = now + HOUR,
        }
    }
}

/// The state of patching in the fleet. The arrays are in the order of [`CHECKS`].
#[derive(Default)]
struct Survey {
    finished: [usize; 2],
    waiting: [usize; 2],
    /// Each machine that waits, with the time since when.
    reports: Vec<(u64, Report)>,
}

impl Survey {
    fn of(view: &dyn Read, selector: &Selector, since: u64, now: u64) -> Survey {
        let mut survey = Survey::default();
        let health = Fleet::at(view, now);
        let is_included = |id: &Id| trusted_name(view, *id).is_some() && is_selected(view, selector, *id);
        for id in fleet(view, None).filter(is_included) {
            let history = failures::of_node(view, id, now);
            for check in health.checks(id) {
                let Some(at) = CHECKS.iter().position(|(name, ..)| *name == check.check) else {
                    continue;
                };
                let fact = format!("{CHECK}{}", check.check);
                let own = Vec::from_iter(history.iter().filter(|failure| failure.fact == fact));
                let has_waited = |failure: &&failures::Failure| {
                    failure.ended_at > since && failure.state != Health::Unknown.as_str()
                };
                if is_ok(&check) && own.iter().any(has_waited) {
                    survey.finished[at] += 1;
                } else if is_routine_check(&check.check, &check.state, &check.cause)
                    && check.silenced_until_ms == 0
                {
                    let began = waiting_since(&own).unwrap_or(now);
                    let summary = format!(
                        "{} for {}: {}",
                        CHECKS[at].2,
                        span(now - began.min(now)),
                        check.cause
                    );
                    let report = Report::new(
                        Severity::Info,
                        String::new(),
                        &check.device_id,
                        &check.node,
                        &summary,
                    );
                    survey.waiting[at] += 1;
                    survey.reports.push((began, report.with("check", &check.check)));
                }
            }
        }
        survey
    }

    /// `None` if there is nothing to say.
    fn into_event(mut self, now: u64) -> Option<Event> {
        let finished = CHECKS
            .iter()
            .zip(self.finished)
            .map(|((_, words, _), count)| (count, words));
        let waiting = CHECKS
            .iter()
            .zip(self.waiting)
            .map(|((.., words), count)| (count, words));
        let counted = finished.chain(waiting).filter(|(count, _)| *count > 0);
        let parts = Vec::from_iter(counted.map(|(count, words)| format!("{count} {words}")));
        if parts.is_empty() {
            return None;
        }
        self.reports.sort_by_key(|(began, _)| *began);
        let is_overdue = self
            .reports
            .first()
            .is_some_and(|(began, _)| began + OVERDUE < now);
        Some(Event {
            kind: PATCHING_SUMMARY.to_owned(),
            severity: if is_overdue {
                Severity::Warning
            } else {
                Severity::Info
            }
            .into(),
            title: format!("Patching of machines: {}", parts.join(", ")),
            text: match &self.reports[..] {
                // A message with a single item shows only its text.
                [(_, only)] => format!("{}: {}", only.item.name, only.item.details[SUMMARY]),
                _ => String::new(),
            },
            path: "/health".to_owned(),
            count: self.reports.len() as u64,
            items: self
                .reports
                .into_iter()
                .take(ITEMS)
                .map(|(_, report)| report.item)
                .collect(),
        })
    }
}

/// The beginning of the last run of failures without a gap. Each further update changes the cause, which begins
/// another failure.
fn waiting_since(failures: &[&failures::Failure]) -> Option<u64> {
    let mut began = failures.last()?.began_at;
    for earlier in failures.iter().rev().skip(1) {
        if earlier.ended_at != began {
            break;
        }
        began = earlier.began_at;
    }
    Some(began)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_beside_pending_updates_is_not_routine() {
        let is_routine = |cause| is_routine_check("updates", "warning", cause);
        assert!(is_routine("security updates (2): libssl3 openssl"));
        assert!(!is_routine("dpkg is broken: it was interrupted"));
        assert!(!is_routine(
            "security updates (1): libssl3; the repository stable has no package lists"
        ));
    }
}
