//! Decides a credential's rights, and stops or transfers its work when it loses them.
//!
//! [`decide`] compares the [`Rights`] of a credential with a permission, for every call and command. `objects` finds
//! the permissions that a command's objects need. A [`Transfer`] hands automation to another operator.
//!
//! Each open record of a [`Kind`] has an [`Origin`]: the operator and credential that created it. Other modules call
//! `record` when they open such a record and `release` when they close it. Removing or demoting an operator, or
//! revoking a credential, calls `end` to stop the affected records. A credential's expiry and signing out do not.
//!
//! Invariants: from feature level 5, every record that can still start work has an origin whose operator has the
//! required role; an origin is deleted when the right is lost, so restoring the operator restarts nothing.

mod decide;
pub(crate) mod hooks;
mod kinds;
mod objects;
mod transfer;

use std::collections::BTreeMap;
use std::fmt::Display;

pub use decide::{Rights, TRUSTED_LABELS, check_connect_option, decide, may, require};
pub use kinds::Kind;
pub(crate) use kinds::open;
pub use objects::require_objects;
pub(crate) use objects::{Objects, check_command};
pub use palyra_types::rights::{AllowList, Object, Permission, Right, RightSet, areas, permissions};
pub(crate) use transfer::{Candidate, Outcome, owned_since, run as transfer};
pub use transfer::{Transfer, automation_of};

use crate::access::{self, Role};
use crate::actor::Actor;
use crate::identity::{self, CertificateKind, CertificateStatus};
use crate::ids::{Fingerprint, Id};
use crate::read::Read;
use crate::reply::Reply;
use crate::tables::{ORIGINS, ORIGINS_OF, Text};
use crate::teams::{self, Teams, records};
use crate::txn::Txn;
use crate::{Feature, approvals, cluster, dispatch, limits, ports};

/// The id prefix of a [`Kind::Decision`] record that links an open run to its approver. The run's id follows it.
const APPROVED_RUN: &str = "run/";
/// In the id of a [`Kind::Extension`] record, this separates the id of the key from that of the credential.
const BY: char = '/';

/// The operator and the credential that made a record.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Origin {
    /// The operator's name.
    #[prost(string, tag = "1")]
    pub operator: String,
    /// The [`credential_id`] of the credential, then of the one that made it, and so on. The chain is copied because
    /// expired tokens are deleted. It is empty if the record was made below feature level 5 and names no token.
    #[prost(fixed64, repeated, tag = "2")]
    pub credentials: Vec<u64>,
    /// The minimum role that the operator must keep; otherwise the record is stopped.
    #[prost(enumeration = "Role", tag = "3")]
    pub role: i32,
    /// The teams to which the token was limited, apart from the limit of its operator.
    #[prost(message, optional, tag = "4")]
    pub teams: Option<Teams>,
    /// When the operator last resumed or extended the record; 0 if they have not since feature level 7.
    #[prost(uint64, tag = "5")]
    pub continued_at: u64,
    /// The admin who transferred the record to its operator; empty if the operator made it.
    #[prost(string, tag = "6")]
    pub handed_by: String,
    /// When the record was transferred; 0 if it was not.
    #[prost(uint64, tag = "7")]
    pub handed_at: u64,
    /// The operators who owned the record before, from the first. At most `limits::FORMER_OWNERS`.
    #[prost(string, repeated, tag = "8")]
    pub former_owners: Vec<String>,
}

/// The records that a removal, demotion or revocation has stopped.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Stopped {
    /// The stopped records, with jobs and runs last. At most `limits::STOPPED_LISTED` are listed.
    #[prost(message, repeated, tag = "1")]
    pub records: Vec<StoppedRecord>,
    /// The number of stopped records, including unlisted ones.
    #[prost(uint32, tag = "2")]
    pub count: u32,
    /// The records that went to another operator. At most `limits::STOPPED_LISTED` are listed.
    #[prost(message, repeated, tag = "3")]
    pub transferred: Vec<StoppedRecord>,
    /// The number of transferred records, including unlisted ones.
    #[prost(uint32, tag = "4")]
    pub transferred_count: u32,
}

