//! A run's input and output files: their paths, chunked transfer and verification.
//!
//! Invariants: an input is used only after its digest and size are verified; chunks are written in order, each once; an
//! output that changes during upload is not stored.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use palyra_proto::run::v1::{Manifest, ManifestEntry};
use palyra_types::limits::{ARTIFACT_CHUNK, ARTIFACT_MAX, ARTIFACTS_OF_RUN};

use crate::sandbox::directory::{self, Output};

/// Returns an input's path relative to the working directory. It is always under `in`.
pub(crate) fn input_path(path: &str) -> Result<PathBuf, String> {
    let path = directory::relative(path)?;
    let inside = path.strip_prefix("in").unwrap_or(&path).to_path_buf();
    if inside.as_os_str().is_empty() {
        return Err(format!("the path {:?} names no file", path.display().to_string()));
    }
    Ok(Path::new("in").join(inside))
}

/// A file that is being fetched.
pub(crate) struct Fetched {
    file: File,
    path: PathBuf,
    entry: ManifestEntry,
    offset: u64,
}

impl Fetched {
    /// Creates the input's file under the working directory.
    pub(crate) fn begin(work: &Path, entry: &ManifestEntry) -> Result<Self, String> {
        let path = work.join(input_path(&entry.path)?);
        let mode = if entry.executable { 0o500 } else { 0o400 };
        let file = directory::create(&path, mode).map_err(|error| format!("{}: {error}", path.display()))?;
        let entry = entry.clone();
        Ok(Self {
            file,
            path,
            entry,
            offset: 0,
        })
    }

    /// The offset of the next chunk, or `None` if the file is complete.
    pub(crate) fn next(&self) -> Option<u64> {
        (self.offset < self.entry.size).then_some(self.offset)
    }

    /// Appends a chunk.
    pub(crate) fn take(&mut self, offset: u64, piece: &[u8]) -> Result<(), String> {
        let fits =
            offset == self.offset && !piece.is_empty() && offset + piece.len() as u64 <= self.entry.size;
        if !fits {
            return Err(format!(
                "the input {} arrived in chunks with wrong offsets or sizes",
                self.entry.path
            ));
        }
        let written = self.file.write_all(piece);
        written.map_err(|error| format!("{}: {error}", self.path.display()))?;
        self.offset += piece.len() as u64;
        Ok(())
    }

    /// Verifies the complete file against its manifest entry.
    pub(crate) fn finish(self) -> Result<(), String> {
        let mut file = File::open(&self.path).map_err(|error| format!("{}: {error}", self.path.display()))?;
        compare(&mut file, &self.entry)
    }
}

/// Checks a file's size and digest against its manifest entry.
fn compare(file: &mut File, entry: &ManifestEntry) -> Result<(), String> {
    let (digest, size) =
        directory::hash(file).map_err(|error| format!("the input {}: {error}", entry.path))?;
    if size != entry.size || digest != entry.digest.as_ref() {
        let is = hex::encode(digest);
        return Err(format!(
            "the input {} is not what its manifest says: {size} bytes, SHA-256 {is}",
            entry.path
        ));
    }
    Ok(())
}

/// Verifies an input that the cluster does not store, and that must therefore be in the workspace.
pub(crate) fn in_place(workspace: &Path, entry: &ManifestEntry) -> Result<(), String> {
    let path = directory::relative(&entry.path)?;
    let failed =
        |error: std::io::Error| format!("the input {} in {}: {error}", entry.path, workspace.display());
    let dir = directory::open_dir(workspace).map_err(failed)?;
    let mut file = directory::open_below(&dir, &path).map_err(failed)?;
    if !file.metadata().map_err(failed)?.is_file() {
        return Err(format!("the input {} is not a regular file", entry.path));
    }
    compare(&mut file, entry)
}

