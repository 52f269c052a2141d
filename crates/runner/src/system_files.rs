//! Derives a bundle's system files from a signed version, has the [`Ledger`] write them, and reloads their units.
//!
//! Invariants: a file's contents come only from a source that matches the signed manifest; a unit that did not run
//! before a change is not started by it.

mod firewall;
mod validation;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use nix::unistd::{Group, Uid, User};
use palyra_bundle::{Installed, Manifest, SystemFile, explain, platform};
use palyra_host::systemd::call;

use crate::ledger::{Entry, Ledger, Properties, Record, Wanted};
use crate::services::has_selinux;
use crate::{Activate, Settings, UNITS, secrets};

/// The records stay beside the files, so that each slot of an A/B system has its own originals, and gets the files.
fn ledger() -> Ledger {
    Ledger {
        dir: "/etc/palyra-originals".into(),
        root: "/".into(),
        spares: UNITS.into(),
    }
}

/// Whether the bundle owns a path. That may be so although its record cannot be read.
pub(super) fn are_owned_by(bundle: &str) -> bool {
    ledger()
        .record(bundle)
        .map_or(true, |record| record.paths().next().is_some())
}

/// The bundles that have a record of system files.
pub(super) fn owners() -> Result<Vec<String>, String> {
    ledger().bundles()
}

/// Whether the bundle's last change has written all its files.
pub(super) fn are_written(bundle: &str) -> bool {
    ledger()
        .record(bundle)
        .is_ok_and(|record| record.changed.is_empty())
}

/// The files that `copy` should have. One whose secret was withdrawn is left out, so its original returns: an empty
/// value could turn a password off.
fn complete_files<'a>(copy: &Installed, manifest: &'a Manifest) -> Vec<&'a SystemFile> {
    let has_secrets = |file: &&SystemFile| {
        file.secrets
            .iter()
            .all(|name| copy.config.secrets.contains_key(name))
    };
    manifest.system_files.iter().filter(has_secrets).collect()
}

/// The system files of one version, ready to be written.
#[derive(Default)]
struct Derived {
    /// Identifies the version with its settings and secrets. Empty if it has no system files.
    identity: String,
    files: Vec<Wanted>,
    /// The paths whose file cannot be derived or taken, each with a sentence that says why.
    failures: BTreeMap<String, String>,
}

impl Derived {
    fn of(copy: &Installed) -> Result<Derived, String> {
        let head = copy.head().map_err(|error| explain(&error))?;
        let manifest = head.manifest();
        let mut derived = Derived::default();
        if manifest.system_files.is_empty() {
            return Ok(derived);
        }
        derived.identity = identity(copy);
        for file in complete_files(copy, manifest) {
            match derive(copy, manifest, file) {
                Ok(wanted) => derived.files.push(wanted),
                Err(why) => {
                    let cause = format!("the file {}: {why}", file.path);
                    derived.failures.insert(file.path.clone(), cause);
                }
            }
        }
        Ok(derived)
    }

    /// Counts the new paths that the ledger would refuse as failures.
    fn check_new_paths(&mut self, bundle: &str, record: &Record) {
        for file in std::mem::take(&mut self.files) {
            if record.paths().all(|path| *path != file.path)
                && let Err(cause) = ledger().check(bundle, std::slice::from_ref(&file))
            {
                self.failures.insert(file.path, cause);
            } else {
                self.files.push(file);
            }
        }
    }

    fn has(&self, path: &str) -> bool {
        self.failures.contains_key(path) || self.files.iter().any(|file| file.path == path)
    }

    fn first_failure(&self) -> Result<(), String> {
        self.failures.values().next().cloned().map_or(Ok(()), Err)
    }
}

/// Identifies a version with its settings and secrets.
fn identity(copy: &Installed) -> String {
    format!("{} {}", copy.digest, copy.config.digest())
}

