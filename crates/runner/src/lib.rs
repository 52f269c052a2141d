//! The root runner, through which an unprivileged agent runs the capabilities and checks that have a `user`.
//!
//! systemd starts one runner for each connection to [`SOCKET`], in a unit of its own. `serve` is that process.
//! The other public items are the protocol, and read-only views for the agent. The client and the installation are in
//! `palyra-node`, on which this crate must not depend. docs/reference/runner.md describes the protocol.
//!
//! Invariants: the runner believes nothing that the agent says or stores; it takes definitions only from files that
//! root alone can change, and from its own copies of bundles, whose signatures it has checked.

#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(target_os = "linux")]
mod activity;
#[cfg(target_os = "linux")]
mod containers;
#[cfg(target_os = "linux")]
mod data;
#[cfg(target_os = "linux")]
mod guard;
#[cfg(target_os = "linux")]
mod import;
#[cfg(target_os = "linux")]
mod inputs;
#[cfg(target_os = "linux")]
mod keys;
#[cfg(target_os = "linux")]
pub mod ledger;
#[cfg(target_os = "linux")]
mod log_stream;
#[cfg(target_os = "linux")]
mod logs;
pub mod os;
#[cfg(target_os = "linux")]
mod saved;
#[cfg(target_os = "linux")]
mod secrets;
#[cfg(target_os = "linux")]
pub mod serve;
pub mod services;
#[cfg(target_os = "linux")]
mod steps;
#[cfg(target_os = "linux")]
mod system;
#[cfg(target_os = "linux")]
mod system_files;
#[cfg(target_os = "linux")]
mod units;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use palyra_bundle::saved::cipher::Key;
use palyra_bundle::{Choices, Delivery, Installed, Manifest, Store, Trust};
pub use palyra_capability::DEFINITIONS;
use palyra_capability::sys::protected::{check_not_owned_by, check_owner};
use palyra_capability::{Capability, Fault, Program, RunAs, standard};
use serde::{Deserialize, Serialize};

/// Only root and the agent's group can connect.
pub const SOCKET: &str = "/run/palyra-runner.sock";
/// A file for each job, named by its id. The runner locks it while the job runs, and then writes the result into it.
/// It is in memory, so that a job can clean up a full disk.
const JOBS: &str = "/run/palyra-runner";
const STORE: &str = "/var/lib/palyra-runner";
/// The directory of the system's units.
#[cfg(target_os = "linux")]
pub const UNITS: &str = "/etc/systemd/system";
/// The file with the runner's [`Settings`].
pub const SETTINGS: &str = "/etc/palyra/runner.toml";
/// The error code of an activation that has settled any trial, and then could not start the services.
pub const NOT_STARTED: &str = "not_started";
/// The error code of a request about a change that the runner has undone by itself.
pub const UNDONE: &str = "undone";
/// The error on a machine without systemd.
pub const NO_SYSTEMD: &str = "the root runner needs systemd, which this machine does not run";
/// The next step after [`NO_SYSTEMD`].
pub const WITHOUT_SYSTEMD: &str =
    "leave out `user`, and run the agent as that user or let the capability call sudo";

/// The contents of [`SETTINGS`].
#[derive(Serialize, Deserialize)]
pub struct Settings {
    /// The agent that the runner serves.
    pub data_dir: PathBuf,
    /// The name of that agent's unit and user.
    pub unit: String,
    /// The capability files outside [`DEFINITIONS`].
    pub capabilities: Vec<PathBuf>,
    /// The owner's list of the keys that may sign bundles.
    pub trusted_keys: PathBuf,
}

/// Whether systemd runs this machine.
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

