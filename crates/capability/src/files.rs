//! The files in a capability's entry: `input_files` and `output_files` of a program, and the `directories` of the
//! built-in capabilities [`FILE_GET`] and [`FILE_PUT`].

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_types::files::{NAME_RULE, PER_CAPABILITY, is_name};
use serde::Deserialize;

use super::{Action, Builtin, Capability, Entry, check_timeout};

/// The name of the capability that sends a file from a listed directory.
pub const FILE_GET: &str = "file.get";
/// The name of the capability that writes a file into a listed directory.
pub const FILE_PUT: &str = "file.put";
/// The name of the output of [`FILE_GET`], and of the input of [`FILE_PUT`].
pub const COPIED: &str = "file";
/// The default of `max_size`.
const MAX_SIZE: u64 = 1 << 30;
/// The time that [`FILE_PUT`] has to copy the file to its directory, after the download.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);
const COPY_INPUT: &str = concat!(
    r#"{"type":"object","properties":{"path":{"type":"string","description":"The file's path on the node"},"#,
    r#""name":{"type":"string","description":"The file's name, if the path is a directory"}},"#,
    r#""required":["path"],"additionalProperties":false}"#
);

/// One file that a capability takes or produces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSpec {
    /// The file's name in the job's input or output directory.
    pub name: String,
    /// The largest allowed size, in bytes.
    pub max_size: u64,
    /// Whether a job may do without the file.
    pub optional: bool,
}

/// The files that a capability declares.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    /// The files that the agent downloads before the job starts.
    pub inputs: Vec<FileSpec>,
    /// The files that the agent uploads before it reports the result.
    pub outputs: Vec<FileSpec>,
}

impl Files {
    /// Whether the capability has no files.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.inputs.is_empty() && self.outputs.is_empty()
    }
}

/// A directory that the owner has listed for [`FILE_GET`] or [`FILE_PUT`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directory {
    /// The absolute path as the owner wrote it.
    pub listed: PathBuf,
    /// The path without symbolic links, when the capability file was read.
    pub real: PathBuf,
}

/// A size as a number of bytes, or as text such as `50MB`.
#[derive(PartialEq, Deserialize)]
#[serde(untagged, expecting = "a size such as \"50MB\"")]
pub(super) enum Size {
    Bytes(u64),
    Text(String),
}

/// An element of `input_files` or `output_files` as written.
#[derive(PartialEq, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { name = \"report.pdf\", max_size = \"50MB\" }"
)]
pub(super) struct FileEntry {
    name: String,
    max_size: Option<Size>,
    #[serde(default)]
    optional: bool,
}

fn max_size(written: Option<Size>) -> Result<u64, String> {
    match written {
        None => Some(MAX_SIZE),
        Some(Size::Bytes(bytes)) => Some(bytes),
        Some(Size::Text(text)) => palyra_host::size::parse(&text),
    }
    .filter(|bytes| *bytes > 0)
    .ok_or_else(|| {
        "`max_size` must be a whole number above 0 with a unit, such as \"50MB\" or \"2GiB\"".to_owned()
    })
}

fn specs(key: &str, entries: Vec<FileEntry>) -> Result<Vec<FileSpec>, String> {
    if entries.len() > PER_CAPABILITY {
        return Err(format!(
            "`{key}` lists more than {PER_CAPABILITY} files; pack them into an archive"
        ));
    }
    let mut seen = BTreeSet::new();
    let check = |entry: FileEntry| {
        let name = entry.name;
        if !is_name(&name) {
            return Err(format!("{name:?} in `{key}` is not a valid name: {NAME_RULE}"));
        }
        if !seen.insert(name.to_ascii_lowercase()) {
            return Err(format!("`{key}` lists {name:?} twice"));
        }
        Ok(FileSpec {
            name,
            max_size: max_size(entry.max_size)?,
            optional: entry.optional,
        })
    };
    entries.into_iter().map(check).collect()
}

/// Takes the files out of a program's entry.
pub(super) fn of_program(entry: &mut Entry) -> Result<Files, String> {
    if entry.max_size.is_some() || !entry.directories.is_empty() {
        return Err(format!(
            "`directories` and `max_size` belong to an entry with builtin = {FILE_GET:?} or {FILE_PUT:?}; a program's \
             files have their `max_size` inside `input_files` and `output_files`"
        ));
    }
    if entry.reboots && !entry.output_files.is_empty() {
        return Err("a capability with `reboots = true` cannot have `output_files`".to_owned());
    }
    Ok(Files {
        inputs: specs("input_files", std::mem::take(&mut entry.input_files))?,
        outputs: specs("output_files", std::mem::take(&mut entry.output_files))?,
    })
}

fn directory(listed: PathBuf) -> Result<Directory, String> {
    let shown = listed.display();
    if !listed.is_absolute() {
        return Err(format!("{shown} in `directories` is not an absolute path"));
    }
    match crate::sys::canonicalize(listed.as_path()) {
        Ok(real) if real.is_dir() => Ok(Directory { listed, real }),
        Ok(_) => Err(format!("{shown} in `directories` is not a directory")),
        Err(error) => Err(format!("{shown} in `directories`: {error}")),
    }
}

/// Builds [`FILE_GET`] or [`FILE_PUT`] from its entry.
pub(super) fn copying(mut entry: Entry, name: &str) -> Result<Capability, String> {
    let directories = std::mem::take(&mut entry.directories).into_iter().map(directory);
    let directories = directories.collect::<Result<Vec<_>, _>>()?;
    if directories.is_empty() {
        return Err(format!(
            "{name} needs `directories`, such as directories = [\"/srv/exchange\"]"
        ));
    }
    let file = vec![FileSpec {
        name: COPIED.to_owned(),
        max_size: max_size(entry.max_size.take())?,
        optional: false,
    }];
    let timeout = check_timeout(entry.timeout.take().as_deref(), COPY_TIMEOUT)?;
    let local_mediation = entry.local_mediation.take().unwrap_or_default();
    entry.name.take_if(|written| written == name);
    if entry != Entry::default() {
        return Err(format!(
            "{name} takes only `directories`, `max_size`, `timeout` and `local_mediation`: remove the other keys"
        ));
    }
    let listed: Vec<_> = directories.iter().map(|it| it.listed.to_string_lossy()).collect();
    let (listed, writes) = (listed.join(", ").replace(char::is_control, " "), name == FILE_PUT);
    let (mut description, inputs, outputs) = match writes {
        true => (format!("writes a file into {listed}"), file, Vec::new()),
        false => (format!("sends a file from {listed}"), Vec::new(), file),
    };
    description.truncate(description.floor_char_boundary(super::MAX_DESCRIPTION));
    Ok(Capability {
        timeout,
        concurrency: 4,
        local_mediation,
        files: Files { inputs, outputs },
        action: Action::Copy { writes, directories },
        ..super::long(name, &description, COPY_INPUT, Builtin::Echo)
    })
}

impl Directory {
    /// Returns the rest of `path` if it starts with this directory, in either spelling.
    pub fn rest_of<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        let rest = path.strip_prefix(&self.listed);
        rest.or_else(|_| path.strip_prefix(&self.real)).ok()
    }
}
