//! [`Files`]: finds the files that `-f` names, and reads them into objects that know their file and line.
//!
//! Reading goes on after a mistake, so that one run reports all of them. A file that cannot be read is a problem, and
//! is never skipped: `--prune` would remove its objects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use palyra_host::text;
use palyra_proto::config::v1::Object;
use serde::Serialize;
use serde::de::IgnoredAny;

use super::format::{KINDS, Kind};
use super::read::{self, Missing, Reader};
use super::tree::{self, Node, Shape};
use super::{wire, yaml};
use crate::shared::failure::{Failure, Result};
use crate::shared::output::note;

/// The maximum size of one file. The labels of 20,000 nodes fit.
const FILE_MAX: u64 = 4 << 20;
/// The most text in all files together, and the most data in all objects.
const TOTAL_MAX: usize = 16 << 20;
/// The most entries that are looked at in directories, so that `-f /` is refused quickly.
const ENTRIES_MAX: usize = 50_000;
/// The most memory for problems. Aliases can repeat one mistake in every object.
const PROBLEMS_MAX: usize = 4 << 20;
/// The error code of a mistake that is found without the cluster.
pub(super) const INVALID: &str = "E2830";
const NO_OBJECTS: &str = "E2831";

/// A mistake in a file, or the cluster's reason to refuse an object.
#[derive(Debug, Default, Serialize)]
pub(super) struct Problem {
    /// Empty for an object that `--prune` would remove.
    pub(super) file: String,
    /// Counted from 1. 0 if the problem concerns the whole file.
    pub(super) line: usize,
    pub(super) object: String,
    pub(super) code: String,
    pub(super) message: String,
    pub(super) next: String,
}

/// The place where an object is written.
pub(super) struct Origin {
    pub(super) file: String,
    pub(super) line: usize,
    /// Such as `budgets.all`.
    pub(super) title: String,
    /// The key and line of each field, by its protobuf name.
    pub(super) lines: BTreeMap<&'static str, (&'static str, usize)>,
    pub(super) missing: Vec<Missing>,
    pub(super) has_mistakes: bool,
}

impl Origin {
    pub(super) fn problem(&self, line: usize, message: String) -> Problem {
        Problem {
            object: self.title.clone(),
            ..problem(&self.file, line, message)
        }
    }
}

fn problem(file: &str, line: usize, message: String) -> Problem {
    Problem {
        file: file.to_owned(),
        line,
        code: INVALID.to_owned(),
        message,
        ..Problem::default()
    }
}

/// The title of an object in messages: its place in a file.
pub(super) fn title(kind: &str, name: &str) -> String {
    let key = super::format::kind(kind).map_or(kind, |kind| kind.key);
    if name.is_empty() {
        key.to_owned()
    } else {
        format!("{key}.{name}")
    }
}

/// The content of all files.
#[derive(Default)]
pub(super) struct Files {
    /// Empty if neither a file nor `--set` names one.
    pub(super) set: String,
    /// The option or the place that named the set.
    set_by: String,
    is_set_in_file: bool,
    pub(super) objects: Vec<Object>,
    /// One for each object.
    pub(super) origins: Vec<Origin>,
    pub(super) problems: Vec<Problem>,
    /// Whether a whole file or section is unreadable. Other objects may then seem to refer to nothing.
    pub(super) has_gaps: bool,
    /// The position of each object, by its title in lower case.
    positions: BTreeMap<String, usize>,
    text_bytes: usize,
    object_bytes: usize,
    problem_bytes: usize,
}

fn too_much(what: &str) -> Failure {
    let next = "name a directory that has only configuration, or divide it into several sets";
    Failure::usage(format!("the input is too large: {what}"), next)
}

fn has_extension(path: &Path, known: &[&str]) -> bool {
    let extension = path.extension().unwrap_or_default();
    known.iter().any(|known| extension.eq_ignore_ascii_case(known))
}

/// Finds files in the order of their names. Each is found once, also if links or several options lead to it.
#[derive(Default)]
struct Search {
    found: Vec<PathBuf>,
    seen: BTreeSet<PathBuf>,
    /// The JSON files in directories. They are not read, because schemas and reports are JSON too.
    skipped: Vec<PathBuf>,
    entries: usize,
}

/// Whether a JSON file has the key of a kind at its top level, or cannot be checked quickly.
fn may_have_objects(path: &Path) -> bool {
    let text = text::read_argument(path, FILE_MAX / 16).unwrap_or_default();
    match serde_json::from_str::<BTreeMap<String, IgnoredAny>>(&text) {
        Ok(top) => (top.keys()).any(|key| KINDS.iter().any(|kind| kind.key == read::spelling(key))),
        Err(error) => !error.is_data(),
    }
}

