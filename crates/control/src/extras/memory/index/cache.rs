//! [`Cache`]: this replica's [`Index`] of each scope that was recalled recently.
//!
//! An index is derived from the state and never stored. The first recall builds it, and later ones apply the changes
//! since. [`run`] applies them too, so that a forgotten item leaves the index even if nobody recalls again.
//!
//! Invariant: an index is updated and searched on a blocking thread, with a view that was taken under the index's lock.
//! So it never moves backwards, and always matches the view from which its hits are read.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_replica::View;
use palyra_state::memory::{self, Scope};
use palyra_state::{Id, Read};

use super::Index;
use crate::base::sync::Mutex;
use crate::control::handle::Handle;

/// How often the cached indexes are compared with the state.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long an unused index is kept.
const KEPT_FOR: Duration = Duration::from_secs(3_600);

/// The index of one scope, and the version of the scope that it shows.
#[derive(Debug, Default, PartialEq)]
struct Mirror {
    serial: u64,
    version: u64,
    generation: u64,
    index: Index,
}

impl Mirror {
    fn is_current(&self, state: &dyn Read, name: &str) -> bool {
        let scope = memory::scope(state, name).unwrap_or_default();
        (self.serial, self.version, self.generation)
            == (scope.serial, scope.version, memory::totals(state).generation)
    }

    /// Brings the index up to date with `state`, which must not be older than that of the previous call.
    fn catch_up(&mut self, state: &dyn Read, name: &str) {
        let scope = memory::scope(state, name).unwrap_or_default();
        if scope.serial != self.serial {
            *self = Mirror::default();
        }
        let generation = memory::totals(state).generation;
        if generation != self.generation {
            let entries = self.index.entries.values_mut();
            entries.for_each(|entry| entry.vector = super::Vector::default());
        }
        // The new model's vectors are among the changes, so a change of model needs no other work.
        self.generation = generation;
        match memory::changes_since(state, &scope, self.version) {
            Some(changed) => changed.into_iter().for_each(|id| self.update(state, id)),
            None => self.compare_all(state, &scope),
        }
        (self.serial, self.version) = (scope.serial, scope.version);
    }

    fn update(&mut self, state: &dyn Read, id: Id) {
        // Ask at time 0: an expired item stays in the index until the state deletes it, and searches skip it.
        let Some(item) = memory::item(state, id, 0) else {
            self.index.entries.remove(&id);
            return;
        };
        if !self.index.entries.contains_key(&id) {
            self.index
                .insert(id, &format!("{} {}", item.key, item.text), item.expires_at);
        }
        self.load_vector(state, id);
    }

    fn load_vector(&mut self, state: &dyn Read, id: Id) {
        if let Some(vector) = memory::vector(state, id, self.generation) {
            self.index.set_vector(id, &vector.bytes);
        }
    }

    /// Catches up when the state no longer lists all the changes. Items never change, so known ones are not read again.
    fn compare_all(&mut self, state: &dyn Read, scope: &Scope) {
        let ids = memory::ids(state, scope, None, usize::MAX);
        self.index.entries.retain(|id, _| ids.binary_search(id).is_ok());
        for id in ids {
            match self.index.entries.get(&id) {
                None => self.update(state, id),
                Some(entry) if entry.vector.bytes.is_empty() => self.load_vector(state, id),
                Some(_) => {}
            }
        }
    }
}

type Shared = Arc<tokio::sync::Mutex<Mirror>>;

/// The indexes by the name of their scope, each with the time of its last use.
#[derive(Default)]
struct Cache(Mutex<BTreeMap<String, (Instant, Shared)>>);

/// Calls `search` with the up-to-date index of a scope, and the view that it shows. Searches of one scope take turns.
pub(crate) async fn with_index<T: Send + 'static>(
    handle: &Handle,
    scope: String,
    search: impl FnOnce(&Index, &View) -> T + Send + 'static,
) -> T {
    let shared = {
        let cache = handle.local::<Cache>();
        let mut all = cache.0.lock();
        let (used_at, shared) = all
            .entry(scope.clone())
            .or_insert_with(|| (platform::now(), Shared::default()));
        *used_at = platform::now();
        Arc::clone(shared)
    };
    let mut mirror = shared.lock_owned().await;
    let view = handle.view();
    platform::blocking(move || {
        mirror.catch_up(&view, &scope);
        search(&mirror.index, &view)
    })
    .await
}

/// Returns the number of items in this replica's indexes, as of the last round of [`run`].
pub(crate) fn indexed_items(handle: &Handle) -> u64 {
    *handle.local::<Indexed>().0.lock()
}

#[derive(Default)]
struct Indexed(Mutex<u64>);

/// Keeps the cached indexes up to date and drops unused ones, until this replica stops.
pub(crate) async fn run(handle: Handle) {
    let cache = handle.local::<Cache>();
    while handle.pause(INTERVAL).await {
        let cached = cache.0.lock().clone();
        let mut indexed = 0;
        for (scope, (used_at, shared)) in cached {
            if used_at.elapsed() > KEPT_FOR {
                cache.0.lock().remove(&scope);
                platform::blocking(move || drop(shared)).await;
                continue;
            }
            let mut mirror = shared.lock_owned().await;
            let view = handle.view();
            if !mirror.is_current(&view, &scope) {
                mirror = platform::blocking(move || {
                    mirror.catch_up(&view, &scope);
                    mirror
                })
                .await;
            }
            indexed += mirror.index.entries.len() as u64;
        }
        *handle.local::<Indexed>().0.lock() = indexed;
    }
}
