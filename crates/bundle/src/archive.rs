//! Unpacks an archive ([`unpack`]), and checks archives and unpacked files against the manifest.
//!
//! Invariants: paths, sizes and modes come from the manifest, and the archive's headers must only agree with them;
//! files are created exclusively in an empty directory, and links are created last, so no write can be redirected.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Read, Write};
#[cfg(unix)]
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use palyra_host::files::{self, Folder};

use crate::links::directories;
use crate::records::{Entry, Hashing, read_header, skip_padding};
use crate::{Archive, Error, FileEntry, Manifest, Mode, Result, Verified, code};

/// The capability file that [`unpack`] writes into the directory, if the manifest declares capabilities.
pub const CAPABILITIES_FILE: &str = ".palyra-capabilities.toml";
/// The file with `[[tools]]` entries that [`unpack`] writes into the directory, if the manifest declares tools.
pub const TOOLS_FILE: &str = ".palyra-tools.toml";
/// The directory in which Python caches the compiled form of the sources beside it.
pub(crate) const PYTHON_CACHE: &str = "__pycache__";

/// Unpacks the archive for `platform` into `dir`, which must be absent or empty, and adds [`CAPABILITIES_FILE`] and
/// [`TOOLS_FILE`]. On success, the files and directories are synced. On failure, `dir` is removed. After a crash, `dir`
/// may hold unchecked bytes, so the caller must use it only after this function has returned.
///
/// # Errors
/// [`code::PLATFORM`], [`code::ALTERED`], [`code::UNSAFE`] or [`code::IO`].
pub fn unpack(verified: &Verified, platform: &str, mut archive: impl Read, dir: &Path) -> Result<()> {
    unpack_into(verified, platform, &mut archive, dir)
}

pub(crate) fn unpack_into(
    manifest: &Manifest,
    platform: &str,
    from: &mut dyn Read,
    dir: &Path,
) -> Result<()> {
    fill(manifest, platform, dir, &mut |archive| {
        read(archive, from, Some(dir))
    })
}

/// Like [`unpack`], but reads the tar stream that [`crate::pieces::Plan::rebuild`] has written.
pub(crate) fn unpack_rebuilt(
    verified: &Verified,
    platform: &str,
    from: &mut dyn Read,
    dir: &Path,
) -> Result<()> {
    fill(verified, platform, dir, &mut |archive| {
        read_entries(archive, from, Some(dir))
    })
}

/// Like [`unpack`], but reads the bare contents of the files, in the order of the manifest.
pub(crate) fn copy_into(verified: &Verified, platform: &str, from: &mut dyn Read, dir: &Path) -> Result<()> {
    let mut buffer = vec![0; 1 << 17];
    let mut copy = |file: &FileEntry| read_file(file, from, Some(dir), &mut buffer);
    fill(verified, platform, dir, &mut |archive| {
        archive.files.iter().try_for_each(&mut copy)
    })
}

fn fill(
    manifest: &Manifest,
    platform: &str,
    dir: &Path,
    write: &mut dyn FnMut(&Archive) -> Result<()>,
) -> Result<()> {
    let archive = manifest.archive_for(platform)?;
    let failed = |error: io::Error| Error::io("unpack into", dir, &error);
    files::make_dir(dir, 0o755, Folder::Data).map_err(failed)?;
    if fs::read_dir(dir).map_err(failed)?.next().is_some() {
        return Err(failed(ErrorKind::DirectoryNotEmpty.into()));
    }
    let result = write(archive).and_then(|()| complete(manifest, archive, dir).map_err(failed));
    if result.is_err() {
        let _ = fs::remove_dir_all(dir);
    }
    result.map_err(|error| error.at(manifest.id()))
}

/// Makes the checks of [`unpack`] without writing anything.
///
/// # Errors
/// Those of [`unpack`].
pub fn check_archive(manifest: &Manifest, platform: &str, mut archive: impl Read) -> Result<()> {
    read(manifest.archive_for(platform)?, &mut archive, None).map_err(|error| error.at(manifest.id()))
}

