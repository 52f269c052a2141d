//! Applies the commands that rotate the key encryption key (KEK).
//!
//! Invariants: a KEK is used for sealing only after a majority of the voters has stored it; the newest KEK unseals its
//! predecessors, so a blob that arrives late under an old KEK is still readable; resealing never restores deleted data.

use bytes::Bytes;

use super::{
    AbortRekey, Acknowledge, AdvanceRekey, BeginRekey, ExportKek, Keks, Reseal, Resealed, SealedRecord, keks,
};
use crate::actor::Actor;
use crate::cluster::{self, Replica, ReplicaStatus};
use crate::ids::Digest;
use crate::reject::{Code, Reject};
use crate::tables::{self, KEKS, Key, Table};
use crate::txn::Txn;
use crate::{check, limits};

pub(super) fn begin(txn: &mut Txn<'_>, command: &BeginRekey) -> Result<(), Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    check::filled("the key's id", &command.from, limits::SHORT_NAME_MAX)?;
    check::filled("the new key's id", &command.to, limits::SHORT_NAME_MAX)?;
    check::bytes("the sealed key", &command.predecessor, limits::SEALED_MAX)?;
    let mut state = keks(txn);
    if !state.next.is_empty() {
        return Err(Reject::new(Code::RekeyUnderWay, [&state.next]));
    }
    if !state.current.is_empty() {
        expect(&state.current, &command.from)?;
    }
    state.current.clone_from(&command.from);
    state.next.clone_from(&command.to);
    state.predecessors.push(command.predecessor.clone());
    state.stored.clear();
    state.switched.clear();
    txn.put(&KEKS, (), &state);
    txn.emit(
        "vault.rekey_begun",
        state.next,
        [("from", state.current), ("reason", command.reason.clone())],
    );
    Ok(())
}

pub(super) fn acknowledge(txn: &mut Txn<'_>, command: &Acknowledge) -> Result<(), Reject> {
    let id = command.replica_id;
    if *txn.actor != (Actor::Replica { id }) {
        return Err(Reject::new(Code::NotAllowed, [txn.actor, &"vault.acknowledge"]));
    }
    check::filled("the key's id", &command.kek, limits::SHORT_NAME_MAX)?;
    let before = keks(txn);
    expect(before.newest(), &command.kek)?;
    let mut state = before.clone();
    if !state.stored.contains(&id) {
        state.stored.push(id);
    }
    if command.switched && !state.switched.contains(&id) {
        expect(&state.current, &command.kek)?;
        state.switched.push(id);
    }
    if state != before {
        txn.put(&KEKS, (), &state);
        let action = if command.switched {
            "vault.kek_switched"
        } else {
            "vault.kek_stored"
        };
        txn.emit(action, &command.kek, [("replica", id.to_string())]);
    }
    Ok(())
}