impl Search {
    /// Returns whether `path` is or has a configuration file.
    fn add(&mut self, path: &Path) -> Result<bool> {
        if !(self.seen).insert(path.canonicalize().unwrap_or_else(|_| path.to_owned())) {
            return Ok(true);
        }
        if path == Path::new("-") || !path.is_dir() {
            self.found.push(path.to_owned());
            return Ok(true);
        }
        let (mut inside, mut has_any) = (BTreeSet::new(), false);
        let unreadable = |error| Failure::file("read", path, &error);
        for entry in path.read_dir().map_err(unreadable)? {
            self.entries += 1;
            if self.entries > ENTRIES_MAX {
                return Err(too_much(&format!(
                    "the directories have over {ENTRIES_MAX} entries"
                )));
            }
            let entry = entry.map_err(unreadable)?;
            if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                inside.insert(entry.path());
            }
        }
        for path in inside {
            if has_extension(&path, &["toml", "yaml", "yml"]) || path.is_dir() {
                has_any |= self.add(&path)?;
            } else if has_extension(&path, &["json"]) && path.is_file() {
                self.skipped.push(path);
            } else if let Err(error) = path.metadata() {
                // A broken link may have led to a directory of configuration files.
                return Err(Failure::file("read", &path, &error));
            }
        }
        Ok(has_any)
    }

    /// Names the skipped files whose objects `--prune` could remove.
    fn warn(&self) {
        let is_read = |path: &Path| path.canonicalize().is_ok_and(|path| self.seen.contains(&path));
        for path in (self.skipped.iter()).filter(|path| !is_read(path) && may_have_objects(path)) {
            let path = path.display();
            note(&format!(
                "warning: {path} is skipped, because a directory's JSON files are not read; add -f {path}"
            ));
        }
    }
}

impl Files {
    /// Reads the files, directories and standard input (`-`) in `paths`. `set` is the value of `--set`.
    pub(super) fn read(paths: &[PathBuf], set: Option<&str>) -> Result<Files> {
        let empty = |cause: String| {
            let next = "check the path; `palyra export` prints a file to start from".to_owned();
            Failure::coded(NO_OBJECTS.to_owned(), cause, next, 2)
        };
        let mut search = Search::default();
        for path in paths {
            if path != Path::new("-") {
                path.metadata()
                    .map_err(|error| Failure::file("read", path, &error))?;
            }
            if !search.add(path)? {
                search.warn();
                return Err(empty(format!(
                    "{} has no .toml, .yaml or .yml file",
                    path.display()
                )));
            }
        }
        search.warn();
        let mut files = Files {
            set: set.unwrap_or_default().trim().to_owned(),
            set_by: "--set".to_owned(),
            ..Files::default()
        };
        for path in &search.found {
            files.file(path)?;
        }
        if files.objects.is_empty() && files.problems.is_empty() && !files.is_set_in_file {
            return Err(empty("the input has no objects".to_owned()));
        }
        Ok(files)
    }

    /// The origin of the object at a position that the cluster reports.
    pub(super) fn origin(&self, index: Option<u32>) -> Option<&Origin> {
        self.origins.get(usize::try_from(index?).ok()?)
    }

    fn file(&mut self, path: &Path) -> Result {
        let is_stdin = path == Path::new("-");
        let file = if is_stdin {
            "<stdin>".to_owned()
        } else {
            path.display().to_string()
        };
        let parsed = match text::read_argument(path, FILE_MAX) {
            Err(error) => Err(vec![(0, format!("cannot be read: {error}"))]),
            Ok(text) => {
                self.text_bytes += text.len();
                if self.text_bytes > TOTAL_MAX {
                    return Err(too_much("the files have over 16 MiB together"));
                }
                let text = text.replace("\r\n", "\n");
                let is_yaml = has_extension(path, &["yaml", "yml", "json"])
                    || (!has_extension(path, &["toml"]) && tree::looks_like_yaml(&text));
                if is_yaml {
                    yaml::read(&text, has_extension(path, &["json"]))
                } else {
                    tree::toml(&text)
                }
            }
        };
        let dir = path.parent().unwrap_or(Path::new(""));
        match parsed {
            Ok(documents) => {
                (documents.iter()).try_for_each(|document| self.document(&file, dir, document))?
            }
            Err(mistakes) => {
                (mistakes.into_iter()).for_each(|(line, message)| self.gap(&file, line, message))
            }
        }
        Ok(())
    }

