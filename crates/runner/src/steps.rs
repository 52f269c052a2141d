//! Serves the requests that change a bundle: [`switch`] decides the steps, and this module performs them.
//!
//! These requests need no signatures, because they start only the version that the runner has accepted last, or the
//! healthy one before it. A machine can therefore go back even if its list of keys is damaged.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use palyra_bundle::life::switch::{self, Found, Step, Wanted};
use palyra_bundle::{AGENT, KEYS, Trial, Unpacked, explain};
use palyra_host::files::{self, Folder};
use palyra_host::systemd::call;

use super::{Activate, STORE, Settings, containers, data, guard, secrets, store, system_files, units};

/// A lock file for each bundle. It is in memory, so that it can be created on a full disk.
const LOCKS: &str = "/run/palyra-runner-locks";

/// Why the runner has not served a request.
pub(super) enum Refusal {
    /// Any trial is settled, and only the services are not as they should be.
    NotStarted(String),
    /// The guard has undone the change that the request is about.
    Undone,
    Other(String),
}

impl Refusal {
    /// The error code and the message of the response.
    pub(super) fn explain(self) -> (&'static str, String) {
        match self {
            Refusal::NotStarted(why) => (crate::NOT_STARTED, why),
            Refusal::Undone => (crate::UNDONE, "the change was not confirmed in time".to_owned()),
            Refusal::Other(why) => ("runner_refused", why),
        }
    }
}

impl From<String> for Refusal {
    fn from(cause: String) -> Refusal {
        Refusal::Other(cause)
    }
}

impl From<palyra_bundle::Error> for Refusal {
    fn from(error: palyra_bundle::Error) -> Refusal {
        Refusal::Other(explain(&error))
    }
}

/// Makes one change to a bundle at a time, and then deletes the versions and secrets that nothing uses.
pub(super) fn change(name: &str, work: impl FnOnce(&Found) -> Result<(), Refusal>) -> Result<(), Refusal> {
    palyra_bundle::check_name(name)?;
    let _locks = lock(name).map_err(|error| format!("{STORE}: {error}"))?;
    let done = work(&find(name)?);
    store().collect(name, &|path| units::uses(name, path) || is_locked(path));
    secrets::collect(name);
    containers::collect(name);
    // On a full disk, the spares that are left must do.
    let _ = fill_reserves(!units::present(name).is_empty() || system_files::are_owned_by(name));
    done
}

/// A slow change of one bundle must not delay the undo or the withdrawal of another. Release 0.4 locks the whole store.
fn lock(name: &str) -> io::Result<[File; 2]> {
    fs::create_dir_all(STORE)?;
    let of_store = files::open_append(&Path::new(STORE).join(".lock"), Folder::Any)?;
    of_store.lock_shared()?;
    files::make_dir(Path::new(LOCKS), 0o700, Folder::Any)?;
    let of_bundle = files::open_append(&Path::new(LOCKS).join(name), Folder::Any)?;
    of_bundle.lock()?;
    Ok([of_store, of_bundle])
}

/// Whether a running job uses this directory or settings file.
fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| file.try_lock().is_err())
}

/// Sets aside the space for the way back.
pub(super) fn fill_reserves(has_units: bool) -> io::Result<()> {
    store().reserve().fill()?;
    if has_units {
        units::reserve().fill()?;
    }
    Ok(())
}

fn find(name: &str) -> Result<Found, Refusal> {
    let mut found = Found {
        state: store().state(name)?,
        data_copy: data::copy_of(name),
        ..Found::default()
    };
    if let Some(tried) = found.state.tried() {
        let is_rollback = found.state.is_rollback(tried);
        let tried = store().installed(name, tried);
        found.trial_restores_data = tried.head().is_ok_and(|head| head.manifest().restores_data());
        found.trial_has_units = units::any_runs(&tried);
        found.has_room = is_rollback && found.trial_restores_data && data::has_room(name);
    }
    Ok(found)
}

