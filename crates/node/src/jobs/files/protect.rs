//! Refuses the listed directories through which the cluster could take over the machine: by writing the agent's data,
//! configuration or programs, or by reading its keys. [`super::Programs`] refuses single copies instead.

use std::path::{Path, PathBuf};

use palyra_capability::sys::protected::default_keys;
use palyra_capability::{Action, Capability};
use palyra_host::error::{Error, Kind, Result};

use crate::base::sys::beneath::{system_data, system_programs};
use crate::config::options::Options;
use crate::data_dir::NodeConfig;

/// `path`, and each path that its chain of symbolic links leads to. Linux follows at most 40.
pub(super) fn links(path: PathBuf) -> impl Iterator<Item = PathBuf> {
    let follow = |link: &PathBuf| Some(link.parent()?.join(std::fs::read_link(link).ok()?));
    std::iter::successors(Some(path), follow).take(41)
}

/// Resolves the links in a path whose last parts need not exist.
pub(super) fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    let path = links(path).last().unwrap_or_default();
    let resolved = |known: &Path| {
        Some(
            crate::base::sys::canonicalize(known)
                .ok()?
                .join(path.strip_prefix(known).ok()?),
        )
    };
    path.ancestors()
        .find_map(resolved)
        .unwrap_or_else(|| path.clone())
}

/// Whether the directory `real`, which has no links, contains `path` or lies within it.
fn overlaps(real: &Path, path: &Path) -> bool {
    let path = resolve(path);
    path.starts_with(real) || real.starts_with(&path)
}

/// The agent's configuration, from which the protected paths follow.
pub(crate) struct Machine<'a> {
    pub(crate) data: &'a Path,
    pub(crate) owners: &'a NodeConfig,
    pub(crate) options: &'a Options,
    /// The owner's capabilities and MCP servers.
    pub(crate) entries: Vec<&'a Capability>,
}

impl Machine<'_> {
    pub(super) fn worker(&self) -> Result<Option<palyra_worker::config::Config>> {
        let worker = self
            .options
            .worker
            .as_deref()
            .map(palyra_worker::config::Config::read);
        Ok(worker.transpose()?.or_else(|| self.owners.worker.clone()))
    }

    /// The paths that the cluster must not read or, with `writes`, write. Each has its description.
    fn protected(&self, writes: bool) -> Result<Vec<(String, PathBuf)>> {
        let (data, owners, options) = (self.data, self.owners, self.options);
        let worker = self.worker()?;
        let mut all = Vec::new();
        let mut add = |what: &str, paths: &mut dyn Iterator<Item = PathBuf>| {
            all.extend(paths.map(|path| (what.to_owned(), path)));
        };
        // These parts may be links to another place.
        let mut parts = ["", "identity", "node.toml", "bundles", "ledger"]
            .into_iter()
            .map(|part| data.join(part));
        add("the agent's data directory", &mut parts);
        add("the system directory", &mut system_data().into_iter());
        add(
            "the worker's key",
            &mut worker.iter().filter_map(|it| it.key_file()),
        );
        if !writes {
            return Ok(all);
        }
        let keys = options.trusted_keys.iter().cloned();
        let keys = keys.chain(owners.trusted_keys.iter().map(|it| data.join(it)));
        add("the list of trusted keys", &mut keys.chain([default_keys()]));
        let files = owners.capabilities.iter().chain(&options.capabilities);
        add(
            "the configuration file",
            &mut files.chain(&options.worker).cloned(),
        );
        add("the agent's program", &mut std::env::current_exe().into_iter());
        add("the system directory", &mut system_programs().into_iter());
        for entry in &self.entries {
            let code = match &entry.action {
                Action::Program(program) => program.path.clone(),
                Action::McpServer(server) => match server.program() {
                    Ok(program) => program.path,
                    Err(_) => server.directory.join(&server.command.path),
                },
                _ => continue,
            };
            add(
                &format!("the program of {},", entry.name),
                &mut std::iter::once(code),
            );
        }
        add(
            "the worker's tool",
            &mut worker.iter().flat_map(|it| it.code_files()),
        );
        Ok(all)
    }

    /// Checks a capability's directories, if it is `file.get` or `file.put`.
    ///
    /// Errors: N1290, which names the directory and the path that it would expose.
    pub(crate) fn check(&self, capability: &Capability) -> Result<()> {
        let Action::Copy { writes, directories } = &capability.action else {
            return Ok(());
        };
        let protected = self.protected(*writes)?;
        for directory in directories {
            if let Some((what, path)) = protected.iter().find(|(_, path)| overlaps(&directory.real, path)) {
                let (listed, verb) = (directory.listed.display(), if *writes { "write" } else { "read" });
                let message = format!(
                    "{} lists {listed}, which would let the cluster {verb} {what} {}",
                    capability.name,
                    path.display()
                );
                let next = "list a directory that holds only the files to exchange, then: palyra node reload";
                return Err(Error::new(Kind::Usage, "N1290", message, next));
            }
        }
        Ok(())
    }
}
