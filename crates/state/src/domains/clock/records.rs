//! Corrects the log times in the records of the core domains. The extras do the same in their `on_time_reset` hook.
//!
//! The validity of certificates is in wall time, and stays. So does the time at which a secret was set, because
//! machines identify the secret's version by it. A test finds the times that this module forgets.

use super::Correction;
use crate::files::KEPT_FOR;
use crate::identity::{self, CertificateKind, CertificateStatus};
use crate::txn::Txn;
use crate::{approvals, ca, dispatch, journal, limits, tables as t};

/// The length of an id in a key.
const ID: usize = 16;

pub(super) fn correct(txn: &mut Txn<'_>, fix: Correction) {
    cluster(txn, fix);
    credentials(txn, fix);
    devices(txn, fix);
    authorities(txn, fix);
    nodes(txn, fix);
    jobs(txn, fix);
    rollouts(txn, fix);
    workers(txn, fix);
    runs(txn, fix);
    approvals(txn, fix);
    let by_time = [
        t::NODES_DUE,
        t::EPHEMERAL_DUE,
        t::DEADLINES,
        t::DELAYED,
        t::FINISHED,
        t::WORKERS_DUE,
        t::RUNS_DUE,
        t::RUNS_ENDED,
        t::LEASES_DUE,
        t::GRANTS_ENDED,
    ];
    for index in &by_time {
        txn.change_keys(index, 0, &|time| fix.time(time));
    }
    for index in &[t::LEASES_ENDED, t::TARGETS_SILENT] {
        txn.change_keys(index, ID, &|time| fix.time(time));
    }
}

fn cluster(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::CLUSTER, |it| {
        fix.fields([&mut it.created_at, &mut it.records_tokens_since]);
    });
    txn.change_all(&t::REPLICAS, |it| {
        fix.fields([&mut it.joined_at, &mut it.removed_at]);
        if let Some(placement) = &mut it.placement {
            fix.fields([&mut placement.served_until, &mut placement.announced_at]);
        }
    });
    txn.change_all(&t::DRILL, |drill| fix.fields([&mut drill.begun_at]));
    txn.change_all(&t::BACKUPS, |it| {
        fix.fields([&mut it.scheduled_at, &mut it.tried_at, &mut it.exported_at]);
        fix.fields(it.newest.as_mut().map(|newest| &mut newest.taken_at));
    });
    txn.change_all(&t::RESTORATION, |it| {
        it.at = fix.time(it.at);
        fix.fields([&mut it.opened_at]);
        it.readmits_until = fix.extendable_expiry(it.readmits_until);
    });
    txn.change_all(&t::JOURNAL_LEDGERS, |it: &mut journal::Ledger| {
        fix.fields([&mut it.oldest_at, &mut it.displaced_at]);
    });
    txn.change_all(&t::POLICY_VERSIONS, |it| fix.fields([&mut it.set_at]));
    txn.change_all(&t::EGRESS_POLICY, |it| fix.fields([&mut it.set_at]));
    txn.change_all(&t::EGRESS_PROXIES, |it| fix.fields([&mut it.attested_until]));
    txn.change_all(&t::KEKS, |it| fix.fields([&mut it.rekeyed_at]));
    txn.change_all(&t::SECRETS, |it| {
        fix.fields([&mut it.last_used_at]);
        fix.fields(it.versions.iter_mut().map(|version| &mut version.destroyed_at));
    });
    txn.change_all(&t::RATE_USAGE, |it| {
        it.full_at_us = fix.time(it.full_at_us / 1_000) * 1_000;
    });
}

fn credentials(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::OPERATORS, |it| {
        it.expires_at = fix.extendable_expiry(it.expires_at);
        fix.fields([&mut it.created_at, &mut it.removed_at])
    });
    txn.change_all(&t::FORGOTTEN, |it| {
        fix.fields([&mut it.created_at, &mut it.removed_at])
    });
    txn.change_all(&t::TOKENS, |it| {
        it.expires_at = if it.created_at >= fix.wrong_since() {
            fix.strict().expiry(it.expires_at)
        } else {
            fix.earlier_expiry(it.expires_at)
        };
        fix.fields([&mut it.created_at]);
        fix.fields(it.usage.as_mut().map(|usage| &mut usage.since));
    });
    txn.change_all(&t::ENROLMENT_KEYS, |it| {
        it.expires_at = if it.created_at >= fix.wrong_since() {
            fix.strict().expiry(it.expires_at)
        } else {
            fix.extendable_expiry(it.expires_at)
        };
        fix.fields([&mut it.created_at, &mut it.revoked_at, &mut it.last_used_at]);
        // Readers subtract the two, to get the key's lifetime.
        it.expires_at = it.expires_at.max(it.created_at);
    });
    txn.change_all(&t::JOIN_TOKENS, |it| {
        fix.fields([&mut it.created_at, &mut it.revoked_at]);
        it.expires_at = fix.strict().time(it.expires_at);
    });
    txn.change_all(&t::CODES, |it| {
        fix.fields([&mut it.created_at, &mut it.closed_at]);
        it.expires_at = fix.strict().time(it.expires_at);
        fix.fields(it.attempts.iter_mut().map(|attempt| &mut attempt.at));
    });
    txn.change_all(&t::PAIRINGS, |it| {
        fix.fields([&mut it.created_at, &mut it.expires_at, &mut it.decided_at]);
    });
    txn.change_all(&t::PAIRING_TOTALS, |it| {
        fix.fields(it.failures.iter_mut().map(|attempt| &mut attempt.at));
    });
}

