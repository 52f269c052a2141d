//! The bundles on this machine: docs/reference/bundles.md. [`Keys`] is the owner's list of trusted keys, `fetch`
//! downloads a version, `jobs` changes the [`Store`], `trial` tries a new version, `drift` notices local changes, and
//! `offer` decides which capabilities the installed ones add.
//!
//! Invariants: nothing is unpacked or offered unless the owner's list, as it is at that moment, accepts its signatures;
//! a problem with a bundle never fails a start or a reload; the files of a running job are not deleted.

mod drift;
pub(crate) mod fetch;
pub(crate) mod jobs;
mod keys;
pub(crate) mod offer;
pub(crate) mod services;
pub(crate) mod stand_in;
pub(crate) mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use palyra_bundle::{AGENT, Installed, Store, explain, platform};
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
        })
    }
}

/// The running agent's bundles.
pub(crate) struct Bundles {
    pub(crate) store: Store,
    /// The facts that say which versions are offered, and what is not.
    facts: Arc<Extra>,
    pub(crate) pins: Arc<Pins>,
    /// Whether the agent has been asked to stop.
    pub(crate) is_stopping: AtomicBool,
    dir: PathBuf,
    /// The job that changes the store holds this lock.
    turn: Arc<tokio::sync::Mutex<()>>,
    shared: Mutex<Shared>,
}

#[derive(Default)]
struct Shared {
    /// What the node offers without bundles, as of the last start or reload.
    own: Offer,
    /// The directories from which the worker took its tools at the start.
    tools: Option<Vec<PathBuf>>,
    /// The bundles whose files or units differ from what was installed.
    altered: BTreeSet<String>,
}

