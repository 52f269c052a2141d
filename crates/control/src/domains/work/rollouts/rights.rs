//! Evaluates the access policy for a rollout: for its owner at each target's turn, and for a caller who continues it.

use palyra_policy::{Action, Decision};
use palyra_state::policy::{Principal, Resource};
use palyra_state::rollouts::{self, Rollout, State, TargetState, limits};
use palyra_state::{Id, Read};

use crate::components::evaluator::{Evaluator, Usage};

/// A node, and the policy's decision about it.
pub(crate) type Ruling = (Resource, Decision);

/// Evaluates the policy for the rollout's capability and its check on one node. `None` if the node is unknown.
pub(crate) fn decide(
    view: &dyn Read,
    evaluator: &Evaluator,
    rollout: &Rollout,
    principal: &Principal,
    device_id: Id,
) -> Option<Ruling> {
    // Without a policy, the node's attributes do not matter.
    let node = if evaluator.in_force() {
        Resource::of(view, device_id)?
    } else {
        Resource::default()
    };
    let decide = |name: &String| {
        let usage = Usage {
            principal: principal.clone(),
            action: Action::Invoke,
            name: name.clone(),
        };
        evaluator.decide_among(&usage, &node, rollout.counts.total())
    };
    let decision = match decide(&rollout.capability) {
        decision if decision.allowed && !rollout.pace.check.is_empty() => decide(&rollout.pace.check),
        decision => decision,
    };
    Some((node, decision))
}

/// Finds a node on which the rollout would run with its owner's rights, although the policy denies that to the caller.
/// If the rollout has no node yet, any node of the fleet may become one.
pub(crate) fn denial(
    view: &dyn Read,
    evaluator: &Evaluator,
    (rollout, caller): (&Rollout, &Principal),
    nodes: impl Iterator<Item = Id>,
) -> Option<Ruling> {
    let owner = Some(rollout.principal(view)).filter(|owner| owner != caller)?;
    let fleet = (rollout.counts.total() == 0).then(|| super::selection::fleet(view, None));
    let mut allowed = nodes.chain(fleet.into_iter().flatten()).filter(|id| {
        decide(view, evaluator, rollout, &owner, *id).is_some_and(|(_, decision)| decision.allowed)
    });
    allowed
        .find_map(|id| decide(view, evaluator, rollout, caller, id).filter(|(_, decision)| !decision.allowed))
}

/// Finds a reason to refuse a resume or, with `is_retry`, a retry by this caller.
pub(crate) fn denial_of_continuation(
    view: &dyn Read,
    evaluator: &Evaluator,
    (rollout, caller): (&Rollout, &Principal),
    is_retry: bool,
) -> Option<Ruling> {
    // Nodes that join later are unknown, so all targets stand for them.
    let mut after = None;
    let follows = rollout.follows && rollout.state() <= State::Stopping;
    let pages = std::iter::from_fn(|| {
        let page = rollouts::targets(view, rollout.id, after, limits::TARGET_BATCH);
        after = Some(page.last()?.device_id);
        Some(page)
    });
    let is_affected = |target: &rollouts::Target| {
        follows || target.state() == TargetState::Pending || (is_retry && target.is_retriable())
    };
    let nodes = pages.flatten().filter(is_affected).map(|target| target.device_id);
    if rollout.state() <= State::Stopping {
        return denial(view, evaluator, (rollout, caller), nodes);
    }
    // The caller becomes the owner of a finished rollout, so each target is judged for them at its turn.
    let mut first = None;
    for ruling in nodes.filter_map(|id| decide(view, evaluator, rollout, caller, id)) {
        if ruling.1.allowed {
            return None;
        }
        first.get_or_insert(ruling);
    }
    first
}