fn devices(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::DEVICES, |it| {
        fix.fields([
            &mut it.paired_at,
            &mut it.revoked_at,
            &mut it.counter_at,
            &mut it.recovered_at,
        ]);
        fix.fields(it.suspicion.as_mut().map(|suspicion| &mut suspicion.since));
        if let Some(rotation) = &mut it.rotation {
            fix.fields([&mut rotation.requested_at, &mut rotation.deadline_at]);
            fix.fields([&mut rotation.fetched_at, &mut rotation.used_at]);
        }
    });
    let now = txn.now;
    txn.change_all(&t::CERTIFICATES, |it| {
        fix.fields([&mut it.issued_at, &mut it.used_at, &mut it.superseded_at]);
        // Such a certificate would count as an admin's way in now, and become valid when it is long forgotten. A node
        // needs its own to get the next one.
        let is_for_the_future = it.not_before > now + limits::DAY;
        if is_for_the_future && it.kind() == CertificateKind::Operator && identity::works(it, now) {
            it.set_status(CertificateStatus::Superseded);
            it.superseded_at = now;
        }
    });
    txn.change_all(&t::CERTIFICATE_POLICY, |it| fix.fields([&mut it.set_at]));
    txn.change_all(&t::BANS, |it| {
        fix.fields([&mut it.revoked_at, &mut it.removed_at])
    });
}

fn authorities(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::CA, |it| fix.fields([&mut it.phase_since]));
    txn.change_all(&t::ROOTS, |it| fix.fields([&mut it.added_at, &mut it.retired_at]));
    txn.change_all(&t::AUTHORITIES, |it| {
        fix.fields([&mut it.created_at, &mut it.since, &mut it.rotation_asked_at]);
    });
    txn.change_all(&t::DEVICE_ACKS, |it| fix.fields([&mut it.at]));
    txn.change_all(&t::MEMBER_ACKS, |it| fix.fields([&mut it.at]));
    txn.change_all(&t::REVOKED, |it| fix.fields([&mut it.revoked_at]));
    // The revocation lists were signed for the future. The replicas publish those that are missing.
    for list in ca::crls(txn) {
        txn.delete(&t::CRLS, (list.replica_id, list.number));
    }
    // The wrong time may have dropped certificates from the lists, although they have not expired.
    for certificate in t::CERTIFICATES.list(txn, (), usize::MAX) {
        let (replica_id, number) = certificate.issuer();
        let key = (
            (replica_id, number, certificate.not_after),
            certificate.fingerprint,
        );
        if certificate.not_after <= txn.now {
            continue;
        }
        if !t::ISSUED.has(txn, key) {
            txn.mark(&t::ISSUED, key);
        }
        if certificate.status() == CertificateStatus::Revoked && !t::REVOKED.has(txn, key) {
            ca::revoked(txn, &certificate);
        }
    }
}

fn nodes(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::NODES, |it| {
        fix.fields([
            &mut it.registered_at,
            &mut it.status_since,
            &mut it.last_seen_at,
            &mut it.due_at,
        ]);
        fix.fields(it.session.as_mut().map(|session| &mut session.attached_at));
        fix.fields(it.conditions.iter_mut().map(|condition| &mut condition.since));
        fix.fields(it.cordon.as_mut().map(|cordon| &mut cordon.at));
    });
    txn.change_all(&t::FACTS, |it| {
        fix.fields([&mut it.changed_at, &mut it.refilled_at]);
        fix.fields([&mut it.bundles_refilled_at, &mut it.checks_refilled_at]);
    });
}

