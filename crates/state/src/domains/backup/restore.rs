//! Restore: turns an old state into a new cluster. See [`restore()`].
//!
//! A restore is not a command, so it cannot be proposed; it is applied offline to a data directory. Invariants: the log
//! index jumps past any that the lost cluster can have reached, so fencing tokens and epochs keep rising; anything that
//! may be used or run only once is closed, because the lost cluster may already have used it.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message as _;

use super::{Backup, Backups, Hold, Issuer, backups, hold, readmission};
use crate::access::Role;
use crate::actor::Actor;
use crate::apply::{Applied, Position, state_hash};
use crate::approvals::GrantState;
use crate::clock::{self, Correction};
use crate::cluster::Addresses;
use crate::identity::NewCertificate;
use crate::ids::{Fingerprint, Id};
use crate::limits::DAY;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{
    Command, access, approvals, ca, check, cluster, dispatch, journal, meta, pairing, runs, tables, vault,
};

/// An upper bound on a cluster's average log entries or leases per millisecond. At this rate, indexes stay below 2^53
/// (exact in JSON) for 2,800 years.
const ENTRIES_PER_MS: u64 = 100;
/// The minimum jump of the log index, in case the machine's clock is behind.
const JUMP: u64 = 1_000_000;
/// How long after a restore unknown certificates are readmitted. Equals the default recovery window for nodes.
const READMISSION: u64 = 30 * DAY;
const REASON: &str = "the cluster was restored, and does not know what became of it";

/// The record of the cluster's last restore.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Restoration {
    /// The cluster id assigned by the restore.
    #[prost(message, required, tag = "1")]
    pub cluster_id: Id,
    /// When the restore took place.
    #[prost(uint64, tag = "2")]
    pub at: u64,
    /// The id of the replica created by the restore. Lower ids belonged to the lost cluster.
    #[prost(uint64, tag = "3")]
    pub first_replica: u64,
    /// When the cluster stops accepting certificates issued after the backup; 0 if it never accepted them.
    #[prost(uint64, tag = "4")]
    pub readmits_until: u64,
    /// The log index of the restore.
    #[prost(uint64, tag = "5")]
    pub index: u64,
    /// The oldest root CA trusted at the restore. Readmission stops when that root is retired.
    #[prost(uint32, tag = "6")]
    pub root: u32,
    /// The intermediate CAs that were active when the state was copied.
    #[prost(message, repeated, tag = "7")]
    pub issuers: Vec<Issuer>,
    /// The admins created by this and earlier restores.
    #[prost(string, repeated, tag = "8")]
    pub admins: Vec<String>,
    /// Certificates issued after the backup that were revoked before anyone presented them to this cluster.
    #[prost(message, repeated, tag = "9")]
    pub revoked: Vec<Fingerprint>,
    /// The last log index of the restored state; 0 below feature level 6.
    #[prost(uint64, tag = "10")]
    pub last_index: u64,
    /// Set while the cluster is held. From feature level 7.
    #[prost(message, optional, tag = "11")]
    pub hold: Option<Hold>,
    /// When the hold ended; 0 if it has not, or if there was none. From feature level 7.
    #[prost(uint64, tag = "12")]
    pub opened_at: u64,
}

impl Restoration {
    /// Since when nodes can connect. That is `now` while the cluster is held.
    #[must_use]
    pub fn serves_nodes_since(&self, now: u64) -> u64 {
        if self.hold.is_some() {
            now
        } else {
            self.at.max(self.opened_at)
        }
    }

    /// The time of the restored state's last journal row, or 0. The cluster knows nothing between then and the restore.
    pub fn known_until(&self, r: &dyn Read) -> u64 {
        let mut time = 0;
        let table = &tables::JOURNAL;
        r.scan_rev(
            &table.key(()),
            &table.key(self.last_index + 1),
            &mut |_, value| {
                let row = table.decode(value);
                time = crate::clock::corrections(r).true_time(row.index, row.at_ms);
                ControlFlow::Break(())
            },
        );
        time
    }

    /// Whether the entry with this log index was lost with the old cluster.
    #[must_use]
    pub fn has_lost(&self, index: u64) -> bool {
        self.last_index != 0 && (self.last_index + 1..self.index).contains(&index)
    }
}

