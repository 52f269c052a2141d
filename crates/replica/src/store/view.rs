//! Reading the state. A [`View`] shows it at one log position; an [`Overlay`] adds the pending writes of a batch.
//!
//! On disk, state keys are prefixed with their generation (4 bytes, big endian), which readers never see. A view reads
//! its generation, position and state from one storage snapshot, so they always match. Invariant: a read never returns
//! an error. A disk error aborts the process, because an entry must never be half applied.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use palyra_platform as platform;
use palyra_state::teams::{Lens, Teams};
use palyra_state::{Id, Position, Read, Visit, Writes, tables};
use palyra_storage::{Engine, Family, Snapshot};

use crate::cache::apply::ApplyCache;
use crate::cache::view::ReadCache;
use crate::store::meta::{self, OpenError, ViewPosition};

/// Length of the generation prefix.
const PREFIX: usize = 4;

/// Returns the on-disk key for a state key: the generation followed by the key.
pub(crate) fn disk_key(generation: u32, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(PREFIX + key.len());
    out.extend_from_slice(&generation.to_be_bytes());
    out.extend_from_slice(key);
    out
}

fn ok<T>(result: palyra_storage::Result<T>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => platform::abort(&format!("the state cannot be read: {error}")),
    }
}

/// A reader for one generation of the state in a storage snapshot or the live engine.
pub(crate) struct Generation<'a> {
    pub(crate) source: &'a dyn Snapshot,
    pub(crate) number: u32,
}

impl Read for Generation<'_> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        ok(self.source.get(Family::State, &disk_key(self.number, key)))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        let (from, to) = (disk_key(self.number, from), disk_key(self.number, to));
        ok(self.source.scan(Family::State, &from, &to, &mut |key, value| {
            visit(&key[PREFIX..], value)
        }));
    }

    fn scan_rev(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        let (from, to) = (disk_key(self.number, from), disk_key(self.number, to));
        ok(self
            .source
            .scan_rev(Family::State, &from, &to, &mut |key, value| {
                visit(&key[PREFIX..], value)
            }));
    }
}

/// The state at one log position. Cheap to create and clone. Drop it promptly, because it pins old data on disk.
#[derive(Clone)]
pub struct View {
    snapshot: Arc<dyn Snapshot>,
    at: ViewPosition,
    /// Set if many readers share the view. It lies below the lens, and holds the records of all teams.
    reads: Option<Arc<ReadCache>>,
    /// Set if the view shows only the records of some teams.
    lens: Option<Arc<Lens<View>>>,
}

/// Identifies a version of the state, without keeping its data on disk as a [`View`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    pub(crate) generation: u32,
    pub(crate) index: u64,
}

impl View {
    /// Creates a view of an engine's current state. Also works when no replica is running on the engine.
    ///
    /// # Errors
    /// [`OpenError::Storage`] or [`OpenError::Damaged`].
    pub fn of(engine: &dyn Engine) -> Result<View, OpenError> {
        let snapshot = engine.snapshot()?;
        let at = meta::pinned_position(&*snapshot)?;
        Ok(View {
            snapshot,
            at,
            reads: None,
            lens: None,
        })
    }

    /// Creates a view of a running replica's current state. Aborts the process on a storage error.
    pub(crate) fn pin(engine: &dyn Engine) -> View {
        match View::of(engine) {
            Ok(view) => view,
            Err(error) => platform::abort(&error.to_string()),
        }
    }

    /// Makes this view and its clones read each key only once.
    pub(crate) fn with_read_cache(self) -> View {
        View {
            reads: Some(Arc::default()),
            ..self
        }
    }

    /// Log index of the last entry that the view holds; 0 before the first.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.at.last.map_or(0, |id| id.index)
    }

    /// Position of the last entry that the view holds.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        self.at.last.map(|id| Position {
            term: id.leader_id.term,
            index: id.index,
        })
    }

    /// The version of the state that the view shows.
    #[must_use]
    pub fn version(&self) -> Version {
        Version {
            generation: self.at.generation,
            index: self.index(),
        }
    }

    /// The same state with only the records of these teams, as far as this view shows them.
    #[must_use]
    pub fn within(&self, teams: &Teams) -> View {
        let teams = Teams::both(Some(teams.clone()), self.teams()).unwrap_or_default();
        View {
            lens: Some(Arc::new(Lens::new(self.whole(), teams))),
            ..self.whole()
        }
    }

    /// The same state with the records of all teams. Nothing that is read from it may reach a caller who has teams.
    #[must_use]
    pub fn whole(&self) -> View {
        View {
            lens: None,
            ..self.clone()
        }
    }

    /// The teams to which this view is limited.
    #[must_use]
    pub fn teams(&self) -> Option<&Teams> {
        self.behind_lens().map(|(_, teams)| teams)
    }

    /// The ids of the devices that this view shows; `None` if it shows all.
    #[must_use]
    pub fn members(&self) -> Option<&BTreeSet<Id>> {
        self.lens.as_deref().map(Lens::members)
    }

    fn generation(&self) -> Generation<'_> {
        Generation {
            source: &*self.snapshot,
            number: self.at.generation,
        }
    }
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "View(at {})", self.index())
    }
}

impl Read for View {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        match (&self.lens, &self.reads) {
            (Some(lens), _) => lens.get(key),
            (None, Some(reads)) => reads.get(key, || self.generation().get(key)),
            (None, None) => self.generation().get(key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        match &self.lens {
            Some(lens) => lens.scan(from, to, visit),
            None => self.generation().scan(from, to, visit),
        }
    }