/// One stopped record.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct StoppedRecord {
    /// The record's kind.
    #[prost(enumeration = "Kind", tag = "1")]
    pub kind: i32,
    /// The record's id, or a schedule's name.
    #[prost(string, tag = "2")]
    pub id: String,
    /// A short description, such as a job's capability. May be empty.
    #[prost(string, tag = "3")]
    pub detail: String,
    /// When a record of automation was last changed; 0 for other records, and below feature level 7.
    #[prost(uint64, tag = "4")]
    pub changed_at: u64,
}

/// How an operator loses a right.
#[derive(Clone, Copy)]
pub(crate) enum Loss {
    /// The operator is removed, or has expired.
    Removal,
    /// The operator has this lower role now.
    Demotion(Role),
    /// The token or session with this key is revoked.
    Token(Fingerprint),
    /// A certificate is revoked. This also covers the certificates that a renewal has replaced, because their keys
    /// were on the same machine.
    Certificate,
    /// The operator has a new restriction, or a new list of rights.
    Restriction,
}

/// An eight-byte id for one of an operator's credentials. It is short so that a long chain of tokens stays small.
#[must_use]
pub fn credential_id(key: Fingerprint) -> u64 {
    let [.., a, b, c, d, e, f, g, h] = key.to_bytes();
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// The origin of an open record.
#[must_use]
pub fn origin(r: &dyn Read, kind: Kind, id: &str) -> Option<Origin> {
    ORIGINS.get(r, (kind as u32, id))
}

/// Whether any open record rests on this operator's rights.
pub(crate) fn has_open_work(r: &dyn Read, operator: &str) -> bool {
    !ORIGINS_OF.suffixes(r, Text(operator), 1).is_empty()
}

fn chain(r: &dyn Read, shown: Option<Fingerprint>) -> Vec<u64> {
    let parent = |key: &Fingerprint| access::is_token_key(*key).then(|| access::token(r, *key)?.parent)?;
    // Take the chain of tokens and sessions, plus the certificate that created the first one.
    let keys = std::iter::successors(shown, parent).take(limits::TOKEN_CHAIN + 1);
    keys.map(credential_id).collect()
}

fn store(txn: &mut Txn<'_>, kind: Kind, id: &str, origin: &Origin) {
    txn.put(&ORIGINS, (kind as u32, id), origin);
    txn.mark(&ORIGINS_OF, (Text(&origin.operator), kind as u32, id));
}

/// Records a new record's origin: the actor, or the origin set by [`act_for`].
pub(crate) fn record(txn: &mut Txn<'_>, kind: Kind, id: impl Display) {
    if !cluster::has(txn, Feature::RecordOrigins) {
        return;
    }
    let mut origin = match (&txn.origin, txn.actor) {
        (Some(inherited), _) => inherited.clone(),
        (None, Actor::Operator { name, fingerprint }) => Origin {
            operator: name.clone(),
            credentials: chain(txn, Some(*fingerprint)),
            teams: teams::of_token(txn, *fingerprint).and_then(|it| it.teams),
            ..Origin::default()
        },
        (None, _) => return,
    };
    let id = id.to_string();
    if matches!(kind, Kind::Schedule | Kind::Occurrence) {
        // This record may replace one with the same id that another operator created.
        release(txn, kind, &id);
    }
    origin.role = kinds::role_needed(txn, kind, &id, &origin.operator).into();
    store(txn, kind, &id, &origin);
}

/// Records that the actor has continued a record, so that the record also stops when the actor loses the right.
pub(crate) fn record_continuation(txn: &mut Txn<'_>, kind: Kind, id: impl Display) {
    let Some(continuation) = kind
        .continuation()
        .filter(|_| cluster::has(txn, Feature::CallerRights))
    else {
        return;
    };
    let credentials = chain(txn, Some(txn.actor.credential()));
    // A resume replaces the one before it, but the effects of all extensions remain.
    let own = match continuation {
        Kind::Extension => format!("{id}{BY}{:x}", credential_id(txn.actor.credential())),
        _ => id.to_string(),
    };
    release(txn, continuation, &own);
    if origin(txn, kind, &id.to_string()).is_some_and(|it| it.credentials != credentials) {
        record(txn, continuation, &own);
        note_continuation(txn, continuation, &own);
    } else {
        note_continuation(txn, kind, &id.to_string());
    }
}

fn note_continuation(txn: &mut Txn<'_>, kind: Kind, id: &str) {
    if cluster::has(txn, Feature::NamedRights)
        && matches!(txn.actor, Actor::Operator { .. })
        && let Some(mut known) = origin(txn, kind, id)
    {
        known.continued_at = txn.now;
        store(txn, kind, id, &known);
    }
}

/// The kind and id of each record that says who has continued this one.
fn continuations(r: &dyn Read, kind: Kind, id: &str) -> Vec<(Kind, String)> {
    let of_kind = |kind: Kind| {
        let suffixes = ORIGINS.suffixes(r, (kind as u32, id), usize::MAX).into_iter();
        // One schedule's name may be the start of another's.
        let suffixes = suffixes.filter(move |it| it.is_empty() || kind == Kind::Extension);
        suffixes.map(move |it| (kind, format!("{id}{}", String::from_utf8_lossy(&it))))
    };
    kind.continuation().into_iter().flat_map(of_kind).collect()
}

/// The name of the API token with which an open record was made; empty if there was none, or if it has been deleted.
pub(crate) fn token_of(r: &dyn Read, kind: Kind, id: impl Display) -> String {
    let Origin {
        operator,
        credentials,
        ..
    } = origin(r, kind, &id.to_string()).unwrap_or_default();
    let mut tokens = access::tokens(r, Some(&operator));
    tokens.retain(|(_, token)| !token.stands_for_operator());
    let find = |id: &u64| tokens.iter().find(|(key, _)| credential_id(*key) == *id);
    let names = credentials
        .iter()
        .filter_map(find)
        .map(|(_, token)| token.name.clone());
    access::owner::acting_name(r, names)
}

/// Makes records created later in this transaction inherit the origin of an existing record.
pub(crate) fn act_for(txn: &mut Txn<'_>, kind: Kind, id: impl Display) {
    txn.origin = origin(txn, kind, &id.to_string());
}

/// Records who approved a run, so that it stops if they lose that right. The approval itself may be deleted earlier.
pub(crate) fn record_approver(txn: &mut Txn<'_>, approval_id: Id, run_id: Id) {
    if let Some(approver) = origin(txn, Kind::Decision, &approval_id.to_string()) {
        store(txn, Kind::Decision, &format!("{APPROVED_RUN}{run_id}"), &approver);
    }
}

/// Deletes the records of who started and who approved a run, once the run has finished.
pub(crate) fn release_run(txn: &mut Txn<'_>, run_id: Id) {
    release(txn, Kind::Run, run_id);
    release(txn, Kind::Decision, format_args!("{APPROVED_RUN}{run_id}"));
}

/// Deletes the origin of a record that has closed.
pub(crate) fn release(txn: &mut Txn<'_>, kind: Kind, id: impl Display) {
    let id = id.to_string();
    release_own(txn, kind, &id);
    for (continuation, id) in continuations(txn, kind, &id) {
        release(txn, continuation, id);
    }
}

/// Deletes the origin of a record, but not the records of who has continued it.
fn release_own(txn: &mut Txn<'_>, kind: Kind, id: &str) {
    if let Some(known) = origin(txn, kind, id) {
        txn.delete(&ORIGINS, (kind as u32, id));
        txn.delete(&ORIGINS_OF, (Text(&known.operator), kind as u32, id));
    }
}

/// Stops every record that depends on a lost right, and returns a reply that lists them.
pub(crate) fn end(txn: &mut Txn<'_>, operator: &str, loss: Loss, reason: &str) -> Reply {
    end_after(txn, operator, loss, reason, Outcome::default())
}

/// Like [`end`]. The reply also lists what a transfer has `handled` before.
pub(crate) fn end_after(
    txn: &mut Txn<'_>,
    operator: &str,
    loss: Loss,
    reason: &str,
    mut handled: Outcome,
) -> Reply {
    if !cluster::has(txn, Feature::RecordOrigins) {
        return Reply::done();
    }
    let valid: Vec<u64> = identity::certificates_of(txn, CertificateKind::Operator, operator)
        .iter()
        .filter(|one| {
            matches!(
                one.status(),
                CertificateStatus::Active | CertificateStatus::Issued
            )
        })
        .map(|one| credential_id(one.fingerprint))
        .collect();
    let is_lost = |r: &dyn Read, kind: Kind, id: &str, origin: Origin| match loss {
        Loss::Removal => true,
        Loss::Restriction => is_beyond(r, kind, id, &origin),
        Loss::Demotion(role) => role < origin.role(),
        Loss::Token(key) => origin.credentials.contains(&credential_id(key)),
        Loss::Certificate => origin.handed_at == 0 && !origin.credentials.iter().any(|id| valid.contains(id)),
    };
    let records = &mut handled.stopped;
    for kind in Kind::ALL {
        for id in ORIGINS_OF.suffixes(txn, (Text(operator), kind as u32), usize::MAX) {
            let id = String::from_utf8_lossy(&id);
            // Stopping an earlier record may have closed this one.
            if origin(txn, kind, &id).is_some_and(|it| is_lost(txn, kind, &id, it)) {
                records.extend(stop(txn, kind, &id, reason));
            }
        }
    }
    if matches!(loss, Loss::Removal | Loss::Demotion(Role::Viewer)) {
        // Also withdraw the approvals that others gave for this operator's future runs.
        let standing = approvals::operator_gone(txn, operator, reason).into_iter();
        records.extend(standing.map(|it| StoppedRecord {
            kind: Kind::Decision.into(),
            id: it.id.to_string(),
            detail: it.tool,
            changed_at: 0,
        }));
    }
    report(txn, operator, reason, handled)
}

/// Whether the present list or restriction of a record's maker forbids the record.
fn is_beyond(r: &dyn Read, kind: Kind, id: &str, origin: &Origin) -> bool {
    let rights = Rights::of(r, &origin.operator, Fingerprint::ZERO);
    (rights.has_list() && objects::check_record(r, &rights, kind, id).is_err())
        || is_outside_teams(r, kind, id, origin)
}

fn is_outside_teams(r: &dyn Read, kind: Kind, id: &str, origin: &Origin) -> bool {
    let own = teams::restriction_of(r, &origin.operator, Fingerprint::ZERO);
    let enrols = matches!(
        kind,
        Kind::PairingCode | Kind::PairingRequest | Kind::EnrolmentKey | Kind::Extension
    );
    let limit = Teams::both(own.teams, origin.teams.as_ref());
    (own.work_only && enrols) || limit.is_some_and(|it| !it.covers(records::needed_by(r, kind, id).as_ref()))
}

/// Stops the work on a device that has left a team, unless its maker still reaches the device. Approvals of connections
/// always end, because the team may have given them.
pub(crate) fn end_on_device(txn: &mut Txn<'_>, device_id: Id, reason: &str) -> Reply {
    let jobs = dispatch::open_of_device(txn, device_id, None, usize::MAX).into_iter();
    let streams = ports::connections(txn, None, usize::MAX)
        .into_iter()
        .map(|it| it.opened.stream);
    let streams = streams.filter(|it| it.device_id == device_id);
    let schedules = crate::extras::schedules_of_teams_on(txn, device_id).into_iter();
    let mut open = Vec::from_iter(schedules.map(|name| (Kind::Schedule, name)));
    open.extend(jobs.map(|it| (Kind::Job, it.id.to_string())));
    open.extend(streams.map(|it| (Kind::Connection, it.id.to_string())));
    open.retain(|(kind, id)| origin(txn, *kind, id).is_some_and(|it| is_beyond(txn, *kind, id, &it)));
    let mut access = approvals::open_access(txn);
    access.retain(|it| it.access.iter().any(|it| it.devices.contains(&device_id)));
    open.extend(access.iter().map(|it| (Kind::PortAccess, it.id.to_string())));
    let mut records = Vec::from_iter(open.iter().filter_map(|(kind, id)| stop(txn, *kind, id, reason)));
    let left = crate::rollouts::on_team_changed(txn, device_id, reason).into_iter();
    records.extend(left.map(|(id, name)| StoppedRecord {
        kind: Kind::Rollout.into(),
        id: id.to_string(),
        detail: name,
        changed_at: 0,
    }));
    report(txn, &device_id.to_string(), reason, records.into())
}

fn stop(txn: &mut Txn<'_>, kind: Kind, id: &str, reason: &str) -> Option<StoppedRecord> {
    let key = id.split_once(BY).filter(|_| kind == Kind::Extension);
    let (stored, id) = (id, key.map_or(id, |(key, _)| key));
    let has_times = cluster::has(txn, Feature::NamedRights);
    let changed_at = if has_times {
        transfer::last_change(txn, kind, stored)
    } else {
        0
    };
    let detail = kinds::stop(txn, kind, id, reason);
    release(txn, kind, stored);
    let run = id.strip_prefix(APPROVED_RUN);
    let (kind, id) = run.map_or((kind, id), |run| (Kind::Run, run));
    Some(StoppedRecord {
        kind: kind.into(),
        id: id.to_owned(),
        detail: detail?,
        changed_at,
    })
}

/// Journals the stopped records, and returns the reply that lists them and the transferred ones.
pub(crate) fn report(txn: &mut Txn<'_>, operator: &str, reason: &str, outcome: Outcome) -> Reply {
    let Outcome {
        mut transferred,
        stopped: mut records,
    } = outcome;
    if records.is_empty() && transferred.is_empty() {
        return Reply::done();
    }
    let counts = Kind::ALL.into_iter().filter_map(|kind| {
        let count = records.iter().filter(|one| one.kind() == kind).count();
        (count > 0).then(|| format!("{}={count}", kind.as_str()))
    });
    let detail = [
        ("reason", reason.to_owned()),
        ("stopped", counts.collect::<Vec<_>>().join(",")),
    ];
    if !records.is_empty() {
        txn.emit("access.work_stopped", operator, detail);
    }
    let count = records.len() as u32;
    let transferred_count = transferred.len() as u32;
    transferred.truncate(limits::STOPPED_LISTED);
    records.sort_by_key(|one| matches!(one.kind(), Kind::Job | Kind::Run));
    records.truncate(limits::STOPPED_LISTED);
    Reply::Stopped(Stopped {
        records,
        count,
        transferred,
        transferred_count,
    })
}

/// Gives each open record an origin when the cluster reaches feature level 5, and stops those whose operator has lost
/// the right already. This is the only entry that reads the open records of all operators.
pub(crate) fn adopt(txn: &mut Txn<'_>) {
    const REASON: &str = "its operator was removed or demoted before the upgrade";
    let mut lost = Vec::new();
    for kind in Kind::ALL {
        for it in open(txn, kind, txn.now) {
            let origin = Origin {
                credentials: chain(txn, it.token),
                role: kind.role().into(),
                operator: it.operator,
                ..Origin::default()
            };
            store(txn, kind, &it.id, &origin);
            let holder = access::active(txn, &origin.operator);
            if !holder.is_ok_and(|holder| holder.role() >= kind.role() && holder.created_at <= it.made_at) {
                lost.push((kind, it.id, origin.operator));
            }
        }
    }
    let mut stopped: BTreeMap<String, Vec<StoppedRecord>> = BTreeMap::new();
    for (kind, id, operator) in lost {
        let record = origin(txn, kind, &id).and_then(|_| stop(txn, kind, &id, REASON));
        stopped.entry(operator).or_default().extend(record);
    }
    for (operator, records) in stopped {
        report(txn, &operator, REASON, records.into());
    }
}