impl Settings {
    /// Reads the settings. Fails if the machine has no runner, or if another user than root could change them.
    pub fn read() -> Result<Settings, String> {
        let path = Path::new(SETTINGS);
        if !has_systemd() {
            return Err(format!("{NO_SYSTEMD}; {WITHOUT_SYSTEMD}"));
        } else if !path.exists() {
            return Err(
                "this machine has no root runner; to install it, as root: palyra-agent manage".to_owned(),
            );
        }
        check_owner(path, "root")?;
        let text = palyra_host::text::read(path).map_err(|error| format!("{SETTINGS}: {error}"))?;
        toml::from_str(&text).map_err(|error| format!("{SETTINGS}: {}", error.message()))
    }

    /// The settings, if the runner serves the agent in `data`.
    pub fn of(data: &Path) -> Option<Settings> {
        Settings::read().ok().filter(|settings| settings.data_dir == data)
    }

    /// Checks that only root and the job's own `user` can change its program, its directory and the files in its
    /// arguments. Any other path that an argument mentions must be out of the reach of the agent's user and of
    /// services.
    fn check_program(&self, program: &Program, user: &str) -> Result<(), String> {
        let dir = program.working_dir.as_deref().unwrap_or(Path::new("/"));
        check_owner(&program.path, user)?;
        if program.data_paths == [Path::new("/")] {
            return Ok(());
        }
        let is_code = |path: &PathBuf| {
            !program
                .data_paths
                .iter()
                .any(|data| path.starts_with(dir.join(data)))
        };
        let scripts = program
            .args
            .iter()
            .map(|arg| dir.join(arg))
            .filter(|path| path.is_file());
        let strict = scripts
            .chain([dir.to_owned()])
            .filter(is_code)
            .map(|path| check_owner(&path, user));
        // The agent's own variables, such as its HOME, are not those of the job.
        let mentioned = palyra_capability::mentions(
            &Program {
                env: Vec::new(),
                ..program.clone()
            },
            dir,
        );
        let others = mentioned
            .into_iter()
            .filter(|path| is_code(path) && user != self.unit);
        let others = others
            .map(|path| check_not_of_service(&path).and_then(|()| check_not_owned_by(&path, &self.unit)));
        let checked: Result<(), String> = strict.chain(others).collect();
        checked.map_err(|why| format!("{why}, or list it in `data_paths` if it holds no code"))
    }

    /// All capability files that the runner reads.
    pub fn files(&self) -> Vec<PathBuf> {
        with_definitions(self.capabilities.clone())
    }

    /// The choices in the owner's list, if it has any and only root can change it. Blocks.
    pub fn choices(&self) -> Option<Choices> {
        check_owner(&self.trusted_keys, "root").ok()?;
        Trust::read(&self.trusted_keys).ok()?.choices().cloned()
    }

    /// Whether the owner's choices have `logs.read` in `without`. Blocks.
    pub fn leaves_out_logs(&self) -> bool {
        let without = self.choices().map(|choices| choices.without).unwrap_or_default();
        without.iter().any(|name| name == standard::LOGS_READ)
    }

    /// Opens the logs that bundles share to `logs.read`, unless the owner has left that capability out. Blocks.
    pub fn open_shared_logs(&self, all: &mut Vec<Capability>) {
        let is_defined = all
            .iter()
            .any(|capability| capability.name == standard::LOGS_READ);
        if is_defined || !self.leaves_out_logs() {
            standard::open_logs(all, &units_with_shared_logs());
        }
    }

    /// Adds the capabilities of the owner's choices to those that were loaded from files. Blocks.
    pub fn add_chosen(&self, all: &mut Vec<Capability>, faults: &mut Vec<Fault>) {
        if let Some(choices) = self.choices() {
            palyra_capability::choices::add(&choices, &self.trusted_keys, all, faults);
        }
    }
}

/// Refuses a path in the directories in which services write. Their users exist only while they run.
fn check_not_of_service(path: &Path) -> Result<(), String> {
    let is_below = |dir: &str| path.starts_with(Path::new(dir).join(crate::services::DIRECTORY));
    match ["/var/lib", "/var/lib/private", "/run"].into_iter().any(is_below) {
        true => Err(format!(
            "a service can change {}; keep it where only root can write",
            path.display()
        )),
        false => Ok(()),
    }
}