fn jobs(txn: &mut Txn<'_>, fix: Correction) {
    // The rank of a waiting job comes from the time of its submission.
    for before in dispatch::by_state(txn, dispatch::State::Queued, None, usize::MAX) {
        if t::WAITING.has(txn, dispatch::waiting_key(&before)) {
            let after = dispatch::Dispatch {
                submitted_at: fix.time(before.submitted_at),
                ..before.clone()
            };
            txn.delete(&t::WAITING, dispatch::waiting_key(&before));
            txn.mark(&t::WAITING, dispatch::waiting_key(&after));
        }
    }
    txn.change_all(&t::DISPATCHES, |it| {
        fix.fields([&mut it.submitted_at, &mut it.assigned_at, &mut it.ended_at]);
        fix.fields([&mut it.deadline_at, &mut it.not_before, &mut it.deliver_by]);
        for attempt in &mut it.attempts {
            fix.fields([&mut attempt.assigned_at, &mut attempt.ended_at]);
        }
        fix.fields(it.mediation.as_mut().map(|mediation| &mut mediation.since));
        fix.fields(it.late.as_mut().map(|late| &mut late.at));
        fix.fields(it.cancel.as_mut().map(|cancel| &mut cancel.at));
    });
    txn.change_all(&t::DISPATCH_TOTALS, |it| fix.fields([&mut it.finished_oldest]));
    // The references to the files' blobs have the same expiry.
    txn.change_all(&t::JOB_FILES, |it| {
        it.expires_at = fix.period_end(it.expires_at.saturating_sub(KEPT_FOR), it.expires_at);
    });
}

fn rollouts(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::ROLLOUTS, |it| {
        fix.fields([
            &mut it.created_at,
            &mut it.until_at,
            &mut it.soak_until,
            &mut it.ended_at,
        ]);
    });
    txn.change_all(&t::TARGETS, |it| {
        fix.fields([
            &mut it.started_at,
            &mut it.ended_at,
            &mut it.silent_at,
            &mut it.settles_at,
        ]);
    });
}

fn workers(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::FLEET_POLICY, |it| fix.fields([&mut it.set_at]));
    txn.change_all(&t::WORKERS, |it| {
        fix.fields([&mut it.registered_at, &mut it.lifecycle_since, &mut it.away_since]);
        fix.fields([
            &mut it.reverify_at,
            &mut it.cleanup_at,
            &mut it.due_at,
            &mut it.lost_at,
        ]);
        if let Some(attested) = &mut it.attested {
            fix.fields([&mut attested.accepted_at, &mut attested.expires_at]);
        }
        fix.fields(it.challenge.as_mut().map(|challenge| &mut challenge.expires_at));
        fix.fields(it.refusal.as_mut().map(|refusal| &mut refusal.at));
        for hold in [&mut it.quarantine, &mut it.drain, &mut it.failure]
            .into_iter()
            .flatten()
        {
            fix.fields([&mut hold.at, &mut hold.until]);
        }
    });
}

fn runs(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::RUNS, |it| {
        fix.fields([&mut it.submitted_at, &mut it.deadline_at, &mut it.ended_at]);
        for attempt in &mut it.attempts {
            fix.fields([&mut attempt.leased_at, &mut attempt.ended_at]);
        }
    });
    txn.change_all(&t::LEASES, |it| {
        fix.fields([&mut it.granted_at, &mut it.accepted_at, &mut it.renewed_at]);
        fix.fields([
            &mut it.deadline_at,
            &mut it.run_deadline_at,
            &mut it.ending_at,
            &mut it.ended_at,
        ]);
        fix.fields(it.cleanup.as_mut().map(|cleanup| &mut cleanup.at));
    });
    txn.change_all(&t::LEASE_TOTALS, |it| fix.fields([&mut it.ended_oldest]));
}

fn approvals(txn: &mut Txn<'_>, fix: Correction) {
    let strict = fix.strict();
    // This index has the expiry inside its key, after texts of any length.
    for before in t::APPROVALS.list(txn, (), usize::MAX) {
        let after = approvals::Approval {
            valid_until: strict.time(before.valid_until),
            ..before.clone()
        };
        txn.reindex(
            &t::APPROVALS_STANDING,
            approvals::standing_key(&before),
            approvals::standing_key(&after),
        );
    }
    txn.change_all(&t::APPROVALS, |it| {
        fix.fields([&mut it.requested_at, &mut it.decided_at]);
        strict.fields([&mut it.expires_at, &mut it.valid_until, &mut it.over_at]);
    });
    txn.change_all(&t::GRANTS, |it| {
        fix.fields([&mut it.created_at, &mut it.used_at, &mut it.ended_at]);
        it.expires_at = strict.time(it.expires_at);
    });
    for index in &[t::APPROVALS_DUE, t::APPROVALS_ENDED, t::GRANTS_DUE] {
        txn.change_keys(index, 0, &|time| strict.time(time));
    }
    txn.change_all(&t::APPROVAL_POLICY, |it| fix.fields([&mut it.set_at]));
}
