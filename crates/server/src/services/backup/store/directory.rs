//! Lists the files of a directory store with their versions.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use palyra_control::Versions;

/// A file's size and modification time.
pub(super) fn version(metadata: &Metadata) -> String {
    format!(
        "{} {}.{:09}",
        metadata.len(),
        metadata.mtime(),
        metadata.mtime_nsec()
    )
}

/// Returns the wanted files. It blocks.
pub(super) fn list(dir: &Path, is_wanted: impl Fn(&String) -> bool) -> io::Result<Versions> {
    let mut files = Versions::new();
    for entry in fs::read_dir(dir)? {
        let Some(name) = entry?.file_name().into_string().ok().filter(&is_wanted) else {
            continue;
        };
        // A file that has no metadata is still listed, so that the attempt to use it reports the cause.
        let metadata = fs::metadata(dir.join(&name));
        files.insert(name, metadata.as_ref().map(version).unwrap_or_default());
    }
    Ok(files)
}