pub(super) fn activate(settings: &Settings, request: &Activate) -> Result<(), Refusal> {
    change(&request.name, |found| activate_found(settings, request, found))
}

fn activate_found(settings: &Settings, request: &Activate, found: &Found) -> Result<(), Refusal> {
    let name = request.name.as_str();
    let wanted = Wanted {
        digest: request.digest.as_deref(),
        config: &request.config,
        is_accepted: request.is_healthy,
    };
    let steps = switch::activate(found, wanted);
    let tried = found
        .state
        .tried()
        .filter(|tried| !request.is_healthy && steps.contains(&Step::RunUnits(Some((*tried).clone()))));
    let Some(trial) = tried.and_then(|tried| guarded_trial(name, tried)) else {
        let done = perform(settings, request, found, steps);
        return done.and(end_guard(name, request.is_healthy));
    };
    guard::arm(name, &trial).map_err(Refusal::NotStarted)?;
    let done = perform(settings, request, found, steps);
    // The agent's time begins only now, after the applications have stopped and the data are copied.
    done.and(guard::restart(name).map_err(Refusal::NotStarted))
}

/// The trial of a version that can cut the machine off, or that follows a rehearsal, whose guard has another time.
fn guarded_trial(name: &str, copy: &Unpacked) -> Option<Trial> {
    let head = store().installed(name, copy).head().ok()?;
    let manifest = head.manifest();
    let is_guarded = manifest.reaches_cluster() || !manifest.system_files.is_empty() || guard::is_armed(name);
    manifest.trial.clone().filter(|_| is_guarded)
}

/// Removes the guard once it has nothing to undo, unless the system files could not be put back.
fn end_guard(name: &str, is_settled: bool) -> Result<(), Refusal> {
    if is_settled && store().state(name)?.tried().is_none() && system_files::are_written(name) {
        guard::disarm(name)?;
        system_files::settle(name)?;
    }
    Ok(())
}

/// Restores the originals of the current version's system files, until the next activation or the guard's time.
pub(super) fn rehearse(name: &str, sources: Option<&BTreeSet<String>>) -> Result<(), Refusal> {
    change(name, |found| {
        let current = found.state.current().filter(|_| found.state.tried().is_none());
        let Some((current, trial)) = current.and_then(|copy| Some((copy, guarded_trial(name, copy)?))) else {
            return Err(Refusal::NotStarted(format!("the root runner lacks {name}")));
        };
        let copy = store().installed(name, current);
        // A file that could not be written again stays out of the rehearsal.
        let unwritable = system_files::underivable(&copy).map_err(Refusal::NotStarted)?;
        system_files::check_way_back(name)?;
        guard::arm(name, &trial)?;
        system_files::restore(&copy, sources, &unwritable)?;
        Ok(guard::restart(name)?)
    })
}

/// Checks that the guard has not undone the open change, and that the reloaded units run. The agent then has the
/// guard's whole time to record its verdict.
pub(super) fn confirm(name: &str) -> Result<(), Refusal> {
    change(name, |found| {
        if guard::is_armed(name) {
            guard::restart(name)?;
        } else if found.state.tried().is_none() {
            return Err(Refusal::Undone);
        }
        Ok(system_files::check_units(name)?)
    })
}

/// The guard's work: goes back to the current version, and starts the agent, which the change may have stopped.
pub(super) fn undo(settings: &Settings, name: &str) -> Result<(), Refusal> {
    change(name, |found| {
        if !guard::is_armed(name) {
            return Ok(());
        }
        tracing::warn!("undoing the change of {name}, because the agent has not confirmed it in time");
        let mut request = Activate::none(name, Duration::ZERO);
        request.repairs = true;
        if let Some(current) = found.state.current() {
            request.digest = Some(current.release.digest.clone());
            request.config = current.config.digest();
        }
        let done = activate_found(settings, &request, found);
        let agent = format!("{}.service", settings.unit);
        drop(call("systemctl", &["reset-failed", "--", &agent]));
        if call("systemctl", &["is-enabled", "--", &agent]).is_ok() {
            drop(call("systemctl", &["start", "--no-block", "--", &agent]));
        }
        done
    })
}

