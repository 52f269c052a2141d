//! Writes and deletes items, keeping the indexes, counters, shares and each scope's list of changes up to date.

use super::{CHANGES_KEPT, DELETE_BATCH, Embedding, Item, Scope, Totals, Vector, scope, totals};
use crate::ids::Id;
use crate::models;
use crate::read::Read;
use crate::shares::{self, Pool, Pooled};
use crate::tables::{
    MEMORY_BY_GENERATION, MEMORY_CHANGES, MEMORY_DUE, MEMORY_ITEMS, MEMORY_KEYS, MEMORY_OF, MEMORY_SCOPES,
    MEMORY_TOTALS, MEMORY_VECTORS,
};
use crate::txn::Txn;

impl Pooled for Item {
    fn takes(&self) -> impl Iterator<Item = (Pool, &str, u64)> {
        std::iter::once((Pool::MemoryBytes, self.author.as_str(), self.weight()))
    }
}

/// The item's scope; `None` if that scope was deleted, even if a new one has the same name.
pub(super) fn scope_of(r: &dyn Read, it: &Item) -> Option<Scope> {
    scope(r, &it.scope).filter(|scope| scope.serial == it.serial)
}

/// Records a change of the item `id`, and stores the scope.
fn note_change(txn: &mut Txn<'_>, mut scope: Scope, id: Id) {
    scope.version += 1;
    txn.put(&MEMORY_CHANGES, (scope.serial, scope.version), &id);
    if scope.version > CHANGES_KEPT {
        txn.delete(&MEMORY_CHANGES, (scope.serial, scope.version - CHANGES_KEPT));
    }
    txn.put(&MEMORY_SCOPES, scope.name.as_str(), &scope);
}

fn delete_scope(txn: &mut Txn<'_>, scope: &Scope) {
    txn.delete(&MEMORY_SCOPES, scope.name.as_str());
    for version in scope.version.saturating_sub(CHANGES_KEPT)..scope.version {
        txn.delete(&MEMORY_CHANGES, (scope.serial, version + 1));
    }
}

/// Stores a new item. Sets its serial number, and creates its scope if needed.
pub(super) fn insert(txn: &mut Txn<'_>, it: &mut Item) {
    let mut sums = totals(txn);
    let mut scope = scope(txn, &it.scope).unwrap_or_else(|| {
        sums.last_serial += 1;
        Scope {
            name: it.scope.clone(),
            serial: sums.last_serial,
            ..Scope::default()
        }
    });
    it.serial = scope.serial;
    txn.put(&MEMORY_ITEMS, it.id, &*it);
    txn.mark(&MEMORY_OF, (it.serial, it.id));
    txn.mark(&MEMORY_BY_GENERATION, (0_u64, it.id));
    if !it.key.is_empty() {
        txn.put(&MEMORY_KEYS, (it.serial, it.key.as_str()), &it.id);
    }
    if it.expires_at != 0 {
        txn.mark(&MEMORY_DUE, (it.expires_at, it.id));
    }
    scope.items += 1;
    scope.bytes += it.text.len() as u64;
    note_change(txn, scope, it.id);
    sums.items += 1;
    sums.bytes += it.text.len() as u64;
    sums.weight += it.weight();
    txn.put(&MEMORY_TOTALS, (), &sums);
    shares::track(txn, None, Some(&*it));
}

/// Deletes an item with its vector, and returns it.
pub(super) fn delete(txn: &mut Txn<'_>, id: Id) -> Option<Item> {
    let (it, mut sums) = (MEMORY_ITEMS.get(txn, id)?, totals(txn));
    let generation = MEMORY_VECTORS.get(txn, id).map_or(0, |vector| vector.generation);
    txn.delete(&MEMORY_ITEMS, id);
    txn.delete(&MEMORY_OF, (it.serial, id));
    txn.delete(&MEMORY_BY_GENERATION, (generation, id));
    if generation != 0 {
        txn.delete(&MEMORY_VECTORS, id);
        sums.embedded -= u64::from(generation == sums.generation);
    }
    if !it.key.is_empty() {
        txn.delete(&MEMORY_KEYS, (it.serial, it.key.as_str()));
    }
    if it.expires_at != 0 {
        txn.delete(&MEMORY_DUE, (it.expires_at, id));
    }
    match scope_of(txn, &it) {
        Some(scope) if scope.items == 1 => delete_scope(txn, &scope),
        Some(mut scope) => {
            scope.items -= 1;
            scope.bytes -= it.text.len() as u64;
            note_change(txn, scope, id);
        }
        None => {}
    }
    sums.items -= 1;
    sums.bytes -= it.text.len() as u64;
    sums.weight -= it.weight();
    txn.put(&MEMORY_TOTALS, (), &sums);
    shares::track(txn, Some(&it), None);
    Some(it)
}

