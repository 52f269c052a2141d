//! The built-in capabilities `file.get` and `file.put`, which read and write files in the directories that the owner
//! has listed.
//!
//! Invariants: a path is opened one name at a time, and never through a link or `..`; a written file appears by one
//! rename, and is not executable; hidden files are never written, because `.ssh` or `.profile` would run programs.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

use palyra_capability::{Action, COPIED, Capability, Directory, Outcome};
use palyra_client::blob::Source;
use palyra_host::files::{keep_access, mode_of_copy};
use serde::Deserialize;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::{Programs, Workspace};
use crate::base::sys::beneath::Dir;
use crate::base::task::Task;

/// The file in a workspace that names the directory of its temporary file, for the cleanup after a crash.
const NOTE: &str = "target";
/// The key in the result of a copy that has the mode for a new file, as a number. Agents of 0.3 omit it.
pub const FILE_MODE: &str = "file_mode";
/// The prefix of `name` that gives a new file the mode 0600 instead of 0644. Agents of 0.3 refuse a further key in the
/// input but ignore this prefix, so one input suits all nodes of a rollout.
const PRIVATE: &str = "././";

/// The `name` for the input of `file.put` with which a new file gets at most `mode`.
#[must_use]
pub fn name_with_mode(name: &str, mode: u32) -> String {
    format!("{}{name}", if mode == 0o644 { "" } else { PRIVATE })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Input {
    path: PathBuf,
    /// The file's name if `path` is a directory. See also [`PRIVATE`].
    name: Option<String>,
}

/// An entry of a directory that lies within a listed one.
struct Place {
    dir: Dir,
    name: OsString,
    /// The directory's path.
    parent: PathBuf,
    /// The listed directory, without links.
    listed: PathBuf,
    /// The mode of a new file, before the umask.
    mode: u32,
}

impl Place {
    fn check_writable(&self, programs: &Programs) -> io::Result<()> {
        self.dir.check_replaceable(&self.name)?;
        let conflict = programs.forbid(&self.listed, &self.parent.join(&self.name));
        conflict.map_or(Ok(()), |it| Err(refused(it.to_string())))
    }
}

fn refused(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, why.into())
}

/// Splits a relative path into its names.
fn names(rest: &Path) -> io::Result<Vec<&OsStr>> {
    let parts = rest.components().filter(|part| *part != Component::CurDir);
    let name = |part| match part {
        Component::Normal(name) => Ok(name),
        _ => Err(refused("it would leave the directory")),
    };
    parts.map(name).collect()
}

impl Input {
    /// Opens the directory of the file. A relative path starts at the first listed directory.
    fn locate(&self, directories: &[Directory], writes: bool) -> io::Result<Place> {
        let found = match self.path.is_absolute() {
            true => directories
                .iter()
                .find_map(|it| Some((it, it.rest_of(&self.path)?))),
            false => directories.first().map(|it| (it, self.path.as_path())),
        };
        let (root, rest) = found.ok_or_else(|| {
            let listed: Vec<_> = directories.iter().map(|it| it.listed.to_string_lossy()).collect();
            refused(format!("the machine's owner allows only {}", listed.join(", ")))
        })?;
        let mut parts = names(rest)?;
        let is_hidden = |name: &OsStr| writes && name.as_encoded_bytes().starts_with(b".");
        if parts.iter().any(|name| is_hidden(name)) {
            return Err(refused("a name that starts with a dot cannot be written"));
        }
        let is_private = self.name.as_ref().is_some_and(|name| name.starts_with(PRIVATE));
        let mode = if is_private { 0o600 } else { 0o644 };
        let place = |dir, name: &OsStr, parent| Place {
            dir,
            name: name.into(),
            parent,
            listed: root.real.clone(),
            mode,
        };
        let last = parts.pop();
        let mut dir = parts
            .iter()
            .try_fold(Dir::open(&root.real)?, |dir, name| dir.child(name))?;
        let mut parent = root.real.join(PathBuf::from_iter(&parts));
        let must_be_dir = self.path.to_string_lossy().ends_with(std::path::is_separator);
        if let Some(last) = last {
            match dir.child(last) {
                Ok(child) => (dir, parent) = (child, parent.join(last)),
                Err(error) if must_be_dir => return Err(error),
                Err(_) => return Ok(place(dir, last, parent)),
            }
        }
        let given = self.name.as_deref().filter(|_| writes);
        match names(Path::new(given.ok_or_else(|| refused("it is a directory"))?))?[..] {
            [name] if !is_hidden(name) => Ok(place(dir, name, parent)),
            _ => Err(refused(
                "the file's name must not have a directory, or start with a dot",
            )),
        }
    }
}

