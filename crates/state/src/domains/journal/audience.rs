//! Visibility of journal rows: an [`Audience`] per action. Only operators and admins see all of an unlisted action.
//!
//! `control` authenticates the reader. Invariants: a node sees rows about itself, its own dispatches and the few
//! cluster facts that it acts on, never about another node. It sees only the listed details, and not which operator or
//! request caused the row. A viewer sees every row, but no client or peer address. A redacted row has no hash, because
//! the hash would not match.

use std::sync::LazyLock;

use super::Row;
use crate::extras::EXTRAS;
use crate::ids::{Digest, Id};

/// Which nodes see a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nodes {
    /// No node sees the row.
    Nobody,
    /// The node that is the row's subject.
    Subject,
    /// The node named in the row's `device` detail.
    Device,
    /// Every node sees the row.
    All,
}

/// The visibility rules for the rows of one action.
#[derive(Clone, Copy, Debug)]
pub struct Audience {
    /// The action's name.
    pub action: &'static str,
    /// Which nodes see the rows.
    pub nodes: Nodes,
    /// The details that these nodes see.
    pub shown: &'static [&'static str],
    /// The details that a viewer does not see.
    pub hidden: &'static [&'static str],
}

pub(crate) const fn of(action: &'static str, nodes: Nodes, shown: &'static [&'static str]) -> Audience {
    Audience {
        action,
        nodes,
        shown,
        hidden: &[],
    }
}

/// Builds the visibility rule for a journal action that is hidden from all nodes.
pub(crate) const fn operators(action: &'static str, hidden: &'static [&'static str]) -> Audience {
    Audience {
        action,
        nodes: Nodes::Nobody,
        shown: &[],
        hidden,
    }
}

/// The visibility rules of all journal actions, sorted by action name.
pub static AUDIENCES: LazyLock<Vec<Audience>> = LazyLock::new(|| {
    let mut sorted: Vec<Audience> = all().copied().collect();
    sorted.sort_by_key(|known| known.action);
    sorted
});

/// The visibility rules of the core domains' journal actions, followed by those of the optional features.
pub fn all() -> impl Iterator<Item = &'static Audience> {
    CORE.iter().chain(EXTRAS.iter().flat_map(|extra| extra.audiences))
}

/// The visibility rules of the core domains' journal actions, sorted by action name.
const CORE: &[Audience] = &[
    operators("access.admin_recovered", &[]),
    operators("access.denied", &["source", "message"]),
    operators("access.limit_removed", &[]),
    operators("access.limit_set", &[]),
    operators("access.operator_added", &[]),
    operators("access.operator_forgotten", &[]),
    operators("access.operator_removed", &[]),
    operators("access.operator_restored", &[]),
    operators("access.role_changed", &[]),
    operators("access.session_opened", &["source"]),
    operators("access.session_revoked", &[]),
    operators("access.sign_in_created", &[]),
    operators("access.token_created", &[]),
    operators("access.token_revoked", &[]),
    operators("access.work_stopped", &[]),
    operators("approval.decided", &[]),
    operators("approval.expired", &[]),
    operators("approval.lapsed", &[]),
    operators("approval.opened", &[]),
    operators("approval.policy_changed", &[]),
    operators("approval.withdrawn", &[]),
    operators("backup.exported", &[]),
    operators("backup.failed", &[]),
    operators("backup.saved", &[]),
    operators("backup.schedule_removed", &[]),
    operators("backup.schedule_set", &[]),
    operators("backup.verified", &[]),
    operators("ca.acknowledged", &[]),
    operators("ca.authority_certified", &[]),
    operators("ca.authority_retired", &[]),
    operators("ca.authority_rotated", &[]),
    operators("ca.crl_published", &[]),
    operators("ca.replica_ready", &[]),
    operators("ca.root_extended", &[]),
    of("ca.root_retired", Nodes::All, &["root"]),
    of("ca.rotation_advanced", Nodes::All, &["from", "to"]),
    operators("ca.rotation_asked", &[]),
    of("ca.rotation_begun", Nodes::All, &["root", "phase"]),
    of("ca.rotation_reverted", Nodes::All, &["from", "to"]),
    operators("cluster.drill_begun", &[]),
    operators("cluster.drill_finished", &[]),
    operators("cluster.feature_level", &[]),
    operators("cluster.genesis", &[]),
    operators("cluster.join_token_minted", &[]),
    operators("cluster.join_token_revoked", &[]),
    operators("cluster.opened", &[]),
    of("cluster.replica_admitted", Nodes::All, &["name"]),
    operators("cluster.replica_allocated", &["peer"]),
    operators("cluster.replica_certificate", &[]),
    operators("cluster.replica_level", &[]),
    Audience {
        action: "cluster.replica_moved",
        nodes: Nodes::All,
        shown: &["node", "enrol"],
        hidden: &["peer"],
    },
    of("cluster.replica_removed", Nodes::All, &["name"]),
    operators("cluster.replica_set", &[]),
    operators("cluster.replica_staleness", &[]),
    of("cluster.replica_status", Nodes::All, &["name", "from", "to"]),
    operators("cluster.restored", &[]),
    operators("cluster.time_reset", &[]),
    operators("cluster.voter_replaced", &[]),
    of(
        "dispatch.assigned",
        Nodes::Device,
        &["device", "epoch", "attempt"],
    ),
    of(
        "dispatch.attempt_ended",
        Nodes::Device,
        &["device", "attempt", "epoch", "why", "not_before"],
    ),
    of(
        "dispatch.awaiting_local_mediation",
        Nodes::Device,
        &["device", "epoch", "prompt"],
    ),
    of(
        "dispatch.cancelling",
        Nodes::Device,
        &["device", "epoch", "reason", "until"],
    ),
    of(
        "dispatch.finished",
        Nodes::Device,
        &["state", "device", "capability", "epoch", "reason", "error"],
    ),
    of("dispatch.ready", Nodes::Device, &["device", "attempts"]),
    of("dispatch.rebound", Nodes::Device, &["device", "epoch"]),
    of(
        "dispatch.result_late",
        Nodes::Device,
        &["device", "state", "outcome", "error", "size"],
    ),
    of("dispatch.resumed", Nodes::Device, &["device", "epoch"]),
    Audience {
        hidden: &["files"],
        ..of(
            "dispatch.submitted",
            Nodes::Device,
            &["device", "capability", "state", "deadline_at", "priority"],
        )
    },
    operators("egress.policy_set", &[]),
    operators("egress.proxy_attested", &[]),
    operators("egress.proxy_removed", &[]),
    operators("egress.proxy_trusted", &[]),
    operators("egress.refused", &[]),
    operators("fleet.policy_set", &[]),
    operators("grant.activated", &[]),
    operators("grant.created", &[]),
    operators("grant.denied", &[]),
    operators("grant.expired", &[]),
    operators("grant.revoked", &[]),
    operators("grant.used", &[]),
    of("identity.certificate_in_use", Nodes::Subject, &["fingerprint"]),
    operators("identity.certificate_readmitted", &[]),
    Audience {
        hidden: &["source"],
        ..of(
            "identity.certificate_renewed",
            Nodes::Subject,
            &["fingerprint", "not_after"],
        )
    },
    // Hidden from nodes, because a cloned node can read the same journal rows as the original machine.
    operators("identity.clone_cleared", &[]),
    operators("identity.clone_suspected", &["taken_from", "refused_from"]),
    of("identity.device_purged", Nodes::Subject, &[]),
    Audience {
        hidden: &["source"],
        ..of(
            "identity.device_recovered",
            Nodes::Subject,
            &["fingerprint", "not_after"],
        )
    },
    of("identity.device_removed", Nodes::Subject, &["reason"]),
    operators("identity.device_renamed", &[]),
    of("identity.device_revoked", Nodes::Subject, &["reason"]),
    operators("identity.operator_certificate_renewed", &[]),
    operators("identity.operator_certificate_revoked", &[]),
    operators("identity.policy_changed", &[]),
    of("identity.rotation_completed", Nodes::Subject, &["fingerprint"]),
    of(
        "identity.rotation_requested",
        Nodes::Subject,
        &["reason", "deadline_at"],
    ),
    operators("journal.retention_set", &[]),
    operators("journal.trimmed", &[]),
    of(
        "lease.accepted",
        Nodes::Device,
        &["device", "run", "attempt", "slot", "fence"],
    ),
    of(
        "lease.cleaned",
        Nodes::Device,
        &["device", "run", "fence", "ok", "message"],
    ),
    of(
        "lease.ended",
        Nodes::Device,
        &["device", "run", "reason", "slot", "fence", "clean"],
    ),
    of(
        "lease.ending",
        Nodes::Device,
        &["device", "run", "reason", "slot", "fence", "deadline_at"],
    ),
    of(
        "lease.granted",
        Nodes::Device,
        &[
            "device",
            "run",
            "tool",
            "attempt",
            "slot",
            "fence",
            "epoch",
            "deadline_at",
        ],
    ),
    of(
        "lease.rebound",
        Nodes::Device,
        &["device", "run", "fence", "epoch"],
    ),
    of(
        "lease.reconciled",
        Nodes::Subject,
        &["device", "epoch", "held", "kept", "end"],
    ),
    // The worker learns that the lease was revoked, but not the operator's reason.
    of("lease.revoked", Nodes::Device, &["device", "run", "fence"]),
    of(
        "node.attached",
        Nodes::Subject,
        &["epoch", "replica", "transport"],
    ),
    of("node.cordoned", Nodes::Subject, &[]),
    of("node.detached", Nodes::Subject, &["epoch", "replica", "reason"]),
    operators("node.facts_changed", &[]),
    of("node.gone", Nodes::Subject, &["reason"]),
    operators("node.labelled", &[]),
    of("node.offline", Nodes::Subject, &["reason"]),
    of("node.registered", Nodes::Subject, &["generation"]),
    operators("node.schemas_changed", &[]),
    of(
        "node.session_superseded",
        Nodes::Subject,
        &["epoch", "replica", "by_epoch"],
    ),
    of("node.uncordoned", Nodes::Subject, &[]),
    operators("pairing.approved", &[]),
    operators("pairing.attempt", &["source"]),
    operators("pairing.code_burned", &["source"]),
    operators("pairing.code_expired", &[]),
    operators("pairing.code_minted", &[]),
    operators("pairing.code_revoked", &[]),
    operators("pairing.completed", &[]),
    operators("pairing.enrolled", &["source"]),
    operators("pairing.key_created", &[]),
    operators("pairing.key_extended", &[]),
    operators("pairing.key_revoked", &[]),
    operators("pairing.key_suspended", &[]),
    operators("pairing.proof_failed", &["source"]),
    operators("pairing.proved", &["source"]),
    operators("pairing.rejected", &[]),
    operators("pairing.request_expired", &[]),
    operators("policy.permitted", &[]),
    operators("policy.removed", &[]),
    operators("policy.set", &[]),
    operators("rollout.advanced", &[]),
    operators("rollout.begun", &[]),
    operators("rollout.cancelled", &[]),
    operators("rollout.expired", &[]),
    operators("rollout.finished", &[]),
    operators("rollout.job", &[]),
    operators("rollout.paused", &[]),
    operators("rollout.pruned", &[]),
    operators("rollout.released", &[]),
    operators("rollout.reported", &[]),
    operators("rollout.result_late", &[]),
    operators("rollout.resumed", &[]),
    operators("rollout.retried", &[]),
    operators("rollout.selected", &[]),
    operators("rollout.started", &["selector", "files"]),
    operators("rollout.targets", &[]),
    operators("rollout.wave_passed", &[]),
    of("run.cancelling", Nodes::Device, &["device", "lease", "fence"]),
    of(
        "run.file_arrived",
        Nodes::Device,
        &["device", "run", "digest", "size", "fence"],
    ),
    of(
        "run.file_dropped",
        Nodes::Device,
        &["device", "run", "digest", "size", "fence", "is"],
    ),
    of(
        "run.finished",
        Nodes::Device,
        &[
            "device",
            "lease",
            "tool",
            "state",
            "attempt",
            "fence",
            "why",
            "exit_code",
            "error",
        ],
    ),
    operators("run.input_complete", &[]),
    of(
        "run.requeued",
        Nodes::Device,
        &["device", "lease", "attempt", "fence", "why"],
    ),
    operators("run.submitted", &[]),
    operators(
        "secret.delivered",
        &["version", "deployment", "revision", "devices", "nodes"],
    ),
    operators("secret.destroyed", &[]),
    operators("secret.removed", &[]),
    operators("secret.set", &[]),
    operators("secret.switched", &[]),
    operators("secret.used", &[]),
    operators("stream.closed", &[]),
    operators("stream.opened", &["source"]),
    operators("vault.kek_exported", &[]),
    operators("vault.kek_stored", &[]),
    operators("vault.kek_switched", &[]),
    operators("vault.rekey_aborted", &[]),
    operators("vault.rekey_advanced", &[]),
    operators("vault.rekey_begun", &[]),
    operators("vault.resealed", &[]),
    of(
        "worker.attestation_refused",
        Nodes::Subject,
        &["code", "severity", "message", "quarantined"],
    ),
    of(
        "worker.attested",
        Nodes::Subject,
        &["evidence", "expires_at", "slots", "tools"],
    ),
    of("worker.challenged", Nodes::Subject, &["epoch", "expires_at"]),
    of("worker.cleaned", Nodes::Subject, &["lease"]),
    of("worker.cleanup_asked", Nodes::Subject, &["reason"]),
    of("worker.cleanup_vouched", Nodes::Subject, &["reason"]),
    of(
        "worker.drain_asked",
        Nodes::Subject,
        &["reason", "until", "forced"],
    ),
    of("worker.drained", Nodes::Subject, &["leases_ended"]),
    of("worker.failed", Nodes::Subject, &["lease", "message"]),
    of("worker.forgotten", Nodes::Subject, &["reason"]),
    of("worker.lifecycle", Nodes::Subject, &["from", "to", "reason"]),
    of("worker.lost", Nodes::Subject, &["orphaned", "leases_ended"]),
    of("worker.quarantine_lifted", Nodes::Subject, &["cause"]),
    of(
        "worker.quarantined",
        Nodes::Subject,
        &["cause", "reason", "lease"],
    ),
    of(
        "worker.rechecked",
        Nodes::Subject,
        &["expired_at", "policy_version"],
    ),
    of("worker.registered", Nodes::Subject, &["lifecycle"]),
    of("worker.released", Nodes::Subject, &["reason"]),
    of("worker.reverify_asked", Nodes::Subject, &["reason"]),
    of("worker.statement_expired", Nodes::Subject, &[]),
    of("worker.violation", Nodes::Subject, &["lease", "kind", "message"]),
];

/// The visibility rules of an action; `None` if the action is not listed.
#[must_use]
pub fn audience(action: &str) -> Option<&'static Audience> {
    all().find(|known| known.action == action)
}

