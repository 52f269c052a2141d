//! The bundles on this machine: docs/reference/bundles.md. [`palyra_bundle::life`] decides what happens to each, and
//! `driver` performs that with `stage`, `observe`, `drift` and `reports`. `jobs` brings the cluster's orders, and
//! `fetch` downloads a version, or its `changes`. [`Keys`] is the owner's list of trusted keys, and `offer` decides
//! which capabilities the installed versions add. `saved` saves and restores the data of their services.
//!
//! Invariants: nothing is unpacked or offered unless the owner's list, as it is at that moment, accepts its signatures;
//! a problem with a bundle never fails a start or a reload; the files of a running job are not deleted.

mod changes;
mod drift;
pub(crate) mod driver;
pub(crate) mod fetch;
pub(crate) mod jobs;
mod keys;
mod observe;
pub(crate) mod offer;
mod reports;
pub(crate) mod saved;
pub(crate) mod services;
mod stage;
pub(crate) mod stand_in;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use palyra_bundle::{AGENT, State, Store, explain, platform};
use palyra_capability::{Capability, Program};
use palyra_host::error::{Error, Kind, Result};
use palyra_runner::services::{label, unit};
use palyra_worker::config::Config;

use crate::base::long;
use crate::base::pins::Pins;
use crate::checks::Checks;
use crate::config::options::Options;
use crate::config::reload::ReloadHandle;
use crate::data_dir::{DataDir, NodeConfig};
use crate::facts::Extra;
use offer::Offer;

pub use crate::base::status::BundleStatus;
pub use keys::Keys;
pub use offer::reserved;
pub use palyra_bundle::Error as BundleError;

/// The store's directory in the data directory.
pub(crate) const DIR: &str = "bundles";

/// A running job of a `bundle.*` capability.
pub(crate) type Job = long::Job<Arc<Context>>;

/// The parts of the agent that a change of a bundle needs. Tasks share it through an [`Arc`].
pub(crate) struct Context {
    /// The data directory.
    pub(crate) data: PathBuf,
    pub(crate) bundles: Bundles,
    pub(crate) checks: Arc<Checks>,
    pub(crate) facts: Arc<Extra>,
    pub(crate) reloads: ReloadHandle,
    pub(crate) saver: saved::Saver,
}

impl Context {
    /// Opens the bundles in the data directory `data`, which the caller has locked.
    pub(crate) fn open(data: &Path) -> Arc<Context> {
        let facts = Arc::<Extra>::default();
        let bundles = Bundles::open(data, Arc::clone(&facts));
        let checks = Checks::new(data, Arc::clone(&facts), Arc::clone(&bundles.pins));
        Arc::new(Context {
            data: data.to_owned(),
            bundles,
            checks,
            facts,
            reloads: ReloadHandle::default(),
            saver: saved::Saver::default(),
        })
    }
}

/// The running agent's bundles.
pub(crate) struct Bundles {
    pub(crate) store: Store,
    pub(crate) reports: reports::Reports,
    mailboxes: driver::Mailboxes,
    pub(crate) pins: Arc<Pins>,
    /// Whether the agent has been asked to stop.
    pub(crate) is_stopping: AtomicBool,
    dir: PathBuf,
    /// The job that changes the store holds this lock.
    turn: tokio::sync::Mutex<()>,
    shared: Mutex<Shared>,
}

#[derive(Default)]
struct Shared {
    /// What the node offers without bundles, as of the last start or reload.
    own: Offer,
    /// The directories from which the worker took its tools at the start.
    tools: Option<Vec<PathBuf>>,
    /// The problem of each bundle that is not offered.
    refused: BTreeMap<String, String>,
}

