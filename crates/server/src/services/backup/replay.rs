//! Replays a log archive on a copy of a database, for a restore, a recovery or a trial.
//!
//! A store that cannot be read is an error. A gap or a damaged segment is a finding: the replay stops before it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use palyra_backup::archive::{Listing, Replayed, SEGMENT_FILE_MAX, Segment, Span, Step, backup_name};
use palyra_backup::offline::Replay;
use palyra_control::convert::millis;
use palyra_pki::ca::BACKDATE_MS;
use palyra_pki::moment::apart;
use palyra_pki::{Keyring, layout};
use palyra_platform::wall_ms;
use palyra_replica::archive::{self, Outcome, Until};
use palyra_state::backup::{self, Schedule};
use palyra_state::{Read, ca, clock};
use tokio::task::JoinHandle;

use super::copy::{Database, Scratch};
use super::source::{Source, time_text};
use crate::base::exit::{Code, Failure, engine_failure, open_failure};
use crate::data_dir::files;

/// The subdirectory of a new data directory that has the audit export of the entries after `--until`.
pub(super) const LATER_AUDIT: &str = "later-audit";
/// The number of segments that are read at once, which hides a bucket's latency.
const READ_AHEAD: usize = 8;

/// Why a replay could not run to its end.
pub(super) enum ReplayError {
    /// The store could not be read. The database is consistent, and has the segments before that.
    Store(Failure),
    /// The database has failed, and must be discarded.
    Database(Failure),
}

impl From<Failure> for ReplayError {
    fn from(failure: Failure) -> ReplayError {
        ReplayError::Database(failure)
    }
}

impl From<ReplayError> for Failure {
    fn from(error: ReplayError) -> Failure {
        let (ReplayError::Store(failure) | ReplayError::Database(failure)) = error;
        failure
    }
}

/// The schedule in the database, if it archives the log.
pub(super) fn log_schedule(database: &Database) -> Result<Option<Schedule>, Failure> {
    Ok(backup::backups(&database.view()?)
        .schedule
        .filter(|schedule| schedule.log))
}

/// Applies the archived entries after the database's state, up to `until`.
pub(super) fn replay(
    database: &Database,
    source: &Source,
    ring: &Keyring,
    until: Option<Until>,
) -> Result<Replay, ReplayError> {
    let began = Instant::now();
    let from_index = database.view()?.index();
    let listing = list(database, source).map_err(ReplayError::Store)?;
    let before = log_schedule(database)?;
    let known = backup::backups(&database.view()?);
    let is_outdated = listing.end() < known.revision.max(known.newest.map_or(0, |newest| newest.index));
    let replayed = apply(database, source, &listing, ring, until)?;
    let elsewhere = match (before, log_schedule(database)?) {
        _ if replayed.was_stopped => None,
        (_, None) => {
            Some("the cluster did not archive its log after that, so later changes are lost".to_owned())
        }
        (Some(before), Some(after))
            if before.target != after.target || before.s3_endpoint != after.s3_endpoint =>
        {
            Some(format!(
                "the archive was moved to {}, which may have later changes",
                after.target
            ))
        }
        _ if listing.segments.is_empty() => {
            Some("the store has no segment, so later changes are lost".to_owned())
        }
        _ if is_outdated => Some(outdated(listing.end())),
        _ => find_other_history(&database.view()?, source, ring, &listing).map_err(ReplayError::Store)?,
    };
    Ok(Replay {
        source: source.location.clone(),
        from_index,
        store_index: listing.end(),
        entries: replayed.index - from_index,
        duration_ms: millis(began.elapsed()),
        stopped_early: replayed.was_stopped,
        problem: replayed.problem.or(elsewhere),
        audit_export: None,
    })
}

/// The problem of a store that ends at the index `end`, such as a mirror or a former target.
pub(super) fn outdated(end: u64) -> String {
    format!("the store ends at index {end}, before the restored state, so later changes may be elsewhere")
}