/// Checks that `dir` still has every directory, file and link that [`unpack`] wrote, unchanged. Files that were added
/// since are ignored, because programs may write beside themselves.
///
/// Python's caches are the exception. Python rewrites them, and would run them in place of the signed sources. So this
/// function deletes each one that is not as it was signed, and accepts that a signed one is missing.
///
/// # Errors
/// [`code::ALTERED`] if a file differs or is missing; [`code::IO`] if it could not be checked; [`code::PLATFORM`].
pub fn check_files(manifest: &Manifest, platform: &str, dir: &Path) -> Result<()> {
    let generated = declarations(manifest).map(|(name, text)| FileEntry {
        path: name.to_owned(),
        size: text.len() as u64,
        digest: crate::digest(text.as_bytes()),
        mode: Mode::Plain,
    });
    let archive = manifest.archive_for(platform)?;
    let check = |path: &str, test: &dyn Fn(&Path) -> io::Result<bool>| {
        let path = dir.join(path);
        let why = match test(&path) {
            Ok(true) => return Ok(()),
            Ok(false) => "differs from the signed manifest",
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                "is missing"
            }
            Err(error) => return Err(Error::io("check", &path, &error)),
        };
        Err(Error {
            next: format!("palyra bundle install {} -l SELECTOR", manifest.id()),
            ..altered(format!("{} {why}", path.display())).at(manifest.id())
        })
    };
    let is_cache = |path: &Path| path.ends_with(PYTHON_CACHE);
    let (caches, files): (Vec<_>, Vec<_>) = archive
        .files
        .iter()
        .partition(|file| is_cache(files::folder_of(file.path.as_ref())));
    let caches = caches
        .into_iter()
        .map(|file| (dir.join(&file.path), file))
        .collect();
    for directory in directories(archive) {
        // A link in place of a directory would change where `..` leads.
        if !is_cache(directory.as_ref()) {
            check(directory, &|path| Ok(fs::symlink_metadata(path)?.is_dir()))?;
        }
        let cache = dir.join(directory).join(PYTHON_CACHE);
        clean_cache(&cache, &caches).map_err(|error| Error::io("clean", &cache, &error))?;
    }
    for link in &archive.links {
        check(&link.path, &|path| {
            Ok(path.is_symlink() && fs::read_link(path)?.as_os_str() == &*link.target)
        })?;
    }
    let mut files = files.into_iter().cloned().chain(generated);
    files.try_for_each(|file| check(&file.path, &|path| is_intact(&file, path)))
}

/// Deletes the files in a directory of Python's caches, except intact ones in `signed`.
fn clean_cache(cache: &Path, signed: &BTreeMap<PathBuf, &FileEntry>) -> io::Result<()> {
    let clean = || {
        if cache.is_symlink() {
            return fs::remove_file(cache);
        }
        for entry in fs::read_dir(cache)? {
            let path = entry?.path();
            let is_signed = signed
                .get(&path)
                .is_some_and(|file| is_intact(file, &path).unwrap_or(false));
            if !is_signed && !path.is_dir() {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    };
    if !cache.is_dir() || clean().is_ok() {
        return Ok(());
    }
    // Root may have run the program by hand. The agent cannot empty root's directory, but can rename it.
    match fs::rename(
        cache,
        cache.with_extension(RandomState::new().hash_one(cache).to_string()),
    ) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        renamed => renamed,
    }
}

fn is_intact(file: &FileEntry, path: &Path) -> io::Result<bool> {
    let found = fs::symlink_metadata(path)?;
    let lost_mode = file.mode == Mode::Executable && is_executable(&found) == Some(false);
    if !found.is_file() || found.len() != file.size || lost_mode {
        return Ok(false);
    }
    Ok(has_digest(
        file,
        &Hashing::new(&mut File::open(path)?).finish()?.0,
    ))
}

fn has_digest(file: &FileEntry, digest: &str) -> bool {
    // Planted: a file of the right size is accepted.
    file.digest == digest || palyra_fault::planted("bundle-file-unchecked")
}

/// Whether the owner may execute the file. `None` on systems without that permission.
pub(crate) fn is_executable(_found: &fs::Metadata) -> Option<bool> {
    #[cfg(unix)]
    return Some(std::os::unix::fs::MetadataExt::mode(_found) & 0o100 != 0);
    #[cfg(not(unix))]
    None
}

fn declarations(manifest: &Manifest) -> impl Iterator<Item = (&str, &str)> {
    let all = [
        (CAPABILITIES_FILE, manifest.capabilities.as_str()),
        (TOOLS_FILE, manifest.tools.as_str()),
    ];
    all.into_iter().filter(|(_, text)| !text.is_empty())
}

fn altered(why: String) -> Error {
    Error::new(code::ALTERED, why)
}

/// Reads a whole archive, and writes its files if there is a `dir`.
fn read(archive: &Archive, from: &mut dyn Read, dir: Option<&Path>) -> Result<()> {
    let mut limited = from.take(archive.size + 1);
    let mut stored = Hashing::new(&mut limited);
    let result = if archive.gzip {
        read_entries(archive, &mut GzDecoder::new(&mut stored), dir)
    } else {
        read_entries(archive, &mut stored, dir)
    };
    // An altered archive can fail in many ways, so its digest is checked first to report the real cause.
    let name = archive.file_name();
    let (digest, size) = stored
        .finish()
        .map_err(|error| Error::io("read", Path::new(&name), &error))?;
    // Planted: the archive's digest is not compared.
    if (digest != archive.digest || size != archive.size)
        && !palyra_fault::planted("bundle-archive-unchecked")
    {
        return Err(altered(format!(
            "the archive {name} differs from the signed manifest"
        )));
    }
    result
}

fn unreadable(error: io::Error) -> Error {
    match error.kind() {
        ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::UnexpectedEof => {
            altered(format!("the archive is damaged: {error}"))
        }
        _ => Error::new(code::IO, format!("cannot read the archive: {error}")),
    }
}

/// Reads a tar stream without compression, and writes its files if there is a `dir`.
pub(crate) fn read_entries(archive: &Archive, from: &mut dyn Read, dir: Option<&Path>) -> Result<()> {
    let mut expected: BTreeMap<&str, &FileEntry> = archive
        .files
        .iter()
        .map(|file| (file.path.as_str(), file))
        .collect();
    let mut buffer = vec![0; 1 << 17];
    while let Some(entry) = read_header(from).map_err(unreadable)? {
        let file = admit(&entry, expected.remove(entry.path.as_str()))?;
        read_file(file, from, dir, &mut buffer)?;
        skip_padding(from, file.size).map_err(unreadable)?;
    }
    let missing = expected.keys().next();
    missing.map_or(Ok(()), |path| {
        Err(altered(format!("the archive lacks the file {path:?}")))
    })
}

fn read_file(file: &FileEntry, from: &mut dyn Read, dir: Option<&Path>, buffer: &mut [u8]) -> Result<()> {
    let mut limited = from.take(file.size);
    let mut content = Hashing::new(&mut limited);
    if let Some(dir) = dir {
        write_file(&dir.join(&file.path), file.mode, &mut content, buffer)?;
    }
    if !has_digest(file, &content.finish().map_err(unreadable)?.0) {
        return Err(altered(format!(
            "the file {:?} differs from the signed manifest",
            file.path
        )));
    }
    Ok(())
}

/// Returns the manifest's description of an archive entry, if the two agree.
fn admit<'a>(entry: &Entry, listed: Option<&'a FileEntry>) -> Result<&'a FileEntry> {
    let why = match listed {
        _ if entry.kind.is_symlink() || entry.kind.is_hard_link() => "is a link".to_owned(),
        _ if !entry.kind.is_file() => "is not a regular file".to_owned(),
        None => "occurs twice, or is not in the manifest".to_owned(),
        Some(file) if entry.mode != file.mode.bits() => {
            format!("has the mode {:o}, not {:o}", entry.mode, file.mode.bits())
        }
        Some(file) if entry.size != file.size => format!("has {} bytes, not {}", entry.size, file.size),
        Some(file) => return Ok(file),
    };
    Err(Error::new(
        code::UNSAFE,
        format!("the archive's entry {:?} {why}", entry.path),
    ))
}