fn derive(copy: &Installed, manifest: &Manifest, file: &SystemFile) -> Result<Wanted, String> {
    let source = file.source_in(&manifest.settings, &copy.config);
    let archive = manifest.archive_for(&platform()).map_err(|error| error.message)?;
    let listed = archive.files.iter().find(|listed| listed.path == source);
    let listed = listed.ok_or(format!("the bundle has no file {source:?}"))?;
    let location = copy.dir.join(&listed.path);
    let bytes = fs::read(&location).map_err(|error| format!("{}: {error}", location.display()))?;
    if palyra_bundle::digest(&bytes) != listed.digest {
        return Err(format!("{} differs from the signed manifest", location.display()));
    }
    let secret = |name: &str| secrets::value(copy, name);
    Ok(Wanted {
        path: file.path.clone(),
        entry: Entry {
            properties: properties_of(file)?,
            bytes: file.render(&manifest.settings, &copy.config, &bytes, &secret)?,
        },
        units: file.units().collect(),
    })
}

/// Root needs no lookup, so a bundle that has damaged the list of users can still go back.
fn properties_of(file: &SystemFile) -> Result<Properties, String> {
    let (uid, own_group) = match file.owner.as_deref() {
        None | Some("root") => (0, 0),
        Some(owner) => match (owner.parse(), User::from_name(owner)) {
            (Ok(uid), _) => {
                let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
                (uid, user.map_or(uid, |user| user.gid.as_raw()))
            }
            (_, Ok(Some(user))) => (user.uid.as_raw(), user.gid.as_raw()),
            _ => return Err(format!("the machine has no user {owner}")),
        },
    };
    let gid = match file.group.as_deref() {
        None => own_group,
        Some("root") => 0,
        Some(name) => match (name.parse(), Group::from_name(name)) {
            (Ok(gid), _) => gid,
            (_, Ok(Some(group))) => group.gid.as_raw(),
            _ => return Err(format!("the machine has no group {name}")),
        },
    };
    Ok(Properties {
        uid,
        gid,
        mode: file.bits().ok_or("its mode is invalid")?,
        is_link: false,
    })
}

/// Checks all files of a staged copy, whose secrets have been stored. `has_root` says whether its signers may run
/// programs as root.
pub(super) fn check(
    settings: &Settings,
    copy: &Installed,
    manifest: &Manifest,
    has_root: bool,
) -> Result<(), String> {
    if manifest.system_files.is_empty() {
        return Ok(());
    }
    let mounts = fs::read("/proc/self/mountinfo").map_err(|error| error.to_string())?;
    let mounts = String::from_utf8_lossy(&mounts);
    let mut own = settings.files();
    own.extend([settings.data_dir.clone(), settings.trusted_keys.clone()]);
    own.extend(std::env::current_exe());
    let mut all = Vec::new();
    for file in &manifest.system_files {
        let path = &file.path;
        let refuse = |why: String| format!("the file {path}: {why}");
        if own.iter().any(|own| Path::new(path).starts_with(own)) {
            return Err(refuse("that path belongs to Palyra".to_owned()));
        } else if mounts.lines().any(|line| line.split(' ').nth(4) == Some(path)) {
            return Err(refuse("something is mounted there".to_owned()));
        } else if let Some(name) = file
            .secrets
            .iter()
            .find(|name| secrets::value(copy, name).is_none())
        {
            return Err(refuse(format!(
                "it needs the secret {name}, which only a deployment brings"
            )));
        }
        file.units()
            .try_for_each(|unit| check_unit(&unit, settings, manifest))
            .map_err(refuse)?;
        all.push(derive(copy, manifest, file).map_err(refuse)?);
    }
    ledger().check(&copy.name, &all)?;
    check_can_be_tried(copy, manifest, &all)?;
    for (file, wanted) in manifest.system_files.iter().zip(&all) {
        validation::run(copy, file, &wanted.entry.bytes, has_root)
            .map_err(|why| format!("the file {}: {why}", file.path))?;
    }
    Ok(())
}

/// Refuses to change a file whose unit is stopped. The trial would pass, and the unit's next start could then cut the
/// machine off for good. A repair has no trial, and writes what has passed one.
fn check_can_be_tried(copy: &Installed, manifest: &Manifest, files: &[Wanted]) -> Result<(), String> {
    if !manifest.reaches_cluster() || ledger().record(&copy.name)?.written == identity(copy) {
        return Ok(());
    }
    for file in files.iter().filter(|file| ledger().difference(file).is_some()) {
        for unit in file.units.iter().filter(|unit| !brings_unit(manifest, unit)) {
            if !should_run(unit) && crate::services::Properties::of(unit)?.is_idle() {
                return Err(format!(
                    "the file {} cannot be tried, because {unit} is stopped; start that unit, or accept the risk \
                     with `reaches_cluster = false` in [trial]",
                    file.path
                ));
            }
        }
    }
    Ok(())
}

