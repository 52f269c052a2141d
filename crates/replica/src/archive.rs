//! Reads applied log entries for the log archive, and applies archived ones to a stopped replica's database.
//!
//! Invariant: a [`Replay`] writes nothing of a run of entries that has a gap, cannot be decoded, or leads to another
//! state hash than the archive recorded.

use std::io;

use bytes::Bytes;
use openraft::EntryPayload;
use palyra_state::clock::Corrections;
use palyra_storage::{Batch, Engine, Family};

use crate::Replica;
use crate::cache::apply::ApplyCache;
use crate::offline::{END, write_state};
use crate::raft::types::Entry;
use crate::store::codec;
use crate::store::log::READ_BYTES;
use crate::store::machine::try_apply_entry;
use crate::store::meta::{self, Applied, OpenError};
use crate::store::view::{Generation, Overlay};

impl Replica {
    /// The number of applied entries that the log keeps, unless they exceed its size limit.
    #[must_use]
    pub fn kept_entries(&self) -> u64 {
        self.core.config.compaction.keep
    }

    /// Returns the applied entries from `first` to `last` in their stored form, and stops early after about `bytes`.
    /// Returns `None` if the log no longer has `first`. Blocks on disk I/O.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn applied_entries(&self, first: u64, last: u64, bytes: usize) -> io::Result<Option<Vec<Vec<u8>>>> {
        let last = last.min(self.view().index());
        let mut frames = Vec::new();
        let mut size = 0;
        while size < bytes {
            // Small reads hold the log's lock only briefly.
            let next = first + frames.len() as u64;
            let entries = self.core.log.read_from(next, last + 1, READ_BYTES)?;
            let Some(entries) = entries.filter(|entries| !entries.is_empty()) else {
                break;
            };
            for entry in &entries {
                let frame = codec::seal_entry(entry);
                size += frame.len();
                frames.push(frame);
            }
        }
        Ok((!frames.is_empty()).then_some(frames))
    }
}

/// Applies archived entries to a copy of a database.
pub struct Replay<'a> {
    engine: &'a dyn Engine,
    applied: Applied,
    cache: ApplyCache,
    until: Option<Until>,
}

/// The time at which a [`Replay`] stops.
#[derive(Clone, Debug, Default)]
pub struct Until {
    /// The true time.
    pub ms: u64,
    /// The corrections of log time, including later ones. Without them, a clock that was ahead stops the replay early.
    pub corrections: Corrections,
}

/// The outcome of [`Replay::apply`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All entries are applied.
    Applied,
    /// The entries up to the replay's time are applied, and later ones follow.
    ReachedTime,
    /// Nothing is applied. The cause reads well after a file's name.
    Refused(String),
}

impl<'a> Replay<'a> {
    /// Begins a replay that stops before the first command after `until`.
    ///
    /// # Errors
    /// [`OpenError::Damaged`], [`OpenError::Storage`].
    pub fn new(engine: &'a dyn Engine, until: Option<Until>) -> Result<Replay<'a>, OpenError> {
        Ok(Replay {
            engine,
            applied: meta::load_applied(engine)?,
            cache: ApplyCache::default(),
            until,
        })
    }

    /// The index of the last applied entry.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.applied.last.map_or(0, |id| id.index)
    }

    /// Applies those of the entries that the state lacks. `state_hash` is the expected hash after the last one.
    ///
    /// # Errors
    /// [`OpenError::Storage`].
    pub fn apply(&mut self, frames: Vec<Vec<u8>>, state_hash: Option<&str>) -> Result<Outcome, OpenError> {
        let mut applied = self.applied.clone();
        let base = Generation {
            source: self.engine,
            number: applied.generation,
        };
        let mut overlay = Overlay::new(base, std::mem::take(&mut self.cache));
        let outcome = match self.apply_in_memory(&mut overlay, &mut applied, frames) {
            Ok(outcome) => outcome,
            Err(cause) => return Ok(Outcome::Refused(cause)),
        };
        let reached = palyra_state::state_hash(&overlay).to_string();
        if outcome == Outcome::Applied && state_hash.is_some_and(|expected| expected != reached) {
            return Ok(Outcome::Refused(
                "does not lead to the state hash that it records".to_owned(),
            ));
        }
        let (writes, cache) = overlay.into_writes();
        write_state(self.engine, writes, &applied)?;
        self.cache = cache;
        self.applied = applied;
        Ok(outcome)
    }

    fn apply_in_memory(
        &self,
        overlay: &mut Overlay<'_>,
        applied: &mut Applied,
        frames: Vec<Vec<u8>>,
    ) -> Result<Outcome, String> {
        for frame in frames {
            let next = applied.last.map_or(0, |id| id.index + 1);
            let entry =
                codec::unseal_entry(&Bytes::from(frame)).map_err(|error| format!("is damaged: {error}"))?;
            if entry.log_id.index < next {
                continue;
            }
            if entry.log_id.index > next {
                return Err(format!("lacks entry {next}"));
            }
            if self.is_too_late(overlay, &entry) {
                return Ok(Outcome::ReachedTime);
            }
            try_apply_entry(overlay, applied, &mut Vec::new(), entry)
                .map_err(|_| format!("has entry {next}, which needs a later release"))?;
        }
        Ok(Outcome::Applied)
    }

    fn is_too_late(&self, overlay: &Overlay<'_>, entry: &Entry) -> bool {
        let (Some(until), EntryPayload::Normal(command)) = (&self.until, &entry.payload) else {
            return false;
        };
        let at_ms = command
            .at_ms
            .saturating_sub(palyra_state::meta(overlay).set_back_ms);
        // The entry that sets log time back still has the wrong time itself.
        let last_applied = entry.log_id.index.saturating_sub(1);
        until.corrections.true_time(last_applied, at_ms) > until.ms
    }

    /// Deletes the database's own log if it disagrees with the last replayed entry. Its later entries then come from a
    /// deposed leader, and were never committed.
    ///
    /// # Errors
    /// [`OpenError::Damaged`], [`OpenError::Storage`].
    pub fn finish(self) -> Result<(), OpenError> {
        let Some(own) = self.engine.get(Family::Log, &self.index().to_be_bytes())? else {
            return Ok(());
        };
        if Some(codec::unseal_entry(&own)?.log_id) != self.applied.last {
            let mut batch = Batch::new();
            batch.delete_range(Family::Log, Vec::new(), END.to_vec());
            self.engine.write(batch)?;
        }
        Ok(())
    }
}