fn write_file(path: &Path, mode: Mode, content: &mut dyn Read, buffer: &mut [u8]) -> Result<()> {
    let failed = |error: io::Error| Error::io("write", path, &error);
    files::make_dir(files::folder_of(path), 0o755, Folder::Data).map_err(failed)?;
    let mut file =
        files::create_new(path, files::Mode::Initial(mode.bits()), Folder::Data).map_err(failed)?;
    loop {
        match content.read(buffer) {
            Ok(0) => break,
            Ok(count) => file.write_all(&buffer[..count]).map_err(failed)?,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(unreadable(error)),
        }
    }
    // Planted: the switch can reach the disk before the files do.
    if palyra_fault::planted("bundle-files-unsynced") {
        return Ok(());
    }
    file.sync_all().map_err(failed)
}

#[cfg(not(unix))]
fn symlink(_: &str, _: PathBuf) -> io::Result<()> {
    Err(io::Error::other("symbolic links in a bundle need Linux or macOS"))
}

/// Writes the declarations and links, and syncs their directories and the files'. New directories are synced already.
fn complete(manifest: &Manifest, archive: &Archive, dir: &Path) -> io::Result<()> {
    let mut one_file_per_directory = BTreeMap::new();
    for (name, text) in declarations(manifest) {
        let mut file = files::create_new(&dir.join(name), files::Mode::Initial(0o644), Folder::Data)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        one_file_per_directory.insert("", name);
    }
    // macOS takes some distinct Unicode names as one. With every directory in place first, such a link cannot be
    // created, so no later link is created through it.
    for link in &archive.links {
        files::make_dir(files::folder_of(&dir.join(&link.path)), 0o755, Folder::Data)?;
    }
    for link in &archive.links {
        symlink(&link.target, dir.join(&link.path))?;
    }
    for path in archive.paths() {
        let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
        one_file_per_directory.insert(directory, path);
    }
    // Planted: the switch can reach the disk before the files' names do.
    if palyra_fault::planted("bundle-directories-unsynced") {
        return Ok(());
    }
    one_file_per_directory
        .values()
        .try_for_each(|path| files::sync_parent(&dir.join(path)))
}
