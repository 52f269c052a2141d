//! A worker's [`Lifecycle`] state, derived from its record, and the table of allowed transitions.
//!
//! `rules`, `events` and `sweeps` change the record, and `store` writes the derived state. Invariants: the state
//! depends only on the record, the time and the policy version; every transition that occurs is in the table.

use super::{Hold, Worker};

/// The lifecycle state of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Lifecycle {
    /// The worker has not attested, or its statement has expired or was not checked against the current policy.
    Registered = 0,
    /// The worker may be given work and has a free slot.
    Available = 1,
    /// The worker may be given work, but every slot is occupied.
    Busy = 2,
    /// The worker gets no new work because it has no session, has not reconciled, or owes a cleanup report.
    Degraded = 3,
    /// An operator has drained or cordoned the worker.
    Draining = 4,
    /// The worker is not trusted and gets no work.
    Quarantined = 5,
    /// The worker was disconnected for too long while it held leases.
    Orphaned = 6,
    /// The worker was disconnected for too long and held no leases, or its device is revoked.
    Offline = 7,
    /// A cleanup failed.
    Failed = 8,
}

named!(Lifecycle);

/// A worker's state at `now` under this policy version, and a machine-readable reason. The first state that applies
/// wins: failed, quarantined, offline (revoked), orphaned, draining, offline, degraded, registered, busy, available.
#[must_use]
pub fn of(worker: &Worker, now: u64, policy_version: u64) -> (Lifecycle, &'static str) {
    let hold = |hold: &Hold| match hold.cause.as_str() {
        "digest_drift" => "digest_drift",
        "scope_violation" => "scope_violation",
        "egress_violation" => "egress_violation",
        "cleanup" => "cleanup",
        _ => "operator",
    };
    if let Some(failure) = &worker.failure {
        (Lifecycle::Failed, hold(failure))
    } else if let Some(quarantine) = &worker.quarantine {
        (Lifecycle::Quarantined, hold(quarantine))
    } else if worker.barred {
        (Lifecycle::Offline, "device_revoked")
    } else if worker.orphaned {
        (Lifecycle::Orphaned, "lost_with_leases")
    } else if let Some(drain) = &worker.drain {
        (Lifecycle::Draining, hold(drain))
    } else if worker.cordoned {
        (Lifecycle::Draining, "cordoned")
    } else if worker.away_since != 0 && worker.lost_at == 0 {
        (Lifecycle::Offline, "lost")
    } else if worker.away_since != 0 {
        (Lifecycle::Degraded, "away")
    } else if worker.reconciled_epoch == 0 {
        (Lifecycle::Degraded, "not_reconciled")
    // Deliberate bug for the fault harness: a worker that has not reported its cleanup is given work.
    } else if !worker.unclean.is_empty() && !palyra_fault::planted("unclean-given-work") {
        (Lifecycle::Degraded, "unclean")
    } else {
        by_statement(worker, now, policy_version)
    }
}

fn by_statement(worker: &Worker, now: u64, policy_version: u64) -> (Lifecycle, &'static str) {
    let Some(attested) = &worker.attested else {
        return (Lifecycle::Registered, "not_attested");
    };
    if now >= attested.expires_at {
        (Lifecycle::Registered, "statement_expired")
    } else if attested.policy_version == 0 {
        (Lifecycle::Registered, "statement_void")
    } else if attested.policy_version != policy_version {
        (Lifecycle::Registered, "policy_changed")
    } else if worker.slots_used >= attested.slots {
        (Lifecycle::Busy, "slots_taken")
    } else {
        (Lifecycle::Available, "ready")
    }
}

/// The allowed transitions from each state. `docs/reference/runs.md` has the same table, and a test compares them.
///
/// Other transitions cannot occur. Lifting a quarantine needs an accepted attestation in a live session, so `Offline`
/// and `Registered` cannot follow `Quarantined`. A worker is `Degraded` after reconnecting until it reconciles, and
/// also between losing its session and being declared lost.
pub const TRANSITIONS: [(Lifecycle, &[Lifecycle]); 9] = {
    use Lifecycle::{
        Available, Busy, Degraded, Draining, Failed, Offline, Orphaned, Quarantined, Registered,
    };
    [
        (
            Registered,
            &[Available, Busy, Degraded, Draining, Quarantined, Offline, Failed],
        ),
        (
            Available,
            &[Registered, Busy, Degraded, Draining, Quarantined, Offline, Failed],
        ),
        (
            Busy,
            &[
                Registered,
                Available,
                Degraded,
                Draining,
                Quarantined,
                Offline,
                Failed,
            ],
        ),
        (
            Degraded,
            &[
                Registered,
                Available,
                Busy,
                Draining,
                Quarantined,
                Orphaned,
                Offline,
                Failed,
            ],
        ),
        (
            Draining,
            &[
                Registered,
                Available,
                Busy,
                Degraded,
                Quarantined,
                Orphaned,
                Offline,
                Failed,
            ],
        ),
        (
            Quarantined,
            &[Available, Busy, Degraded, Draining, Orphaned, Failed],
        ),
        (
            Orphaned,
            &[
                Registered,
                Available,
                Busy,
                Degraded,
                Draining,
                Quarantined,
                Offline,
                Failed,
            ],
        ),
        (Offline, &[Degraded, Draining, Quarantined, Failed]),
        (
            Failed,
            &[
                Registered,
                Available,
                Busy,
                Degraded,
                Draining,
                Quarantined,
                Orphaned,
                Offline,
            ],
        ),
    ]
};

/// Whether a worker may move from the state `from` to the state `to`.
#[must_use]
pub fn allowed(from: Lifecycle, to: Lifecycle) -> bool {
    TRANSITIONS
        .iter()
        .any(|(known, follow)| *known == from && follow.contains(&to))
}