    fn scan_rev(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        match &self.lens {
            Some(lens) => lens.scan_rev(from, to, visit),
            None => self.generation().scan_rev(from, to, visit),
        }
    }

    fn behind_lens(&self) -> Option<(&dyn Read, &Teams)> {
        self.lens.as_ref()?.behind_lens()
    }
}

/// Pending writes layered over the engine's state, so that the entries of one batch see each other's writes.
pub(crate) struct Overlay<'a> {
    base: Generation<'a>,
    /// The cache of `base`.
    cache: ApplyCache,
    writes: Writes,
}

impl<'a> Overlay<'a> {
    pub(crate) fn new(base: Generation<'a>, mut cache: ApplyCache) -> Overlay<'a> {
        cache.bind(&base);
        Overlay {
            base,
            cache,
            writes: BTreeMap::new(),
        }
    }

    pub(crate) fn absorb(&mut self, writes: Writes) {
        if self.writes.is_empty() {
            self.writes = writes;
        } else {
            self.writes.extend(writes);
        }
    }

    /// Returns the pending writes, and the cache updated with them.
    pub(crate) fn into_writes(self) -> (Writes, ApplyCache) {
        let mut cache = self.cache;
        cache.absorb(&self.writes);
        (self.writes, cache)
    }
}

/// Merges written keys into a scan of the base; both run in the same direction.
fn merge<'w>(
    scan: impl FnOnce(&mut Visit<'_>),
    writes: impl Iterator<Item = (&'w Vec<u8>, &'w Option<Bytes>)>,
    before: impl Fn(&[u8], &[u8]) -> Ordering,
    visit: &mut Visit<'_>,
) {
    let mut writes = writes.peekable();
    let mut flow = ControlFlow::Continue(());
    scan(&mut |key, value| {
        let mut shadowed = false;
        while let Some((written, new)) = writes.next_if(|(written, _)| before(written, key).is_le()) {
            shadowed = written.as_slice() == key;
            if let Some(new) = new {
                flow = visit(written, new);
            }
            if flow.is_break() {
                return flow;
            }
        }
        if !shadowed {
            flow = visit(key, value);
        }
        flow
    });
    for (written, new) in writes {
        if flow.is_break() {
            return;
        }
        if let Some(new) = new {
            flow = visit(written, new);
        }
    }
}

impl Read for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        // Mutant (deliberate bug): the journal head is read from disk, ignoring earlier entries in the batch.
        if palyra_fault::planted("head-without-batch") && key == tables::META.key(()) {
            return self.base.get(key);
        }
        match self.writes.get(key) {
            Some(written) => written.clone(),
            None => self.cache.get(&self.base, key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        if from < to {
            let base = |visit: &mut Visit<'_>| {
                if !self.cache.scan(from, to, visit) {
                    self.base.scan(from, to, visit);
                }
            };
            let writes = self
                .writes
                .range::<[u8], _>((bound(from), std::ops::Bound::Excluded(to)));
            merge(base, writes, |a, b| a.cmp(b), visit);
        }
    }

    fn scan_rev(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        if from < to {
            let writes = self
                .writes
                .range::<[u8], _>((bound(from), std::ops::Bound::Excluded(to)))
                .rev();
            merge(
                |visit| self.base.scan_rev(from, to, visit),
                writes,
                |a, b| b.cmp(a),
                visit,
            );
        }
    }
}

fn bound(from: &[u8]) -> std::ops::Bound<&[u8]> {
    std::ops::Bound::Included(from)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use palyra_state::MemRead;
    use palyra_storage::{Batch, Disk, MemEngine};

    fn keys(r: &dyn Read, reverse: bool, limit: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut seen = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            seen.push((key.to_vec(), value.to_vec()));
            if seen.len() < limit {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        if reverse {
            r.scan_rev(b"b", b"y", &mut visit)
        } else {
            r.scan(b"b", b"y", &mut visit)
        }
        seen
    }

    #[test]
    fn reads_through_the_overlay_include_pending_writes() {
        let engine = MemEngine::open(&Disk::new("overlay")).unwrap();
        let mut batch = Batch::new();
        let mut model = MemRead::new();
        for key in [b"a", b"c", b"e", b"g", b"x", b"z"] {
            batch.put(Family::State, disk_key(3, key), key.to_vec());
            model.absorb(&Writes::from([(key.to_vec(), Some(Bytes::from_static(key)))]));
        }
        // Keys of the next generation must not be visible.
        batch.put(Family::State, disk_key(4, b"d"), &b"other"[..]);
        engine.write(batch).unwrap();
        let base = Generation {
            source: &engine,
            number: 3,
        };
        let mut overlay = Overlay::new(base, ApplyCache::default());
        let writes = Writes::from([
            (b"b".to_vec(), Some(Bytes::from_static(b"new"))),
            (b"c".to_vec(), None),
            (b"d".to_vec(), None),
            (b"e".to_vec(), Some(Bytes::from_static(b"changed"))),
            (b"w".to_vec(), Some(Bytes::from_static(b"late"))),
        ]);
        model.absorb(&writes);
        overlay.absorb(writes);
        for reverse in [false, true] {
            for limit in 1..6 {
                assert_eq!(
                    keys(&overlay, reverse, limit),
                    keys(&model, reverse, limit),
                    "{reverse} {limit}"
                );
            }
        }
        for key in [b"a", b"b", b"c", b"d", b"e", b"w"] {
            assert_eq!(overlay.get(key), model.get(key));
        }
    }
}
