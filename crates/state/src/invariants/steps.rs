//! Invariant checks for a single log entry, which compare the state before and after it.

use super::{Findings, Violation, all};
use crate::actor::Actor;
use crate::apply::Applied;
use crate::cluster::ReplicaStatus;
use crate::command::{Command, Envelope};
use crate::extras::EXTRAS;
use crate::identity::{self, CertificateStatus, DeviceStatus};
use crate::ids::Id;
use crate::nodes::NodeStatus;
use crate::read::Read;
use crate::{access, cluster, dispatch, meta, nodes, tables};

/// Tables with a tag up to this value hold bookkeeping and the journal; the others hold domain data.
const BOOKKEEPING: u8 = 0x0F;

/// Returns how many keys of domain data the entry has changed, with or without a journal row.
#[must_use]
pub fn domain_changes(applied: &Applied) -> usize {
    applied.writes.keys().filter(|key| key[0] > BOOKKEEPING).count()
}

/// Checks one entry, given the state before and after it and its result. Returns the violations.
#[must_use]
pub fn check_step(
    before: &dyn Read,
    after: &dyn Read,
    envelope: &Envelope,
    applied: &Applied,
) -> Vec<Violation> {
    let mut findings = Findings::default();
    effects_are_journaled(envelope, applied, &mut findings);
    actor_was_valid(before, envelope, applied, &mut findings);
    bookkeeping_goes_forward(before, after, applied, &mut findings);
    if meta::meta(before).set_back_ms != meta::meta(after).set_back_ms {
        // The other checks compare times across the entry, and a reset rewrites them.
        return findings.found;
    }
    ends_are_final(before, after, &mut findings);
    bans_are_final(before, after, applied, &mut findings);
    a_used_certificate_is_alone(after, envelope, applied, &mut findings);
    results_come_from_their_epoch(before, envelope, applied, &mut findings);
    nodes_are_waited_for(before, after, &mut findings);
    super::authorities::check_step(before, after, &mut findings);
    slots_are_kept(before, after, &mut findings);
    super::approvals::check_step(before, after, envelope, &mut findings);
    super::rights::check_step(before, after, envelope, &mut findings);
    super::workers::check_step(before, after, applied, &mut findings);
    super::runs::check_step(before, after, envelope, applied, &mut findings);
    findings.found
}

/// Core commands that write no journal row: renewals, of which there are thousands a second, chunks of files, and a
/// sweep that only sets the next check of an ephemeral device.
const UNJOURNALED: [&str; 3] = ["leases.renew", "leases.put_artifact", "pairing.sweep_keys"];

fn effects_are_journaled(envelope: &Envelope, applied: &Applied, findings: &mut Findings) {
    let changes = domain_changes(applied);
    let name = envelope.command.name();
    let unjournaled =
        UNJOURNALED.contains(&name) || EXTRAS.iter().any(|extra| extra.unjournaled.contains(&name));
    let quiet = applied.reply.is_err() || applied.duplicate;
    findings.expect(
        "a refusal or a repetition changes nothing",
        !quiet || changes == 0,
        || format!("{changes} changes with {:?}", applied.reply),
    );
    findings.expect(
        "every journal row matches a change",
        applied.rows.is_empty() == (changes == 0) || (unjournaled && applied.rows.is_empty()),
        || format!("{} rows for {changes} changes", applied.rows.len()),
    );
}

fn actor_was_valid(before: &dyn Read, envelope: &Envelope, applied: &Applied, findings: &mut Findings) {
    if applied.rows.is_empty() {
        return;
    }
    let clock = meta::clock(before).max(applied.rows[0].at_ms);
    let valid = identity::is_valid(before, &envelope.actor, clock);
    findings.expect(
        "no effect by an actor after its revocation",
        valid.is_ok(),
        || format!("{} did {}: {valid:?}", envelope.actor, envelope.command.name()),
    );
}

/// Checks that a certificate is marked as in use after its holder's command has had an effect.
fn a_used_certificate_is_alone(
    after: &dyn Read,
    envelope: &Envelope,
    applied: &Applied,
    findings: &mut Findings,
) {
    let (Actor::Node { fingerprint, .. } | Actor::Operator { fingerprint, .. }) = envelope.actor else {
        return;
    };
    let used = identity::certificate_by_fingerprint(after, fingerprint);
    let waits = used.is_some_and(|used| used.status() == CertificateStatus::Issued);
    findings.expect(
        "a certificate that was used is in use",
        applied.rows.is_empty() || !waits,
        || fingerprint.to_string(),
    );
}

