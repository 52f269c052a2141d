//! [`Programs`]: the configured programs, and the directories from which they may load code. `file.put` writes no file
//! there, and `palyra node check` reports the same directories.
//!
//! Invariants: every word that could be a path counts, unless the entry's `data_paths` cover it; paths are resolved for
//! each copy, so a link or directory that appears later is protected too.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

use palyra_host::files::folder_of;

use super::protect::{Machine, links, resolve};
use crate::capability::{Action, Program};

/// A program can import `exchange/util.py` from the directory above `exchange`. Protecting all files there would let
/// `du /srv` block `/srv/exchange`, so only the extensions of modules are refused.
const MODULES: &str = "cjs class jar js lua mjs node php pl pm py pyc pyd rb so ts";
const QUOTES: [char; 2] = ['"', '\''];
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

/// Replaces `$NAME` and `${NAME}` with the program's value. An unknown one is `*` within a word, and `.` at its start.
fn expand(text: &str, env: &[(&str, String)]) -> String {
    let mut parts = text.split('$');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |done, part| {
        let part = part.trim_start_matches('{');
        let rest = part.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
        let found = env.iter().find(|it| it.0 == &part[..part.len() - rest.len()]);
        let is_within = done.ends_with(|c: char| c.is_alphanumeric() || "/-_.".contains(c));
        done + found.map_or(if is_within { "*" } else { "." }, |it| &it.1) + rest.trim_start_matches('}')
    })
}

/// Every part of `text` that a shell or an option parser could take as a path.
fn words(text: &str) -> Vec<String> {
    let is_operator = |c: char| "=,;|&<>()`@".contains(c) || cfg!(unix) && c == ':';
    // NUL stands for an escaped space.
    let unquoted = text.replace("\\ ", "\0").replace(QUOTES, "");
    let pieces = text
        .split(QUOTES)
        .flat_map(|it| it.split(is_operator).chain([it]));
    let all = pieces.chain(unquoted.split(|c: char| c.is_whitespace() || is_operator(c)));
    // An option's value may be attached, as in `-Ilib` and `-xf/srv/a`.
    let with_values = all.chain([text]).flat_map(|word| {
        let option = word.strip_prefix('-').unwrap_or_default();
        let value = option.trim_start_matches(char::is_alphabetic);
        [word, value, option.get(1..).unwrap_or_default()]
    });
    let words = with_values.filter(|word| !word.is_empty());
    words.map(|word| word.replace('\0', " ")).collect()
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
            .and_then(|it| it.iter().next());
        match next.filter(|name| name.to_string_lossy().starts_with(prefix)) {
            Some(name) => done.push(name),
            None => return done.join(part),
        }
    }
    done
}

/// The paths that a program's entry mentions: its file, working directory, arguments and environment.
pub(crate) fn mentions(program: &Program, dir: &Path) -> BTreeSet<PathBuf> {
    let names = (crate::sys::ENVIRONMENT.iter().copied()).chain(program.env.iter().map(String::as_str));
    let value = |name| Some((name, std::env::var_os(name)?.to_string_lossy().into_owned()));
    let env: Vec<_> = names.filter_map(value).collect();
    let path = |word: String| match word.strip_prefix("~/").zip(std::env::home_dir()) {
        Some((rest, home)) => home.join(rest),
        None => word.into(),
    };
    let arguments = program
        .args
        .iter()
        .flat_map(|it| [words(it), words(&expand(it, &env))].concat());
    let arguments: BTreeSet<PathBuf> = arguments.map(path).collect();
    let mut all = BTreeSet::from([dir.to_owned(), dir.join(&program.path)]);
    all.extend(env.iter().flat_map(|it| words(&it.1)).map(|it| dir.join(it)));
    // A relative path may also start at another argument, as in `cd /srv && sh exchange/run.sh`.
    let bases = arguments.iter().map(|it| dir.join(it)).filter(|it| it.is_dir());
    for base in bases.chain([dir.to_owned()]) {
        all.extend(arguments.iter().map(|it| base.join(it)));
    }
    // In `/srv/bin python3`, the path ends at the space unless a file has that name.
    let cut = |path: PathBuf| match path
        .file_name()
        .and_then(|it| it.to_str()?.split_once(char::is_whitespace))
    {
        Some((name, _)) if !path.is_symlink() && !path.exists() => path.with_file_name(name),
        _ => path,
    };
    all.into_iter().map(cut).collect()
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
                            .flat_map(|it| it.possible_arguments(&program.args))
                            .collect::<Vec<_>>(),
                    );
                    program.working_dir = program.working_dir.or(entry.user.as_ref().map(|_| "/".into()));
                    program
                }
                Action::McpServer(server) => server.program().unwrap_or_else(|_| Program {
                    path: server.directory.join(&server.command.path),
                    working_dir: (server.command.working_dir.as_ref()).map(|it| server.directory.join(it)),
                    ..server.command.clone()
                }),
                Action::OpenUrl => helper(Vec::new(), inherited.clone()),
                Action::Builtin(_) | Action::Port(_) | Action::Copy { .. } | Action::McpTool { .. } => {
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
                .map(|it| resolve(&dir.join(it)))
                .collect();
            let is_code = |path: &PathBuf| !data.iter().any(|it| resolve(path).starts_with(it));
            let mentioned = mentions(program, &dir).into_iter().map(|it| towards(&it, listed));
            let chains = mentioned.filter(is_code).flat_map(links);
            // A script imports its neighbours, so a file stands for its directory.
            let dirs = chains.map(|it| resolve(if it.is_dir() { &it } else { folder_of(&it) }));
            // Any stray word with a slash would name the root.
            let dirs: BTreeSet<_> = dirs.filter(|it| it.parent().is_some()).collect();
            let links = dirs.iter().flat_map(fs::read_dir).flatten().flatten();
            let links = links.filter(|it| it.file_type().is_ok_and(|kind| kind.is_symlink()));
            let links = links.map(|it| resolve(&it.path())).filter(is_code);
            let links: Vec<_> = links.map(|it| (!it.is_dir(), it)).collect();
            for (is_whole, path) in dirs.into_iter().map(|it| (true, it)).chain(links) {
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
    pub(crate) fn blocked_directories(&self, entries: &[crate::capability::Capability]) -> Vec<String> {
        let listed = entries.iter().flat_map(|entry| match &entry.action {
            Action::Copy {
                writes: true,
                directories,
            } => &directories[..],
            _ => &[],
        });
        let blocked = listed.filter_map(|dir| {
            let has_data = |it: &Conflict| it.data.iter().any(|data| data.starts_with(&dir.real));
            self.conflicts(&dir.real)
                .into_iter()
                .find(|it| it.is_whole && it.path == dir.real && !has_data(it))
        });
        blocked.map(|conflict| format!("file.put: {conflict}")).collect()
    }

    /// The reason, if any, why `file` in the directory `listed` must not be written.
    pub(super) fn forbid(&self, listed: &Path, file: &Path) -> Option<Conflict> {
        let file = resolve(file);
        let extension = file.extension().unwrap_or_default();
        let is_module = MODULES.split(' ').any(|it| extension.eq_ignore_ascii_case(it));
        self.conflicts(listed).into_iter().find(|it| {
            let is_data = it.data.iter().any(|data| file.starts_with(data));
            file.starts_with(&it.path) && (it.is_whole || is_module) && !is_data
        })
    }
}
