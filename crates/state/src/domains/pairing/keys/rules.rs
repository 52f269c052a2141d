//! Creating, extending and revoking enrolment keys.

use palyra_types::rights::permissions::APPROVE;

use super::{
    CreateKey, EPHEMERAL_AFTER, EnrolmentKey, ExtendKey, KEY_TTL, KEY_TTL_DEFAULT, KEY_USES_MAX, KEYS_HELD,
    KEYS_STORED, RevokeKey, key, keys, sweep,
};
use crate::access;
use crate::actor::Actor;
use crate::duration;
use crate::ids::Id;
use crate::pairing::{decide, requests::pending_rows};
use crate::policy::{self, Principal};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::rights::{self, Kind, TRUSTED_LABELS};
use crate::shares::{self, Pool};
use crate::teams::{self, Teams};
use crate::txn::Txn;
use crate::{approvals, check, identity, limits, ownership, tables};

pub(crate) fn create(txn: &mut Txn<'_>, command: &CreateKey) -> Result<Reply, Reject> {
    let (id, name) = (command.key_id, &command.name);
    check::id("the key id", id)?;
    check::bytes("the sealed secret", &command.sealed, limits::SEALED_MAX)?;
    if !check::is_short_name(name) {
        return Err(Reject::new(Code::BadKeyName, [&check::quoted(name)]));
    }
    check_uses(command.uses, 1)?;
    let ttl = if command.ttl_ms == 0 {
        KEY_TTL_DEFAULT
    } else {
        command.ttl_ms
    };
    check_time("--ttl", ttl, &KEY_TTL)?;
    if command.ephemeral_ms != 0 {
        check_time("--ephemeral", command.ephemeral_ms, &EPHEMERAL_AFTER)?;
    }
    identity::check_labels(&command.labels)?;
    if key(txn, id).is_some() {
        return Err(check::invalid("the key id", &"it exists already"));
    }
    if command.approve && approvals::policy(txn).four_eyes {
        return Err(Reject::new(Code::KeyNeedsSecondPerson, []));
    }
    teams::introduce(txn, Teams::of([&command.team]).as_ref())?;
    let new = EnrolmentKey {
        team: command.team.clone(),
        id,
        name: name.clone(),
        sealed: command.sealed.clone(),
        uses: command.uses,
        labels: command.labels.clone(),
        approve: command.approve,
        ephemeral_ms: command.ephemeral_ms,
        created_at: txn.now,
        owner: operator(txn).to_owned(),
        by_admin: txn.may(TRUSTED_LABELS),
        expires_at: txn.now + ttl,
        ..EnrolmentKey::default()
    };
    check_labels_allowed(txn, &new)?;
    make_room(txn, name)?;
    txn.put(&tables::ENROLMENT_KEYS, id, &new);
    rights::record(txn, Kind::EnrolmentKey, id);
    txn.emit(
        "pairing.key_created",
        name,
        [
            ("id", id.to_string()),
            ("uses", new.uses.to_string()),
            ("expires_at", new.expires_at.to_string()),
            ("labels", labels_text(&new)),
            ("approve", new.approve.to_string()),
            ("ephemeral_ms", new.ephemeral_ms.to_string()),
        ],
    );
    Ok(Reply::done())
}

/// A key's labels as `a=1,b=2`.
pub(super) fn labels_text(key: &EnrolmentKey) -> String {
    let pairs = key.labels.iter().map(|(name, value)| format!("{name}={value}"));
    pairs.collect::<Vec<_>>().join(",")
}

fn operator<'a>(txn: &Txn<'a>) -> &'a str {
    match txn.actor {
        Actor::Operator { name, .. } => name,
        _ => "",
    }
}

/// Only an admin may hand out labels that the access policy or a secret trusts.
pub(super) fn check_labels_allowed(txn: &Txn<'_>, key: &EnrolmentKey) -> Result<(), Reject> {
    if !key.labels.is_empty() && policy::head(txn).in_force && !txn.may(TRUSTED_LABELS) {
        return Err(Reject::new(Code::KeyLabelsNeedAdmin, [&key.name]));
    }
    crate::vault::check_labelling(txn, &key.labels, &key.team)
}

fn check_uses(uses: u32, least: u32) -> Result<(), Reject> {
    if (least..=KEY_USES_MAX).contains(&uses) {
        return Ok(());
    }
    Err(Reject::new(
        Code::KeyRange,
        [&"--uses", &uses, &least, &KEY_USES_MAX],
    ))
}

fn check_time(flag: &str, ms: u64, range: &std::ops::RangeInclusive<u64>) -> Result<(), Reject> {
    if range.contains(&ms) {
        return Ok(());
    }
    let [given, least, most] = [ms, *range.start(), *range.end()].map(duration);
    Err(Reject::new(Code::KeyRange, [&flag, &given, &least, &most]))
}

/// Checks that one more key fits into the pool and the caller's share.
fn check_share(txn: &Txn<'_>) -> Result<(), Reject> {
    if Pool::EnrolmentKeys.used(txn, txn.now) >= KEYS_HELD {
        return Err(Reject::new(Code::TooManyKeys, [&KEYS_HELD]));
    }
    shares::check(txn, Pool::EnrolmentKeys, 1)
}

/// Deletes the revoked key that has this name or, if the table is full, the oldest key that is not in use.
fn make_room(txn: &mut Txn<'_>, name: &str) -> Result<(), Reject> {
    let (all, now) = (keys(txn), txn.now);
    let old = match all.iter().find(|old| old.name == name) {
        Some(old) if old.revoked_at == 0 || old.is_held(now) => {
            return Err(Reject::new(Code::KeyNameTaken, [&name]));
        }
        None if all.len() >= KEYS_STORED => all.iter().find(|old| !old.is_held(now)),
        same_name => same_name,
    };
    check_share(txn)?;
    if let Some(old) = old {
        txn.delete(&tables::ENROLMENT_KEYS, old.id);
        rights::release(txn, Kind::EnrolmentKey, old.id);
        ownership::release(txn, ownership::Kind::EnrolmentKey, &old.name);
    }
    Ok(())
}

