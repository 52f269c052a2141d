//! A restore: the step that makes a new cluster of a state from the past.
//!
//! It is no command, so nobody can propose it: it is applied to a folder on which no replica runs. Invariants: the
//! index jumps past any that the lost cluster can have reached, so fences and epochs go on rising; nothing that may be
//! used or run only once stays open, because the lost cluster may have done that.

use bytes::Bytes;
use prost::Message as _;

use super::{Backup, Backups, Issuer, backups, readmission};
use crate::access::Role;
use crate::actor::Actor;
use crate::apply::{Applied, Position, state_hash};
use crate::approvals::GrantState;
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

/// No cluster keeps up so many log entries or leases a millisecond over its life. Indexes stay below 2^53, which JSON
/// holds exactly, for 2,800 years.
const ENTRIES_PER_MS: u64 = 100;
/// The least jump of the index, for a machine whose clock is behind.
const JUMP: u64 = 1_000_000;
/// The least jump of the trust bundle's generation: nodes ignore one that is not above theirs.
const GENERATIONS: u64 = 100;
/// How long lost certificates are readmitted: the usual window in which a node may recover.
const READMISSION: u64 = 30 * DAY;
const REASON: &str = "the cluster was restored, and does not know what became of it";

/// The last restore of this cluster.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Restoration {
    /// The cluster's id since then.
    #[prost(message, required, tag = "1")]
    pub cluster_id: Id,
    /// When it was.
    #[prost(uint64, tag = "2")]
    pub at: u64,
    /// The replica that it made. Those with lower ids were the lost cluster's.
    #[prost(uint64, tag = "3")]
    pub first_replica: u64,
    /// When lost certificates stop letting their holders in; 0: they never did.
    #[prost(uint64, tag = "4")]
    pub readmits_until: u64,
    /// Its log index.
    #[prost(uint64, tag = "5")]
    pub index: u64,
    /// The oldest root that it trusted. Readmission ends with that root.
    #[prost(uint32, tag = "6")]
    pub root: u32,
    /// The authorities that were issuing when the state was copied.
    #[prost(message, repeated, tag = "7")]
    pub issuers: Vec<Issuer>,
    /// The admins that it and earlier restores made.
    #[prost(string, repeated, tag = "8")]
    pub admins: Vec<String>,
    /// Lost certificates that were revoked before they were shown.
    #[prost(message, repeated, tag = "9")]
    pub revoked: Vec<Fingerprint>,
}

/// What the new cluster begins with. Its replica gets the cluster's next replica id.
#[derive(Clone, Debug)]
pub struct Restore {
    /// The new id.
    pub cluster_id: Id,
    /// The backup or folder, for the journal.
    pub source: String,
    /// The file that is restored; none for a folder.
    pub backup: Option<Backup>,
    /// Name of the only replica.
    pub replica_name: String,
    /// Where it can be reached.
    pub addresses: Addresses,
    /// Its authority under the root that signs, DER.
    pub authority_cert_der: Bytes,
    /// Its certificate, which that root has signed.
    pub replica_certificate: NewCertificate,
    /// Name of a new admin.
    pub operator_name: String,
    /// That admin's certificate.
    pub operator_certificate: NewCertificate,
    /// Whether lost certificates let their holders in.
    pub readmits: bool,
}

/// The last restore; none in a cluster that was never restored.
#[must_use]
pub fn restoration(r: &dyn Read) -> Option<Restoration> {
    tables::RESTORATION.get(r, ())
}

/// The cluster's present id. Credentials and seals keep the founding one, [`cluster::Cluster::cluster_id`].
#[must_use]
pub fn cluster_id(r: &dyn Read) -> Option<Id> {
    restoration(r)
        .map(|restored| restored.cluster_id)
        .or_else(|| Some(cluster::cluster(r)?.cluster_id))
}