/// The parameters of a restore. The new replica gets the cluster's next replica id.
#[derive(Clone, Debug)]
pub struct Restore {
    /// The new cluster id.
    pub cluster_id: Id,
    /// The backup file or data directory that is restored, for the journal.
    pub source: String,
    /// The restored backup; `None` when recovering from a data directory.
    pub backup: Option<Backup>,
    /// Name of the only replica.
    pub replica_name: String,
    /// The replica's addresses.
    pub addresses: Addresses,
    /// The replica's intermediate CA certificate (DER), signed by the issuing root.
    pub authority_cert_der: Bytes,
    /// The replica's own certificate, signed by the same root.
    pub replica_certificate: NewCertificate,
    /// Name of a new admin.
    pub operator_name: String,
    /// The new admin's certificate.
    pub operator_certificate: NewCertificate,
    /// Whether to readmit certificates that were issued after the backup.
    pub readmits: bool,
    /// Whether the new cluster gets a [`Hold`]. See [`will_hold`].
    pub holds: bool,
    /// Sets log time back, if it is ahead of the time of the restore.
    pub correction: Option<Correction>,
    /// New certificates for the trusted roots that have expired.
    pub extended_roots: Vec<ca::ExtendRoot>,
}

/// The last restore; `None` if the cluster was never restored.
#[must_use]
pub fn restoration(r: &dyn Read) -> Option<Restoration> {
    tables::RESTORATION.get(r, ())
}

/// The cluster's current id. Credentials and sealed data keep using the original, [`cluster::Cluster::cluster_id`].
#[must_use]
pub fn cluster_id(r: &dyn Read) -> Option<Id> {
    restoration(r)
        .map(|restored| restored.cluster_id)
        .or_else(|| Some(cluster::cluster(r)?.cluster_id))
}

/// Whether a restore of this state is held: if that is `asked` for, or if the state is held already.
#[must_use]
pub fn will_hold(r: &dyn Read, asked: bool) -> bool {
    asked || hold(r).is_some()
}

/// Computes the change that turns a state ending at `last` into a new cluster, and the change's log position.
///
/// # Errors
/// The state holds no cluster, or a name or address is invalid.
pub fn restore(
    base: &dyn Read,
    last: Position,
    at_ms: u64,
    restore: &Restore,
) -> Result<(Position, Applied), Reject> {
    let cluster_of = |r: &dyn Read| cluster::cluster(r).ok_or_else(|| Reject::new(Code::NoCluster, []));
    let born = cluster_of(base)?;
    let mut meta = meta(base);
    let detail = [
        ("from", cluster_id(base).unwrap_or(born.cluster_id).to_string()),
        ("source", restore.source.clone()),
        ("last_index", last.index.to_string()),
        ("last_at", meta.clock.to_string()),
        ("state_hash", meta.state_hash.to_string()),
    ];
    clock::note_jump(base, &mut meta, last.term + 1, at_ms);
    meta.clock = meta.clock.max(at_ms);
    let reached = last.index.max(runs::totals(base).last_fence);
    let age = match restore.correction {
        Some(fix) => fix.time(meta.clock).saturating_sub(fix.time(born.created_at)),
        None => meta.clock - born.created_at,
    };
    meta.index = (reached + JUMP).max(JUMP + age * ENTRIES_PER_MS);
    meta.term = last.term + 1;

    let mut txn = Txn::new(base, meta.index, meta.clock, &Actor::System, restore.cluster_id);
    txn.emit("cluster.restored", restore.cluster_id, detail);
    if let Some(correction) = restore.correction {
        // The new log has no entries with the old time, so its timestamps need no offset for this.
        clock::set_back(&mut txn, correction, "the restore");
        clock::finish_reset(&mut txn, &mut meta);
    }
    for root in &restore.extended_roots {
        ca::extend_root(&mut txn, root)?;
    }
    let born = cluster_of(&txn)?;
    let restored = record(&mut txn, restore, &born, last.index);
    cluster::refound(&mut txn, born, restore)?;
    renew_trust(&mut txn, restore, age)?;
    end_single_uses(&mut txn)?;
    let mut known = Backups {
        scheduled_at: 0,
        failure: String::new(),
        failed_step: 0,
        unexported_since: 0,
        ..backups(&txn)
    };
    if let Some(file) = &restore.backup {
        let taken_at = restore
            .correction
            .map_or(file.taken_at, |fix| fix.time(file.taken_at));
        known.newest = Some(Backup {
            taken_at,
            ..file.clone()
        });
        known.tried_at = txn.now;
    }
    txn.put(&tables::BACKUPS, (), &known);

    let rows = journal::append(&mut txn, &mut meta);
    meta.state_hash = state_hash(&meta, txn.writes(), &restored.encode_to_vec());
    txn.put(&tables::META, (), &meta);
    let applied = Applied {
        reply: Ok(Reply::done()),
        rows,
        writes: txn.into_writes(),
        duplicate: false,
    };
    Ok((
        Position {
            term: meta.term,
            index: meta.index,
        },
        applied,
    ))
}

