//! [`ViewCache`] lets all readers share one [`View`] until the state changes.
//!
//! Invariant: a reader that has observed a change, directly or through a notification, never gets an older view.

use std::sync::Mutex;

use palyra_storage::Engine;

use crate::MutexExt;
use crate::store::view::View;

/// Caches the newest view. The view is created on first use.
#[derive(Default)]
pub(crate) struct ViewCache {
    newest: Mutex<Newest>,
}

#[derive(Default)]
enum Newest {
    #[default]
    Unknown,
    Shared(View),
    /// A write is in progress, so views must not be cached.
    Changing,
}

impl ViewCache {
    /// Returns a view of the engine's current state.
    pub(crate) fn now(&self, engine: &dyn Engine) -> View {
        let mut newest = self.newest.locked();
        match &*newest {
            Newest::Shared(view) => view.clone(),
            Newest::Changing => {
                drop(newest);
                View::pin(engine)
            }
            Newest::Unknown => {
                let view = View::pin(engine);
                *newest = Newest::Shared(view.clone());
                view
            }
        }
    }

    /// Runs a write and invalidates the cache. No lock is held during the write, so a hung disk blocks no reader.
    pub(crate) fn change(&self, write: impl FnOnce()) {
        let _changing = self.replace();
        write();
    }

    /// Disables caching until the guard is dropped, because the exact moment at which the state changes is unknown.
    pub(crate) fn replace(&self) -> Replacing<'_> {
        *self.newest.locked() = Newest::Changing;
        Replacing(self)
    }
}

/// A guard that disables view caching until it is dropped. Created by [`ViewCache::replace`].
pub(crate) struct Replacing<'a>(&'a ViewCache);

impl Drop for Replacing<'_> {
    fn drop(&mut self) {
        *self.0.newest.locked() = Newest::Unknown;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use palyra_state::Read as _;
    use palyra_storage::{Batch, Disk, Family, MemEngine};

    use super::*;
    use crate::store::view::disk_key;

    fn write(engine: &MemEngine, value: &'static [u8]) {
        let mut batch = Batch::new();
        batch.put(Family::State, disk_key(0, b"key"), value);
        engine.write(batch).unwrap();
    }

    #[test]
    fn readers_share_a_cached_view_until_the_state_changes() {
        let engine = MemEngine::open(&Disk::new("views")).unwrap();
        let views = ViewCache::default();
        let seen = || views.now(&engine).get(b"key");
        views.change(|| write(&engine, b"1"));
        let old = views.now(&engine);
        assert_eq!(old.get(b"key").unwrap(), "1");
        // This write bypasses the cache, so readers still get the cached view.
        write(&engine, b"2");
        assert_eq!(seen().unwrap(), "1");
        views.change(|| {
            assert_eq!(seen().unwrap(), "2", "a reader waits for no write");
            write(&engine, b"3");
            assert_eq!(seen().unwrap(), "3", "nor is told less than it may have heard of");
        });
        assert_eq!(seen().unwrap(), "3");
        assert_eq!(old.get(b"key").unwrap(), "1", "what was pinned stays");
    }

    #[test]
    fn views_are_not_cached_while_state_is_replaced() {
        let engine = MemEngine::open(&Disk::new("views")).unwrap();
        let views = ViewCache::default();
        let seen = || views.now(&engine).get(b"key");
        let replacing = views.replace();
        for value in [b"1", b"2"] {
            write(&engine, value);
            assert_eq!(seen().unwrap(), value[..]);
        }
        drop(replacing);
        assert_eq!(seen().unwrap(), "2");
        write(&engine, b"3");
        assert_eq!(seen().unwrap(), "2", "shared again");
    }
}
