//! Copies the state directories of a bundle's services before a trial, and puts them back if it fails.
//!
//! ```text
//! BUNDLE.SERVICE/           a service's data
//! BUNDLE.SERVICE.failed/    its data as the last failed version left them
//! .BUNDLE.partial/          a copy that is being made
//! .BUNDLE.copy/             the complete copy
//! .BUNDLE.restoring/        the part of it that has not been put back yet
//! ```
//!
//! Invariants: all of these are in one directory that only root can enter; putting data back only renames, so it needs
//! no free space; the services are stopped meanwhile, and no link of theirs is followed.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use palyra_bundle::Manifest;
use palyra_bundle::life::switch::DataCopy;
use palyra_host::files::{self, Folder};
use palyra_host::systemd::call;

use crate::services::{DIRECTORY, label};

/// systemd keeps the state directories of dynamic users here.
const PRIVATE: &str = "/var/lib/private";
const FAILED: &str = ".failed";
/// A file in the copy that is deleted when the data go back. The old version then has this much room, even if the
/// failed one has filled the disk.
const BALLAST: &str = "ballast";
const BALLAST_BYTES: u64 = 16 * MIB;
/// The space that the copy leaves free for the new version.
const MARGIN: u64 = 16 * MIB;
const MIB: u64 = 1 << 20;

pub(super) fn root() -> PathBuf {
    Path::new(PRIVATE).join(DIRECTORY)
}

pub(super) fn make_root() -> io::Result<()> {
    files::make_dir(Path::new(PRIVATE), 0o700, Folder::Any)?;
    files::make_dir(&root(), 0o755, Folder::Any)
}

fn partial(bundle: &str) -> PathBuf {
    root().join(format!(".{bundle}.partial"))
}

fn complete(bundle: &str) -> PathBuf {
    root().join(format!(".{bundle}.copy"))
}

fn restoring(bundle: &str) -> PathBuf {
    root().join(format!(".{bundle}.restoring"))
}

/// The names in `dir` that are the label of one of the bundle's services, followed by `suffix`.
fn entries(dir: &Path, bundle: &str, suffix: &str) -> io::Result<Vec<String>> {
    let listing = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        listing => listing?,
    };
    let mut names = Vec::new();
    for entry in listing {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let service = name
            .strip_prefix(&label(bundle, ""))
            .and_then(|rest| rest.strip_suffix(suffix));
        if service.is_some_and(|service| !service.contains('.')) {
            names.push(name);
        }
    }
    Ok(names)
}

pub(super) fn copy_of(bundle: &str) -> DataCopy {
    if restoring(bundle).exists() {
        DataCopy::Restoring
    } else if complete(bundle).exists() {
        DataCopy::Complete
    } else {
        DataCopy::None
    }
}

/// Checks that the data can be copied, and could be put back.
pub(super) fn check_room(bundle: &str) -> Result<(), String> {
    let checked = needs(bundle).and_then(|needed| {
        make_room(bundle, &root(), needed.bytes)?;
        check_fits(&needed)
    });
    checked.map_err(|error| format!("the data of {bundle} cannot be copied for the trial: {error}"))
}

/// Likewise, but without deleting the data of a failed version.
pub(super) fn has_room(bundle: &str) -> bool {
    needs(bundle).and_then(|needed| check_fits(&needed)).is_ok()
}

/// Deletes the data of the bundle's failed version, if only they keep the disk of `dir` from having `bytes` free. A
/// version that has filled the disk must not block its own correction.
pub(super) fn make_room(bundle: &str, dir: &Path, bytes: u64) -> io::Result<()> {
    let lacking = bytes.saturating_sub(free_bytes(dir)?);
    if lacking > 0
        && usage(bundle, FAILED)?.bytes >= lacking
        && dir.metadata()?.dev() == root().metadata()?.dev()
    {
        tracing::warn!(
            "deleting the data of the failed version of {bundle}, because an installation needs the room"
        );
        delete_failed(bundle).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Like [`make_room`], but fails unless the disk of `dir` then has `bytes` free.
pub(super) fn require_room(bundle: &str, dir: &Path, bytes: u64) -> io::Result<()> {
    make_room(bundle, dir, bytes)?;
    check_free(dir, bytes)
}

pub(super) fn check_free(dir: &Path, bytes: u64) -> io::Result<()> {
    let free = free_bytes(dir)?;
    if free >= bytes {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "that needs {} MiB in {}, which has {} MiB free",
        bytes.div_ceil(MIB),
        dir.display(),
        free / MIB
    )))
}

/// An amount of a file system.
struct Usage {
    bytes: u64,
    inodes: u64,
}

/// Prepares the directory for a copy of the data, and returns the space that the copy needs.
fn needs(bundle: &str) -> io::Result<Usage> {
    make_root()?;
    remove(&partial(bundle))?;
    check_renamable(bundle)?;
    let mut needed = usage(bundle, "")?;
    needed.bytes += BALLAST_BYTES + MARGIN;
    Ok(needed)
}

fn usage(bundle: &str, suffix: &str) -> io::Result<Usage> {
    let mut bytes = 0;
    let mut inodes = 0;
    let mut unseen: Vec<PathBuf> = entries(&root(), bundle, suffix)?
        .iter()
        .map(|name| root().join(name))
        .collect();
    while let Some(path) = unseen.pop() {
        // The services still run, and may delete a file meanwhile.
        let Ok(found) = fs::symlink_metadata(&path) else {
            continue;
        };
        bytes += found.blocks() * 512;
        inodes += 1;
        if found.is_dir() {
            unseen.extend(
                fs::read_dir(&path)
                    .into_iter()
                    .flatten()
                    .flatten()
                    .map(|entry| entry.path()),
            );
        }
    }
    Ok(Usage { bytes, inodes })
}

