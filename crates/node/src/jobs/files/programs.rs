//! [`Programs`]: the configured programs, and the directories from which they may load code. `file.put` writes no file
//! there, and `palyra node check` reports the same directories.
//!
//! Invariants: every word that could be a path counts, unless the entry's `data_paths` cover it; paths are resolved for
//! each copy, so a link or directory that appears later is protected too.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

use palyra_capability::{Action, Program, mentions};
use palyra_host::files::folder_of;

use super::protect::{Machine, links, resolve};

/// A program can import `exchange/util.py` from the directory above `exchange`. Protecting all files there would let
/// `du /srv` block `/srv/exchange`, so only the extensions of modules are refused.
const MODULES: &str = "cjs class jar js lua mjs node php pl pm py pyc pyd rb so ts";
const WILDCARDS: [char; 4] = ['*', '?', '[', '{'];

/// Each program with the name of its entry. All have a working directory.
#[derive(Clone, Default)]
pub(crate) struct Programs(Vec<(String, Program)>);

/// A path that a program may load code from, and that overlaps a listed directory.
pub(crate) struct Conflict {
    entry: String,
    path: PathBuf,
    /// Whether all files are protected, and not only [`MODULES`].
    pub(crate) is_whole: bool,
    data: Vec<PathBuf>,
}

impl std::fmt::Display for Conflict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let what = if self.is_whole { "code" } else { "modules" };
        write!(
            f,
            "{} may load {what} from {}. Keep programs apart from copied files, or add the paths that it only reads \
             to its `data_paths`, then: palyra node reload",
            self.entry,
            self.path.display()
        )
    }
}

/// Replaces each wildcard in `path` with the name that leads to `listed`, and cuts the path at one that cannot.
fn towards(path: &Path, listed: &Path) -> PathBuf {
    let mut done = PathBuf::new();
    for part in path.components() {
        let text = part.as_os_str().to_string_lossy();
        let is_pattern = || matches!(part, Component::Normal(_)) && !done.join(part).exists();
        let Some((prefix, _)) = text.split_once(WILDCARDS).filter(|_| is_pattern()) else {
            done.push(part);
            continue;
        };
        let next = listed
            .strip_prefix(resolve(&done))
            .ok()
            .and_then(|rest| rest.iter().next());
        match next.filter(|name| name.to_string_lossy().starts_with(prefix)) {
            Some(name) => done.push(name),
            None => return done.join(part),
        }
    }
    done
}

impl Programs {
    pub(crate) fn of(machine: &Machine<'_>) -> Programs {
        let helper = |args: Vec<String>, env: Vec<String>| Program {
            settings: None,
            path: PathBuf::new(),
            args,
            working_dir: None,
            env,
            data_paths: Vec::new(),
        };
        let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        let inherited: Vec<_> = names.filter(|name| !name.ends_with("PWD")).collect();
        let mut all = Vec::new();
        for entry in &machine.entries {
            let program = match &entry.action {
                Action::Program(program) if program.data_paths == [Path::new("/")] => continue,
                Action::Program(program) => {
                    let mut program = program.clone();
                    program.args.extend(
                        entry
                            .params
                            .iter()
                            .flat_map(|params| params.possible_arguments(&program.args))
                            .collect::<Vec<_>>(),
                    );
                    program.working_dir = program.working_dir.or(entry.user.as_ref().map(|_| "/".into()));
                    program
                }
                Action::McpServer(server) => server.program().unwrap_or_else(|_| Program {
                    path: server.directory.join(&server.command.path),
                    working_dir: server
                        .command
                        .working_dir
                        .as_ref()
                        .map(|dir| server.directory.join(dir)),
                    ..server.command.clone()
                }),
                Action::OpenUrl => helper(Vec::new(), inherited.clone()),
                Action::Builtin(_)
                | Action::Port(_)
                | Action::Probe(_)
                | Action::Copy { .. }
                | Action::McpTool { .. } => {
                    continue;
                }
            };
            all.push((entry.name.clone(), program));
        }
        if !machine.owners.upgrade_check.is_empty() {
            let check = helper(machine.owners.upgrade_check.clone(), inherited);
            all.push(("`upgrade_check`".to_owned(), check));
        }
        if let Ok(Some(worker)) = machine.worker() {
            all.push(("the worker".to_owned(), helper(worker.mentions(), Vec::new())));
        }
        for (_, program) in &mut all {
            program.working_dir.get_or_insert_with(|| machine.data.to_owned());
        }
        Programs(all)
    }