impl Bundles {
    /// Opens the store of the data directory `data`, which the caller has locked.
    fn open(data: &Path, facts: Arc<Extra>) -> Bundles {
        let dir = data.join(DIR);
        Bundles {
            store: Store::open(&dir),
            facts,
            pins: Arc::new(Pins::new(dir.clone())),
            is_stopping: AtomicBool::default(),
            dir,
            turn: Arc::default(),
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
    /// their status, and their facts. Blocks on the disk.
    pub(crate) fn offer(
        &self,
        owners: &NodeConfig,
        options: &Options,
        keys: Keys,
        own: &[Capability],
    ) -> (Vec<Capability>, Vec<BundleStatus>, BTreeMap<String, String>) {
        let worker = match &options.worker {
            Some(file) => Config::read(file).ok(),
            None => owners.worker.clone(),
        };
        let mut offer = Offer::new(keys, own, worker);
        self.shared().own = offer.clone();
        let (mut added, mut all, mut facts) = (Vec::new(), stored(&self.store), BTreeMap::new());
        for bundle in all.iter_mut().filter(|bundle| !bundle.version.is_empty()) {
            match offer.add_installed(&self.store, &bundle.name) {
                Ok(entries) => {
                    added.extend(entries);
                    // The cluster learns of a version only when it has passed its trial.
                    let healthy = if bundle.on_trial {
                        &bundle.previous
                    } else {
                        &bundle.version
                    };
                    let fact = (palyra_types::facts::bundle(&bundle.name), healthy.clone());
                    facts.extend((!healthy.is_empty()).then_some(fact));
                }
                Err(error) => bundle.problem = explain(&error),
            }
        }
        facts.extend(
            crate::base::version::bundle_version().map(|it| (palyra_types::facts::bundle(AGENT), it)),
        );
        facts.extend(all.iter().filter_map(|it| self.state_fact(&it.name)));
        let mut shared = self.shared();
        let directory =
            |entry: &Capability| Some((entry.name.clone(), entry.mcp_server()?.directory.clone()));
        self.pins
            .set_servers(added.iter().filter_map(directory).collect());
        let has_tools = |bundle: &&BundleStatus| offer.worker.is_some() && !bundle.tools.is_empty();
        let tools = all.iter().filter(has_tools).map(|bundle| bundle.dir.clone());
        shared.tools.get_or_insert_with(|| tools.collect());
        (added, all, facts)
    }

    fn state_fact(&self, name: &str) -> Option<(String, String)> {
        let mut report = self.store.report(name).ok()?;
        report.is_altered = self.shared().altered.contains(name);
        let text = Some(report.to_string()).filter(|it| !it.is_empty())?;
        Some(([palyra_types::facts::STATE, name].concat(), text))
    }

    /// Reports whether a bundle differs from what was installed. Returns whether that is news.
    fn set_altered(&self, name: &str, is_altered: bool) -> bool {
        let is_news = match is_altered {
            true => self.shared().altered.insert(name.to_owned()),
            false => self.shared().altered.remove(name),
        };
        if is_news && is_altered {
            tracing::warn!("a file or a unit of the bundle {name} was changed on this machine");
        }
        if let Some(fact) = self.state_fact(name).filter(|_| is_news) {
            self.facts.amend(fact);
        }
        is_news
    }

    /// The names of the checks of the versions that are on trial. Blocks on the disk.
    pub(crate) fn checks_on_trial(&self) -> Vec<String> {
        let heads = names(&self.store).filter_map(|name| self.store.trial(&name).ok()??.head().ok());
        heads.flat_map(|head| head.manifest().check_names()).collect()
    }

    /// The programs of all services, each with its unit. Blocks on the disk.
    pub(crate) fn service_programs(&self) -> Vec<(String, Program)> {
        let mut all = Vec::new();
        for bundle in names(&self.store).filter_map(|name| self.store.current(&name).ok()?) {
            let Ok(head) = bundle.head() else { continue };
            let programs = head
                .manifest()
                .services
                .iter()
                .map(|it| services::program(&bundle, it));
            all.extend(units(head.manifest()).into_iter().zip(programs));
        }
        all
    }

    /// Finds one of the `offered` bundles that a start with these keys would refuse, and says why. Blocks on the disk.
    pub(crate) fn find_lost(&self, keys: &Keys, offered: &[BundleStatus]) -> Option<String> {
        let check = |name: &str| {
            self.store
                .current(name)?
                .map(|it| it.check(&keys.read()?, &platform()))
                .transpose()
        };
        let mut offered = offered.iter().filter(|it| it.problem.is_empty());
        offered.find_map(|it| {
            Some(format!(
                "the bundle {}: {}",
                it.name,
                explain(&check(&it.name).err()?)
            ))
        })
    }

    /// Deletes the versions that nothing uses. The caller holds the turn, and has had the store's state offered.
    fn collect(&self) {
        let shared = self.shared();
        let mut used = self.pins.paths();
        used.extend(shared.tools.iter().flatten().cloned());
        drop(shared);
        for name in names(&self.store) {
            let in_use = |dir: &Path| used.iter().any(|path| path.starts_with(dir));
            self.store.collect(&name, &in_use);
        }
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
    let describe = |name: &str| -> palyra_bundle::Result<BundleStatus> {
        let version = |it: &Option<Installed>| it.iter().map(|it| it.version.as_str()).collect();
        let current = store.current(name)?;
        let head = current.as_ref().and_then(|it| it.head().ok());
        let manifest = head.as_ref().map(palyra_bundle::Head::manifest);
        Ok(BundleStatus {
            name: name.to_owned(),
            version: version(&current),
            on_trial: store.trial(name)?.is_some(),
            previous: version(&store.previous(name)?),
            services: manifest.map(units).unwrap_or_default(),
            highest: store.highest(name)?.map(String::from).unwrap_or_default(),
            capabilities: manifest.map(|it| it.capability_names()).unwrap_or_default(),
            tools: manifest.map(|it| it.tool_names()).unwrap_or_default(),
            dir: current.map(|it| it.dir).unwrap_or_default(),
            problem: String::new(),
        })
    };
    let all = names(store).map(|name| {
        describe(&name).unwrap_or_else(|error| BundleStatus {
            name,
            problem: explain(&error),
            ..BundleStatus::default()
        })
    });
    // A first installation that failed leaves an empty directory.
    all.filter(|it| it.on_trial || !it.highest.is_empty() || !it.problem.is_empty())
        .collect()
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
