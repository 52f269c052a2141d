//! Writes, starts and stops the systemd units of a bundle's services. `text` has their contents.
//!
//! Invariants: only a unit whose text changes is stopped; a unit is written even on a full disk.

mod text;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use palyra_bundle::life::{Exit, ServiceState};
use palyra_bundle::{Installed, Manifest, Service, explain};
use palyra_host::files::{self, Folder};
use palyra_host::reserve::Reserve;
use palyra_host::systemd::call;
use tokio::runtime::Handle;

use super::{Activate, Settings, UNITS, secrets, system};
use crate::containers::Container;
use crate::services::{self, Postponement, bundle_of, label, unit};

/// The directory, in [`UNITS`], with a link for each unit that starts at boot.
const ENABLED: &str = "multi-user.target.wants";
/// The directory of units that last until the next boot.
const RUNTIME_UNITS: &str = "/run/systemd/system";
/// How long systemd may take to send its signals.
const SIGNAL_WAIT: Duration = Duration::from_secs(5);
/// How long eight services may take to stop, one after the other.
const STOP_WAIT: Duration = Duration::from_secs(5 * 60);

/// The unit that a service should have.
struct Wanted {
    text: String,
    /// Whether its start may wait for another service.
    is_ordered: bool,
    has_credentials: bool,
}

pub(super) fn reserve() -> Reserve {
    Reserve::of(Path::new(UNITS))
}

fn path(name: &str) -> PathBuf {
    Path::new(UNITS).join(name)
}

fn name_of(copy: &Installed, service: &str) -> String {
    unit(&label(&copy.name, service))
}

/// The names of the bundle's units in a directory.
fn listed(dir: &Path, bundle: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names
        .filter(|name| bundle_of(name) == Some(bundle) && name.ends_with(".service"))
        .collect()
}

/// The names and texts of the bundle's present units.
pub(super) fn present(bundle: &str) -> BTreeMap<String, String> {
    let names = listed(Path::new(UNITS), bundle).into_iter();
    names
        .map(|name| (name.clone(), fs::read_to_string(path(&name)).unwrap_or_default()))
        .collect()
}

pub(super) fn any_runs(copy: &Installed) -> bool {
    present(&copy.name).values().any(|unit| text::runs(unit, copy))
}

/// Whether a unit of the bundle needs this directory, settings file or secret.
pub(super) fn uses(bundle: &str, path: &Path) -> bool {
    let mentions = ['\n', '"'].map(|end| format!("{}{end}", path.display()));
    present(bundle)
        .values()
        .any(|unit| mentions.iter().any(|mention| unit.contains(mention)))
}

/// Names a unit of `copy` that is missing or was changed.
pub(super) fn difference(copy: &Installed, manifest: &Manifest) -> Option<String> {
    let present = present(&copy.name);
    manifest.services.iter().find_map(|service| {
        let name = name_of(copy, &service.name);
        let predicate = match present.get(&name) {
            Some(unit) => text::difference(unit, copy, service)?,
            None => "is missing",
        };
        Some(format!("the unit {name} {predicate}"))
    })
}

/// Writes the files that the units of `copy` need, and returns those units by name.
fn prepare(settings: &Settings, copy: &Installed) -> Result<BTreeMap<String, Wanted>, String> {
    let head = copy.head().map_err(|error| explain(&error))?;
    let mut all = BTreeMap::new();
    for service in &head.manifest().services {
        secrets::write_templates(copy, head.manifest(), service)?;
        system::label_for_selinux(copy, service)?;
        if service.is_container() {
            Container::of(copy, service)?.write_script()?;
        }
        let wanted = Wanted {
            text: text::of(settings, copy, head.manifest(), service)?,
            is_ordered: !service.after.is_empty(),
            has_credentials: !secrets::credentials(copy, service).is_empty(),
        };
        all.insert(name_of(copy, &service.name), wanted);
    }
    Ok(all)
}