/// Builds the manifest of outputs, and marks those that fit into the cluster's log.
pub(crate) fn manifest(outputs: &[Output]) -> Manifest {
    let mut all = 0u64;
    let mut seen = std::collections::BTreeSet::new();
    let entries = outputs.iter().map(|output| {
        let more = if seen.contains(&output.digest) {
            0
        } else {
            output.size
        };
        let stored = output.size > 0 && output.size <= ARTIFACT_MAX && all + more <= ARTIFACTS_OF_RUN;
        if stored {
            all += more;
            seen.insert(output.digest);
        }
        ManifestEntry {
            path: output.path.clone(),
            digest: output.digest.to_vec().into(),
            size: output.size,
            stored,
            executable: output.executable,
        }
    });
    Manifest {
        entries: entries.collect(),
    }
}

/// Reads one chunk of an output file.
pub(crate) fn piece(out: &Path, entry: &ManifestEntry, offset: u64) -> Result<Vec<u8>, String> {
    let failed = |error: std::io::Error| format!("the output {}: {error}", entry.path);
    let dir = directory::open_left(out).map_err(failed)?;
    let mut file = directory::open_below(&dir, Path::new(&entry.path)).map_err(failed)?;
    file.seek(SeekFrom::Start(offset)).map_err(failed)?;
    let mut piece = Vec::new();
    file.take(ARTIFACT_CHUNK as u64)
        .read_to_end(&mut piece)
        .map_err(failed)?;
    Ok(piece)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(path: &str, bytes: &[u8]) -> ManifestEntry {
        ManifestEntry {
            path: path.to_owned(),
            digest: palyra_pki::sha256(bytes).to_vec().into(),
            size: bytes.len() as u64,
            stored: true,
            executable: false,
        }
    }

    #[test]
    fn downloaded_input_must_match_the_size_and_digest_in_its_manifest() {
        let work = tempfile::tempdir().unwrap();
        let mut fetched = Fetched::begin(work.path(), &entry("a/b", b"12345")).unwrap();
        fetched.take(0, b"123").unwrap();
        assert_eq!(fetched.next(), Some(3));
        assert!(
            fetched.take(0, b"12").is_err()
                && fetched.take(3, b"456").is_err()
                && fetched.take(3, b"").is_err()
        );
        fetched.take(3, b"45").unwrap();
        assert_eq!(fetched.next(), None);
        fetched.finish().unwrap();
        assert_eq!(std::fs::read(work.path().join("in/a/b")).unwrap(), b"12345");
        let mut forged = Fetched::begin(work.path(), &entry("in/c", b"12345")).unwrap();
        forged.take(0, b"12346").unwrap();
        assert!(
            forged
                .finish()
                .unwrap_err()
                .contains("not what its manifest says")
        );
        assert!(Fetched::begin(work.path(), &entry("../x", b"")).is_err());
        assert!(Fetched::begin(work.path(), &entry("in", b"")).is_err());
        Fetched::begin(work.path(), &entry("empty", b""))
            .unwrap()
            .finish()
            .unwrap();
    }

    #[test]
    fn workspace_inputs_are_not_read_through_symlinks() {
        let space = tempfile::tempdir().unwrap();
        std::fs::write(space.path().join("file"), "x").unwrap();
        in_place(space.path(), &entry("file", b"x")).unwrap();
        assert!(in_place(space.path(), &entry("file", b"y")).is_err());
        std::os::unix::fs::symlink("file", space.path().join("link")).unwrap();
        assert!(in_place(space.path(), &entry("link", b"x")).is_err());
    }

    #[test]
    fn oversized_outputs_are_listed_but_not_uploaded() {
        let output = |path: &str, digest: u8, size: u64| Output {
            path: path.to_owned(),
            digest: [digest; 32],
            size,
            executable: false,
        };
        let outputs = [
            output("a", 1, 4 << 20),
            output("b", 2, 5 << 20),
            output("c", 3, 3 << 20),
            output("d", 4, 2 << 20),
            output("e", 1, 4 << 20),
            output("f", 5, 0),
        ];
        let stored: Vec<bool> = manifest(&outputs)
            .entries
            .iter()
            .map(|entry| entry.stored)
            .collect();
        assert_eq!(stored, [true, false, true, false, true, false]);
    }
}
