//! Applies the commands of memory. No journal row or refusal here may contain an item's text or key.

use super::{
    Access, Action, DELETE_BATCH, Forget, Item, KEY_MAX, Remember, SetModel, StoreVectors, TEXT_MAX, TTL_MAX,
    VECTOR_BATCH, VECTOR_MAX, allows, id_of_key, item, resolve, scope, store, totals,
};
use crate::ids::Id;
use crate::policy::Principal;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, MemoryStored, Reply};
use crate::shares::{self, Pool};
use crate::tables::{MEMORY_DUE, MEMORY_TOTALS};
use crate::txn::Txn;
use crate::{check, models};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    let count = match action {
        Action::Remember(command) => return remember(txn, command).map(Reply::MemoryStored),
        Action::SetModel(command) => return set_model(txn, command).map(|()| Reply::done()),
        Action::Forget(command) => forget(txn, command)?,
        Action::StoreVectors(command) => store_vectors(txn, command)?,
        Action::Sweep(_) => sweep(txn),
    };
    Ok(Reply::Counted(Counted { count: count as u32 }))
}

fn check_item(command: &Remember) -> Result<(), Reject> {
    if command.text.len() > TEXT_MAX {
        return Err(Reject::new(Code::MemoryTooLong, [&command.text.len(), &TEXT_MAX]));
    }
    if command.text.trim_ascii().is_empty() {
        return Err(check::invalid("the text", &"it is empty"));
    }
    if command.ttl_ms > TTL_MAX {
        return Err(check::invalid("the TTL", &"it is longer than 3650 days"));
    }
    check::text("the key", &command.key, KEY_MAX)
}

fn remember(txn: &mut Txn<'_>, command: &Remember) -> Result<MemoryStored, Reject> {
    check_item(command)?;
    let name = resolve(txn, txn.actor, &command.scope, Access::Write)?;
    let who = Principal::of(txn, txn.actor).unwrap_or_default();
    let earlier = scope(txn, &name).and_then(|scope| id_of_key(txn, &scope, &command.key));
    let mut it = Item {
        id: txn.new_id("memory"),
        scope: name,
        serial: 0,
        key: command.key.clone(),
        text: command.text.clone(),
        author: who.operator,
        token: who.token,
        task_id: command.task_id,
        created_at: txn.now,
        expires_at: if command.ttl_ms == 0 {
            0
        } else {
            txn.now + command.ttl_ms
        },
    };
    // Delete first, so that an author whose share is full can still replace an item.
    let replaced = earlier.and_then(|id| store::delete(txn, id));
    let replaced = replaced.filter(|old| !old.is_expired(txn.now));
    shares::check(txn, Pool::MemoryBytes, it.weight()).map_err(|full| match full.args.as_slice() {
        [author, _, held, _, share] => Reject::new(Code::MemoryFull, [author, held, share]),
        _ => full.clone(),
    })?;
    store::insert(txn, &mut it);
    let shown = |id: Option<Id>| id.map(|id| id.to_string()).unwrap_or_default();
    let detail = [
        ("scope", it.scope),
        ("bytes", it.text.len().to_string()),
        ("task", shown(it.task_id)),
        ("replaces", shown(replaced.as_ref().map(|old| old.id))),
    ];
    txn.emit("memory.added", it.id, detail);
    Ok(MemoryStored {
        id: it.id,
        replaced: replaced.is_some(),
    })
}

fn forget(txn: &mut Txn<'_>, command: &Forget) -> Result<u64, Reject> {
    let named = || resolve(txn, txn.actor, &command.scope, Access::Delete);
    let it = match (command.id, command.key.as_str(), command.all) {
        (None, "", true) => {
            let name = named()?;
            return Ok(store::clear(txn, &name, ""));
        }
        (Some(id), "", false) => {
            let wanted = (!command.scope.is_empty()).then(named).transpose()?;
            // An item that the caller has no access to is reported like one that does not exist.
            let is_known = |it: &Item| {
                wanted.as_ref().is_none_or(|name| *name == it.scope)
                    && [Access::Delete, Access::Read]
                        .iter()
                        .any(|access| allows(txn, txn.actor, &it.scope, *access))
            };
            let it = item(txn, id, txn.now).filter(is_known);
            let it = it.ok_or_else(|| Reject::new(Code::NoSuchMemory, [&id]))?;
            resolve(txn, txn.actor, &it.scope, Access::Delete)?;
            it
        }
        (None, key, false) if !key.is_empty() => {
            let name = named()?;
            let id = scope(txn, &name).and_then(|scope| id_of_key(txn, &scope, key));
            let missing = || Reject::new(Code::NoSuchMemory, [&format_args!("with this key in {name}")]);
            id.and_then(|id| item(txn, id, txn.now)).ok_or_else(missing)?
        }
        _ => {
            return Err(check::invalid(
                "the request",
                &"it needs exactly one of id, key and all",
            ));
        }
    };
    store::delete(txn, it.id);
    txn.emit("memory.forgotten", it.id, [("scope", it.scope)]);
    Ok(1)
}

fn set_model(txn: &mut Txn<'_>, command: &SetModel) -> Result<(), Reject> {
    if !command.model.is_empty() {
        models::check_model(txn, &command.model)?;
    }
    let mut sums = totals(txn);
    if sums.model != command.model {
        // The new generation outdates every vector, without a write for each item.
        (sums.model, sums.generation, sums.embedded) = (command.model.clone(), sums.generation + 1, 0);
        sums.problem.clear();
        txn.put(&MEMORY_TOTALS, (), &sums);
        txn.emit("memory.model_set", "memory", [("model", sums.model)]);
    }
    Ok(())
}

fn store_vectors(txn: &mut Txn<'_>, command: &StoreVectors) -> Result<u64, Reject> {
    check::count("the list of vectors", command.vectors.len(), VECTOR_BATCH)?;
    for embedding in &command.vectors {
        check::bytes("a vector", &embedding.bytes, VECTOR_MAX)?;
    }
    let mut sums = totals(txn);
    if sums.model.is_empty() || sums.generation != command.generation {
        return Ok(0);
    }
    let stored = command.vectors.iter().filter(|it| store::embed(txn, &sums, it));
    let count = stored.count() as u64;
    if let Some(problem) = &command.problem {
        check::text("the problem", problem, super::PROBLEM_MAX)?;
        sums.problem.clone_from(problem);
    }
    if let Some(first) = command.vectors.first().filter(|_| sums.embedded == 0) {
        sums.dimensions = first.bytes.len() as u32;
    }
    if count > 0 || command.problem.is_some() {
        sums.embedded += count;
        txn.put(&MEMORY_TOTALS, (), &sums);
    }
    Ok(count)
}

fn sweep(txn: &mut Txn<'_>) -> u64 {
    let expired = MEMORY_DUE.due(txn, crate::clock::deletion_time(txn, txn.now), DELETE_BATCH);
    for id in &expired {
        store::delete(txn, *id);
    }
    let mut count = expired.len();
    for serial in totals(txn).cleared {
        if count < DELETE_BATCH {
            count += store::drain(txn, serial, DELETE_BATCH - count);
        }
    }
    if count > 0 {
        let detail = [
            ("items", count.to_string()),
            ("expired", expired.len().to_string()),
        ];
        txn.emit("memory.swept", "memory", detail);
    }
    count as u64
}