fn brings_unit(manifest: &Manifest, unit: &str) -> bool {
    let mut files = manifest.system_files.iter();
    files.any(|file| file.path.ends_with(&format!("/{unit}")))
}

fn check_unit(unit: &str, settings: &Settings, manifest: &Manifest) -> Result<(), String> {
    let is_brought = brings_unit(manifest, unit);
    if unit == format!("{}.service", settings.unit) {
        Err("`reload` cannot name the agent's unit".to_owned())
    } else if !is_brought && property(unit, "LoadState")? == "not-found" {
        Err(format!("the machine has no unit {unit} to reload"))
    } else if !is_brought
        && property(unit, "Type")? == "oneshot"
        && property(unit, "RemainAfterExit")? != "yes"
    {
        Err(format!(
            "{unit} exits after its work, so it cannot be reloaded; give it RemainAfterExit=yes, and start it"
        ))
    } else {
        Ok(())
    }
}

fn property(unit: &str, name: &str) -> Result<String, String> {
    call("systemctl", &["show", "--value", "-p", name, "--", unit]).map_err(|error| error.message)
}

/// A unit that has failed should run, and the new file may be its cure.
fn should_run(unit: &str) -> bool {
    property(unit, "ActiveState").is_ok_and(|state| state != "inactive")
}

/// Makes the system files of a bundle those of `copy`, or restores all originals. Unless the request is a repair, a
/// file that somebody has edited since it was written stays.
///
/// A version on trial is written whole or not at all. An accepted one may be the way back to the cluster, so it gets
/// every file that it can, and the others stay in the record as changed.
pub(super) fn run(request: &Activate, copy: Option<&Installed>) -> Result<(), String> {
    let bundle = request.name.as_str();
    let mut derived = copy.map(Derived::of).transpose()?.unwrap_or_default();
    let record = ledger().record(bundle)?;
    let has_files = !derived.files.is_empty() || !derived.failures.is_empty();
    let is_written = !derived.identity.is_empty() && record.written == derived.identity;
    if (!has_files && record == Record::default()) || (is_written && !request.repairs) {
        return Ok(());
    }
    derived.check_new_paths(bundle, &record);
    if !request.is_healthy {
        derived.first_failure()?;
    }
    let changed = ledger().change(bundle, &derived.files, &|path| !derived.has(path), &should_run);
    if changed.is_err() && request.is_healthy {
        reload_after_failure(bundle);
    }
    let mut record = changed?;
    let done = derived.first_failure().and(reload(&mut record));
    if !has_files {
        // The originals are not the bundle's, so a unit that fails with them must not keep it installed.
        record.to_reload.clear();
        return ledger().save(bundle, &record);
    }
    record.changed.extend(derived.failures.into_keys());
    if done.is_ok() {
        record.written = derived.identity;
    }
    ledger().save(bundle, &record).and(done)
}

/// Restores the originals of the files of `copy` that have one of the secrets with these sources, or else of all.
/// The paths in `except` stay as they are.
pub(super) fn restore(
    copy: &Installed,
    sources: Option<&BTreeSet<String>>,
    except: &[String],
) -> Result<(), String> {
    if !are_owned_by(&copy.name) {
        return Ok(());
    }
    let is_withdrawn = |name: &String| {
        let source = copy.config.secrets.get(name);
        source.is_none_or(|source| sources.is_some_and(|all| all.contains(source)))
    };
    // Without the manifest, any file may have one of the secrets.
    let head = copy.head().ok().filter(|_| sources.is_some());
    let files = head.iter().flat_map(|head| &head.manifest().system_files);
    let kept = Vec::from_iter(files.filter(|file| !file.secrets.iter().any(is_withdrawn)));
    let is_dropped =
        |path: &str| kept.iter().all(|file| file.path != path) && except.iter().all(|other| other != path);
    if !ledger().record(&copy.name)?.paths().any(|path| is_dropped(path)) {
        return Ok(());
    }
    let changed = ledger().change(&copy.name, &[], &is_dropped, &should_run);
    let mut record = changed.inspect_err(|_| reload_after_failure(&copy.name))?;
    drop(reload(&mut record));
    ledger().save(&copy.name, &record)
}

