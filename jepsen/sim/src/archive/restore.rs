//! Restores a state from a store's files and the KEK, with the steps of the server's `services/backup/replay.rs`.

use std::error::Error;

use palyra_backup::archive::{Listing, Replayed, Segment, Span, Step, backup_name};
use palyra_pki::Keyring;
use palyra_replica::View;
use palyra_replica::archive::{Outcome, Replay};
use palyra_state::{MemRead, Position, backup};
use palyra_storage::MemEngine;

use super::store::{File, Files};
use crate::papers::{CLUSTER, Papers};
use crate::{commands, oracle};

/// The outcome of a restore.
pub(super) struct Restored {
    /// The index of the backup at which the replay began.
    pub(super) backup: u64,
    pub(super) replayed: Replayed,
    /// The state with which the restored cluster would start.
    pub(super) state: MemRead,
}

/// Restores the newest backup and the segments after it. Returns `None` if there is no backup.
pub(super) fn restore(files: &Files, papers: &Papers) -> Result<Option<Restored>, Box<dyn Error>> {
    let names: Vec<String> = files.keys().cloned().collect();
    let listing = Listing::new(&CLUSTER.to_string(), &names);
    let Some(&backup) = listing.backups.last() else {
        return Ok(None);
    };
    let name = backup_name(&listing.cluster_id, backup);
    let Some(File::Backup(disk)) = files.get(&name) else {
        return Err(format!("{name} is not a backup").into());
    };
    let mut keys = Keyring::default();
    keys.add(papers.kek());

    let engine = MemEngine::open(&disk.copy())?;
    let mut replay = Replay::new(&engine, None)?;
    let replayed = listing.replay(replay.index(), &mut |span| apply(&mut replay, files, span, &keys))?;
    replay.finish()?;

    let mut state = oracle::state_of(&View::of(&engine)?);
    let meta = palyra_state::meta(&state);
    let last = Position {
        term: meta.term,
        index: meta.index,
    };
    let (_, applied) = backup::restore(&state, last, meta.clock, &commands::restore(papers))
        .map_err(|reject| reject.to_string())?;
    state.absorb(&applied.writes);
    Ok(Some(Restored {
        backup,
        replayed,
        state,
    }))
}

/// Applies one segment. The store damages no file, so an unusable segment is an error even if another could replace it.
fn apply(replay: &mut Replay<'_>, files: &Files, span: Span, keys: &Keyring) -> Result<Step, Box<dyn Error>> {
    let cluster_id = CLUSTER.to_string();
    let name = span.name(&cluster_id);
    let Some(File::Segment(file)) = files.get(&name) else {
        return Err(format!("{name} is not a segment").into());
    };
    let segment = Segment::open(file, &cluster_id, span, keys).map_err(|error| format!("{name} {error}"))?;
    match replay.apply(segment.entries, segment.state_hash.as_deref())? {
        Outcome::Applied if segment.state_hash.is_some() => Ok(Step::Verified),
        Outcome::Applied => Ok(Step::Unverified),
        Outcome::ReachedTime => Ok(Step::Stopped(replay.index())),
        Outcome::Refused(cause) => Err(format!("{name} {cause}").into()),
    }
}