/// Looks for a cluster that may have confirmed endings which this one lacks: one that was restored from it, or a
/// relative that still ran after this one was restored, as the original does beside a test.
fn find_other_history(
    state: &dyn Read,
    source: &Source,
    ring: &Keyring,
    own: &Listing,
) -> Result<Option<String>, Failure> {
    // A time in the future is from a wrong clock, and would hide every relative.
    let restored_at = backup::restoration(state)
        .map(|restoration| restoration.at)
        .filter(|time| *time <= wall_ms() + BACKDATE_MS)
        .unwrap_or(0);
    let roots = Vec::from_iter(
        ca::roots(state)
            .iter()
            .map(|root| layout::certificates_to_pem(&[root.der.as_ref()])),
    );
    for other in source.clusters()? {
        let id = &other.cluster_id;
        if *id == own.cluster_id {
            continue;
        }
        let Some(last) = source.last_manifest(&other) else {
            return Ok(Some(format!(
                "the store has unreadable files of the cluster {id}, which may have later changes"
            )));
        };
        let until = time_text(last.taken_at_ms);
        if *id > own.cluster_id && other.end() > own.end() {
            return Ok(Some(format!(
                "a later cluster, perhaps restored from this one, used the store until {until}: {id}"
            )));
        }
        let is_related = roots.contains(&last.root) || ring.get(&last.kek_id).is_some();
        if is_related && last.taken_at_ms > restored_at {
            return Ok(Some(format!(
                "the cluster {id} ran beside this one until {until}, and may have other changes"
            )));
        }
    }
    Ok(None)
}

/// Lists the files that can continue the database's state. Fails if the store has no file of this cluster at all.
fn list(database: &Database, source: &Source) -> Result<Listing, Failure> {
    let view = database.view()?;
    let cluster_id = backup::cluster_id(&view).unwrap_or_default().to_string();
    let mut listing = source.wait(source.store.listing(&cluster_id, view.index()))?;
    if listing.segments.is_empty() {
        listing = source.wait(source.store.listing(&cluster_id, 0))?;
    }
    if listing.end() == 0 {
        let message = format!(
            "{} has no log archive of the cluster {cluster_id}; give --log the --to of the backup schedule",
            source.location
        );
        return Err(Failure::new(Code::Precondition, message));
    }
    Ok(listing)
}

fn apply(
    database: &Database,
    source: &Source,
    listing: &Listing,
    ring: &Keyring,
    until: Option<Until>,
) -> Result<Replayed, ReplayError> {
    let mut replay = archive::Replay::new(&database.0, until).map_err(|error| open_failure(&error))?;
    let mut reads = BTreeMap::new();
    let mut expected = listing.chain(replay.index()).into_iter();
    let replayed = listing.replay(replay.index(), &mut |span| {
        reads.retain(|other, _| *other >= span);
        while reads.len() < READ_AHEAD
            && let Some(next) = expected.next()
        {
            reads.insert(next, read(source, listing, next));
        }
        let reading = reads.remove(&span).unwrap_or_else(|| read(source, listing, span));
        let file = source
            .wait(async { reading.await? })
            .map_err(ReplayError::Store)?;
        let segment = match Segment::open(&file, &listing.cluster_id, span, ring) {
            Ok(segment) => segment,
            Err(error) => return Ok(Step::Unusable(error.to_string())),
        };
        let outcome = replay.apply(segment.entries, segment.state_hash.as_deref());
        Ok::<_, ReplayError>(match outcome.map_err(|error| open_failure(&error))? {
            Outcome::Applied if segment.state_hash.is_some() => Step::Verified,
            Outcome::Applied => Step::Unverified,
            Outcome::ReachedTime => Step::Stopped(replay.index()),
            Outcome::Refused(cause) => Step::Unusable(cause),
        })
    });
    // Also after an error, because a recovery then goes on with the database's own log.
    replay.finish().map_err(|error| open_failure(&error))?;
    replayed
}

fn read(source: &Source, listing: &Listing, span: Span) -> JoinHandle<anyhow::Result<Vec<u8>>> {
    let store = Arc::clone(&source.store);
    let name = span.name(&listing.cluster_id);
    source
        .runtime
        .spawn(async move { store.read(&name, SEGMENT_FILE_MAX).await })
}