pub(super) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = nix::sys::statvfs::statvfs(dir)?;
    let free = disk.blocks_available() as u128 * disk.fragment_size() as u128;
    Ok(u64::try_from(free).unwrap_or(u64::MAX))
}

fn check_fits(&Usage { bytes, inodes }: &Usage) -> io::Result<()> {
    check_free(&root(), bytes)?;
    let place = root().display().to_string();
    let disk = nix::sys::statvfs::statvfs(&root())?;
    if disk.files() != 0 && (disk.files_available() as u128) < u128::from(inodes) {
        return Err(io::Error::other(format!(
            "that needs {inodes} free inodes in {place}"
        )));
    }
    Ok(())
}

/// Refuses data that the owner has moved elsewhere, or that have a file system mounted in them.
pub(super) fn check_renamable(bundle: &str) -> io::Result<()> {
    let public = Path::new("/var/lib").join(DIRECTORY);
    let mut moved: Vec<PathBuf> = entries(&public, bundle, "")?
        .iter()
        .map(|name| public.join(name))
        .collect();
    moved.retain(|path| !path.is_symlink());
    let mounts = fs::read("/proc/self/mountinfo")?;
    let mounts = String::from_utf8_lossy(&mounts);
    for name in entries(&root(), bundle, "")? {
        let dir = fs::canonicalize(root())?.join(name);
        let mut mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(4));
        if dir.is_symlink() || mount_points.any(|point| Path::new(point).starts_with(&dir)) {
            moved.push(dir);
        }
    }
    match moved.first() {
        None => Ok(()),
        Some(path) => Err(io::Error::other(format!(
            "{} is not a plain directory in {}; mount another disk at that parent instead",
            path.display(),
            root().display()
        ))),
    }
}

/// Copies the data of the bundle's stopped services. A service of the new `manifest` that has none yet gets an empty
/// directory in the copy, so that a second trial does not find the data of the first.
pub(super) fn copy(manifest: &Manifest) -> Result<(), String> {
    let bundle = &manifest.name;
    fill_copy(manifest).map_err(|error| {
        let _ = remove(&partial(bundle));
        format!("the data of {bundle} could not be copied: {error}")
    })
}

fn fill_copy(manifest: &Manifest) -> io::Result<()> {
    let bundle = &manifest.name;
    let copy = partial(bundle);
    remove(&copy)?;
    files::make_dir(&copy, 0o700, Folder::Any)?;
    for name in entries(&root(), bundle, "")? {
        let copied = call(
            "cp",
            &[
                "-a",
                &root().join(name).to_string_lossy(),
                &copy.to_string_lossy(),
            ],
        );
        // Viewers see the cause, and the names of the service's files are not for them.
        if let Err(error) = copied {
            tracing::warn!("{}", error.message.escape_debug());
            return Err(io::Error::other(
                "cp has failed; on the machine, see: journalctl -u 'palyra-runner*'",
            ));
        }
    }
    for service in &manifest.services {
        files::make_dir(&copy.join(label(bundle, &service.name)), 0o700, Folder::Any)?;
    }
    let mut ballast = File::create(copy.join(BALLAST))?;
    io::copy(&mut File::open("/dev/urandom")?.take(BALLAST_BYTES), &mut ballast)?;
    nix::unistd::syncfs(&ballast)?;
    rename(&copy, &complete(bundle))
}

/// Puts the copy back, and keeps the present data beside it.
pub(super) fn restore(bundle: &str) -> Result<(), String> {
    swap(bundle).map_err(|error| format!("the data of {bundle} could not be put back: {error}"))
}

fn swap(bundle: &str) -> io::Result<()> {
    let copy = restoring(bundle);
    if !copy.exists() {
        let _ = fs::remove_file(complete(bundle).join(BALLAST));
        rename(&complete(bundle), &copy)?;
    }
    for name in entries(&copy, bundle, "")? {
        let live = root().join(&name);
        if live.exists() {
            let failed = root().join(format!("{name}{FAILED}"));
            remove(&failed)?;
            rename(&live, &failed)?;
            tracing::warn!("the data of the failed version are in {}", failed.display());
        }
        rename(&copy.join(&name), &live)?;
    }
    remove(&copy)
}

pub(super) fn delete_copy(bundle: &str) -> Result<(), String> {
    let deleted = remove(&complete(bundle)).and_then(|()| remove(&restoring(bundle)));
    deleted.map_err(|error| format!("the copy of the data of {bundle} could not be deleted: {error}"))
}

pub(super) fn delete_failed(bundle: &str) -> Result<(), String> {
    let deleted = entries(&root(), bundle, FAILED)
        .and_then(|names| names.iter().try_for_each(|name| remove(&root().join(name))))
        .and_then(|()| remove(&partial(bundle)));
    deleted.map_err(|error| format!("the data of a failed version of {bundle} could not be deleted: {error}"))
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    files::sync_parent(from)?;
    files::sync_parent(to)
}

pub(super) fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| files::sync_parent(dir)),
    }
}