    /// Adds programs that the agent does not start itself.
    pub(crate) fn with(mut self, others: Vec<(String, Program)>) -> Programs {
        self.0.extend(others);
        self
    }

    /// Finds what the programs may load from the directory `listed`, which has no links. Blocks on the disk.
    pub(crate) fn conflicts(&self, listed: &Path) -> Vec<Conflict> {
        let mut found = Vec::new();
        for (entry, program) in &self.0 {
            let dir = program.working_dir.clone().unwrap_or_default();
            let dir = std::path::absolute(&dir).unwrap_or(dir);
            let data: Vec<_> = program
                .data_paths
                .iter()
                .map(|path| resolve(&dir.join(path)))
                .collect();
            let is_code = |path: &PathBuf| !data.iter().any(|data_path| resolve(path).starts_with(data_path));
            let mentioned = mentions(program, &dir)
                .into_iter()
                .map(|path| towards(&path, listed));
            let chains = mentioned.filter(is_code).flat_map(links);
            // A script imports its neighbours, so a file stands for its directory.
            let dirs = chains.map(|path| resolve(if path.is_dir() { &path } else { folder_of(&path) }));
            // Any stray word with a slash would name the root.
            let dirs: BTreeSet<_> = dirs.filter(|path| path.parent().is_some()).collect();
            let links = dirs.iter().flat_map(fs::read_dir).flatten().flatten();
            let links = links.filter(|link| link.file_type().is_ok_and(|kind| kind.is_symlink()));
            let links = links.map(|link| resolve(&link.path())).filter(is_code);
            let links: Vec<_> = links.map(|target| (!target.is_dir(), target)).collect();
            for (is_whole, path) in dirs.into_iter().map(|path| (true, path)).chain(links) {
                let is_inside = path.starts_with(listed);
                if is_inside || listed.starts_with(&path) && path.parent().is_some() {
                    found.push(Conflict {
                        entry: entry.clone(),
                        path,
                        is_whole: is_whole && is_inside,
                        data: data.clone(),
                    });
                }
            }
        }
        found
    }

    /// Explains each listed directory in which `file.put` can write no file at all.
    pub(crate) fn blocked_directories(&self, entries: &[palyra_capability::Capability]) -> Vec<String> {
        let listed = entries.iter().flat_map(|entry| match &entry.action {
            Action::Copy {
                writes: true,
                directories,
            } => &directories[..],
            _ => &[],
        });
        let blocked = listed.filter_map(|dir| {
            let has_data = |conflict: &Conflict| conflict.data.iter().any(|data| data.starts_with(&dir.real));
            self.conflicts(&dir.real)
                .into_iter()
                .find(|conflict| conflict.is_whole && conflict.path == dir.real && !has_data(conflict))
        });
        blocked.map(|conflict| format!("file.put: {conflict}")).collect()
    }

    /// The reason, if any, why `file` in the directory `listed` must not be written.
    pub(super) fn forbid(&self, listed: &Path, file: &Path) -> Option<Conflict> {
        let file = resolve(file);
        let extension = file.extension().unwrap_or_default();
        let is_module = MODULES
            .split(' ')
            .any(|known| extension.eq_ignore_ascii_case(known));
        self.conflicts(listed).into_iter().find(|conflict| {
            let is_data = conflict.data.iter().any(|data| file.starts_with(data));
            file.starts_with(&conflict.path) && (conflict.is_whole || is_module) && !is_data
        })
    }
}