fn results_come_from_their_epoch(
    before: &dyn Read,
    envelope: &Envelope,
    applied: &Applied,
    findings: &mut Findings,
) {
    let Command::Dispatch(dispatch::Command {
        action: Some(dispatch::Action::Complete(command)),
    }) = &envelope.command
    else {
        return;
    };
    let now = meta::clock(before).max(applied.rows.first().map_or(0, |row| row.at_ms));
    let open = dispatch::dispatch(before, command.dispatch_id)
        .filter(|found| !found.state().is_terminal() && now < found.deadline_at);
    let Some(open) = open else { return };
    let bound = Some((open.device_id, open.epoch));
    let reporter = match envelope.actor {
        Actor::Node { device_id, .. } => Some((device_id, command.epoch)),
        _ => None,
    };
    let holds = applied.rows.is_empty() || bound == reporter;
    findings.expect("a result comes from the bound epoch", holds, || {
        format!("{bound:?} {reporter:?}")
    });
}

/// Checks that an entry assigns dispatches only within the current slot limits. A node that lowers its limits keeps the
/// dispatches that it has.
fn slots_are_kept(before: &dyn Read, after: &dyn Read, findings: &mut Findings) {
    for node in all(after, &tables::NODES) {
        let id = node.device_id;
        let bound = |r| dispatch::queue_length(r, id).bound;
        let slots = dispatch::device_slots(&node);
        let kept = bound(after) <= slots.max(bound(before));
        findings.expect("a node is given what it has slots for", kept, || {
            format!("{id}: {} of {slots}", bound(after))
        });
        for capability in &node.capabilities {
            let bound = |r| dispatch::load(r, id, &capability.name).bound;
            let slots = dispatch::capability_slots(&node, &capability.name);
            let kept = bound(after) <= slots.max(bound(before));
            findings.expect("a capability is given what it has slots for", kept, || {
                format!("{id} {}: {} of {slots}", capability.name, bound(after))
            });
        }
    }
}

fn bookkeeping_goes_forward(before: &dyn Read, after: &dyn Read, applied: &Applied, findings: &mut Findings) {
    let (old, new) = (meta::meta(before), meta::meta(after));
    let stamp = |meta: meta::Meta| meta.clock + meta.set_back_ms;
    findings.expect("the clock never goes back", stamp(new) >= stamp(old), || {
        format!("{} {}", old.clock, new.clock)
    });
    findings.expect("the index rises", new.index > old.index, || {
        format!("{} {}", old.index, new.index)
    });
    findings.expect(
        "every entry moves the hash",
        new.state_hash != old.state_hash,
        || new.state_hash.to_string(),
    );
    let mut last = old.journal_last;
    for row in &applied.rows {
        let rises = row.cursor() > last || old.journal_head.is_zero();
        findings.expect("cursors strictly increase", rises, || {
            format!("{last:?} {:?}", row.cursor())
        });
        last = row.cursor();
    }
    let (old, new) = (cluster::cluster(before), cluster::cluster(after));
    let (Some(old), Some(new)) = (old, new) else {
        return;
    };
    findings.equal("a cluster keeps its id", "id", new.cluster_id, old.cluster_id);
    let rises = new.next_replica_id >= old.next_replica_id && new.feature_level >= old.feature_level;
    findings.expect("counters never go back", rises, || format!("{old:?} {new:?}"));
}

fn ends_are_final(before: &dyn Read, after: &dyn Read, findings: &mut Findings) {
    for old in all(before, &tables::DISPATCHES) {
        let new = dispatch::dispatch(after, old.id);
        let kept = match &new {
            // Recording one late result is the only allowed change to a finished dispatch.
            Some(new) => {
                let known = dispatch::Dispatch {
                    late: new.late.clone(),
                    ..old.clone()
                };
                !old.state().is_terminal() || (*new == known && (old.late.is_none() || new.late == old.late))
            }
            // A rollout's dispatch is deleted in the entry that finishes it.
            None => old.state().is_terminal() || old.rollout.is_some(),
        };
        findings.expect("a dispatch ends exactly once", kept, || {
            format!("{old:?} {new:?}")
        });
        // A dispatch that is queued for a retry has no session.
        let bound = new.filter(|new| new.state() != dispatch::State::Queued);
        let epoch = bound.map_or(old.epoch, |new| new.epoch);
        findings.expect("tokens strictly increase", epoch >= old.epoch, || {
            old.id.to_string()
        });
    }
    for old in all(before, &tables::DEVICES) {
        let revoked =
            |r| identity::device(r, old.id).map(|device| device.status()) == Some(DeviceStatus::Revoked);
        let kept = match old.status() {
            DeviceStatus::Revoked => revoked(after) || identity::ban(after, old.id).is_some(),
            DeviceStatus::Trusted => {
                identity::device(after, old.id).is_some() || identity::ban(after, old.id).is_some()
            }
        };
        findings.expect("a revoked device stays revoked", kept, || old.id.to_string());
        let counter = identity::device(after, old.id).map_or(u64::MAX, |new| new.counter);
        findings.expect(
            "counters of devices never go down",
            counter >= old.counter,
            || format!("{} {} {counter}", old.id, old.counter),
        );
    }
    for old in all(before, &tables::CERTIFICATES) {
        let ended = |status| matches!(status, CertificateStatus::Superseded | CertificateStatus::Revoked);
        let new = identity::certificate_by_fingerprint(after, old.fingerprint);
        let kept = !ended(old.status()) || new.is_none_or(|new| ended(new.status()));
        findings.expect("an ended certificate stays ended", kept, || {
            old.fingerprint.to_string()
        });
    }
    for old in all(before, &tables::REPLICAS) {
        let removed = cluster::replica(after, old.id).map(|new| new.status()) == Some(ReplicaStatus::Removed);
        let kept = old.status() != ReplicaStatus::Removed || removed;
        findings.expect("a removed replica stays removed", kept, || old.id.to_string());
    }
    for old in all(before, &tables::NODES) {
        let removed = identity::ban(after, old.device_id).is_some();
        let epoch = match nodes::node(after, old.device_id) {
            None if removed => continue,
            new => new.map_or(0, |new| new.last_epoch),
        };
        findings.expect("tokens strictly increase", epoch >= old.last_epoch, || {
            old.device_id.to_string()
        });
    }
    for old in all(before, &tables::OPERATORS) {
        let name = old.name.as_str();
        let kept = access::operator(after, name).is_some() || tables::FORGOTTEN.has(after, name);
        findings.expect("an operator's name is never lost", kept, || old.name.clone());
    }
    pairings_are_final(before, after, findings);
}

