//! The dry run of an access policy: evaluates it against the jobs, rollouts and runs in the last week of the journal.
//!
//! The result states whether the replay covered the whole week. Deployments are judged whatever their age, because each
//! repair of a machine needs its author's rights again.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use palyra_platform as platform;
use palyra_policy::{Action, Decision};
use palyra_proto::policy::v1 as wire;
use palyra_state::access::{self, Role};
use palyra_state::policy::{Principal, Resource};
use palyra_state::rollouts::{self, Rollout};
use palyra_state::tables::JOURNAL;
use palyra_state::{Cursor, Id, Read, Row, deployments, journal, limits};

use crate::components::evaluator::{Evaluator, Usage};
use crate::domains::work::rollouts::rights::{self, Ruling};
use crate::domains::work::rollouts::selection::selected;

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
    let trimmed = journal::complete_after_for(view, "dispatch.submitted,rollout.targets,run.submitted");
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
    for rollout in deployments::all(view)
        .iter()
        .filter_map(|deployment| deployment.active(view))
    {
        tally.add_deployment(view, evaluator, &rollout);
    }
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
            "stream.opened" if !row.detail("port").is_empty() => {
                (Action::Connect, row.detail("port"), device)
            }
            "run.submitted" => (
                Action::Run,
                row.detail("tool"),
                self.workers.remove(&row.subject).flatten(),
            ),
            "lease.granted" => {
                self.workers.entry(row.detail("run").to_owned()).or_insert(device);
                return;
            }
            "rollout.targets" if row.detail("state") == "running" => {
                return self.add_targets(view, evaluator, row);
            }
            _ => return,
        };
        let usage = Usage {
            principal: principal_of(view, row),
            action,
            name: name.to_owned(),
        };
        let ruling = decide_on(view, evaluator, &usage, node);
        self.count(usage, ruling, row.at_ms);
    }

    /// Judges each node that a rollout started on, as the leader would.
    fn add_targets(&mut self, view: &dyn Read, evaluator: &Evaluator, row: &Row) {
        let mut it = Rollout {
            capability: row.detail("capability").to_owned(),
            ..Rollout::default()
        };
        row.detail("check").clone_into(&mut it.pace.check);
        it.counts.pending = row.detail("targets").parse().unwrap_or(1);
        let usage = Usage {
            principal: principal_of(view, row),
            action: Action::Invoke,
            name: it.capability.clone(),
        };
        for id in journal::listed_devices(&row.detail).filter_map(Id::parse) {
            let ruling = rights::decide(view, evaluator, &it, &usage.principal, id);
            self.count(usage.clone(), ruling, row.at_ms);
        }
    }

    /// Adds the machines on which the policy would leave a deployment stuck, unless the journal has shown that.
    fn add_deployment(&mut self, view: &dyn Read, evaluator: &Evaluator, rollout: &Rollout) {
        let usage = Usage {
            principal: rollout.owner.clone(),
            action: Action::Invoke,
            name: rollout.capability.clone(),
        };
        for (id, _) in selected(view, &rollouts::selection(view, rollout.id)) {
            let ruling = rights::decide(view, evaluator, rollout, &rollout.owner, id);
            let denial = ruling.filter(|(_, decision)| !decision.allowed);
            if denial.is_some() && !self.denials.contains_key(&(usage.clone(), id)) {
                self.count(usage.clone(), denial, rollout.created_at);
            }
        }
    }

    fn count(&mut self, usage: Usage, ruling: Option<Ruling>, at_ms: u64) {
        match ruling {
            None => self.skipped += 1,
            Some((_, decision)) if decision.allowed => self.allowed += 1,
            Some((node, decision)) => {
                let group = self.denials.entry((usage, node.id));
                let denial = group.or_insert_with_key(|(usage, _)| wire::PolicyDenial {
                    principal: usage.principal.to_string(),
                    action: usage.action.as_str().to_owned(),
                    name: usage.name.clone(),
                    node_id: node.id.to_string(),
                    node_name: node.name,
                    reason: decision.reason(),
                    count: 0,
                    last_at_ms: at_ms,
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
    let (operator, token) = match row.detail("owner") {
        "" => (
            row.actor.strip_prefix("operator/").unwrap_or(&row.actor),
            row.detail("token"),
        ),
        // The leader starts a rollout's jobs, so the row names the rollout's owner.
        owner => (owner, row.detail("owner_token")),
    };
    let role = access::operator(view, operator).map_or(Role::Viewer, |found| found.role());
    Principal {
        operator: operator.to_owned(),
        token: token.to_owned(),
        role: Role::parse(row.detail("role")).map_or(role, |token| token.min(role)) as i32,
    }
}
