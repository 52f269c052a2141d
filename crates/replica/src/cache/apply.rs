//! [`ApplyCache`] keeps the records that apply reads most often in memory.
//!
//! Small tables that every entry reads are cached in full, so misses and range scans need no engine read either. For
//! other tables, single keys are cached after their first read, and a table without rows is not read at all. Views
//! never read this cache. Invariants: the cache belongs to one generation of the state; only apply writes that
//! generation, and it passes every write to the cache; so the cache returns what the engine would.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use palyra_state::{Read, Visit, Writes, tables};

use crate::store::view::Generation;

/// The size in bytes at which the key cache evicts its older half. The cache holds at most twice this size.
const KEY_CACHE_BYTES: usize = 8 * 1024 * 1024;
/// Larger values are not cached: they are payloads or results, which are read only once.
const VALUE_MAX: usize = 4 * 1024;

/// A write-through cache of the state, used only by apply.
#[derive(Default)]
pub(crate) struct ApplyCache {
    /// The cached generation of the state. `None` before the first load.
    generation: Option<u32>,
    whole: BTreeMap<Vec<u8>, Bytes>,
    /// In a `RefCell` because reads update it, and a visitor that scans `whole` may read single keys.
    keys: RefCell<KeyCache>,
    empty: EmptyTables,
}

/// Whether each table is empty, by its tag. Apply looks up each node in the empty tables of unused features.
struct EmptyTables([Cell<Option<bool>>; 256]);

impl Default for EmptyTables {
    fn default() -> Self {
        EmptyTables([const { Cell::new(None) }; 256])
    }
}

impl EmptyTables {
    /// Whether the key's table is empty. Only the first call for a table reads the engine.
    fn covers(&self, state: &Generation<'_>, key: &[u8]) -> bool {
        let Some(&tag) = key.first().filter(|tag| **tag != u8::MAX) else {
            return false;
        };
        let known = &self.0[usize::from(tag)];
        if let Some(is_empty) = known.get() {
            return is_empty;
        }
        let mut is_empty = true;
        state.scan(&[tag], &[tag + 1], &mut |_, _| {
            is_empty = false;
            ControlFlow::Break(())
        });
        known.set(Some(is_empty));
        is_empty
    }

    /// Records that the key's table has a row. It does not count as empty again before the next start.
    fn note_row(&mut self, key: &[u8]) {
        if let Some(&tag) = key.first() {
            self.0[usize::from(tag)].set(Some(false));
        }
    }
}

/// A cache of single keys, including absent ones. `young` holds the keys used since the last eviction.
#[derive(Default)]
struct KeyCache {
    young: HashMap<Vec<u8>, Option<Bytes>>,
    old: HashMap<Vec<u8>, Option<Bytes>>,
    /// The size of `young` in bytes.
    bytes: usize,
}

/// Whether a key belongs to a fully cached table.
fn is_whole(key: &[u8]) -> bool {
    key.first().is_some_and(|tag| tables::HOT.contains(tag))
}

fn is_read_back(key: &[u8]) -> bool {
    key.first().is_some_and(|tag| tables::READ_BACK.contains(tag))
}

/// Whether the range `from..to` is within one fully cached table.
fn covers(from: &[u8], to: &[u8]) -> bool {
    let (Some(first), Some(end)) = (from.first(), to.first()) else {
        return false;
    };
    let within = first == end || (first.checked_add(1) == Some(*end) && to.len() == 1);
    within && is_whole(from)
}

impl ApplyCache {
    /// Switches the cache to a generation (version) of the state. On a change, reloads the fully cached tables.
    pub(crate) fn bind(&mut self, state: &Generation<'_>) {
        if self.generation == Some(state.number) {
            return;
        }
        *self = ApplyCache {
            generation: Some(state.number),
            ..ApplyCache::default()
        };
        for tag in tables::HOT {
            state.scan(&[tag], &[tag + 1], &mut |key, value| {
                self.whole.insert(key.to_vec(), Bytes::copy_from_slice(value));
                ControlFlow::Continue(())
            });
        }
    }

    /// Returns the value of `key`, reading the engine on a cache miss.
    pub(crate) fn get(&self, state: &Generation<'_>, key: &[u8]) -> Option<Bytes> {
        if is_whole(key) {
            return self.whole.get(key).cloned();
        }
        if self.empty.covers(state, key) {
            return None;
        }
        self.keys.borrow_mut().get(key, || state.get(key))
    }