/// Restarts the services without these secrets, at once. An application's lock must not keep a value on the machine.
pub(super) fn forget(settings: &Settings, name: &str, sources: Vec<String>) -> Result<(), Refusal> {
    let at_once = Activate::none(name, Duration::ZERO);
    let sources = sources.into_iter().collect();
    change(name, |found| {
        perform(settings, &at_once, found, switch::forget(found, &sources))?;
        end_guard(name, true)
    })
}

pub(super) fn remove(settings: &Settings, name: &str) -> Result<(), Refusal> {
    if [AGENT, KEYS].contains(&name) {
        return Err(format!("{name} cannot be removed; install a newer version").into());
    }
    let at_once = Activate::none(name, Duration::ZERO);
    change(name, |found| {
        perform(settings, &at_once, found, switch::remove(found))?;
        end_guard(name, true)
    })
}

pub(super) fn reclaim(settings: &Settings, name: &str, bytes: u64) -> Result<(), Refusal> {
    change(name, |_| {
        data::make_room(name, &settings.data_dir, bytes).map_err(|error| error.to_string().into())
    })
}

/// Performs the steps until one fails. The system files of an accepted version are written even then.
pub(super) fn perform(
    settings: &Settings,
    request: &Activate,
    found: &Found,
    steps: Vec<Step>,
) -> Result<(), Refusal> {
    let mut result = Ok(());
    for step in steps {
        if result.is_ok() || step == Step::RestartServices {
            result = result.and(perform_one(settings, request, found, step));
        } else if let Step::RunUnits(copy) = step
            && request.is_healthy
        {
            // The services must not start without their data, but the system files may be the way back to the cluster.
            let copy = copy.map(|copy| store().installed(&request.name, &copy));
            drop(system_files::run(request, copy.as_ref()));
        }
    }
    result
}

fn perform_one(settings: &Settings, request: &Activate, found: &Found, step: Step) -> Result<(), Refusal> {
    let name = request.name.as_str();
    match step {
        Step::CheckRoom => data::check_room(name)?,
        Step::DeleteUnits => units::delete(request)?,
        Step::CopyData => {
            let tried = found
                .state
                .tried()
                .ok_or(format!("no version of {name} is on trial"))?;
            data::copy(store().installed(name, tried).head()?.manifest())?;
        }
        Step::RestoreData => data::restore(name)?,
        Step::DeleteDataCopy => data::delete_copy(name)?,
        Step::DeleteFailedData => data::delete_failed(name)?,
        Step::DeleteSecrets(sources) => secrets::delete(name, &sources)?,
        Step::Save(state) => store().save(name, &state)?,
        Step::RunUnits(copy) => {
            let copy = copy.map(|copy| store().installed(name, &copy));
            // In an undo, neither half may keep the other from going back.
            let written = system_files::run(request, copy.as_ref());
            let started = units::run(settings, request, copy.as_ref());
            written.and(started).map_err(Refusal::NotStarted)?;
        }
        Step::RewriteUnits(copy) => {
            let copy = store().installed(name, &copy);
            let restored = system_files::restore(&copy, Some(&BTreeSet::new()), &[]);
            units::rewrite(settings, &copy).and(restored)?;
        }
        Step::RestartServices => {
            units::restart(name)?;
            // The old processes had the withdrawn values until now.
            secrets::mark_deletion(name);
        }
        Step::FailAsMissing if !request.is_healthy && found.state.has_undone_trial() => {
            return Err(Refusal::Undone);
        }
        Step::FailAsMissing => {
            let cause = format!("the root runner lacks this version of {name}; install it again");
            return Err(Refusal::NotStarted(cause));
        }
        Step::FailAsUndecided => {
            return Err(format!("an earlier trial of {name} has not ended; try again").into());
        }
    }
    Ok(())
}
