//! Describes the revisions of a deployment: what each one changed, and whether it failed.

use std::collections::BTreeSet;

use palyra_proto::deployment::v1 as wire;
use palyra_state::Read;
use palyra_state::deployments::{self, Revision};
use palyra_state::rollouts::{self, State};

use super::spec::wire_of;
use crate::domains::work::rollouts::info::count;

/// The stored revisions, the newest first.
pub(super) fn list(view: &dyn Read, info: &wire::DeploymentInfo) -> Vec<wire::RevisionInfo> {
    let all = deployments::revisions(view, &info.name);
    let newest_first = all.iter().enumerate().rev();
    newest_first
        .map(|(at, revision)| wire::RevisionInfo {
            number: revision.number,
            spec: Some(wire_of(view, &info.name, &revision.spec)),
            by: revision.author.to_string(),
            transferred_to: Some(super::authors::owner_of(view, revision).operator)
                .filter(|owner| *owner != revision.author.operator)
                .unwrap_or_default(),
            created_at_ms: revision.created_at,
            completed_at_ms: revision.completed_at,
            reason: revision.reason.clone(),
            state: match revision.completed_at {
                _ if revision.number == info.revision => info.state.clone(),
                0 => "superseded".to_owned(),
                _ => "complete".to_owned(),
            },
            secrets: revision
                .secrets
                .iter()
                .map(|pin| format!("{}@{}", pin.name, pin.version))
                .collect(),
            rollout: revision.rollout_id.to_string(),
            changes: all[..at]
                .last()
                .map_or_else(Vec::new, |old| changes(old, revision)),
            failed: has_failed(view, revision),
        })
        .collect()
}

/// Whether the revision failed on a node and did not complete. One that is still running may yet complete.
fn has_failed(view: &dyn Read, revision: &Revision) -> bool {
    let Some(rollout) = rollouts::rollout(view, revision.rollout_id) else {
        return false;
    };
    // A failed target that was queued again counts only in `retries`.
    let has_failures = rollout.counts.failures() > 0 || rollout.retries.is_some();
    has_failures && revision.completed_at == 0 && rollout.state() != State::Running
}

/// How a revision differs from the one before it.
fn changes(old: &Revision, new: &Revision) -> Vec<String> {
    let before = &old.spec;
    let after = &new.spec;
    let mut all = Vec::new();
    if before.version != after.version {
        all.push(format!("version {} -> {}", before.version, after.version));
    }
    for name in BTreeSet::from_iter(before.settings.keys().chain(after.settings.keys())) {
        match after.settings.get(name) {
            value if value == before.settings.get(name) => {}
            Some(value) => all.push(format!("{name}={value}")),
            None => all.push(format!("unset {name}")),
        }
    }
    if before.selector != after.selector {
        all.push("selector".to_owned());
    }
    if before.overrides != after.overrides {
        all.push("overrides".to_owned());
    }
    if before.pace != after.pace {
        all.push("pace".to_owned());
    }
    match Vec::from_iter(new.secrets.iter().filter(|pin| !old.secrets.contains(pin)))[..] {
        [] => {}
        [pin] => all.push(format!("secret {}@{}", pin.name, pin.version)),
        ref many => all.push(count(many.len() as u32, "secret")),
    }
    all
}