impl Bundles {
    /// Opens the store of the data directory `data`, which the caller has locked.
    fn open(data: &Path, facts: Arc<Extra>) -> Bundles {
        let dir = data.join(DIR);
        let store = Store::open(&dir);
        Bundles {
            reports: reports::Reports::new(&store, facts),
            store,
            mailboxes: driver::Mailboxes::default(),
            pins: Arc::new(Pins::new(dir.clone())),
            is_stopping: AtomicBool::default(),
            dir,
            turn: tokio::sync::Mutex::default(),
            shared: Mutex::default(),
        }
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The list of trusted keys that the last start or reload selected.
    pub(crate) fn keys(&self) -> Keys {
        self.shared().own.keys.clone()
    }

    /// Checks the installed bundles, and returns the capabilities and MCP servers that they add to the node's `own`,
    /// and their status. Blocks on the disk.
    pub(crate) fn offer(
        &self,
        owners: &NodeConfig,
        options: &Options,
        keys: Keys,
        own: &[Capability],
        unusable_choices: &[String],
    ) -> (Vec<Capability>, Vec<BundleStatus>) {
        let worker = match &options.worker {
            Some(file) => Config::read(file).ok(),
            None => owners.worker.clone(),
        };
        let mut offer = Offer::new(keys, own, worker);
        self.shared().own = offer.clone();
        let mut all = stored(&self.store);
        let mut added = Vec::new();
        let mut offered = BTreeSet::new();
        for bundle in all.iter_mut().filter(|bundle| !bundle.version.is_empty()) {
            match offer.add_installed(&self.store, &bundle.name) {
                // The version is not reported then, so no deployment counts the machine as current.
                Ok(_) if bundle.name == palyra_bundle::KEYS && !unusable_choices.is_empty() => {
                    let causes = unusable_choices.join("; ");
                    bundle.problem = format!("its choices are in effect, except for {causes}");
                }
                Ok(entries) => {
                    added.extend(entries);
                    offered.insert(bundle.name.clone());
                }
                Err(error) => bundle.problem = explain(&error),
            }
        }
        self.reports.set_offered(offered);
        let mut shared = self.shared();
        let servers = added
            .iter()
            .filter_map(|entry| Some((entry.name.clone(), entry.mcp_server()?.directory.clone())));
        self.pins.set_servers(servers.collect());
        let with_tools = all
            .iter()
            .filter(|bundle| offer.worker.is_some() && !bundle.tools.is_empty());
        shared
            .tools
            .get_or_insert_with(|| with_tools.map(|bundle| bundle.dir.clone()).collect());
        let refused = all.iter().filter(|bundle| !bundle.problem.is_empty());
        shared.refused = refused
            .map(|bundle| (bundle.name.clone(), bundle.problem.clone()))
            .collect();
        (added, all)
    }

    /// The names of the checks of the versions that are on trial. Blocks on the disk.
    pub(crate) fn checks_on_trial(&self) -> Vec<String> {
        let store = &self.store;
        let heads = names(store).filter_map(|name| {
            store
                .installed(&name, store.state(&name).ok()?.tried()?)
                .head()
                .ok()
        });
        heads.flat_map(|head| head.manifest().check_names()).collect()
    }

    /// The programs of all services, each with its unit. Blocks on the disk.
    pub(crate) fn service_programs(&self) -> Vec<(String, Program)> {
        let mut all = Vec::new();
        for bundle in names(&self.store).filter_map(|name| self.store.current(&name).ok()?) {
            let Ok(head) = bundle.head() else { continue };
            // A container sees no path of the machine that a job could write.
            for service in head
                .manifest()
                .services
                .iter()
                .filter(|service| !service.is_container())
            {
                all.push((
                    unit(&label(&bundle.name, &service.name)),
                    services::program(&bundle, service),
                ));
            }
        }
        all
    }

    /// Finds one of the `offered` bundles that a start with these keys would refuse, and says why. Blocks on the disk.
    pub(crate) fn find_lost(&self, keys: &Keys, offered: &[BundleStatus]) -> Option<String> {
        offered
            .iter()
            .filter(|bundle| bundle.problem.is_empty())
            .find_map(|bundle| {
                let error = self.check(&bundle.name, keys).err()?;
                Some(format!("the bundle {}: {}", bundle.name, explain(&error)))
            })
    }

    fn check(&self, name: &str, keys: &Keys) -> palyra_bundle::Result<()> {
        if let Some(current) = self.store.current(name)? {
            current.check(&keys.read()?, &platform())?;
        }
        Ok(())
    }

    /// Deletes the versions of a bundle that nothing uses. The store's state must have been offered.
    fn collect(&self, name: &str) {
        let shared = self.shared();
        let mut used = self.pins.paths();
        used.extend(shared.tools.iter().flatten().cloned());
        drop(shared);
        self.store
            .collect(name, &|dir| used.iter().any(|path| path.starts_with(dir)));
    }

    /// Sets space aside for the way back. A download has checked that there is room, and on a full disk the spares
    /// that are left must do.
    fn fill_reserve(&self) {
        let _ = self.store.reserve().fill();
    }
}

/// The names in the store, without the agent's own bundle.
fn names(store: &Store) -> impl Iterator<Item = String> {
    store.names().into_iter().filter(|name| name != AGENT)
}

fn units(manifest: &palyra_bundle::Manifest) -> Vec<String> {
    let labels = manifest.services.iter().map(|it| label(&manifest.name, &it.name));
    labels.map(|label| unit(&label)).collect()
}

/// Describes the store without checking signatures or files.
fn stored(store: &Store) -> Vec<BundleStatus> {
    let mut all = Vec::from_iter(names(store).map(|name| describe(store, name)));
    // A first installation that failed leaves an empty directory.
    all.retain(|bundle| bundle.on_trial || !bundle.highest.is_empty() || !bundle.problem.is_empty());
    all
}

fn describe(store: &Store, name: String) -> BundleStatus {
    let mut status = BundleStatus {
        name,
        ..BundleStatus::default()
    };
    let state = store.state(&status.name).unwrap_or_else(|error| {
        status.problem = explain(&error);
        State::default()
    });
    status.on_trial = state.tried().is_some();
    status.previous = state
        .previous()
        .map_or(String::new(), |copy| copy.release.version.to_string());
    status.highest = state.highest().map_or(String::new(), ToString::to_string);
    if let Some(running) = state.running() {
        let installed = store.installed(&status.name, running);
        if let Ok(head) = installed.head() {
            status.services = units(head.manifest());
            status.capabilities = head.manifest().capability_names();
            status.tools = head.manifest().tool_names();
        }
        status.version = installed.version.into();
        status.dir = installed.dir;
    }
    status
}

/// Lists the bundles in a data directory, also removed ones. Only a running agent checks them.
///
/// Errors: the directory does not exist.
pub fn list(data_dir: &Path) -> Result<Vec<BundleStatus>> {
    Ok(stored(&Store::at(&DataDir::open(data_dir)?.dir().join(DIR))))
}

/// Adds the tools of the installed bundles to a worker's configuration. A bundle with a problem is left out.
pub(crate) fn with_tools(mut config: Config, data: &DataDir, keys: &Keys) -> Config {
    let store = Store::at(&data.dir().join(DIR));
    for bundle in stored(&store).iter().filter(|bundle| !bundle.tools.is_empty()) {
        let add = || {
            let installed = store.current(&bundle.name).map_err(to_error)?;
            let installed = installed.ok_or_else(|| Error::internal("it was just removed"))?;
            let checked = keys.read().and_then(|trust| installed.check(&trust, &platform()));
            config.with_tools(&checked.map_err(to_error)?.tools, &installed.dir)
        };
        match add() {
            Ok(extended) => config = extended,
            Err(error) => tracing::warn!(
                "the tools of the bundle {} are left out: {}",
                bundle.name,
                error.message
            ),
        }
    }
    config
}

fn to_error(error: palyra_bundle::Error) -> Error {
    Error::new(Kind::Precondition, error.code, error.message, error.next)
}

fn refusal(code: &'static str, message: impl Into<String>, next: impl Into<String>) -> palyra_bundle::Error {
    palyra_bundle::Error {
        code,
        message: message.into(),
        next: next.into(),
    }
}