/// Checks that a ban disappears only in an entry that journals its purge.
fn bans_are_final(before: &dyn Read, after: &dyn Read, applied: &Applied, findings: &mut Findings) {
    for old in all(before, &tables::BANS) {
        let name = old.id.to_string();
        let purged = applied
            .rows
            .iter()
            .any(|row| row.action == "identity.device_purged" && row.subject == name);
        // A removed device can get a successor, once.
        let kept = identity::ban(after, old.id).is_some_and(|new| {
            let replaced_by = old.replaced_by.or(new.replaced_by);
            new == identity::Ban { replaced_by, ..old }
        });
        findings.expect("a ban stays until it is purged", kept || purged, || name.clone());
    }
}

/// Checks that a node becomes `Offline` or `Gone` only after its timeout, or when it leaves, is revoked or re-paired.
fn nodes_are_waited_for(before: &dyn Read, after: &dyn Read, findings: &mut Findings) {
    let clock = meta::clock(after);
    for old in all(before, &tables::NODES) {
        let Some(new) = nodes::node(after, old.device_id) else {
            continue;
        };
        let (from, to) = (old.status(), new.status());
        if from == to {
            continue;
        }
        let was_due = old.due_at != 0 && old.due_at <= clock;
        // The node was revoked or paired again, so it is not expected to reconnect.
        let closed = new.due_at == 0;
        let holds = match (from, to) {
            (_, NodeStatus::Online) => new.session.is_some(),
            (_, NodeStatus::Suspect) => old.session.is_some(),
            (NodeStatus::Offline, NodeStatus::Gone) => was_due,
            (_, NodeStatus::Gone) | (NodeStatus::Gone, NodeStatus::Offline) => false,
            (_, NodeStatus::Offline) => was_due || closed || old.session.is_some(),
        };
        findings.expect("a node is given up when it is due", holds, || {
            format!("{} from {} to {}", old.device_id, from.as_str(), to.as_str())
        });
    }
}

fn pairings_are_final(before: &dyn Read, after: &dyn Read, findings: &mut Findings) {
    use crate::pairing::{Code, CodeStatus, RequestStatus, code, request};
    for old in all(before, &tables::CODES) {
        // Ignore the sealed blob, which a rekey replaces.
        let new = code(after, old.id).map(|new| Code {
            sealed: old.sealed.clone(),
            ..new
        });
        let kept = old.status() == CodeStatus::Open || new.as_ref().is_none_or(|new| *new == old);
        findings.expect("a closed code stays closed", kept, || format!("C{}", old.number));
    }
    for old in all(before, &tables::PAIRINGS) {
        let new: Option<RequestStatus> = request(after, old.id).map(|new| new.status());
        let kept = match old.status() {
            RequestStatus::PendingApproval => new.is_some() && new != Some(RequestStatus::Completed),
            RequestStatus::Approved => {
                matches!(
                    new,
                    None | Some(RequestStatus::Approved | RequestStatus::Completed)
                )
            }
            ended => new.is_none() || new == Some(ended),
        };
        let id: Id = old.id;
        findings.expect("a pairing request is decided once", kept, || {
            format!("{id} is {new:?}")
        });
    }
}
