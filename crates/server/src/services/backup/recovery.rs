//! Creates a new cluster from the surviving data directories of a cluster that has lost its majority.
//!
//! The old directories stay locked from inspection until they are fenced, and are fenced before the new replica can
//! start. Their logs and states are not changed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use palyra_backup::offline::{Folder, Replay, Restored, Sources, Survey, Target};
use palyra_pki::{Keyring, layout};
use palyra_replica::offline::{self, Reach};
use palyra_state::{backup, cluster, vault};

use super::copy::{self, Database};
use super::found::{Founded, NewDataDir};
use super::replay::ReplayError;
use super::source::Source;
use super::store::Store;
use super::{blobs, replay};
use crate::base::config::Config;
use crate::base::exit::{Code, Failure, engine_failure, open_failure};
use crate::data_dir::files::{self, DataDirLock};
use crate::data_dir::kek::KekStore;

/// The marker file that stops an old data directory from starting after a recovery. It contains the new cluster's id.
const FENCED: &str = "fenced";

/// Fails if this data directory must not be used, because its cluster was replaced by a recovery.
pub(crate) fn refuse_fenced(dir: &Path) -> Result<(), Failure> {
    let path = dir.join(FENCED);
    if !path.exists() {
        return Ok(());
    }
    let successor = String::from_utf8_lossy(&files::read(&path)?).trim().to_owned();
    let message = format!(
        "{} is fenced: its cluster was recovered as {successor}; join that cluster with an empty directory; only if \
         it has never been started, delete its directory and {}, and repeat the recovery",
        dir.display(),
        path.display()
    );
    Err(Failure::new(Code::Fenced, message))
}

/// A locked data directory of the lost cluster.
struct Survivor {
    shown: Folder,
    config: Config,
    usable: Option<Usable>,
    _lock: DataDirLock,
}

struct Usable {
    database: Database,
    reach: Reach,
    names: BTreeMap<u64, String>,
}

impl Usable {
    fn open(config: &Config, shown: &mut Folder) -> Result<Usable, Failure> {
        let db = config.replica.data_dir.join(layout::DB);
        if !db.join("CURRENT").exists() {
            return Err(Failure::new(Code::Absent, "it has no database"));
        }
        let database = Database::open(&db)?.with_verified_blocks()?;
        database.verify_journal()?;
        let owner = palyra_replica::identity(&database.0).map_err(|error| open_failure(&error))?;
        if let Some(index) = palyra_replica::diverged_at(&database.0).map_err(|error| open_failure(&error))? {
            return Err(Failure::new(
                Code::Diverged,
                format!("its state differs from the majority's at index {index}"),
            ));
        }
        let own = &config.replica;
        if owner.is_none_or(|owner| {
            owner.replica_id != own.id || owner.cluster_id.to_string() != own.present_id()
        }) {
            return Err(Failure::new(
                Code::Foreign,
                "its database belongs to another replica",
            ));
        }
        let view = database.view()?;
        shown.feature_level = copy::cluster_of(&view)?.feature_level;
        let reach = offline::reach(&database.0).map_err(|error| open_failure(&error))?;
        let names = cluster::replicas(&view)
            .into_iter()
            .map(|one| (one.id, one.name))
            .collect();
        let usable = Usable {
            database,
            reach,
            names,
        };
        let Reach {
            last,
            last_at_ms,
            vote,
            ..
        } = usable.reach;
        (shown.term, shown.last_index) = (last.term, last.index);
        (shown.vote_term, shown.vote) = (vote.0, usable.name(vote.1));
        let meta = palyra_state::meta(&view);
        shown.last_at_ms = last_at_ms.saturating_sub(meta.set_back_ms).max(meta.clock);
        shown.applied_index = view.index();
        shown.state_hash = palyra_state::state_hash(&view).to_string();
        Ok(usable)
    }

    fn name(&self, id: u64) -> String {
        self.names.get(&id).cloned().unwrap_or_else(|| id.to_string())
    }
}

