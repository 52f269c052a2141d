//! [`Offer`]: decides whether a bundle's capabilities and tools fit beside everything else that the node offers.
//!
//! Invariants: a bundle is offered whole or not at all; it never gets a name that the agent, the owner or another
//! bundle has, nor one that a tool of their MCP servers could have.

use std::path::Path;

use palyra_bundle::{CAPABILITIES_FILE, Error, Manifest, Result, Store, Verified, platform};
use palyra_capability::{
    self as capability, Action, Capability, FILE_GET, FILE_PUT, MAX_CAPABILITIES, OPEN_URL, give_settings,
    health,
};
use palyra_worker::config::Config;

use super::{Keys, names, refusal};

/// The names that built-in capabilities have or may get, whether or not this node offers them.
const RESERVED: [&str; 7] = [
    "echo", "system.*", "bundle.*", "agent.*", OPEN_URL, FILE_GET, FILE_PUT,
];

/// The names and tools that a node has given out.
#[derive(Clone, Default)]
pub(super) struct Offer {
    pub(super) keys: Keys,
    /// Each capability's name, or `NAME.*` for an MCP server, with who has it.
    taken: Vec<(String, String)>,
    /// The configuration of the worker, if the node is one.
    pub(super) worker: Option<Config>,
}

fn pattern(entry: &Capability) -> String {
    let suffix = if entry.mcp_server().is_some() { ".*" } else { "" };
    format!("{}{suffix}", entry.name)
}

/// Whether `name` is `pattern`, or is one of the names that it stands for.
fn covers(pattern: &str, name: &str) -> bool {
    let is_below = |server: &str| name == server || name.starts_with(&format!("{server}."));
    pattern.strip_suffix(".*").map_or(pattern == name, is_below)
}

/// The agent's own name or pattern that a bundle's capability `name` would conflict with on every machine.
#[must_use]
pub fn reserved(name: &str) -> Option<&'static str> {
    RESERVED
        .into_iter()
        .find(|own| covers(own, name) || covers(name, own))
}

fn unusable(manifest: &Manifest, why: &str) -> Error {
    refusal(
        "N1272",
        format!("{} cannot be offered on this machine: {why}", manifest.id()),
        "correct that on the machine, or in a new version: palyra bundle pack DIR --key KEY",
    )
}

impl Offer {
    /// Starts with the capabilities and MCP servers of the agent and the owner.
    pub(super) fn new(keys: Keys, own: &[Capability], worker: Option<Config>) -> Offer {
        let taken = own.iter().map(|entry| match entry.action {
            Action::Builtin(_) => (pattern(entry), "the agent".to_owned()),
            _ => (pattern(entry), "the machine's owner".to_owned()),
        });
        Offer {
            keys,
            taken: taken.collect(),
            worker,
        }
    }

    /// Takes the names of all installed bundles except `name`. That includes bundles which are not offered now, so that
    /// they find their names free after a repair.
    pub(super) fn reserve_others(&mut self, store: &Store, name: &str) {
        let others = names(store).filter(|other| other != name);
        for installed in others.filter_map(|other| store.current(&other).ok()?) {
            let Ok(head) = installed.head() else { continue };
            self.take(head.manifest());
            // The worker leaves out tools that it cannot use.
            let _ = self.add_tools(head.manifest(), &installed.dir);
        }
    }

    fn take(&mut self, manifest: &Manifest) {
        let names = manifest.capability_names().into_iter();
        let names = names.chain(
            manifest
                .check_names()
                .into_iter()
                .map(|it| [health::PREFIX, &it].concat()),
        );
        let holder = format!("the bundle {}", manifest.name);
        self.taken.extend(names.map(|name| (name, holder.clone())));
    }

    fn add_tools(&mut self, manifest: &Manifest, dir: &Path) -> Result<()> {
        if let Some(worker) = self.worker.as_ref().filter(|_| !manifest.tools.is_empty()) {
            let extended = worker.with_tools(&manifest.tools, dir);
            self.worker = Some(extended.map_err(|error| unusable(manifest, &error.message))?);
        }
        Ok(())
    }

    /// Checks the signatures and files of an installed bundle, and then adds it.
    pub(super) fn add_installed(&mut self, store: &Store, name: &str) -> Result<Vec<Capability>> {
        let Some(installed) = store.current(name)? else {
            return Ok(Vec::new());
        };
        let verified = installed.check(&self.keys.read()?, &platform())?;
        installed.check_settings(&verified)?;
        let mut entries = self.add(&verified, &installed.dir)?;
        entries
            .iter_mut()
            .for_each(|it| give_settings(it, &verified, &installed));
        Ok(entries)
    }

    /// Adds a bundle whose files are in `dir`, and returns its capabilities and MCP servers.
    ///
    /// Errors: a name is taken (N1271), or an entry is invalid or cannot run here (N1272).
    pub(super) fn add(&mut self, manifest: &Verified, dir: &Path) -> Result<Vec<Capability>> {
        for name in manifest.capability_names() {
            self.check_free(manifest, &name)?;
        }
        let mut entries = Vec::new();
        if !manifest.capabilities.is_empty() {
            let loaded = capability::load(&[dir.join(CAPABILITIES_FILE)]);
            let loaded = loaded.map_err(|error| unusable(manifest, &error.message))?;
            entries.extend(loaded.into_iter().skip(capability::builtins().len()));
        }
        for entry in &mut entries {
            if let Some(user) = &mut entry.user {
                user.bundle = Some((manifest.name.clone(), manifest.head().manifest_digest()));
            }
            self.check_free(manifest, &pattern(entry))?;
            let obstacle = match &entry.action {
                // The runner checks these as it takes its copy.
                Action::Program(_) if entry.user.is_some() => None,
                Action::Program(program) => program.obstacle(),
                Action::McpServer(server) => server.program().err(),
                Action::Port(_) => Some("only the machine's owner can list a port".to_owned()),
                _ => None,
            };
            if let Some(why) = obstacle {
                return Err(unusable(manifest, &format!("{}: {why}", entry.name)));
            }
        }
        if !entries.is_empty() && self.taken.len() + entries.len() > MAX_CAPABILITIES {
            let why = format!("the node would have more than {MAX_CAPABILITIES} capabilities");
            return Err(unusable(manifest, &why));
        }
        self.add_tools(manifest, dir)?;
        self.take(manifest);
        Ok(entries)
    }

    fn check_free(&self, manifest: &Manifest, name: &str) -> Result<()> {
        let reserved = RESERVED.iter().map(|name| (*name, "the agent"));
        let taken = self
            .taken
            .iter()
            .map(|(name, holder)| (name.as_str(), holder.as_str()));
        let mut all = reserved.chain(taken);
        let Some((other, holder)) = all.find(|(other, _)| covers(other, name) || covers(name, other)) else {
            return Ok(());
        };
        Err(refusal(
            "N1271",
            format!(
                "{} declares {name}, but {other} belongs to {holder}",
                manifest.id()
            ),
            "give the capability another name in a new version: palyra bundle pack DIR --key KEY",
        ))
    }
}