    /// Visits the keys in `from..to` if that range is fully cached. Returns false otherwise.
    pub(crate) fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> bool {
        if !covers(from, to) {
            return false;
        }
        let range = (Bound::Included(from), Bound::Excluded(to));
        let _ = self
            .whole
            .range::<[u8], _>(range)
            .try_for_each(|(key, value)| visit(key, value));
        true
    }

    /// Updates the cache with apply's writes.
    pub(crate) fn absorb(&mut self, writes: &Writes) {
        for (key, value) in writes {
            if !is_whole(key) {
                if value.is_some() {
                    self.empty.note_row(key);
                }
                self.keys.get_mut().change(key, value);
                continue;
            }
            match value {
                Some(value) => drop(self.whole.insert(key.clone(), value.clone())),
                None => drop(self.whole.remove(key)),
            }
        }
    }
}

/// The bytes that a cached key takes.
pub(super) fn entry_size(key: &[u8], value: Option<&Bytes>) -> usize {
    // 128 bytes approximates the overhead of the map and the allocator per entry.
    128 + key.len() + value.map_or(0, Bytes::len)
}

fn is_too_large(value: Option<&Bytes>) -> bool {
    value.is_some_and(|value| value.len() > VALUE_MAX)
}

impl KeyCache {
    fn get(&mut self, key: &[u8], read: impl FnOnce() -> Option<Bytes>) -> Option<Bytes> {
        if let Some(value) = self.young.get(key) {
            return value.clone();
        }
        let value = self.old.remove(key).unwrap_or_else(read);
        self.keep(key.to_vec(), value.clone());
        value
    }

    fn keep(&mut self, key: Vec<u8>, value: Option<Bytes>) {
        if is_too_large(value.as_ref()) {
            return;
        }
        self.bytes += entry_size(&key, value.as_ref());
        self.young.insert(key, value);
        self.evict_if_full();
    }

    fn evict_if_full(&mut self) {
        if self.bytes > KEY_CACHE_BYTES {
            // Reuse the table, because growing a new one would hash each key several times.
            std::mem::swap(&mut self.young, &mut self.old);
            self.young.clear();
            self.bytes = 0;
        }
    }