/// Appends the files in [`DEFINITIONS`], in the order of their names.
pub fn with_definitions(mut files: Vec<PathBuf>) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(DEFINITIONS).into_iter().flatten().flatten();
    let shown = entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let mut found = Vec::from_iter(shown.map(|entry| entry.path()));
    found.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension.eq_ignore_ascii_case("toml"))
            && !files.contains(path)
    });
    found.sort();
    files.extend(found);
    files
}

/// The second line of a connection. Later releases keep these forms, because an older runner installs a newer one.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Request {
    /// Runs a job or a check.
    Run(Run),
    /// Stops the job with this id.
    Cancel(String),
    /// A bundle's head of this size follows, and then the contents of its files.
    Install(u64),
    /// Removes the bundle with this name.
    Remove(String),
    /// Selects the version whose services run.
    Activate(Activate),
    /// Like `Install`, with the bundle's configuration.
    Deploy(u64, Delivery),
    /// Deletes the values of these secrets of this bundle.
    Forget(String, Vec<String>),
    /// Returns the last output of these services of this bundle, as far as it may leave the machine.
    Output(String, Vec<String>),
    /// Returns the [`services::Properties`] of the service with this label.
    Show(String),
    /// Like `Show`, for the unit with this name. D-Bus gives every user the same properties.
    Unit(String),
    /// Deletes the data of this bundle's failed version, if the agent's disk has this many bytes free only then.
    Reclaim(String, u64),
    /// Restores the originals of this bundle's system files for a while: of those with these secrets, or of all.
    Rehearse(String, Option<BTreeSet<String>>),
    /// Checks that this bundle's trial or rehearsal is still open, and that the units which it has reloaded run.
    Confirm(String),
    /// Names a system file that is not as the bundle with this name and digest has it.
    Compare(String, String),
    /// Returns the [`Activity`] for which a reboot or a restart should wait, or `null`.
    Activity,
    /// Sends the messages of [`palyra_host::unit_log`] before the result.
    Log(palyra_host::unit_log::Query),
    /// Returns the last lines of the listed units that the check with this name is about.
    Excerpt(String),
    /// Returns the machine's serial number, which only root can read.
    Serial,
    /// Performs a step of an upgrade of the operating system.
    Os(os::Step),
    /// Writes an encrypted copy of a bundle's data to its [`saved_file`].
    Save(SaveData),
    /// Deletes the [`saved_file`] of the bundle with this name.
    Discard(String),
    /// The bytes of an encrypted copy follow. They replace a bundle's data.
    Restore(RestoreData),
    /// Returns whether the last restore of this bundle had this id.
    Restored(String, String),
}

/// Asks for a copy of the data that a bundle's signed manifest names.
#[derive(Serialize, Deserialize)]
pub struct SaveData {
    /// The bundle's name.
    pub bundle: String,
    /// The key that encrypts the copy.
    pub key: Key,
    /// The size at which the copy fails.
    pub max_bytes: u64,
}

/// Asks to replace a bundle's data with a copy.
#[derive(Clone, Serialize, Deserialize)]
pub struct RestoreData {
    /// The bundle's name.
    pub bundle: String,
    /// The cluster's name for this restore. A second request with the same id changes nothing.
    pub id: String,
    /// The key that encrypts the copy.
    pub key: Key,
    /// The size of the copy.
    pub size: u64,
}

/// The file in which the runner leaves a copy of a bundle's data for the agent.
pub fn saved_file(bundle: &str) -> PathBuf {
    Path::new(STORE).join(".saved").join(bundle)
}

/// Something on the machine that a reboot or a restart would interrupt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// Its description, such as `apt-get (process 812), which holds /var/lib/dpkg/lock`.
    pub description: String,
    /// Whether it is a package manager, which an interruption can leave with a broken system.
    pub is_package_manager: bool,
}

