//! The self-check: a running replica regularly checks that it could start again, and reports each [`Defect`].
//!
//! One loop rereads the database. Another loads the configuration, keys and certificates with the code of a start, and
//! is separate so that a hanging key service does not delay the first. The start itself counts as the first check.
//!
//! A problem is reported only if a second check finds it too, because a key rotation or an editor can be between two
//! writes.
//!
//! With `kek.recheck = false`, the keys in memory stand in for the output of `kek.command`, and the log says so.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use palyra_control::{Control, Defect};
use palyra_pki::layout;
use palyra_platform::Stopwatch;
use palyra_storage::{EngineError, RereadCursor};
use tokio::sync::watch;

use crate::app::startup::check_settings;
use crate::base::config::Config;
use crate::base::exit::{Code, Failure};
use crate::data_dir::damage;
use crate::data_dir::files::{FilesError, ReplicaFiles, lasting};
use crate::data_dir::kek::KekStore;
use crate::telemetry::health::OpenDatabase;

/// The bytes of records that one check rereads. At the default interval, that is about 2 GiB in an hour.
const REREAD_BYTES: usize = 16 << 20;
/// The pause after rereading is this many times as long as the work, so that it takes about 1 % of a core.
const PAUSE_FACTOR: u32 = 100;
/// The longest pause, in intervals. It also applies after `kek.command` has succeeded, which may call a paid service.
const LONGEST_PAUSE: u32 = 10;
/// The pause before a new problem is confirmed.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);
/// A check that takes this long has failed: a start would hang too.
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a damaged replica checks whether it has become the leader.
const LEADERSHIP_POLL: Duration = Duration::from_secs(1);

/// A defect, with the details for the log.
#[derive(Clone, PartialEq)]
struct Problem {
    defect: Defect,
    cause: String,
}

impl Problem {
    fn new(defect: Defect, cause: impl ToString) -> Problem {
        let cause = cause.to_string();
        Problem { defect, cause }
    }
}

/// One part of the self-check.
trait Check: Send + 'static {
    /// Makes the check. It may block.
    fn run(&mut self) -> Result<(), Problem>;

    /// The pause that the last run asks for. It is kept between one and [`LONGEST_PAUSE`] intervals.
    fn pause(&self) -> Duration;

    /// Whether the last run left out `kek.command`, and so cannot show that a failure of the command is resolved.
    fn has_skipped_kek_command(&self) -> bool {
        false
    }
}

/// Checks this replica until the future is dropped. `path` is the file from which `config` was loaded.
pub(super) async fn run(
    config: Config,
    path: PathBuf,
    database: Arc<OpenDatabase>,
    keks: KekStore,
    control: Control,
) {
    let interval = config.timers.self_check.get();
    let database = DatabaseCheck {
        database,
        cursor: RereadCursor::default(),
        duration: Duration::ZERO,
        data_dir: config.replica.data_dir.clone(),
        has_seen_damage: false,
        is_marked: false,
    };
    let known = damage::is_marked(&database.data_dir).then_some(Defect::DatabaseDamaged);
    let files = FilesCheck {
        has_run_kek_command: config.kek.has_checked_command(),
        has_skipped_kek_command: false,
        keks,
        control: control.clone(),
        running: config,
        path,
    };
    let (report_database, mut of_database) = watch::channel(known);
    let (report_files, mut of_files) = watch::channel(None);
    let react = async {
        loop {
            let found = [*of_database.borrow(), *of_files.borrow()];
            let defects: BTreeSet<Defect> = found.into_iter().flatten().collect();
            control.note_defects(defects.into_iter().collect());
            Box::pin(control.hand_over_if_damaged()).await;
            tokio::select! {
                Ok(()) = of_database.changed() => {}
                Ok(()) = of_files.changed() => {}
                () = tokio::time::sleep(LEADERSHIP_POLL) => {}
            }
        }
    };
    tokio::join!(
        repeat(Box::new(database), interval, report_database),
        repeat(Box::new(files), interval, report_files),
        react
    );
}

/// Repeats a check, and reports and logs each change of its result.
async fn repeat(mut check: Box<dyn Check>, interval: Duration, report: watch::Sender<Option<Defect>>) {
    let mut logged: Option<Problem> = None;
    let mut is_confirming = false;
    loop {
        let pause = if is_confirming {
            CONFIRM_AFTER
        } else {
            check.pause().clamp(interval, interval * LONGEST_PAUSE)
        };
        tokio::time::sleep(pause).await;
        let mut running = tokio::task::spawn_blocking(move || (check.run().err(), check));
        let finished = match tokio::time::timeout(CHECK_TIMEOUT, &mut running).await {
            Ok(finished) => finished,
            Err(_) => {
                tracing::error!("the self-check has failed: a file system does not respond");
                report.send_modify(|defect| *defect = defect.or(Some(Defect::CannotRestart)));
                running.await
            }
        };
        let Ok((problem, returned)) = finished else {
            // The panic is in the log, and a start would run the same code.
            report.send_replace(Some(Defect::CannotRestart));
            return;
        };
        check = returned;
        let defect = problem.as_ref().map(|problem| problem.defect);
        is_confirming = !is_confirming && defect.is_some() && defect != *report.borrow();
        if is_confirming {
            continue;
        }
        report.send_replace(defect);
        if problem == logged {
            continue;
        }
        if let Some(Problem { defect, cause }) = &problem {
            tracing::error!(
                condition = defect.condition(),
                "the self-check has failed: {cause}"
            );
        } else if let Some(Problem { defect, .. }) = &logged {
            let outcome = if *defect == Defect::KeyUnavailable && check.has_skipped_kek_command() {
                "no longer reported, but kek.command was not checked"
            } else {
                "resolved"
            };
            tracing::info!(
                condition = defect.condition(),
                "a finding of the self-check is {outcome}"
            );
        }
        logged = problem;
    }
}