/// Replays the archive up to the true time `until_ms`. If later entries exist, writes their journal rows to
/// [`LATER_AUDIT`] in `dir`.
pub(super) fn replay_until(
    database: &Database,
    source: &Source,
    ring: &Keyring,
    until_ms: u64,
    dir: &Path,
) -> Result<Replay, Failure> {
    let mut until = Until {
        ms: until_ms,
        ..Until::default()
    };
    let mut replayed = replay(database, source, ring, Some(until.clone()))?;
    if !replayed.stopped_early {
        return Ok(replayed);
    }
    // The later state hashes also verify the part of a segment that `database` ends with.
    let scratch = Scratch::within(dir)?;
    let db = scratch.0.join(layout::DB);
    database.0.checkpoint(&db).map_err(engine_failure)?;
    let whole = Database::open(&db)?;
    let problem = replay(&whole, source, ring, None)?.problem;

    // Only the later entries show whether the replay has stopped at a clock that was ahead.
    until.corrections = clock::corrections(&whole.view()?);
    let stopped_at = database.view()?.index();
    if until
        .corrections
        .applied
        .iter()
        .any(|correction| correction.index > stopped_at)
    {
        let further = replay(database, source, ring, Some(until))?;
        replayed = Replay {
            from_index: replayed.from_index,
            entries: replayed.entries + further.entries,
            duration_ms: replayed.duration_ms + further.duration_ms,
            ..further
        };
    }
    if replayed.stopped_early {
        export_later_rows(database, &whole, problem.as_deref(), dir)?;
        replayed.problem = problem.map(|problem| format!("after that time, {problem}"));
        if replayed.problem.is_none() {
            replayed.problem = uncorrected_lead(&whole.view()?);
        }
    }
    Ok(replayed)
}

/// The problem of `--until` in an archive whose log time is ahead, and was never set back.
fn uncorrected_lead(state: &dyn Read) -> Option<String> {
    let log_ms = palyra_state::clock(state);
    let now = wall_ms();
    (log_ms > now + BACKDATE_MS).then(|| {
        format!(
            "log time was at least {} ahead of this machine's clock, so the replay may have stopped that much too \
             early; give --until the time that the journal shows",
            apart(log_ms, now)
        )
    })
}

/// Writes the journal rows that `whole` has and `database` lacks. `problem` says why `whole` may lack some too.
fn export_later_rows(
    database: &Database,
    whole: &Database,
    problem: Option<&str>,
    dir: &Path,
) -> Result<(), Failure> {
    let restored = palyra_state::meta(&database.view()?);
    let export = dir.join(LATER_AUDIT);
    files::make_private_dir(&export)?;
    let view = whole.view()?;
    for batch in palyra_audit::export_after(&view, restored.journal_last, restored.journal_head) {
        files::replace(
            &export.join(batch.name.replace('/', "-")),
            batch.body.as_bytes(),
            0o600,
        )?;
    }
    if let Some(problem) = problem {
        let text = format!("this export may lack revocations: {problem}\n");
        files::replace(
            &export.join(palyra_audit::INCOMPLETE_FILE),
            text.as_bytes(),
            0o600,
        )?;
    }
    Ok(())
}

/// Tests the archive: replays it from the backup of the last trial, or else from the one before the `newest`.
pub(super) fn trial(
    source: &Source,
    newest: &palyra_backup::Manifest,
    tested: Option<u64>,
    ring: &Keyring,
    scratch: &Path,
) -> Result<(), Failure> {
    let mut listing = source.wait(source.store.listing(&newest.cluster_id, 0))?;
    listing.backups.retain(|index| *index <= newest.index);
    let previous = listing
        .backups
        .iter()
        .copied()
        .rfind(|index| *index < newest.index);
    let since = previous.into_iter().chain(tested).min().unwrap_or(newest.index);
    // After an outage, the archiver continues right after a new backup. Any other gap is a lost file.
    if let Some(reach) = previous.map(|previous| listing.reach(previous))
        && listing
            .segments
            .iter()
            .any(|span| (reach + 2..=newest.index).contains(&span.first))
    {
        return Err(Failure::new(
            Code::Problems,
            format!("no segment has entry {}", reach + 1),
        ));
    }
    let connects = |index: &u64| *index >= since && listing.reach(*index) >= newest.index;
    let start = listing
        .backups
        .iter()
        .copied()
        .find(connects)
        .unwrap_or(newest.index);
    if start == newest.index {
        return Ok(());
    }
    let name = backup_name(&newest.cluster_id, start);
    let copy = Scratch::within(scratch)?;
    let reader = source.open(&name, scratch)?;
    let (database, _) = Database::unpack(&source.location_of(&name), reader, ring, &copy.0, &mut |_| {})?;
    let replayed = apply(&database, source, &listing, ring, None)?;
    // The archiver may be in the middle of several segments, so a last one without a hash is no fault.
    match replayed.problem.filter(|_| replayed.index < listing.reach(start)) {
        Some(problem) => Err(Failure::new(Code::Problems, problem)),
        None => Ok(()),
    }
}