/// Warnings for the restore report, about what may have changed after the backup and what the restore stops.
#[must_use]
pub fn caveats(r: &dyn Read, readmits: bool, is_held: bool) -> Vec<String> {
    let roots = if ca::ca(r).phase() == ca::Phase::Idle {
        "if the root was rotated since, nodes and operators do not trust this cluster: use a newer backup"
    } else {
        "the root was being rotated: both roots are trusted again, even one that was retired since. \
         End the rotation as it ended then: palyra ca status"
    };
    let mut all = vec![roots.to_owned()];
    if readmits {
        all.push(format!(
            "certificates issued since are let in for {} days, even those revoked since; \
             after a break-in use --no-readmit",
            READMISSION / DAY
        ));
    }
    if let Some(schedule) = backups(r).schedule.filter(|_| !is_held) {
        all.push(format!(
            "the new cluster writes backups to {} as soon as it starts; in a drill, run palyra backup schedule --off \
             in its context",
            schedule.target
        ));
    }
    let receivers = tables::RECEIVERS.list(r, (), usize::MAX).into_iter();
    let active = Vec::from_iter(receivers.filter(|it| it.is_active()).map(|it| it.name));
    if !active.is_empty() && !is_held {
        all.push(format!(
            "the new cluster sends messages to its receivers ({}) as soon as it starts; in a drill, run \
             palyra notify pause NAME in its context",
            active.join(", ")
        ));
    }
    let keys = pairing::keys(r).into_iter().filter(|it| it.revoked_at == 0);
    let begun = crate::rollouts::open(r)
        .into_iter()
        .filter(|it| it.has_begun && it.standing.is_none());
    let deployments = Vec::from_iter(crate::deployments::all(r).into_iter().map(|it| it.name));
    if !deployments.is_empty() {
        all.push(format!(
            "deployments are paused ({}), because machines may have newer versions and secrets; apply your present \
             files, repeat changes of secrets, labels and teams, then run palyra deployment resume NAME",
            deployments.join(", ")
        ));
    }
    all.extend(waiting_jobs(r));
    let halted = [
        (
            "enrolment keys are suspended",
            Vec::from_iter(keys.map(|it| it.name)),
            "pairing key extend",
        ),
        (
            "rollouts are paused",
            begun.map(|it| it.name).collect(),
            "rollout resume",
        ),
    ];
    for (what, names, verb) in halted.into_iter().filter(|(_, names, _)| !names.is_empty()) {
        all.push(format!(
            "{what} ({}); check each, then run palyra {verb} NAME",
            names.join(", ")
        ));
    }
    all
}

/// Warns about the jobs that stay queued, although the lost cluster may have delivered them.
fn waiting_jobs(r: &dyn Read) -> Option<String> {
    let mut waiting = dispatch::by_state(r, dispatch::State::Queued, None, usize::MAX);
    waiting.retain(|it| it.awaits_delivery() && it.effect() != crate::nodes::Effect::Once);
    (!waiting.is_empty()).then(|| {
        format!(
            "jobs that wait for offline nodes ({}) run as these connect, even if they ran after the backup, and can \
             undo later jobs; see palyra job ls --state queued, and cancel those that are outdated",
            waiting.len()
        )
    })
}

