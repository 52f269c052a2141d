//! Lists the files of a source directory, and finds those that must not be packed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::Location;
use crate::archive::{PYTHON_CACHE, is_executable};
use crate::names::RESERVED;
use crate::records::header;
use crate::{Bundle, Error, FILES_MAX, FileEntry, Link, Mode, Result, code, pem};

/// The entries of all platforms that the author must hear about.
#[derive(Debug, Default)]
pub(super) struct Remarks {
    pub(super) left_out: BTreeSet<PathBuf>,
    /// The files with a private key, which are refused.
    pub(super) keys: BTreeSet<PathBuf>,
    /// The source code and documentation with a private key, which are packed.
    pub(super) quoted_keys: BTreeSet<PathBuf>,
    /// Other warnings, as whole sentences.
    pub(super) warnings: BTreeSet<String>,
}

/// The files that are left out without a remark.
pub(super) struct LeftOut {
    /// `bundle.toml`, the output and the saved images.
    pub(super) own: Vec<PathBuf>,
    /// The patterns of `exclude`, for paths inside the bundle.
    pub(super) patterns: Vec<glob::Pattern>,
}

impl LeftOut {
    fn covers(&self, location: PathBuf, path: &str) -> bool {
        let options = glob::MatchOptions {
            require_literal_separator: true,
            ..glob::MatchOptions::new()
        };
        self.own.contains(&location)
            || self
                .patterns
                .iter()
                .any(|pattern| pattern.matches_with(path, options))
    }
}

/// The files of one platform with their locations, and its links.
pub(super) type Found = (Vec<(FileEntry, Location)>, Vec<Link>);

/// Adds the files and links under `dir` to `found`, with paths that start with `prefix`.
pub(super) fn list(
    dir: &Path,
    prefix: &str,
    left_out: &LeftOut,
    found: &mut Found,
    remarks: &mut Remarks,
) -> Result<()> {
    let failed = |error: io::Error| Error::io("read the directory", dir, &error);
    let real = fs::canonicalize(dir).map_err(failed)?;
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let location = entry.path();
        let metadata = entry.metadata().map_err(failed)?;
        let refuse = |why: &str| Err(Error::new(code::SOURCE, format!("{location:?} {why}")));
        let Ok(name) = entry.file_name().into_string() else {
            return refuse("has a name that is not UTF-8");
        };
        let path = format!("{prefix}{name}");
        if left_out.covers(real.join(&name), &path) {
            continue;
        }
        let is_bundle = name.ends_with(".bundle") && location.is_file() && Bundle::open(&location).is_ok();
        if is_bundle || name.starts_with(RESERVED) || matches!(&*name, ".git" | ".DS_Store" | PYTHON_CACHE) {
            remarks.left_out.insert(location);
            continue;
        }
        let unreadable = |error: io::Error| Error::io("read", &location, &error);
        if metadata.is_dir() {
            list(&location, &format!("{path}/"), left_out, found, remarks)?;
            if fs::read_dir(&location).map_err(unreadable)?.next().is_none() {
                remarks.left_out.insert(location);
            }
            continue;
        } else if found.0.len() + found.1.len() >= FILES_MAX {
            return refuse(&format!(
                "exceeds the limit of {FILES_MAX} files for one platform"
            ));
        } else if metadata.is_symlink() {
            let target = fs::read_link(&location)
                .map_err(unreadable)?
                .to_string_lossy()
                .into_owned();
            found.1.push(Link { path, target });
            continue;
        } else if !metadata.is_file() {
            return refuse("is not a regular file");
        } else if header(&path, 0, 0).is_err() {
            return refuse("has too long a path: tar holds a name of 100 bytes in a directory of 155 bytes");
        }
        let mut file = File::open(&location).map_err(unreadable)?;
        let mut start = Vec::new();
        (&mut file).take(64).read_to_end(&mut start).map_err(unreadable)?;
        if start.starts_with(b"-----BEGIN ") && String::from_utf8_lossy(&start).contains("PRIVATE KEY") {
            remarks.keys.insert(location.clone());
        } else if pem::has_key(&mut start.as_slice().chain(file)).map_err(unreadable)? {
            let keys = if pem::is_source(&name) {
                &mut remarks.quoted_keys
            } else {
                &mut remarks.keys
            };
            keys.insert(location.clone());
        }
        let is_program = || start.starts_with(b"#!") || start.starts_with(b"\x7fELF");
        let executable = is_executable(&metadata).unwrap_or_else(is_program);
        let file = FileEntry {
            path,
            size: metadata.len(),
            digest: crate::digest(&[]),
            mode: if executable { Mode::Executable } else { Mode::Plain },
        };
        found.0.push((file, Location::File(location)));
    }
    Ok(())
}