/// Locks and opens the data directories. The best one to recover from is returned first.
fn open_all(paths: &[PathBuf]) -> Result<Vec<Survivor>, Failure> {
    let mut all: Vec<Survivor> = Vec::new();
    for path in paths.iter().collect::<BTreeSet<_>>() {
        if !path.join(layout::CONFIG).exists() {
            let message = format!(
                "{} has no {}; give only data directories of replicas",
                path.display(),
                layout::CONFIG
            );
            return Err(Failure::new(Code::Precondition, message));
        }
        let mut config = Config::load(&path.join(layout::CONFIG))?;
        // In a copied directory, the configuration may still point to the original's path.
        if path.join(layout::TLS_DIR).exists() {
            config.replica.data_dir.clone_from(path);
        }
        if let Some(other) = all
            .iter()
            .find(|one| one.config.replica.present_id() != config.replica.present_id())
        {
            let (one, other) = (path.display(), other.shown.path.display());
            return Err(Failure::new(
                Code::Foreign,
                format!(
                    "{one} and {other} belong to different clusters; give directories of one cluster only"
                ),
            ));
        }
        let lock = DataDirLock::claim(&config.replica.data_dir).map_err(|error| match error.code() {
            Code::InUse | Code::Absent => error.into(),
            _ => unexamined(path, &error.into()),
        })?;
        refuse_fenced(&config.replica.data_dir)?;
        let mut shown = Folder {
            path: path.clone(),
            replica: config.replica.name.clone(),
            ..Folder::default()
        };
        let usable = match Usable::open(&config, &mut shown) {
            Ok(usable) => Some(usable),
            Err(failure) if is_unusable(&failure) => {
                shown.problem = cause_of(&failure);
                None
            }
            Err(failure) => return Err(unexamined(path, &failure)),
        };
        all.push(Survivor {
            shown,
            config,
            usable,
            _lock: lock,
        });
    }
    all.sort_by_key(|one| Reverse(one.usable.as_ref().map(|usable| usable.reach.last)));
    Ok(all)
}

/// Returns whether the failure shows that the directory's content is unusable. After other failures, such as a full
/// disk, skipping the directory could lose the newest writes.
fn is_unusable(failure: &Failure) -> bool {
    failure.is_damage()
        || matches!(failure.code(), Code::Absent | Code::Diverged | Code::Foreign)
        || failure.cause().contains("No such file or directory")
}

/// Builds the error for a directory that could not be examined but may be intact.
fn unexamined(path: &Path, failure: &Failure) -> Failure {
    if matches!(failure.code(), Code::Unsupported | Code::InUse) {
        return failure.clone();
    }
    let message = format!(
        "{} could not be examined, and may be intact: {}; free space on its disk, or copy the directory to a disk \
         that this user can write to, and run the command again",
        path.display(),
        failure.cause()
    );
    Failure::new(failure.code(), message)
}

/// Returns a failure's cause without its advice, which assumes that the cluster still has a majority.
fn cause_of(failure: &Failure) -> String {
    failure
        .to_string()
        .split("; ")
        .next()
        .unwrap_or_default()
        .to_owned()
}

fn best(all: &[Survivor]) -> Result<&Usable, Failure> {
    all.first()
        .and_then(|first| first.usable.as_ref())
        .ok_or_else(|| {
            let problems: Vec<_> = all
                .iter()
                .map(|one| format!("{}: {}", one.shown.replica, one.shown.problem))
                .collect();
            let message = format!(
                "no data directory is usable ({}); see palyra backup restore --help",
                problems.join(". ")
            );
            Failure::new(Code::Damaged, message)
        })
}

/// Assesses possible data loss. An acknowledged write can be lost only if a majority of the voters is missing.
fn judge(all: &[Survivor]) -> Result<Survey, Failure> {
    let best = best(all)?;
    let usable = || {
        all.iter()
            .filter_map(|one| Some((one.config.replica.id, one.usable.as_ref()?)))
    };
    let present: BTreeSet<u64> = usable().map(|(id, _)| id).collect();
    let sets = || best.reach.voters.iter();
    let missing: BTreeSet<_> = sets().flat_map(|voters| voters.difference(&present)).collect();
    let reported = usable().map(|(_, one)| one.reach.reported).max().unwrap_or(0);
    Ok(Survey {
        cluster_id: all[0].config.replica.present_id().to_owned(),
        folders: all.iter().map(|one| one.shown.clone()).collect(),
        missing: missing.into_iter().map(|id| best.name(*id)).collect(),
        has_majority: sets().all(|voters| voters.intersection(&present).count() > voters.len() / 2),
        may_lose_writes: reported > best.reach.last.index
            || sets().any(|voters| voters.difference(&present).count() > voters.len() / 2),
        known_lost_entries: reported.saturating_sub(best.reach.last.index),
        archive: replay::log_schedule(&best.database)?.map(|schedule| schedule.target),
        from_standby: cluster::replica(&best.database.view()?, all[0].config.replica.id)
            .is_some_and(|replica| replica.kind() != cluster::ReplicaKind::Voter),
    })
}