    /// Records a problem. The first one past [`PROBLEMS_MAX`] is the last, and says so.
    fn report(&mut self, mut it: Problem) {
        if self.is_full() {
            return;
        }
        self.problem_bytes += size_of::<Problem>() + it.file.len() + it.object.len() + it.message.len();
        if self.is_full() {
            self.has_gaps = true;
            it.message += "; there are too many problems, so the rest was not read";
        }
        self.problems.push(it);
    }

    fn is_full(&self) -> bool {
        self.problem_bytes > PROBLEMS_MAX
    }

    fn gap(&mut self, file: &str, line: usize, message: String) {
        self.has_gaps = true;
        self.report(problem(file, line, message));
    }

    fn document(&mut self, file: &str, dir: &Path, document: &Node) -> Result {
        let sections = read::entries(document).unwrap_or_else(|cause| {
            self.gap(file, document.line, format!("the file {cause}"));
            &[]
        });
        for (key, node) in sections {
            if self.is_full() {
                break;
            }
            let spelt = read::spelling(key);
            match (KINDS.iter().find(|kind| kind.key == spelt), read::entries(node)) {
                (None, _) if spelt == "set" => self.name_set(file, node),
                // Keys that start with `x-` hold YAML anchors, as in Compose files.
                (None, _) if spelt == "$schema" || spelt.starts_with("x_") => {}
                (None, _) => {
                    let known = KINDS.iter().map(|kind| (kind.key, kind.wire));
                    let known = Vec::from_iter(known.chain([("set", "set")]));
                    self.gap(file, node.line, read::unknown(key, &known));
                }
                // A policy whose lines are all commented out must not reset the cluster's policy.
                (Some(kind), _) if kind.name.is_empty() && matches!(node.shape, Shape::Null) => {
                    self.gap(
                        file,
                        node.line,
                        format!("`{key}` is empty; remove it, or write {{}} for the defaults"),
                    );
                }
                (Some(kind), _) if kind.name.is_empty() => self.object(file, dir, kind, "", node)?,
                (Some(kind), Ok(objects)) => {
                    for (name, node) in objects {
                        self.object(file, dir, kind, name.trim(), node)?;
                    }
                }
                (Some(_), Err(_)) => {
                    self.gap(
                        file,
                        node.line,
                        format!("`{key}` needs one table for each name, as in {key}.NAME"),
                    );
                }
            }
        }
        Ok(())
    }

    fn name_set(&mut self, file: &str, node: &Node) {
        let message = match read::scalar(node).map(str::trim) {
            Err(cause) => format!("`set` {cause}"),
            Ok("") => "`set` is empty".to_owned(),
            Ok(name) if self.set.is_empty() || self.set.eq_ignore_ascii_case(name) => {
                (self.set, self.is_set_in_file) = (name.to_owned(), true);
                self.set_by = format!("{file}:{}", node.line);
                return;
            }
            Ok(name) => format!(
                "the set is {name:?} here, but {:?} in {}; apply each set on its own",
                self.set, self.set_by
            ),
        };
        self.report(problem(file, node.line, message));
    }

    fn object(&mut self, file: &str, dir: &Path, kind: &Kind, name: &str, node: &Node) -> Result {
        if self.is_full() {
            return Ok(());
        }
        let mut reader = Reader {
            dir,
            mistakes: Vec::new(),
            lines: BTreeMap::new(),
            missing: Vec::new(),
        };
        let object = wire::to_object(&reader.object(kind, name, node))?;
        self.object_bytes += prost::Message::encoded_len(&object);
        if self.object_bytes > TOTAL_MAX {
            return Err(too_much("the objects have over 16 MiB together"));
        }
        let origin = Origin {
            file: file.to_owned(),
            line: node.line,
            title: title(kind.key, name),
            lines: reader.lines,
            missing: reader.missing,
            has_mistakes: !reader.mistakes.is_empty(),
        };
        for (line, message) in reader.mistakes.into_iter().take(read::MISTAKES_MAX) {
            self.report(origin.problem(line, message));
        }
        let position = *(self.positions.entry(origin.title.to_lowercase())).or_insert(self.objects.len());
        if let Some(first) = self.origins.get(position) {
            let message = format!("is already defined at {}:{}", first.file, first.line);
            self.report(origin.problem(origin.line, message));
        } else {
            self.objects.push(object);
            self.origins.push(origin);
        }
        Ok(())
    }
}
