//! The dry run of an access policy: evaluates it against the jobs and runs in the last week of the journal.
//!
//! The result states whether the replay covered the whole week.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use palyra_platform as platform;
use palyra_policy::{Action, Decision};
use palyra_proto::policy::v1 as wire;
use palyra_state::access::{self, Role};
use palyra_state::policy::{Principal, Resource};
use palyra_state::tables::JOURNAL;
use palyra_state::{Cursor, Id, Read, Row, journal, limits};

use crate::components::evaluator::{Evaluator, Usage};

/// The time that a replay looks back, in milliseconds.
const WINDOW: u64 = 7 * limits::DAY;
/// The time limit of a replay, shorter than a client's timeout.
const PATIENCE: Duration = Duration::from_secs(5);
/// The maximum number of denial groups in one response.
const DENIALS: usize = 100;

/// Replays the journal, newest row first.
pub(super) fn replay(view: &dyn Read, evaluator: &Evaluator, now: u64) -> wire::PolicyReplay {
    let (began, window_start) = (platform::now(), now.saturating_sub(WINDOW));
    let mut tally = Tally::default();
    // Go back only as far as job and run rows are complete. Older audit rows may exist, but these were trimmed.
    let trimmed = journal::complete_after_for(view, "dispatch.submitted,run.submitted");
    let mut complete = trimmed == Cursor::default();
    let mut reached = now;
    view.scan_rev(
        &JOURNAL.key((trimmed.index, trimmed.ordinal)),
        &JOURNAL.key(u64::MAX),
        &mut |_, bytes| {
            let row = JOURNAL.decode(bytes);
            if row.at_ms < window_start || began.elapsed() > PATIENCE {
                complete = row.at_ms < window_start;
                return ControlFlow::Break(());
            }
            reached = row.at_ms;
            tally.add(view, evaluator, &row);
            ControlFlow::Continue(())
        },
    );
    let mut denials: Vec<_> = tally.denials.into_values().collect();
    let denied = denials.iter().map(|denial| denial.count).sum();
    denials.sort_by_key(|denial| Reverse(denial.count));
    denials.truncate(DENIALS);
    wire::PolicyReplay {
        allowed: tally.allowed,
        denied,
        skipped: tally.skipped,
        since_ms: if complete { window_start } else { reached },
        complete,
        denials,
    }
}

#[derive(Default)]
struct Tally {
    allowed: u64,
    skipped: u64,
    denials: BTreeMap<(Usage, Id), wire::PolicyDenial>,
    /// Each run's last worker, kept until the backward scan reaches the row that submitted the run.
    workers: BTreeMap<String, Option<Id>>,
}

impl Tally {
    fn add(&mut self, view: &dyn Read, evaluator: &Evaluator, row: &Row) {
        let device = Id::parse(row.detail("device"));
        let (action, name, node) = match row.action.as_str() {
            "dispatch.submitted" => (Action::Invoke, row.detail("capability"), device),
            "run.submitted" => (
                Action::Run,
                row.detail("tool"),
                self.workers.remove(&row.subject).flatten(),
            ),
            "lease.granted" => {
                self.workers.entry(row.detail("run").to_owned()).or_insert(device);
                return;
            }
            _ => return,
        };
        let usage = Usage {
            principal: principal_of(view, row),
            action,
            name: name.to_owned(),
        };
        match decide_on(view, evaluator, &usage, node) {
            None => self.skipped += 1,
            Some((_, decision)) if decision.allowed => self.allowed += 1,
            Some((node, decision)) => {
                let group = self.denials.entry((usage, node.id));
                let denial = group.or_insert_with_key(|(usage, _)| wire::PolicyDenial {
                    principal: usage.principal.to_string(),
                    action: action.as_str().to_owned(),
                    name: name.to_owned(),
                    node_id: node.id.to_string(),
                    node_name: node.name,
                    reason: decision.reason(),
                    count: 0,
                    last_at_ms: row.at_ms,
                });
                denial.count += 1;
            }
        }
    }
}

/// Evaluates the policy for one node or, if `node` is `None`, for the workers that offer the tool.
pub(super) fn decide_on(
    view: &dyn Read,
    evaluator: &Evaluator,
    usage: &Usage,
    node: Option<Id>,
) -> Option<(Resource, Decision)> {
    let Some(id) = node else {
        return evaluator.find_worker(view, usage, &palyra_state::runs::StartRun::default());
    };
    let node = Resource::of(view, id)?;
    let decision = evaluator.decide(usage, &node);
    Some((node, decision))
}

fn principal_of(view: &dyn Read, row: &Row) -> Principal {
    let operator = row.actor.strip_prefix("operator/").unwrap_or(&row.actor);
    let role = access::operator(view, operator).map_or(Role::Viewer, |found| found.role());
    Principal {
        operator: operator.to_owned(),
        token: row.detail("token").to_owned(),
        role: Role::parse(row.detail("role")).map_or(role, |token| token.min(role)) as i32,
    }
}