/// The file with a machine's serial number.
pub const SERIAL_FILE: &str = "/sys/class/dmi/id/product_serial";

/// Says which version of a bundle the agent runs. The runner ends its trial of any other, and starts the services.
#[derive(Serialize, Deserialize)]
pub struct Activate {
    /// The bundle's name.
    pub name: String,
    /// The manifest's digest. `None` if the agent has no version that needs the runner.
    pub digest: Option<String>,
    /// The digest of its configuration.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub config: String,
    /// Whether the version is past its trial.
    pub is_healthy: bool,
    /// Whether to restore a unit of this version that somebody has edited, stopped or disabled.
    pub repairs: bool,
    /// How long the services may postpone their stop.
    pub wait_ms: u32,
}

impl Activate {
    /// The request that stops the services of a bundle.
    pub fn none(name: &str, wait: std::time::Duration) -> Activate {
        Activate {
            name: name.to_owned(),
            digest: None,
            config: String::new(),
            is_healthy: true,
            repairs: false,
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
        }
    }
}

/// A job or a check to run. The runner looks up the definition itself.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// The capability's name.
    pub capability: String,
    /// The job's JSON input.
    pub input: String,
    /// The name and the manifest's digest of the bundle that defines the capability.
    pub bundle: Option<(String, String)>,
    /// Empty for a check, whose result is not stored.
    pub job: String,
    /// The node's id.
    pub device: String,
    /// The time until the job's deadline.
    pub remaining_ms: Option<u32>,
    /// Whether the cluster hides the output of a bundle's services from viewers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_service_output: bool,
    /// The name and the size of each input file. Their bytes follow the request.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<(String, u64)>,
}