pub(super) fn survey(paths: &[PathBuf]) -> Result<Survey, Failure> {
    judge(&open_all(paths)?)
}

/// Creates the new cluster, unless the directories have changed since the operator confirmed the inspection report.
pub(super) fn recover(
    told: &Survey,
    target: &Target,
    given: Keyring,
    sources: &Sources,
) -> Result<Restored, Failure> {
    let dir = target
        .data_dir
        .as_ref()
        .ok_or_else(|| Failure::new(Code::Usage, "give --data-dir"))?;
    let folder = NewDataDir::make(dir)?;
    let all = open_all(
        &told
            .folders
            .iter()
            .map(|one| one.path.clone())
            .collect::<Vec<_>>(),
    )?;
    if judge(&all)? != *told {
        return Err(Failure::new(
            Code::Precondition,
            "the data directories have changed since they were examined; run the command again",
        ));
    }
    let ring = keks_of(&all, given)?;
    let db = dir.join(layout::DB);
    best(&all)?.database.0.checkpoint(&db).map_err(engine_failure)?;
    std::fs::set_permissions(&db, std::fs::Permissions::from_mode(0o700)).map_err(anyhow::Error::from)?;
    let founded = found(Database::open(&db)?, &all, &ring, target.clone(), sources, dir)?;
    let fences: Vec<_> = all
        .iter()
        .map(|one| one.config.replica.data_dir.join(FENCED))
        .collect();
    let successor = format!("{}\n", founded.report.cluster_id);
    let fenced = fences
        .iter()
        .try_for_each(|fence| files::replace(fence, successor.as_bytes(), 0o644));
    fenced
        .map_err(Failure::from)
        .and_then(|()| folder.complete(founded))
        .inspect_err(|_| {
            for fence in &fences {
                let _ = files::remove(fence);
            }
        })
}

/// Brings the copy of the best database up to date, adds its blobs, and makes it a new cluster.
fn found(
    database: Database,
    all: &[Survivor],
    ring: &Keyring,
    mut target: Target,
    sources: &Sources,
    dir: &Path,
) -> Result<Founded, Failure> {
    let survey = judge(all)?;
    let source = match &sources.log {
        Some(location) => Some(Source::at(location, &sources.s3)?),
        None => scheduled_source(&database, ring)?,
    };
    // The archive has only committed entries, so it comes before the directory's own log.
    let mut replay = match &source {
        Some(source) if sources.log.is_some() => Some(replay::replay(&database, source, ring, None)?),
        Some(source) if survey.archive.is_some() => Some(replay_if_readable(&database, source, ring)?),
        _ => None,
    };
    offline::replay(&database.0).map_err(|error| open_failure(&error))?;
    if let (Some(replay), Some(source)) = (&mut replay, &source)
        && survey.may_lose_writes
        && replay.problem.is_none()
        && is_stale(&database, source, replay.store_index)?
    {
        replay.problem = Some(replay::outdated(replay.store_index));
    }
    let is_unreadable = replay.as_ref().is_some_and(|replay| replay.store_index == 0);
    target.hold |= match &replay {
        // Even a majority of the directories may be outdated copies, which only the store can show.
        Some(replay) => !replay.is_complete() && (survey.may_lose_writes || !is_unreadable),
        None => survey.may_lose_writes && survey.from_standby,
    };
    let mut blobs = blobs::Found::default();
    let survivors: Vec<PathBuf> = all
        .iter()
        .map(|one| one.config.replica.data_dir.clone())
        .collect();
    blobs.take_from_survivors(&database.view()?, &survivors, dir)?;
    // A silent store would hold up the takeover a second time.
    if let Some(source) = source.as_ref().filter(|_| !is_unreadable) {
        blobs.take_from_store(&database.view()?, source, ring, dir, true)?;
    }
    let from = &all[0].shown;
    let origin = format!("folder of {}", from.replica);
    let mut founded = Founded::on(database, ring, &target, Some(&from.path), origin, None)?;
    founded.report.replay = replay;
    blobs.add_to(&mut founded.report);
    Ok(founded)
}

