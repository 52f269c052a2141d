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
    txn.change_all(&t::CLUSTER, |cluster| {
        fix.fields([&mut cluster.created_at, &mut cluster.records_tokens_since]);
    });
    txn.change_all(&t::REPLICAS, |replica| {
        fix.fields([&mut replica.joined_at, &mut replica.removed_at]);
        if let Some(placement) = &mut replica.placement {
            fix.fields([&mut placement.served_until, &mut placement.announced_at]);
        }
    });
    txn.change_all(&t::DRILL, |drill| fix.fields([&mut drill.begun_at]));
    txn.change_all(&t::BACKUPS, |backups| {
        fix.fields([
            &mut backups.scheduled_at,
            &mut backups.tried_at,
            &mut backups.exported_at,
        ]);
        fix.fields(backups.newest.as_mut().map(|newest| &mut newest.taken_at));
    });
    txn.change_all(&t::RESTORATION, |restoration| {
        restoration.at = fix.time(restoration.at);
        fix.fields([&mut restoration.opened_at]);
        restoration.readmits_until = fix.extendable_expiry(restoration.readmits_until);
    });
    txn.change_all(&t::JOURNAL_LEDGERS, |ledger: &mut journal::Ledger| {
        fix.fields([&mut ledger.oldest_at, &mut ledger.displaced_at]);
    });
    txn.change_all(&t::POLICY_VERSIONS, |version| fix.fields([&mut version.set_at]));
    txn.change_all(&t::EGRESS_POLICY, |policy| fix.fields([&mut policy.set_at]));
    txn.change_all(&t::EGRESS_PROXIES, |proxy| {
        fix.fields([&mut proxy.attested_until])
    });
    txn.change_all(&t::KEKS, |keks| fix.fields([&mut keks.rekeyed_at]));
    txn.change_all(&t::SECRETS, |secret| {
        fix.fields([&mut secret.last_used_at]);
        fix.fields(
            secret
                .versions
                .iter_mut()
                .map(|version| &mut version.destroyed_at),
        );
    });
    txn.change_all(&t::RATE_USAGE, |usage| {
        usage.full_at_us = fix.time(usage.full_at_us / 1_000) * 1_000;
    });
}

fn credentials(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::OPERATORS, |operator| {
        operator.expires_at = fix.extendable_expiry(operator.expires_at);
        fix.fields([&mut operator.created_at, &mut operator.removed_at])
    });
    txn.change_all(&t::FORGOTTEN, |operator| {
        fix.fields([&mut operator.created_at, &mut operator.removed_at])
    });
    txn.change_all(&t::TOKENS, |token| {
        token.expires_at = if token.created_at >= fix.wrong_since() {
            fix.strict().expiry(token.expires_at)
        } else {
            fix.earlier_expiry(token.expires_at)
        };
        fix.fields([&mut token.created_at]);
        fix.fields(token.usage.as_mut().map(|usage| &mut usage.since));
    });
    txn.change_all(&t::ENROLMENT_KEYS, |key| {
        key.expires_at = if key.created_at >= fix.wrong_since() {
            fix.strict().expiry(key.expires_at)
        } else {
            fix.extendable_expiry(key.expires_at)
        };
        fix.fields([&mut key.created_at, &mut key.revoked_at, &mut key.last_used_at]);
        // Readers subtract the two, to get the key's lifetime.
        key.expires_at = key.expires_at.max(key.created_at);
    });
    txn.change_all(&t::JOIN_TOKENS, |token| {
        fix.fields([&mut token.created_at, &mut token.revoked_at]);
        token.expires_at = fix.strict().time(token.expires_at);
    });
    txn.change_all(&t::CODES, |code| {
        fix.fields([&mut code.created_at, &mut code.closed_at]);
        code.expires_at = fix.strict().time(code.expires_at);
        fix.fields(code.attempts.iter_mut().map(|attempt| &mut attempt.at));
    });
    txn.change_all(&t::PAIRINGS, |request| {
        fix.fields([
            &mut request.created_at,
            &mut request.expires_at,
            &mut request.decided_at,
        ]);
    });
    txn.change_all(&t::PAIRING_TOTALS, |totals| {
        fix.fields(totals.failures.iter_mut().map(|attempt| &mut attempt.at));
    });
}

fn devices(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::DEVICES, |device| {
        fix.fields([
            &mut device.paired_at,
            &mut device.revoked_at,
            &mut device.counter_at,
            &mut device.recovered_at,
        ]);
        fix.fields(device.suspicion.as_mut().map(|suspicion| &mut suspicion.since));
        if let Some(rotation) = &mut device.rotation {
            fix.fields([&mut rotation.requested_at, &mut rotation.deadline_at]);
            fix.fields([&mut rotation.fetched_at, &mut rotation.used_at]);
        }
    });
    let now = txn.now;
    txn.change_all(&t::CERTIFICATES, |certificate| {
        fix.fields([
            &mut certificate.issued_at,
            &mut certificate.used_at,
            &mut certificate.superseded_at,
        ]);
        // Such a certificate would count as an admin's way in now, and become valid when it is long forgotten. A node
        // needs its own to get the next one.
        let is_for_the_future = certificate.not_before > now + limits::DAY;
        if is_for_the_future
            && certificate.kind() == CertificateKind::Operator
            && identity::works(certificate, now)
        {
            certificate.set_status(CertificateStatus::Superseded);
            certificate.superseded_at = now;
        }
    });
    txn.change_all(&t::CERTIFICATE_POLICY, |policy| fix.fields([&mut policy.set_at]));
    txn.change_all(&t::BANS, |ban| {
        fix.fields([&mut ban.revoked_at, &mut ban.removed_at])
    });
}

