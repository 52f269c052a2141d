//! [`Health`]: whether a deployment's application works on a node. Every view of a deployment takes it from here.
//!
//! Invariant: a node is *working* only if it is connected, and its own report says so. Bad news stay true until the
//! node reports otherwise, so a node that was failing when it went offline still counts as failing.

use palyra_state::rollouts::{self, Target, TargetState, reasons};
use palyra_state::{Condition, Id, Read, deployments, nodes};
use serde::Deserialize;

use crate::domains::work::rollouts::bundles::Reported;

/// The condition of the version that a node has, which need not be the latest revision's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Health {
    pub(crate) condition: Condition,
    /// Empty if the node is working.
    pub(crate) cause: String,
}

impl Health {
    pub(crate) fn of(view: &dyn Read, device_id: Id, reported: &Reported) -> Health {
        let is_connected = nodes::node(view, device_id).is_some_and(|node| node.session.is_some());
        Health::new(is_connected, reported)
    }

    pub(super) fn new(is_connected: bool, reported: &Reported) -> Health {
        let has_version = reported.version.is_some();
        match reported.report.condition {
            Some(condition @ (Condition::Failing | Condition::Stopped)) => Health {
                condition,
                cause: reported.report.cause.clone(),
            },
            _ if !is_connected => Health::unknown("it is offline"),
            None if has_version => Health::unknown("its agent is older than 0.5, and reports no health"),
            None => Health::unknown("it does not have the bundle"),
            Some(Condition::Working) if !has_version => {
                Health::unknown("it does not offer the bundle; `palyra node describe NODE` has the cause")
            }
            Some(condition) => Health {
                condition,
                cause: reported.report.cause.clone(),
            },
        }
    }

    fn unknown(cause: &str) -> Health {
        Health {
            condition: Condition::Unknown,
            cause: cause.to_owned(),
        }
    }
}

/// The rollouts for whose effects the latest revision answers, the newest first: its own, and those of the revisions
/// right before it that never completed. A rollback finds a machine that has undone a bad release by itself unchanged,
/// and must still fail if that release has broken it.
pub(super) fn answerable_rollouts(view: &dyn Read, deployment: &str) -> Vec<Id> {
    let mut newest_first = deployments::revisions(view, deployment).into_iter().rev();
    let latest = newest_first.next();
    let superseded = newest_first.take_while(|revision| revision.completed_at == 0);
    latest
        .into_iter()
        .chain(superseded)
        .map(|revision| revision.rollout_id)
        .collect()
}

/// Whether one of these rollouts has started a job on the node that could change it.
pub(super) fn is_changed_by(view: &dyn Read, rollout_ids: &[Id], device_id: Id) -> bool {
    rollout_ids.iter().any(|id| {
        rollouts::target(view, *id, device_id).is_some_and(|target| could_change(view, *id, &target))
    })
}

fn could_change(view: &dyn Read, rollout_id: Id, target: &Target) -> bool {
    if !target.may_have_run && target.state() != TargetState::Running {
        // The node has had no job, or has rejected each one before it began.
        return false;
    }
    // A target describes only its last try. A second try follows a failure, or is a repair.
    if target.tries > 1 || !target.lacks_evidence {
        return true;
    }
    match (target.state(), target.reason.as_str()) {
        // The stored result is the check's.
        (_, reasons::CHECK_FAILED) => false,
        (TargetState::Failed | TargetState::Unknown, _) => true,
        // The leader sets `lacks_evidence` if the node's facts look current. The job may still find and repair damage.
        _ => job_result(view, rollout_id, target).is_some_and(|result| result.changed),
    }
}

/// A service's last output, from the node's newest job in these rollouts that has any. It is not for viewers.
pub(super) fn service_output(view: &dyn Read, rollout_ids: &[Id], device_id: Id) -> Option<String> {
    rollout_ids
        .iter()
        .filter_map(|id| job_result(view, *id, &rollouts::target(view, *id, device_id)?))
        .map(|result| result.service_output)
        .find(|output| !output.is_empty())
}

/// The fields of an installation's result that the cluster reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct JobResult {
    changed: bool,
    service_output: String,
}

fn job_result(view: &dyn Read, rollout_id: Id, target: &Target) -> Option<JobResult> {
    let output = rollouts::output(view, rollout_id, target.output?)?;
    serde_json::from_slice(&output.bytes).ok()
}