pub(super) fn known(r: &dyn Read, id: Id) -> Result<EnrolmentKey, Reject> {
    key(r, id).ok_or_else(|| Reject::new(Code::NoSuchKey, [&id]))
}

impl EnrolmentKey {
    /// Whether the actor may change the key: as its owner, or as an admin.
    pub(crate) fn yields_to_actor(&self, txn: &Txn<'_>) -> bool {
        let owner = access::Owner {
            operator: &self.owner,
            token: &rights::token_of(txn, Kind::EnrolmentKey, self.id),
            since: rights::owned_since(txn, Kind::EnrolmentKey, self.id, self.created_at),
        };
        let who = Principal::of(txn, txn.actor).unwrap_or_default();
        owner.yields_to(txn, &who, self.owner == who.operator)
    }
}

pub(crate) fn extend(txn: &mut Txn<'_>, command: &ExtendKey) -> Result<Reply, Reject> {
    let before = known(txn, command.key_id)?;
    if before.revoked_at != 0 {
        return Err(Reject::new(Code::KeyRevoked, [&before.name]));
    }
    if !before.yields_to_actor(txn) {
        return Err(Reject::new(Code::KeyNotYours, [&before.name, &before.owner]));
    }
    check_labels_allowed(txn, &before)?;
    // More uses of a key that approves are more approvals.
    if before.approve {
        rights::require(txn, txn.actor, APPROVE)?;
    }
    let mut after = EnrolmentKey {
        suspended: false,
        ..before.clone()
    };
    if command.uses != 0 {
        check_uses(command.uses, before.used.max(1))?;
        after.uses = command.uses;
    }
    if command.ttl_ms != 0 {
        check_time("--ttl", command.ttl_ms, &KEY_TTL)?;
        after.expires_at = txn.now + command.ttl_ms;
    }
    if after.expires_at < before.expires_at {
        return Err(Reject::new(
            Code::KeyShortened,
            [&before.name, &before.expires_at],
        ));
    }
    if txn.now >= after.expires_at {
        return Err(Reject::new(Code::KeyExpired, [&before.name, &before.expires_at]));
    }
    if !before.is_held(txn.now) {
        check_share(txn)?;
    }
    if after != before {
        txn.put(&tables::ENROLMENT_KEYS, after.id, &after);
        rights::record_continuation(txn, Kind::EnrolmentKey, after.id);
        let detail = [
            ("uses", after.uses.to_string()),
            ("expires_at", after.expires_at.to_string()),
            ("resumed", before.suspended.to_string()),
        ];
        txn.emit("pairing.key_extended", &after.name, detail);
    }
    Ok(Reply::done())
}

pub(crate) fn revoke(txn: &mut Txn<'_>, command: &RevokeKey) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let mut found = known(txn, command.key_id)?;
    if found.revoked_at != 0 && (found.revokes_devices || !command.devices) {
        return Ok(Reply::done());
    }
    if found.revoked_at == 0 {
        found.revoked_at = txn.now;
    }
    found.revoked_by = txn.actor.to_string();
    if !command.reason.is_empty() {
        found.reason.clone_from(&command.reason);
    }
    found.revokes_devices = command.devices;
    txn.put(&tables::ENROLMENT_KEYS, found.id, &found);
    rights::release(txn, Kind::EnrolmentKey, found.id);
    ownership::release(txn, ownership::Kind::EnrolmentKey, &found.name);
    let devices = if command.devices { found.devices } else { 0 };
    let detail = [
        ("reason", command.reason.clone()),
        ("requests", found.pending.to_string()),
        ("devices", devices.to_string()),
    ];
    txn.emit("pairing.key_revoked", &found.name, detail);
    let reason = format!("enrolment key {} was revoked", found.name);
    for request in pending_rows(txn) {
        if request.key_id() == Some(found.id) {
            decide::end_pending(txn, request.device_id, &reason);
        }
    }
    if devices > 0 {
        txn.mark(&tables::KEYS_REVOKING, found.id);
        sweep::revoke_batch(txn, &found)?;
    }
    Ok(Reply::done())
}

/// Suspends every key after a restore, because the lost cluster may have used, extended or revoked it since.
pub(crate) fn suspend_keys(txn: &mut Txn<'_>) {
    for found in keys(txn) {
        suspend_key(txn, found);
    }
}

/// Makes a key admit no machine until it is extended. Returns its name, unless it was revoked or suspended already.
pub(crate) fn suspend_key(txn: &mut Txn<'_>, mut found: EnrolmentKey) -> Option<String> {
    if found.revoked_at != 0 || found.suspended {
        return None;
    }
    found.suspended = true;
    txn.put(&tables::ENROLMENT_KEYS, found.id, &found);
    txn.emit(
        "pairing.key_suspended",
        &found.name,
        [("used", found.used.to_string())],
    );
    Some(found.name)
}

/// Makes another operator the owner of a key.
pub(crate) fn hand_over_key(txn: &mut Txn<'_>, id: Id, owner: &str) {
    change(txn, id, |key| owner.clone_into(&mut key.owner));
}

/// Updates a stored key.
pub(super) fn change(txn: &mut Txn<'_>, id: Id, change: impl FnOnce(&mut EnrolmentKey)) {
    if let Some(mut found) = key(txn, id) {
        change(&mut found);
        txn.put(&tables::ENROLMENT_KEYS, id, &found);
    }
}
