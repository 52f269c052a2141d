//! [`ViewCache`] lets all readers share one [`View`] until the state changes. That view remembers what they
//! have read, in a [`ReadCache`].
//!
//! Invariant: a reader that has observed a change, directly or through a notification, never gets an older view.

use std::collections::HashMap;
use std::sync::Mutex;

use bytes::Bytes;
use palyra_storage::Engine;

use crate::MutexExt;
use crate::cache::apply::entry_size;
use crate::store::view::View;

/// A [`ReadCache`] starts anew at this size in bytes.
const READ_CACHE_BYTES: usize = 512 * 1024;
/// Larger values are not cached.
const VALUE_MAX: usize = 8 * 1024;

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
                let view = View::pin(engine).with_read_cache();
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

/// The single keys that were read from one view, including absent ones. Almost every request reads the same few, such
/// as the feature level. A view never changes, so nothing here becomes outdated.
#[derive(Default)]
pub(crate) struct ReadCache(Mutex<Values>);

#[derive(Default)]
struct Values {
    by_key: HashMap<Vec<u8>, Option<Bytes>>,
    bytes: usize,
}

impl ReadCache {
    /// Returns the value of `key`. On a miss it calls `read` without a lock, because that may wait for the disk.
    pub(crate) fn get(&self, key: &[u8], read: impl FnOnce() -> Option<Bytes>) -> Option<Bytes> {
        if let Some(value) = self.0.locked().by_key.get(key) {
            return value.clone();
        }
        let value = read();
        if value.as_ref().is_none_or(|value| value.len() <= VALUE_MAX) {
            let mut values = self.0.locked();
            if values.bytes >= READ_CACHE_BYTES {
                values.by_key.clear();
                values.bytes = 0;
            }
            values.bytes += entry_size(key, value.as_ref());
            values.by_key.insert(key.to_vec(), value.clone());
        }
        value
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
    fn read_cache_reads_a_key_once_and_is_bounded() {
        let cache = ReadCache::default();
        let of_size = |bytes: usize| move || Some(Bytes::from(vec![1; bytes]));
        assert_eq!(cache.get(b"absent", || None), None);
        assert_eq!(cache.get(b"absent", of_size(1)), None);
        cache.get(b"large", of_size(VALUE_MAX + 1));
        assert_eq!(cache.get(b"large", || None), None);
        for number in 0..1_000_u32 {
            cache.get(&number.to_be_bytes(), of_size(VALUE_MAX));
        }
        assert!(cache.0.locked().by_key.len() * VALUE_MAX <= READ_CACHE_BYTES + VALUE_MAX);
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