/// Stores a vector of the current model, and returns whether the item needed one.
pub(super) fn embed(txn: &mut Txn<'_>, sums: &Totals, embedding: &Embedding) -> bool {
    let id = embedding.id;
    let before = MEMORY_VECTORS.get(txn, id).map_or(0, |vector| vector.generation);
    let scope = MEMORY_ITEMS.get(txn, id).and_then(|it| scope_of(txn, &it));
    let Some(scope) = scope.filter(|_| before != sums.generation) else {
        return false;
    };
    let vector = Vector {
        model: sums.model.clone(),
        generation: sums.generation,
        bytes: embedding.bytes.clone(),
    };
    txn.put(&MEMORY_VECTORS, id, &vector);
    txn.reindex(
        &MEMORY_BY_GENERATION,
        Some((before, id)),
        Some((sums.generation, id)),
    );
    note_change(txn, scope, id);
    true
}

/// Deletes up to `limit` items of a deleted scope, and keeps the scope in [`Totals::cleared`] while more remain.
pub(super) fn drain(txn: &mut Txn<'_>, serial: u64, limit: usize) -> usize {
    let ids = MEMORY_OF.ids(txn, serial, None, limit + 1);
    for id in ids.iter().take(limit) {
        delete(txn, *id);
    }
    let mut sums = totals(txn);
    sums.cleared.retain(|other| *other != serial);
    sums.cleared.extend((ids.len() > limit).then_some(serial));
    txn.put(&MEMORY_TOTALS, (), &sums);
    ids.len().min(limit)
}

/// Deletes a scope, and returns how many items it had. Items beyond the first batch are left to `Sweep`.
pub(super) fn clear(txn: &mut Txn<'_>, name: &str, reason: &str) -> u64 {
    let Some(scope) = scope(txn, name) else {
        return 0;
    };
    delete_scope(txn, &scope);
    drain(txn, scope.serial, DELETE_BATCH);
    let detail = [("items", scope.items.to_string()), ("reason", reason.to_owned())];
    txn.emit("memory.cleared", name, detail);
    scope.items
}

/// Deletes a removed operator's scope, and bars the name from the scopes of the projects that still list it.
pub(super) fn on_operator_removed(txn: &mut Txn<'_>, operator: &str) {
    clear(txn, &format!("operator:{operator}"), "its operator was removed");
    let is_theirs = |member: &String| member.split('/').next() == Some(operator);
    for project in models::projects(txn) {
        if project.members.iter().any(is_theirs)
            && let Some(mut scope) = scope(txn, &format!("project:{}", project.name))
            && !scope.barred.iter().any(|name| name == operator)
        {
            scope.barred.push(operator.to_owned());
            txn.put(&MEMORY_SCOPES, scope.name.as_str(), &scope);
        }
    }
}

/// Lifts the bars of a project's scope, because an admin has confirmed the list of members.
pub(crate) fn on_project_set(txn: &mut Txn<'_>, project: &str) {
    if let Some(mut scope) = scope(txn, &format!("project:{project}")) {
        scope.barred.clear();
        txn.put(&MEMORY_SCOPES, scope.name.as_str(), &scope);
    }
}

/// Corrects the items' times. An item cannot be extended, so each keeps its TTL.
pub(super) fn on_time_reset(txn: &mut Txn<'_>, fix: crate::clock::Correction) {
    for before in MEMORY_ITEMS.list(txn, (), usize::MAX) {
        let mut item = before.clone();
        item.created_at = fix.time(item.created_at);
        item.expires_at = fix.period_end(before.created_at, before.expires_at);
        if item.expires_at != before.expires_at {
            txn.delete(&MEMORY_DUE, (before.expires_at, item.id));
            txn.mark(&MEMORY_DUE, (item.expires_at, item.id));
        }
        if item != before {
            txn.put(&MEMORY_ITEMS, item.id, &item);
        }
    }
}