fn authorities(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::CA, |ca| fix.fields([&mut ca.phase_since]));
    txn.change_all(&t::ROOTS, |root| {
        fix.fields([&mut root.added_at, &mut root.retired_at])
    });
    txn.change_all(&t::AUTHORITIES, |authority| {
        fix.fields([
            &mut authority.created_at,
            &mut authority.since,
            &mut authority.rotation_asked_at,
        ]);
    });
    txn.change_all(&t::DEVICE_ACKS, |ack| fix.fields([&mut ack.at]));
    txn.change_all(&t::MEMBER_ACKS, |ack| fix.fields([&mut ack.at]));
    txn.change_all(&t::REVOKED, |revocation| fix.fields([&mut revocation.revoked_at]));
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
    txn.change_all(&t::NODES, |node| {
        fix.fields([
            &mut node.registered_at,
            &mut node.status_since,
            &mut node.last_seen_at,
            &mut node.due_at,
        ]);
        fix.fields(node.session.as_mut().map(|session| &mut session.attached_at));
        fix.fields(node.conditions.iter_mut().map(|condition| &mut condition.since));
        fix.fields(node.cordon.as_mut().map(|cordon| &mut cordon.at));
    });
    txn.change_all(&t::FACTS, |facts| {
        fix.fields([&mut facts.changed_at, &mut facts.refilled_at]);
        fix.fields([&mut facts.bundles_refilled_at, &mut facts.checks_refilled_at]);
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
    txn.change_all(&t::DISPATCHES, |job| {
        fix.fields([&mut job.submitted_at, &mut job.assigned_at, &mut job.ended_at]);
        fix.fields([&mut job.deadline_at, &mut job.not_before, &mut job.deliver_by]);
        for attempt in &mut job.attempts {
            fix.fields([&mut attempt.assigned_at, &mut attempt.ended_at]);
        }
        fix.fields(job.mediation.as_mut().map(|mediation| &mut mediation.since));
        fix.fields(job.late.as_mut().map(|late| &mut late.at));
        fix.fields(job.cancel.as_mut().map(|cancel| &mut cancel.at));
    });
    txn.change_all(&t::DISPATCH_TOTALS, |totals| {
        fix.fields([&mut totals.finished_oldest])
    });
    // The references to the files' blobs have the same expiry.
    txn.change_all(&t::JOB_FILES, |files| {
        files.expires_at = fix.period_end(files.expires_at.saturating_sub(KEPT_FOR), files.expires_at);
    });
}

fn rollouts(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::ROLLOUTS, |rollout| {
        fix.fields([
            &mut rollout.created_at,
            &mut rollout.until_at,
            &mut rollout.soak_until,
            &mut rollout.ended_at,
        ]);
    });
    txn.change_all(&t::TARGETS, |target| {
        fix.fields([
            &mut target.started_at,
            &mut target.ended_at,
            &mut target.silent_at,
            &mut target.settles_at,
        ]);
    });
}

fn workers(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::FLEET_POLICY, |policy| fix.fields([&mut policy.set_at]));
    txn.change_all(&t::WORKERS, |worker| {
        fix.fields([
            &mut worker.registered_at,
            &mut worker.lifecycle_since,
            &mut worker.away_since,
        ]);
        fix.fields([
            &mut worker.reverify_at,
            &mut worker.cleanup_at,
            &mut worker.due_at,
            &mut worker.lost_at,
        ]);
        if let Some(attested) = &mut worker.attested {
            fix.fields([&mut attested.accepted_at, &mut attested.expires_at]);
        }
        fix.fields(
            worker
                .challenge
                .as_mut()
                .map(|challenge| &mut challenge.expires_at),
        );
        fix.fields(worker.refusal.as_mut().map(|refusal| &mut refusal.at));
        for hold in [&mut worker.quarantine, &mut worker.drain, &mut worker.failure]
            .into_iter()
            .flatten()
        {
            fix.fields([&mut hold.at, &mut hold.until]);
        }
    });
}

fn runs(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&t::RUNS, |run| {
        fix.fields([&mut run.submitted_at, &mut run.deadline_at, &mut run.ended_at]);
        for attempt in &mut run.attempts {
            fix.fields([&mut attempt.leased_at, &mut attempt.ended_at]);
        }
    });
    txn.change_all(&t::LEASES, |lease| {
        fix.fields([
            &mut lease.granted_at,
            &mut lease.accepted_at,
            &mut lease.renewed_at,
        ]);
        fix.fields([
            &mut lease.deadline_at,
            &mut lease.run_deadline_at,
            &mut lease.ending_at,
            &mut lease.ended_at,
        ]);
        fix.fields(lease.cleanup.as_mut().map(|cleanup| &mut cleanup.at));
    });
    txn.change_all(&t::LEASE_TOTALS, |totals| fix.fields([&mut totals.ended_oldest]));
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
    txn.change_all(&t::APPROVALS, |approval| {
        fix.fields([&mut approval.requested_at, &mut approval.decided_at]);
        strict.fields([
            &mut approval.expires_at,
            &mut approval.valid_until,
            &mut approval.over_at,
        ]);
    });
    txn.change_all(&t::GRANTS, |grant| {
        fix.fields([&mut grant.created_at, &mut grant.used_at, &mut grant.ended_at]);
        grant.expires_at = strict.time(grant.expires_at);
    });
    for index in &[t::APPROVALS_DUE, t::APPROVALS_ENDED, t::GRANTS_DUE] {
        txn.change_keys(index, 0, &|time| strict.time(time));
    }
    txn.change_all(&t::APPROVAL_POLICY, |policy| fix.fields([&mut policy.set_at]));
}