/// The change that makes a new cluster of a state that ends at `last`, and its position.
///
/// # Errors
/// There is no cluster, or a name or address is refused.
pub fn restore(
    base: &dyn Read,
    last: Position,
    at_ms: u64,
    restore: &Restore,
) -> Result<(Position, Applied), Reject> {
    let born = cluster::cluster(base).ok_or_else(|| Reject::new(Code::NoCluster, []))?;
    let mut meta = meta(base);
    let detail = [
        ("from", cluster_id(base).unwrap_or(born.cluster_id).to_string()),
        ("source", restore.source.clone()),
        ("last_index", last.index.to_string()),
        ("last_at", meta.clock.to_string()),
        ("state_hash", meta.state_hash.to_string()),
    ];
    meta.clock = meta.clock.max(at_ms);
    let reached = last.index.max(runs::totals(base).last_fence);
    meta.index = (reached + JUMP).max(JUMP + (meta.clock - born.created_at) * ENTRIES_PER_MS);
    meta.term = last.term + 1;

    let mut txn = Txn::new(base, meta.index, meta.clock, &Actor::System, restore.cluster_id);
    txn.emit("cluster.restored", restore.cluster_id, detail);
    let restored = record(&mut txn, restore, born.next_replica_id);
    let age = txn.now - born.created_at;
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
        (known.newest, known.tried_at) = (Some(file.clone()), txn.now);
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

/// What a restore of this state cannot know about trust, as sentences for its report.
#[must_use]
pub fn caveats(r: &dyn Read, readmits: bool) -> Vec<String> {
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
    if let Some(schedule) = backups(r).schedule {
        all.push(format!(
            "the new cluster writes backups to {} as soon as it starts; in a drill, run palyra backup schedule --off \
             in its context",
            schedule.target
        ));
    }
    all
}

/// Writes the [`Restoration`], while the lost replicas' authorities are still active.
fn record(txn: &mut Txn<'_>, restore: &Restore, first_replica: u64) -> Restoration {
    let mut restored = Restoration {
        cluster_id: restore.cluster_id,
        at: txn.now,
        first_replica,
        readmits_until: if restore.readmits {
            txn.now + READMISSION
        } else {
            0
        },
        index: txn.index,
        root: ca::ca(txn).trusted().into_iter().min().unwrap_or_default(),
        issuers: Vec::new(),
        ..restoration(txn).unwrap_or_default()
    };
    restored.admins.push(restore.operator_name.clone());
    // A node may have been away since before the previous restore.
    let earlier = readmission(txn, txn.now).unwrap_or_default().issuers;
    for mut authority in ca::authorities(txn) {
        let (replica_id, number) = (authority.replica_id, authority.number);
        let issuer = Issuer { replica_id, number };
        if authority.status() == ca::AuthorityStatus::Active || earlier.contains(&issuer) {
            restored.issuers.push(issuer);
            // The authority must not be retired while its key verifies lost certificates.
            authority.last_not_after = authority.last_not_after.max(restored.readmits_until);
            txn.put(&tables::AUTHORITIES, (replica_id, number), &authority);
        }
    }
    txn.put(&tables::RESTORATION, (), &restored);
    restored
}

fn renew_trust(txn: &mut Txn<'_>, restore: &Restore, age_ms: u64) -> Result<(), Reject> {
    let mut authorities = ca::ca(txn);
    // The cluster's age puts a later restore of the same backup above an earlier one.
    authorities.generation = authorities.generation.max(age_ms) + GENERATIONS;
    authorities.devices_acked = 0;
    txn.put(&tables::CA, (), &authorities);
    // The next KEK lay only with the lost replicas.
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
    // Queued runs go first, or the end of a lease would start one.
    let queued = runs::runs_in_state(txn, runs::RunState::Queued, None, usize::MAX);
    for id in queued
        .iter()
        .map(|run| run.id)
        .chain(tables::RUNS_DUE.due(txn, u64::MAX - 1, usize::MAX))
    {
        runs::cancel_by_grant(txn, id, REASON);
    }
    crate::schedules::on_restore(txn);
    dispatch::on_restore(txn, REASON);
    for extra in crate::extras::EXTRAS {
        (extra.on_restore)(txn, REASON);
    }
    Ok(())
}