pub(super) fn advance(txn: &mut Txn<'_>, command: &AdvanceRekey) -> Result<(), Reject> {
    let mut state = under_way(txn, &command.reason)?;
    let members = cluster::replicas(txn).into_iter().filter(Replica::is_member);
    let (have, lack): (Vec<_>, Vec<_>) = members.partition(|member| state.stored.contains(&member.id));
    let voters = |among: &[Replica]| {
        among
            .iter()
            .filter(|one| one.status() == ReplicaStatus::Voter)
            .count()
    };
    let missing = lack
        .iter()
        .map(|one| one.name.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    let is_enough = lack.is_empty() || (command.force && voters(&have) > voters(&lack));
    if !is_enough {
        return Err(Reject::new(Code::KekNotStored, [&missing]));
    }
    state.current = std::mem::take(&mut state.next);
    state.rekeyed_at = txn.now;
    crate::backup::on_rekey(txn, state.exported == state.current);
    if state.predecessors.len() > limits::KEK_PREDECESSORS {
        state.predecessors.remove(0);
    }
    txn.put(&KEKS, (), &state);
    txn.emit(
        "vault.rekey_advanced",
        state.current,
        [("without", missing), ("reason", command.reason.clone())],
    );
    Ok(())
}

pub(super) fn abort(txn: &mut Txn<'_>, command: &AbortRekey) -> Result<(), Reject> {
    let mut state = under_way(txn, &command.reason)?;
    let dropped = std::mem::take(&mut state.next);
    state.predecessors.pop();
    state.stored.clear();
    txn.put(&KEKS, (), &state);
    txn.emit(
        "vault.rekey_aborted",
        dropped,
        [("reason", command.reason.clone())],
    );
    Ok(())
}

pub(super) fn export(txn: &mut Txn<'_>, command: &ExportKek) -> Result<(), Reject> {
    check::filled("the key's id", &command.kek, limits::SHORT_NAME_MAX)?;
    let mut state = keks(txn);
    state.exported.clone_from(&command.kek);
    if state.exported == state.current {
        crate::backup::on_kek_exported(txn);
    }
    txn.put(&KEKS, (), &state);
    txn.emit("vault.kek_exported", state.exported, []);
    Ok(())
}

pub(super) fn reseal(txn: &mut Txn<'_>, command: &Reseal) -> Result<(), Reject> {
    check::count("the list of blobs", command.blobs.len(), limits::RESEAL_BATCH)?;
    check::filled("the key's id", &command.kek, limits::SHORT_NAME_MAX)?;
    expect(&keks(txn).current, &command.kek)?;
    let mut count = 0;
    for blob in &command.blobs {
        check::bytes("the sealed key", &blob.after, limits::SEALED_MAX)?;
        count += usize::from(match &blob.place {
            // The cluster record holds a copy of the signing root's key.
            Some(SealedRecord::Root(number)) => {
                swap(txn, &tables::CLUSTER, (), blob, |it| {
                    vec![&mut it.root_key_sealed]
                }) | swap(txn, &tables::ROOTS, *number, blob, |it| vec![&mut it.key_sealed])
            }
            Some(SealedRecord::JoinToken(id)) => swap(txn, &tables::JOIN_TOKENS, *id, blob, |it| {
                vec![&mut it.secret_key_sealed]
            }),
            Some(SealedRecord::Code(id)) => swap(txn, &tables::CODES, *id, blob, |it| vec![&mut it.sealed]),
            Some(SealedRecord::EnrolmentKey(id)) => {
                swap(txn, &tables::ENROLMENT_KEYS, *id, blob, |it| vec![&mut it.sealed])
            }
            Some(SealedRecord::Secret(name)) => swap(txn, &tables::SECRETS, name.as_str(), blob, |it| {
                it.versions.iter_mut().map(|one| &mut one.key_sealed).collect()
            }),
            Some(SealedRecord::StoreKey(())) => swap(txn, &tables::BACKUPS, (), blob, |it| {
                it.schedule
                    .iter_mut()
                    .flat_map(|one| [&mut one.s3_secret_sealed, &mut one.s3_token_sealed])
                    .collect()
            }),
            Some(SealedRecord::Receiver(name)) => {
                swap(txn, &tables::RECEIVERS, name.as_str(), blob, |it| it.sealed_mut())
            }
            Some(SealedRecord::Seed(())) => swap(txn, &KEKS, (), blob, |it| vec![&mut it.seed_sealed]),
            None => false,
        });
    }
    if count > 0 {
        txn.emit("vault.resealed", &command.kek, [("count", count.to_string())]);
    }
    Ok(())
}

/// Replaces whichever of a record's `fields` still holds the old blob. Returns whether one did.
fn swap<V: prost::Message + Default>(
    txn: &mut Txn<'_>,
    table: &Table<V>,
    key: impl Key + Copy,
    blob: &Resealed,
    fields: fn(&mut V) -> Vec<&mut Bytes>,
) -> bool {
    let Some(mut record) = table.get(txn, key) else {
        return false;
    };
    let is_old = |field: &&mut Bytes| !field.is_empty() && Digest::of(field) == blob.before;
    let Some(field) = fields(&mut record).into_iter().find(is_old) else {
        return false;
    };
    field.clone_from(&blob.after);
    txn.put(table, key, &record);
    true
}

fn under_way(txn: &Txn<'_>, reason: &str) -> Result<Keks, Reject> {
    check::text("the reason", reason, limits::REASON_MAX)?;
    let state = keks(txn);
    if state.next.is_empty() {
        return Err(Reject::new(Code::NoRekey, []));
    }
    Ok(state)
}

fn expect(is: &str, named: &str) -> Result<(), Reject> {
    if is == named {
        return Ok(());
    }
    Err(Reject::new(Code::KekChanged, [&is, &named]))
}