    /// Updates a key if it is cached, or will be read soon. Other keys, such as journal rows, are rarely read back.
    fn change(&mut self, key: &[u8], value: &Option<Bytes>) {
        let Some(cached) = self.young.get_mut(key) else {
            if let Some((key, _)) = self.old.remove_entry(key) {
                self.keep(key, value.clone());
            } else if value.is_some() && is_read_back(key) {
                self.keep(key.to_vec(), value.clone());
            }
            return;
        };
        self.bytes -= entry_size(key, cached.as_ref());
        if is_too_large(value.as_ref()) {
            self.young.remove(key);
            return;
        }
        cached.clone_from(value);
        self.bytes += entry_size(key, value.as_ref());
        self.evict_if_full();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::store::view::disk_key;
    use palyra_storage::{Batch, Disk, Engine as _, Family, MemEngine};

    fn write(engine: &MemEngine, cache: &mut ApplyCache, writes: &Writes) {
        let mut batch = Batch::new();
        for (key, value) in writes {
            let key = disk_key(3, key);
            match value {
                Some(value) => batch.put(Family::State, key, value.clone()),
                None => batch.delete(Family::State, key),
            };
        }
        engine.write(batch).unwrap();
        cache.absorb(writes);
    }

    fn seen(scan: impl FnOnce(&mut Visit<'_>)) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut all = Vec::new();
        scan(&mut |key, value| {
            all.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        });
        all
    }

    #[test]
    fn apply_cache_matches_storage_after_random_reads_and_writes() {
        let engine = MemEngine::open(&Disk::new("hot")).unwrap();
        let state = Generation {
            source: &engine,
            number: 3,
        };
        let mut cache = ApplyCache::default();
        cache.bind(&state);
        let mut dice = 7_u64;
        let mut roll = |below: u64| {
            dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (dice >> 33) % below
        };
        for round in 0..2_000_u64 {
            let tag = [tables::HOT[0], tables::HOT[1], 0x30][usize::try_from(roll(3)).unwrap()];
            let key = vec![tag, u8::try_from(roll(20)).unwrap()];
            let value = (roll(4) > 0).then(|| Bytes::from(round.to_be_bytes().to_vec()));
            write(&engine, &mut cache, &Writes::from([(key, value)]));
            let looked_at = vec![tag, u8::try_from(roll(20)).unwrap()];
            assert_eq!(cache.get(&state, &looked_at), state.get(&looked_at));
            let (from, to) = (
                [tables::HOT[0], u8::try_from(roll(20)).unwrap()],
                [tables::HOT[0] + 1],
            );
            let mut here = false;
            let ours = seen(|visit| here = cache.scan(&from, &to, visit));
            assert!(here);
            // A visitor may read other keys during a scan.
            cache.scan(&from, &to, &mut |key, value| {
                assert_eq!(cache.get(&state, key).as_deref(), Some(value));
                assert_eq!(cache.get(&state, &[0x30, key[1]]), state.get(&[0x30, key[1]]));
                ControlFlow::Continue(())
            });
            assert_eq!(ours, seen(|visit| state.scan(&from, &to, visit)));
        }
        // A freshly loaded cache equals the incrementally updated one.
        let mut reloaded = ApplyCache::default();
        reloaded.bind(&state);
        assert_eq!(reloaded.whole, cache.whole);
        assert!(!cache.scan(&[0x30], &[0x31], &mut |_, _| ControlFlow::Continue(())));
        assert!(!cache.scan(&[tables::HOT[0]], &[0x30], &mut |_, _| ControlFlow::Continue(())));
    }

    #[test]
    fn empty_table_and_row_that_is_read_back_need_no_read_of_the_engine() {
        let engine = MemEngine::open(&Disk::new("unread")).unwrap();
        let state = Generation {
            source: &engine,
            number: 3,
        };
        let value = |text: &'static str| Some(Bytes::from(text));
        let row = |key: [u8; 2], text| Writes::from([(key.to_vec(), value(text))]);
        // A write that bypasses the cache shows whether a later read reaches the engine.
        let bypass = |key, text| write(&engine, &mut ApplyCache::default(), &row(key, text));
        let mut cache = ApplyCache::default();
        bypass([0x31, 1], "stored earlier");
        cache.bind(&state);
        assert_eq!(cache.get(&state, &[0x31, 1]), value("stored earlier"));

        assert_eq!(cache.get(&state, &[0x30, 1]), None);
        bypass([0x30, 2], "unseen");
        assert_eq!(cache.get(&state, &[0x30, 2]), None);
        write(&engine, &mut cache, &row([0x30, 1], "first"));
        assert_eq!(cache.get(&state, &[0x30, 1]), value("first"));

        let key = [tables::READ_BACK[0], 1];
        write(&engine, &mut cache, &row(key, "written"));
        bypass(key, "unseen");
        assert_eq!(cache.get(&state, &key), value("written"));
    }

    #[test]
    fn single_key_cache_is_bounded_and_keeps_recently_used_keys() {
        let mut keys = KeyCache::default();
        let value = || Some(Bytes::from(vec![1; VALUE_MAX]));
        keys.get(b"used", value);
        for number in 0..40_000_u64 {
            keys.get(&number.to_be_bytes(), value);
            keys.get(b"used", || panic!("it was let go"));
        }
        let held: usize = [&keys.young, &keys.old].map(HashMap::len).iter().sum();
        assert!(held * VALUE_MAX <= 2 * (KEY_CACHE_BYTES + VALUE_MAX), "{held}");
        keys.change(b"used", &None);
        assert_eq!(keys.get(b"used", value), None);
        let large = keys.get(b"large", || Some(Bytes::from(vec![1; VALUE_MAX + 1])));
        assert!(large.is_some() && !keys.young.contains_key(&b"large"[..]));
    }

    #[test]
    fn rewriting_one_key_evicts_no_other_and_leaves_no_outdated_value() {
        let mut keys = KeyCache::default();
        let value = |size| Some(Bytes::from(vec![1; size]));
        keys.get(b"other", || None);
        keys.get(b"rewritten", || None);
        for _ in 0..3 * KEY_CACHE_BYTES / VALUE_MAX {
            keys.change(b"rewritten", &value(VALUE_MAX));
        }
        keys.get(b"other", || panic!("it was evicted"));
        keys.change(b"rewritten", &value(VALUE_MAX + 1));
        assert_eq!(keys.get(b"rewritten", || value(7)), value(7));
    }
}