/// Stores the [`Restoration`]. Must be called while the old cluster's intermediate CAs are still marked active.
fn record(txn: &mut Txn<'_>, restore: &Restore, born: &cluster::Cluster, last_index: u64) -> Restoration {
    let admin = restore.operator_name.clone();
    let hold = match hold(txn) {
        // The revocations that the earlier hold was waiting for may still not have been repeated.
        Some(earlier) => Some(Hold { admin, ..earlier }),
        None => restore.holds.then(|| Hold {
            admin,
            former_cluster_id: cluster_id(txn).unwrap_or(born.cluster_id),
            last_index,
        }),
    };
    let mut restored = Restoration {
        cluster_id: restore.cluster_id,
        at: txn.now,
        first_replica: born.next_replica_id,
        hold,
        opened_at: 0,
        readmits_until: if restore.readmits {
            txn.now + READMISSION
        } else {
            0
        },
        index: txn.index,
        last_index: if cluster::has(txn, crate::Feature::Deployments) {
            last_index
        } else {
            0
        },
        root: ca::ca(txn).trusted().into_iter().min().unwrap_or_default(),
        issuers: Vec::new(),
        ..restoration(txn).unwrap_or_default()
    };
    restored.admins.push(restore.operator_name.clone());
    // A node may have been offline since before the previous restore.
    let earlier = readmission(txn, txn.now).unwrap_or_default().issuers;
    for mut authority in ca::authorities(txn) {
        let (replica_id, number) = (authority.replica_id, authority.number);
        let issuer = Issuer { replica_id, number };
        if authority.status() == ca::AuthorityStatus::Active || earlier.contains(&issuer) {
            restored.issuers.push(issuer);
            // The CA must not be retired while its key is needed to verify lost certificates.
            authority.last_not_after = authority.last_not_after.max(restored.readmits_until);
            txn.put(&tables::AUTHORITIES, (replica_id, number), &authority);
        }
    }
    txn.put(&tables::RESTORATION, (), &restored);
    restored
}

fn renew_trust(txn: &mut Txn<'_>, restore: &Restore, age_ms: u64) -> Result<(), Reject> {
    let mut authorities = ca::ca(txn);
    authorities.skip_generations(age_ms);
    authorities.devices_acked = 0;
    txn.put(&tables::CA, (), &authorities);
    // Abort any key rotation in progress, because only the old cluster's replicas had the next KEK.
    if !vault::keks(txn).next.is_empty() {
        Command::from(vault::AbortRekey {
            reason: REASON.to_owned(),
        })
        .apply(txn)?;
    }
    let name = &restore.operator_name;
    if !check::is_short_name(name) {
        return Err(Reject::new(Code::BadOperatorName, [&check::quoted(name)]));
    }
    if access::operator(txn, name).is_some() {
        return Err(check::invalid("the operator's name", &"it is taken"));
    }
    access::admit(txn, name, Role::Admin, &restore.operator_certificate)
}

fn end_single_uses(txn: &mut Txn<'_>) -> Result<(), Reject> {
    for token in cluster::join_tokens(txn)
        .iter()
        .filter(|token| token.used_by == 0)
    {
        txn.delete(&tables::JOIN_TOKENS, token.id);
        crate::rights::release(txn, crate::rights::Kind::JoinToken, token.id);
    }
    for code in pairing::open_codes(txn, txn.now) {
        Command::from(pairing::RevokeCode {
            code_id: code.id,
            reason: REASON.to_owned(),
        })
        .apply(txn)?;
    }
    pairing::suspend_keys(txn);
    for state in [GrantState::Pending, GrantState::Active] {
        for grant in approvals::grants_by_state(txn, state, None, usize::MAX) {
            let revoke = approvals::RevokeGrant {
                grant_id: grant.id,
                reason: REASON.to_owned(),
                cancel_run: false,
            };
            Command::from(revoke).apply(txn)?;
        }
    }
    // Cancel queued runs first, or releasing a lease would start one.
    let queued = runs::runs_in_state(txn, runs::RunState::Queued, None, usize::MAX);
    for id in queued
        .iter()
        .map(|run| run.id)
        .chain(tables::RUNS_DUE.due(txn, u64::MAX - 1, usize::MAX))
    {
        runs::cancel_by_grant(txn, id, REASON);
    }
    crate::schedules::on_restore(txn);
    crate::rollouts::on_restore(txn, REASON);
    dispatch::on_restore(txn, REASON);
    for extra in crate::extras::EXTRAS {
        (extra.on_restore)(txn, REASON);
    }
    Ok(())
}