/// Finds the place that a job names, and passes it to `action` on a blocking thread.
async fn at_place<T: Send + 'static>(
    task: &Task,
    capability: &Capability,
    action: impl FnOnce(Place) -> io::Result<T> + Send + 'static,
) -> Result<T, Outcome> {
    let bad_input = |why: String| Outcome::rejected("bad_input", format!("{}: {why}", capability.name));
    let input: Input = serde_json::from_slice(&task.payload).map_err(|error| bad_input(error.to_string()))?;
    let Action::Copy { writes, directories } = capability.action.clone() else {
        return Err(bad_input("it copies no files".to_owned()));
    };
    let shown = match &input.name {
        Some(name) if input.path.as_os_str().is_empty() => name.trim_start_matches("./").to_owned(),
        _ => input.path.display().to_string(),
    };
    let done = spawn_blocking(move || action(input.locate(&directories, writes)?)).await;
    done.unwrap_or_else(|error| Err(io::Error::other(error)))
        .map_err(|error| {
            let message = format!(
                "cannot {} {shown:.500}: {error}",
                if writes { "write" } else { "read" }
            );
            match error.kind() {
                ErrorKind::InvalidInput => Outcome::rejected("path_refused", message),
                ErrorKind::NotFound => Outcome::rejected("no_such_file", message),
                ErrorKind::FileTooLarge => Outcome::rejected("file_too_large", message),
                _ => Outcome::failed("copy_failed", message),
            }
        })
}

/// Checks the path of a `file.put` job, so that a refused one is not downloaded.
pub(super) async fn check_put(
    task: &Task,
    capability: &Capability,
    programs: Programs,
) -> Result<(), Outcome> {
    at_place(task, capability, move |place| place.check_writable(&programs)).await
}

/// The name of a job's temporary file, which is made from the name of its workspace.
fn temporary_name(workspace: &Path) -> OsString {
    format!(
        ".palyra-{}.part",
        workspace.file_stem().unwrap_or_default().display()
    )
    .into()
}

fn put(workspace: &Path, place: &Place, programs: &Programs) -> io::Result<u64> {
    let (dir, temporary) = (&place.dir, temporary_name(workspace));
    place.check_writable(programs)?;
    let note = place.parent.to_string_lossy();
    palyra_worker::files::write_atomic(&workspace.join(NOTE), note.as_bytes(), 0o600)
        .map_err(|error| io::Error::other(error.message))?;
    let mut source = File::open(workspace.join("in").join(COPIED))?;
    let old = dir.open_replaced(&place.name).transpose();
    let mut file = dir.create(&temporary, if old.is_some() { 0o600 } else { place.mode })?;
    let written = (old.map_or(Ok(()), |old| keep_access(&file, old)))
        .and_then(|()| io::copy(&mut source, &mut file))
        .and_then(|size| file.sync_all().map(|()| size));
    drop(file);
    let renamed = written.and_then(|size| dir.rename(&temporary, &place.name).map(|()| size));
    renamed.inspect_err(|_| drop(dir.remove(&temporary)))
}

/// Removes the temporary file of a `file.put` job that a crash has interrupted.
pub(super) fn remove_temporary(workspace: &Path) {
    let dir = fs::read_to_string(workspace.join(NOTE)).and_then(|path| Dir::open(Path::new(&path)));
    let _ = dir.and_then(|dir| dir.remove(&temporary_name(workspace)));
}

impl Workspace {
    /// Runs `file.put`, whose input is downloaded, or opens the file that `file.get` will upload.
    pub(crate) async fn copy(&mut self, task: &Task, capability: &Capability, programs: Programs) -> Outcome {
        let root = self.root.clone();
        let max_size = capability.files.outputs.first().map(|spec| spec.max_size);
        let copied = at_place(task, capability, move |place| {
            let path = place.parent.join(&place.name);
            let Some(max_size) = max_size else {
                return Ok((path, put(&root, &place, &programs)?, place.mode, None));
            };
            let file = place.dir.read(&place.name)?;
            let (mode, source) = (mode_of_copy(&file)?, Source::file(COPIED, file)?);
            if source.size() > max_size {
                let why = format!(
                    "it has {} bytes, and the owner's `max_size` is {max_size}",
                    source.size()
                );
                return Err(io::Error::new(ErrorKind::FileTooLarge, why));
            }
            Ok((path, source.size(), mode, Some(source)))
        });
        match copied.await {
            Ok((path, size, mode, opened)) => {
                self.opened = opened;
                let result = json!({ "path": path.to_string_lossy(), "size": size, FILE_MODE: mode });
                Outcome::Succeeded(result.to_string().into_bytes())
            }
            Err(outcome) => outcome,
        }
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests;