/// Makes the units of a bundle those of `copy`, or removes them.
pub(super) fn run(settings: &Settings, request: &Activate, copy: Option<&Installed>) -> Result<(), String> {
    let wanted = match copy {
        Some(copy) => prepare(settings, copy)?,
        None => BTreeMap::new(),
    };
    let present = present(&request.name);
    let (kept, outdated): (Vec<&str>, Vec<&str>) = present.keys().map(String::as_str).partition(|name| {
        let is_owners = !request.repairs && copy.is_some_and(|copy| text::runs(&present[*name], copy));
        wanted
            .get(*name)
            .is_some_and(|unit| is_owners || text::is_equivalent(&present[*name], &unit.text))
    });
    stop(request, &outdated)?;
    for link in listed(&path(ENABLED), &request.name)
        .iter()
        .filter(|link| !wanted.contains_key(*link))
    {
        let _ = fs::remove_file(path(ENABLED).join(link));
    }
    remove_files(&Vec::from_iter(
        outdated.into_iter().filter(|name| !wanted.contains_key(*name)),
    ))?;
    let mut to_start = Vec::new();
    for (name, unit) in &wanted {
        let is_kept = kept.contains(&name.as_str());
        if !is_kept {
            write(name, &unit.text)?;
        }
        if !is_kept || request.repairs {
            to_start.push(name.as_str());
        }
    }
    // This also makes systemd read the files. A link may not fit on a full disk, which must not keep a service down.
    let enabled = systemctl("enable", &to_start);
    if enabled.is_err() {
        reload()?;
    }
    let _ = files::sync_parent(&path(ENABLED).join("link"));
    let (later, first): (Vec<&str>, Vec<&str>) =
        to_start.into_iter().partition(|name| wanted[*name].is_ordered);
    let started = Vec::from_iter(first.into_iter().map(|name| start(name, &wanted[name])));
    systemctl("start --no-block", &later)?;
    started
        .into_iter()
        .collect::<Result<(), _>>()
        .and(enabled.map(drop))
}

/// Stops all services of the bundle, and deletes their units. Their links stay for the units that follow.
pub(super) fn delete(request: &Activate) -> Result<(), String> {
    let names = listed(Path::new(UNITS), &request.name);
    let names = Vec::from_iter(names.iter().map(String::as_str));
    stop(request, &names)?;
    remove_files(&names)
}

/// Rewrites the present units for `copy`. The services get the change at their next start.
pub(super) fn rewrite(settings: &Settings, copy: &Installed) -> Result<(), String> {
    // Damaged files must not keep the withdrawal of a secret open, because that would hold up their repair.
    let Ok(wanted) = prepare(settings, copy) else {
        return Ok(());
    };
    let mut present = wanted.iter().filter(|(name, _)| path(name).exists());
    present.try_for_each(|(name, unit)| write(name, &unit.text))
}

/// Restarts the services that nobody has stopped, and waits until their old processes are gone. A service may refuse
/// to start again.
pub(super) fn restart(bundle: &str) -> Result<(), String> {
    let names = listed(Path::new(UNITS), bundle);
    let old_runs = services::instances(bundle);
    reload()?;
    systemctl(
        "try-restart --no-block",
        &Vec::from_iter(names.iter().map(String::as_str)),
    )?;
    if wait_until(STOP_WAIT, || services::instances(bundle).is_disjoint(&old_runs)) {
        Ok(())
    } else {
        Err(format!("a service of {bundle} does not stop"))
    }
}