/// The file of a job in [`JOBS`]. `None` if the id is not one.
pub fn job_file(id: &str) -> Option<PathBuf> {
    let is_id = (1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_id.then(|| Path::new(JOBS).join(id))
}

/// Whether the runner has started this job since the machine booted.
pub fn has_job(id: &str) -> bool {
    job_file(id).is_some_and(|file| file.exists())
}

fn store() -> Store {
    Store::at(Path::new(STORE))
}

/// The runner's current and kept copies of a bundle.
pub fn copies(name: &str) -> Vec<Installed> {
    [store().current(name), store().previous(name)]
        .into_iter()
        .flatten()
        .flatten()
        .collect()
}

/// Whether the runner has a copy of this version of the agent.
pub fn has_agent(version: &palyra_bundle::Version) -> bool {
    copies(palyra_bundle::AGENT)
        .iter()
        .any(|copy| copy.version == *version)
}

fn copy_of((name, digest): &(String, String)) -> Result<Installed, String> {
    let found = copies(name).into_iter().find(|copy| copy.digest == *digest);
    found.ok_or_else(|| format!("the root runner lacks this version of {name}; install the bundle again"))
}

/// Predicts why the runner would refuse a capability, as far as the agent's user can tell.
fn predict(user: &RunAs, program: &Program) -> Result<(), String> {
    let settings = Settings::read()?;
    if let Some(bundle) = &user.bundle {
        return copy_of(bundle).and_then(|_| check_owner(Path::new(STORE), &user.name));
    } else if user.file != settings.trusted_keys && !settings.files().contains(&user.file) {
        return Err(format!(
            "the root runner does not read {}; move the entry to {DEFINITIONS}",
            user.file.display()
        ));
    }
    check_owner(&user.file, "root").and_then(|()| settings.check_program(program, &user.name))
}

/// Explains why this capability's `program` cannot be started, or returns `None` if no problem is found.
pub fn obstacle(capability: &Capability, program: &Program) -> Option<String> {
    #[cfg(target_os = "linux")]
    if palyra_capability::standard::upgrades_os(capability)
        && let Some(loss) = Settings::read()
            .ok()
            .and_then(|settings| os::obstacle(&settings.data_dir))
    {
        return Some(loss);
    }
    capability
        .user
        .as_ref()
        .map_or_else(|| program.obstacle(), |user| predict(user, program).err())
}

/// The runner's copy of the agent's `own`, which has this manifest. Blocks.
///
/// Errors: the copy is missing, or its modes or units are not as the runner wrote them.
pub fn counterpart(own: &Installed, manifest: &Manifest) -> Result<Installed, String> {
    store().state(&own.name).map_err(|error| error.message)?;
    let found = copies(&own.name)
        .into_iter()
        .find(|copy| copy.digest == own.digest && copy.config == own.config);
    let copy = found.ok_or_else(|| format!("{STORE} lacks {} with its settings", manifest.id()))?;
    #[cfg(target_os = "linux")]
    if let Some((path, bits)) = system::wrong_modes(&copy, manifest).first() {
        return Err(format!("{} no longer has the mode {bits:o}", path.display()));
    } else if let Some(difference) =
        units::difference(&copy, manifest).or_else(|| containers::difference(&copy, manifest))
    {
        return Err(difference);
    }
    Ok(copy)
}

/// Whether the machine has a unit of this bundle. Blocks.
pub fn has_units(_bundle: &str) -> bool {
    #[cfg(target_os = "linux")]
    return !units::present(_bundle).is_empty();
    #[cfg(not(target_os = "linux"))]
    false
}

/// Whether the runner has yet to confirm or undo a change of this bundle. Blocks.
pub fn is_guarding(_bundle: &str) -> bool {
    #[cfg(target_os = "linux")]
    return guard::is_armed(_bundle);
    #[cfg(not(target_os = "linux"))]
    false
}

/// Whether the runner may have files, data or units of this bundle. Blocks.
pub fn knows(bundle: &str) -> bool {
    Path::new(STORE).join(bundle).exists() || has_units(bundle)
}

/// The names of the bundles that the runner has for the agent in `data`. Blocks.
pub fn bundles(data: &Path) -> Vec<String> {
    Settings::of(data).map_or(Vec::new(), |_| store().names())
}

/// The runner's state of a bundle of the agent in `data`. The default one if it has none that can be read. Blocks.
pub fn state_of(data: &Path, bundle: &str) -> palyra_bundle::State {
    Settings::of(data)
        .and_then(|_| store().state(bundle).ok())
        .unwrap_or_default()
}

/// The units whose logs a signed bundle opens to `logs.read`. Blocks.
pub fn units_with_shared_logs() -> Vec<String> {
    let mut all = Vec::new();
    for name in store().names() {
        if let Ok(Some(copy)) = store().current(&name)
            && let Ok(head) = copy.head()
        {
            let shared = head
                .manifest()
                .services
                .iter()
                .filter(|service| service.share_logs);
            all.extend(shared.map(|service| services::unit(&services::label(&name, &service.name))));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_and_requests_keep_their_formats() {
        let settings = include_str!("../tests/golden/runner.toml");
        assert_eq!(
            toml::to_string(&toml::from_str::<Settings>(settings).unwrap()).unwrap(),
            settings
        );
        for line in include_str!("../tests/golden/runner.jsonl").lines() {
            assert_eq!(
                serde_json::to_string(&serde_json::from_str::<Request>(line).unwrap()).unwrap(),
                line
            );
        }
    }

    #[test]
    fn job_cannot_name_the_files_of_a_service() {
        let is_refused = |path: &str| check_not_of_service(Path::new(path)).is_err();
        assert!(is_refused("/var/lib/palyra-apps/shop.web/hook.sh") && !is_refused("/var/lib/shop/hook.sh"));
    }

    #[test]
    fn job_id_cannot_name_a_path() {
        assert!(
            ["", "..", "/etc/passwd", "a/b", "a.cancel"]
                .into_iter()
                .all(|id| job_file(id).is_none())
        );
    }
}