struct DatabaseCheck {
    database: Arc<OpenDatabase>,
    cursor: RereadCursor,
    /// How long the last run took.
    duration: Duration,
    data_dir: PathBuf,
    /// Whether the last run found damage.
    has_seen_damage: bool,
    /// Whether the current pass began because of the [`damage`] marker, and so may remove it.
    is_marked: bool,
}

impl Check for DatabaseCheck {
    fn run(&mut self) -> Result<(), Problem> {
        if !self.is_marked && damage::is_marked(&self.data_dir) {
            self.is_marked = true;
            self.cursor = RereadCursor::default();
        }
        let stopwatch = Stopwatch::start();
        let next = self.database.monitor.reread(&self.cursor, REREAD_BYTES);
        self.duration = stopwatch.elapsed();
        let had_seen_damage = std::mem::take(&mut self.has_seen_damage);
        self.cursor = match next {
            Ok(cursor) => cursor,
            Err(EngineError::Corrupt { cause, .. }) => {
                self.has_seen_damage = true;
                if had_seen_damage {
                    damage::set_marked(&self.data_dir, true);
                }
                return Err(Problem::new(Defect::DatabaseDamaged, cause));
            }
            Err(error) if self.is_marked => return Err(Problem::new(Defect::DatabaseDamaged, error)),
            Err(error) => return Err(Problem::new(Defect::CannotRestart, error)),
        };
        if !self.is_marked {
            return Ok(());
        }
        if self.cursor != RereadCursor::default() {
            let cause = "damage was found earlier, and the whole database has not been reread since";
            return Err(Problem::new(Defect::DatabaseDamaged, cause));
        }
        self.is_marked = false;
        damage::set_marked(&self.data_dir, false);
        Ok(())
    }

    fn pause(&self) -> Duration {
        self.duration * PAUSE_FACTOR
    }
}

struct FilesCheck {
    /// The configuration with which this process started.
    running: Config,
    path: PathBuf,
    /// Whether the last run passed, and ran `kek.command`.
    has_run_kek_command: bool,
    /// Whether the last configuration that was read forbids running its `kek.command`.
    has_skipped_kek_command: bool,
    /// The keys of the running replica, which follow each rekey.
    keks: KekStore,
    control: Control,
}

impl FilesCheck {
    fn load_keks(&mut self, config: &Config) -> Result<KekStore, FilesError> {
        let skips = config.kek.has_unchecked_command();
        if skips && !self.has_skipped_kek_command {
            tracing::info!(
                "kek.recheck is false, so the self-check does not check that kek.command still works"
            );
        }
        self.has_skipped_kek_command = skips;
        if skips {
            return self.keks.load_without_command(config);
        }
        // During a rekey, the old key still opens this replica's files, but the state is about to need the new one.
        let acknowledged = self.control.acknowledged_kek();
        let keks = KekStore::load(config)?;
        match acknowledged.filter(|id| keks.ring().get(id).is_none()) {
            Some(id) => Err(lasting(format!(
                "the new key {id} of the rekey is gone; put its exported copy into {}, or make kek.command print it",
                layout::KEK_NEXT
            ))),
            None => Ok(keks),
        }
    }
}

impl Check for FilesCheck {
    fn run(&mut self) -> Result<(), Problem> {
        self.has_run_kek_command = false;
        let config = next_config(&self.running, &self.path)
            .map_err(|failure| Problem::new(Defect::CannotRestart, failure))?;
        let keks = self
            .load_keks(&config)
            .map_err(|error| Problem::new(Defect::KeyUnavailable, error))?;
        check_files(&config, keks).map_err(|failure| Problem::new(Defect::CannotRestart, failure))?;
        self.has_run_kek_command = config.kek.has_checked_command();
        Ok(())
    }

    fn pause(&self) -> Duration {
        if self.has_run_kek_command {
            Duration::MAX
        } else {
            Duration::ZERO
        }
    }

    fn has_skipped_kek_command(&self) -> bool {
        self.has_skipped_kek_command
    }
}

/// Loads the configuration that the next start would use.
fn next_config(running: &Config, path: &Path) -> Result<Config, Failure> {
    // A pipe cannot be read twice.
    if path
        .metadata()
        .is_ok_and(|found| !found.is_file() && !found.is_dir())
    {
        return Ok(running.clone());
    }
    let next = Config::load(path)?;
    if next.replica.id != running.replica.id || next.replica.present_id() != running.replica.present_id() {
        let message = format!(
            "{} names another replica or cluster than the database; undo the change under [replica]",
            path.display()
        );
        return Err(Failure::new(Code::Foreign, message));
    }
    Ok(next)
}

fn check_files(config: &Config, keks: KekStore) -> Result<(), Failure> {
    let files = ReplicaFiles::load_with(config, keks)?;
    // A start signs an expired intermediate CA again, if a root is still valid. That needs the database, which this
    // process has locked.
    let now = palyra_platform::wall_ms();
    let mut roots = files.trust.roots().iter();
    let has_valid_root =
        roots.any(|root| palyra_pki::ca::describe(root).is_ok_and(|root| now < root.not_after_ms));
    if files.authority.not_after_ms() <= now && has_valid_root {
        return Ok(());
    }
    check_settings(config, &files)
}