/// The paths of `copy` whose files cannot be derived any more, as after their owner was deleted.
pub(super) fn underivable(copy: &Installed) -> Result<Vec<String>, String> {
    Ok(Derived::of(copy)?.failures.into_keys().collect())
}

/// Fails if a full disk could keep the bundle's files from being written again after a rehearsal.
pub(super) fn check_way_back(bundle: &str) -> Result<(), String> {
    const ENOUGH_BYTES: u64 = 1 << 20;
    let is_full = |dir: &Path| crate::data::free_bytes(dir).is_ok_and(|free| free < ENOUGH_BYTES);
    ledger().check_way_back(bundle, &is_full)
}

/// Has the units read the files that did go back although another one has failed. Otherwise a firewall would keep the
/// rules that cut the machine off. The stored record stays as it is, so the change is still retried.
fn reload_after_failure(bundle: &str) {
    if let Ok(mut record) = ledger().record(bundle) {
        drop(reload(&mut record));
    }
}

/// Has the units read the changed files. Those that fail, and that the files still name, stay in the record.
fn reload(record: &mut Record) -> Result<(), String> {
    let changed = std::mem::take(&mut record.changed);
    if has_selinux() {
        for path in &changed {
            drop(call("restorecon", &["-i", path]));
        }
    }
    if changed.iter().any(|path| path.contains("/systemd/")) {
        call("systemctl", &["daemon-reload"]).map_err(|error| error.message)?;
    }
    let mut result = Ok(());
    for unit in record.to_reload.clone() {
        // A unit that has failed often would refuse to start for a while.
        drop(call("systemctl", &["reset-failed", "--", &unit]));
        // A reload does not apply a changed unit file.
        let is_redefined = changed
            .iter()
            .any(|path| path.contains("/systemd/") && path.contains(&unit));
        let verb = if is_redefined {
            "restart"
        } else {
            "reload-or-restart"
        };
        let reload_unit = || {
            let reloaded = call("timeout", &["5m", "systemctl", verb, "--", &unit]);
            reloaded.map(drop).map_err(|error| error.message)
        };
        let reloaded = if firewall::UNITS.contains(&unit.as_str()) {
            let earlier = record.firewall_tables.entry(unit.clone()).or_default();
            firewall::reload_cleanly(earlier, &reload_unit)
        } else {
            reload_unit()
        };
        match reloaded {
            Err(cause) if record.running.contains(&unit) => {
                tracing::warn!("{}", cause.escape_debug());
                result = result.and(Err(format!(
                    "{unit} has failed to read its new files; on the machine: journalctl -u {unit}"
                )));
            }
            _ => _ = record.to_reload.remove(&unit),
        }
    }
    result
}

/// Fails if a unit that ran before the bundle's last change has failed since it was reloaded.
pub(super) fn check_units(bundle: &str) -> Result<(), String> {
    for unit in ledger().record(bundle)?.running {
        let state = property(&unit, "ActiveState")?;
        if !["active", "reloading"].contains(&state.as_str()) || property(&unit, "NRestarts")? != "0" {
            return Err(format!(
                "{unit} has not kept running; on the machine: journalctl -u {unit}"
            ));
        }
    }
    Ok(())
}

/// Forgets which units ran and what the firewall had, once no change of the bundle can be undone.
pub(super) fn settle(bundle: &str) -> Result<(), String> {
    let mut record = ledger().record(bundle)?;
    record.running.retain(|unit| record.to_reload.contains(unit));
    record
        .firewall_tables
        .retain(|unit, _| record.to_reload.contains(unit));
    ledger().save(bundle, &record)
}

/// Names a system file that is not as `copy` has it.
pub(super) fn difference(copy: &Installed) -> Result<Option<String>, String> {
    let derived = Derived::of(copy)?;
    derived.first_failure()?;
    Ok(derived
        .files
        .iter()
        .find_map(|file| Some(format!("{} {}", file.path, ledger().difference(file)?))))
}