/// Whether a store that ends at the index `end` may be a mirror, or had stopped working. Only the schedule's own store
/// is normally a little behind a replica.
fn is_stale(database: &Database, source: &Source, end: u64) -> Result<bool, Failure> {
    const NORMAL_LAG_MS: u64 = 30_000;
    let view = database.view()?;
    if end >= view.index() {
        return Ok(false);
    }
    let schedule = replay::log_schedule(database)?.unwrap_or_default();
    if Path::new(&schedule.target) != Path::new(&source.location) {
        return Ok(true);
    }
    let cluster_id = backup::cluster_id(&view).unwrap_or_default().to_string();
    let listing = source.wait(source.store.listing(&cluster_id, end)).ok();
    let last = listing.and_then(|listing| source.last_manifest(&listing));
    Ok(last.is_none_or(|last| last.taken_at_ms + NORMAL_LAG_MS < palyra_state::meta(&view).clock))
}

/// The store of the cluster's own schedule, with the credentials in the state, if it has an archive or blobs.
fn scheduled_source(database: &Database, ring: &Keyring) -> Result<Option<Source>, Failure> {
    let view = database.view()?;
    let Some(schedule) = backup::backups(&view)
        .schedule
        .filter(|schedule| schedule.log || schedule.blobs)
    else {
        return Ok(None);
    };
    let mut ring = ring.clone();
    ring.add_predecessors(&vault::keks(&view).predecessors);
    let mut store = Store::new(&schedule, &ring).map_err(|error| {
        let message = format!(
            "the keys of {} cannot be read: {error:#}; give --kek FILE",
            schedule.target
        );
        Failure::new(Code::Auth, message)
    })?;
    if let Store::Bucket(bucket, _) = &mut store {
        bucket.hurry();
    }
    Ok(Some(Source::new(&schedule.target, store)))
}

/// Replays the archive. The store may have been lost with the site, so that does not stop the recovery.
fn replay_if_readable(database: &Database, source: &Source, ring: &Keyring) -> Result<Replay, Failure> {
    let from_index = database.view()?.index();
    match replay::replay(database, source, ring, None) {
        Err(ReplayError::Store(failure)) => {
            source.check_not_interrupted()?;
            Ok(Replay {
                source: source.location.clone(),
                from_index,
                entries: database.view()?.index() - from_index,
                problem: Some(format!("the archive could not be read: {}", cause_of(&failure))),
                ..Replay::default()
            })
        }
        outcome => Ok(outcome?),
    }
}

/// Collects the KEKs from all directories, because during a rekey the chosen directory may lack the key that it needs.
fn keks_of(all: &[Survivor], mut ring: Keyring) -> Result<Keyring, Failure> {
    let mut problem = None;
    for one in all {
        match KekStore::load(&one.config) {
            Ok(store) => store.ring().keys().iter().for_each(|kek| ring.add(kek)),
            Err(error) => problem = Some(error),
        }
    }
    match problem {
        Some(error) if ring.keys().is_empty() => Err(Failure::new(
            Code::Precondition,
            format!("{}; give the key with --kek FILE", cause_of(&error.into())),
        )),
        _ => Ok(ring),
    }
}

#[cfg(test)]
mod tests {
    use palyra_storage::EngineError;

    use super::*;

    #[test]
    fn recovery_skips_a_data_directory_only_if_it_is_damaged() {
        let (folder, during) = (|| PathBuf::from("r1/db"), "opening the database");
        let io = |cause: &str| EngineError::Io {
            folder: folder(),
            during,
            cause: cause.to_owned(),
        };
        for (error, expected) in [
            (
                EngineError::Full {
                    folder: folder(),
                    during,
                },
                false,
            ),
            (EngineError::Locked { folder: folder() }, false),
            (
                EngineError::Future {
                    folder: folder(),
                    found: 2,
                    known: 1,
                },
                false,
            ),
            (io("Read-only file system"), false),
            (io("Permission denied"), false),
            (io("Too many open files"), false),
            (io("000012.sst: No such file or directory"), true),
            (
                EngineError::Corrupt {
                    folder: folder(),
                    cause: "checksum".to_owned(),
                },
                true,
            ),
        ] {
            assert_eq!(is_unusable(&engine_failure(error.clone())), expected, "{error}");
        }
    }
}