/// Runs a service's `save.command` to its end, as that service's user.
pub(super) fn run_save_command(
    settings: &Settings,
    copy: &Installed,
    manifest: &Manifest,
    service: &Service,
) -> Result<(), String> {
    let Some(command) = service.as_save_command() else {
        return Ok(());
    };
    system::label_for_selinux(copy, &command)?;
    // With any other user, systemd would give the state directory to that one while the service runs.
    let user = systemctl("show --value -p User", &[&name_of(copy, &service.name)])?;
    if user.is_empty() {
        return Err(format!("the service {} has no unit", service.name));
    }
    let name = text::save_unit(&label(&copy.name, &service.name));
    let file = Path::new(RUNTIME_UNITS).join(&name);
    let text = text::of_save_command(settings, copy, manifest, &command, &user)?;
    fs::write(&file, text).map_err(|error| format!("{name}: {error}"))?;
    let ran = reload().and_then(|()| systemctl("start", &[&name]));
    drop(systemctl("reset-failed", &[&name]));
    let _ = fs::remove_file(&file);
    ran.map(drop).map_err(|_| {
        format!(
            "`save.command` of the service {} has failed; see: journalctl -u {name}",
            service.name
        )
    })
}

fn write(name: &str, text: &str) -> Result<(), String> {
    let written = reserve().replace(&path(name), text.as_bytes(), 0o644, Folder::Any);
    written.map_err(|error| format!("{name}: {error}"))
}

fn remove_files(names: &[&str]) -> Result<(), String> {
    for name in names {
        // A service that exits with an error at its stop would stay among the failed units.
        drop(systemctl("reset-failed", &[name]));
        let removed = fs::remove_file(path(name)).and_then(|()| files::sync_parent(&path(name)));
        removed.map_err(|error| format!("{name}: {error}"))?;
    }
    if names.is_empty() { Ok(()) } else { reload() }
}

fn reload() -> Result<(), String> {
    call("systemctl", &["daemon-reload"])
        .map(drop)
        .map_err(|error| error.message)
}

pub(super) fn systemctl(verb: &str, units: &[&str]) -> Result<String, String> {
    if units.is_empty() {
        return Ok(String::new());
    }
    let arguments = Vec::from_iter(verb.split(' ').chain(units.iter().copied()));
    call("systemctl", &arguments).map_err(|error| error.message)
}

/// Stops units once their applications are idle. The locks are free again while they exit, which may need one.
fn stop(request: &Activate, units: &[&str]) -> Result<(), String> {
    if request.wait_ms > 0 && !units.is_empty() {
        let postponement =
            Postponement::new(Some(&request.name), Duration::from_millis(request.wait_ms.into()));
        let _locks = Handle::current().block_on(postponement.wait(|_| ()));
        drop(systemctl("stop --no-block", units));
        // systemd responds before it has sent the signals.
        wait_until(SIGNAL_WAIT, || are_all(units, |state| state != "active"));
    }
    match systemctl("stop", units) {
        // systemd refuses to stop a unit that it has not loaded, such as one with a damaged file.
        Err(_) if are_all(units, |state| ["inactive", "failed"].contains(&state)) => Ok(()),
        stopped => stopped.map(drop),
    }
}

fn are_all(units: &[&str], is_right: impl Fn(&str) -> bool) -> bool {
    systemctl("show --value -p ActiveState", units)
        .is_ok_and(|states| states.split_whitespace().all(is_right))
}

fn wait_until(limit: Duration, is_done: impl Fn() -> bool) -> bool {
    let began = Instant::now();
    while !is_done() {
        if began.elapsed() >= limit {
            return false;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    true
}

fn start(name: &str, unit: &Wanted) -> Result<(), String> {
    if let Err(error) = systemctl("start", &[name]) {
        return match services::Properties::of(name)?.state() {
            ServiceState::Exited(Exit::NotStarted(predicate)) => Err(format!("{name} {predicate}")),
            // The program has started and exited at once, which is for the agent to judge.
            ServiceState::Exited(_) => Ok(()),
            _ => Err(error),
        };
    }
    if unit.has_credentials {
        // A drop-in may have emptied the list. The second test fails if the process has exited meanwhile.
        let run = PathBuf::from(format!(
            "/proc/{}/root/run",
            systemctl("show --value -p MainPID", &[name])?
        ));
        if matches!(run.join("credentials").join(name).try_exists(), Ok(false)) && run.exists() {
            return Err(format!(
                "systemd has started {name} without its secrets; see: systemctl cat {name}"
            ));
        }
    }
    Ok(())
}