/// Which nodes a row is shown to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Concerns {
    /// No node.
    Nobody,
    /// Only this node.
    Node(Id),
    /// Every node.
    All,
}

/// Which node a row is shown to.
#[must_use]
pub fn concerns(row: &Row) -> Concerns {
    let named = |text: &str| Id::parse(text).map_or(Concerns::Nobody, Concerns::Node);
    match audience(&row.action).map(|known| known.nodes) {
        None | Some(Nodes::Nobody) => Concerns::Nobody,
        Some(Nodes::Subject) => named(&row.subject),
        Some(Nodes::Device) => named(row.detail("device")),
        Some(Nodes::All) => Concerns::All,
    }
}

/// The row as this node may see it; `None` if the node may not see it at all.
#[must_use]
pub fn for_node(row: &Row, device_id: Id) -> Option<Row> {
    let known = audience(&row.action)?;
    match concerns(row) {
        Concerns::All => {}
        Concerns::Node(id) if id == device_id => {}
        Concerns::Node(_) | Concerns::Nobody => return None,
    }
    let own = row.actor == format!("node/{device_id}");
    let kind = row.actor.split('/').next().unwrap_or_default();
    let mut detail = row.detail.clone();
    detail.retain(|name, _| known.shown.contains(&name.as_str()));
    Some(Row {
        index: row.index,
        ordinal: row.ordinal,
        at_ms: row.at_ms,
        actor: if own { row.actor.clone() } else { kind.to_owned() },
        action: row.action.clone(),
        subject: row.subject.clone(),
        request_id: if own { row.request_id } else { Id::ZERO },
        detail,
        prev_hash: Digest::ZERO,
        hash: Digest::ZERO,
    })
}

/// The row as a viewer may see it, without operator-only details. An unlisted action has all its details removed.
#[must_use]
pub fn for_viewer(row: &Row) -> Row {
    let hides = |name: &str| audience(&row.action).is_none_or(|known| known.hidden.contains(&name));
    let stranger = row.actor.starts_with("anonymous/");
    if !stranger && !row.detail.keys().any(|name| hides(name)) {
        return row.clone();
    }
    let mut seen = row.clone();
    if stranger {
        seen.actor = "anonymous".to_owned();
    }
    seen.detail.retain(|name, _| !hides(name));
    seen.prev_hash = Digest::ZERO;
    seen.hash = Digest::ZERO;
    seen
}

#[cfg(test)]
mod tests;
