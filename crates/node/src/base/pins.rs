//! [`Pins`]: the files of bundles that running jobs and checks use, and that must therefore not be deleted.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use palyra_capability::{Action, Capability};

/// Keeps directories of the store from being deleted while it lives.
pub(crate) type Pin = Arc<Vec<PathBuf>>;

/// The pins of one store.
pub(crate) struct Pins {
    dir: PathBuf,
    shared: Mutex<Shared>,
}

#[derive(Default)]
struct Shared {
    /// The directory of each MCP server that comes from a bundle.
    servers: BTreeMap<String, PathBuf>,
    pins: Vec<Weak<Vec<PathBuf>>>,
}

impl Pins {
    /// Tracks the store in `dir`.
    pub(crate) fn new(dir: PathBuf) -> Pins {
        Pins {
            dir,
            shared: Mutex::default(),
        }
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the directories of the MCP servers that come from bundles.
    pub(crate) fn set_servers(&self, servers: BTreeMap<String, PathBuf>) {
        self.shared().servers = servers;
    }

    /// Pins the files that a job of this capability may use.
    pub(crate) fn pin(&self, capability: &Capability) -> Pin {
        let mut shared = self.shared();
        let mut paths: Vec<PathBuf> = match &capability.action {
            Action::Program(program) => program
                .working_dir
                .iter()
                .chain([&program.path])
                .chain(&program.settings)
                .cloned()
                .collect(),
            Action::McpTool { server, .. } => shared.servers.get(server).cloned().into_iter().collect(),
            _ => Vec::new(),
        };
        paths.retain(|path| path.starts_with(&self.dir));
        let pin = Arc::new(paths);
        if !pin.is_empty() {
            shared.pins.retain(|pin| pin.strong_count() > 0);
            shared.pins.push(Arc::downgrade(&pin));
        }
        pin
    }

    /// The paths that are pinned now.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        let shared = self.shared();
        let pinned = shared.pins.iter().filter_map(Weak::upgrade);
        pinned.flat_map(|pin| pin.to_vec()).collect()
    }
}
