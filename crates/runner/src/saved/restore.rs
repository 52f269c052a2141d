//! Puts a copy of saved data in the place of the services' state directories.
//!
//! ```text
//! .BUNDLE.unpacking/          the copy, while it is checked
//! .BUNDLE.unpacking/.id       the id of the restore, once the copy has passed. A repeat then moves what is left
//! .BUNDLE.restored            the id of the last restore, so that a repeated request changes nothing
//! BUNDLE.SERVICE.replaced/    the data that the last restore has replaced
//! ```
//!
//! Invariants: nothing is replaced before the whole copy has been checked and synced; only directories and files that
//! cannot be executed are written, and only where the signed manifest names them.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use palyra_bundle::Manifest;
use palyra_bundle::life::switch::DataCopy;
use palyra_bundle::saved::{self, Attributes, Entry};
use palyra_host::files::{self, Folder, Mode};

use super::{MARGIN, while_stopped};
use crate::services::label;
use crate::steps::{self, Refusal};
use crate::{RestoreData, Settings, containers, data, import, store, units};

const ID: &str = ".id";

fn marker(bundle: &str) -> PathBuf {
    data::root().join(format!(".{bundle}.restored"))
}

/// Whether the bundle's last restore had this id.
pub(crate) fn is_done(bundle: &str, id: &str) -> Result<bool, Refusal> {
    palyra_bundle::check_name(bundle)?;
    Ok(fs::read_to_string(marker(bundle)).is_ok_and(|last| last == id))
}

/// Restores the copy whose bytes follow the request.
pub(crate) fn restore(
    settings: &Settings,
    request: &RestoreData,
    from: &mut dyn Read,
) -> Result<(), Refusal> {
    let name = &request.bundle;
    steps::change(name, |found| {
        if is_done(name, &request.id)? {
            return Ok(());
        }
        // The end of a trial could put the earlier data back.
        let is_settled = found.data_copy == DataCopy::None && !found.trial_has_units;
        let running = found.state.running().filter(|_| is_settled);
        let running = running.ok_or(format!("{name} is not installed, or is on trial"))?;
        let manifest = import::verify_services(settings, store().installed(name, running).head())?;
        let unpacked = data::root().join(format!(".{name}.unpacking"));
        let has_begun = fs::read_to_string(unpacked.join(ID)).is_ok_and(|begun| begun == request.id);
        if !has_begun && let Err(error) = unpack(request, from, &manifest, &unpacked) {
            let _ = data::remove(&unpacked);
            return Err(format!("nothing was replaced, because the copy was not unpacked: {error}").into());
        }
        while_stopped(&Vec::from_iter(units::present(name).into_keys()), || {
            let done = swap(&unpacked).and_then(|()| data::rename(&unpacked.join(ID), &marker(name)));
            done.map_err(|error| format!("the data could not be put in place: {error}"))
        })?;
        let _ = data::remove(&unpacked);
        Ok(())
    })
}

/// Checks the copy and writes it to `unpacked`. Then deletes what the restore before this one has replaced.
fn unpack(
    request: &RestoreData,
    from: &mut dyn Read,
    manifest: &Manifest,
    unpacked: &Path,
) -> io::Result<()> {
    let name = &request.bundle;
    prepare(name, unpacked)?;
    let mut first_ids = BTreeMap::new();
    for service in manifest.containers() {
        let first_id = containers::first_id(&label(name, &service.name)).map_err(io::Error::other)?;
        first_ids.insert(service.name.as_str(), first_id);
    }
    let mut store_entry = |entry: Entry<'_>| {
        let top = unpacked.join(label(name, entry.service));
        write(&top, first_ids.get(entry.service).copied(), entry)
    };
    saved::unpack(from.take(request.size), &request.key, manifest, &mut store_entry)?;
    nix::unistd::syncfs(File::open(unpacked)?)?;
    for label in labels_in(unpacked)? {
        data::remove(&replaced(&data::root(), &label))?;
    }
    files::replace(
        &unpacked.join(ID),
        request.id.as_bytes(),
        Mode::Initial(0o600),
        Folder::Any,
    )
}

fn prepare(bundle: &str, unpacked: &Path) -> io::Result<()> {
    data::make_root()?;
    data::check_renamable(bundle)?;
    data::remove(unpacked)?;
    files::make_dir(unpacked, 0o700, Folder::Any)
}

/// The data of a container get their owners and permissions back, because it may have several users. It has the ids
/// from `first_id` on. Other data belong to root, until the start of their service makes its user the owner.
fn write(top: &Path, first_id: Option<u32>, entry: Entry<'_>) -> io::Result<()> {
    let Attributes {
        user,
        group,
        mode,
        modified,
    } = entry.attributes;
    let hand_over = |path: &Path, mode: u32| {
        let Some(first_id) = first_id else { return Ok(()) };
        chown(
            path,
            Some(first_id + u32::from(user)),
            Some(first_id + u32::from(group)),
        )?;
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
    };
    let make_dir = |path: &Path| DirBuilder::new().mode(0o700).create(path);
    data::check_free(files::folder_of(top), entry.size.saturating_add(MARGIN))?;
    let mut path = top.to_owned();
    for name in entry.names {
        // The copy lacks the directories above the saved paths, so they get the owner of their first entry.
        if !path.exists() {
            make_dir(&path)?;
            hand_over(&path, 0o755)?;
        }
        path.push(name);
    }
    let Some(content) = entry.content else {
        make_dir(&path)?;
        return hand_over(&path, mode);
    };
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)?;
    if io::copy(content, &mut file)? != entry.size {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let modified = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(modified));
    file.set_modified(modified.unwrap_or(SystemTime::UNIX_EPOCH))?;
    hand_over(&path, mode)
}

fn labels_in(unpacked: &Path) -> io::Result<Vec<OsString>> {
    let entries: Vec<_> = fs::read_dir(unpacked)?.collect::<io::Result<_>>()?;
    let names = entries.iter().map(fs::DirEntry::file_name);
    Ok(names.filter(|name| name != ID).collect())
}

fn replaced(root: &Path, label: &OsStr) -> PathBuf {
    root.join(format!("{}.replaced", label.display()))
}

/// Moves each directory in `unpacked` to the one above it. This can be repeated after an interruption at any point.
fn swap(unpacked: &Path) -> io::Result<()> {
    let root = files::folder_of(unpacked);
    for label in labels_in(unpacked)? {
        let live = root.join(&label);
        let replaced = replaced(root, &label);
        if replaced.exists() {
            // The data were set aside before an interruption, and the service has started without any since.
            data::remove(&live)?;
        } else if live.exists() {
            data::rename(&live, &replaced)?;
            tracing::warn!(
                "the data that a restore has replaced are in {}",
                replaced.display()
            );
        }
        data::rename(&unpacked.join(&label), &live)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_swap_keeps_the_data_that_the_first_has_set_aside() {
        let root = tempfile::tempdir().unwrap();
        let before = [
            ("shop.done", "restored, and used since"),
            ("shop.done.replaced", "own"),
            ("shop.half", "new and empty"),
            ("shop.half.replaced", "own"),
            (".shop.unpacking/shop.half", "restored"),
            ("shop.next", "own"),
            (".shop.unpacking/shop.next", "restored"),
        ];
        for (dir, text) in before {
            fs::create_dir_all(root.path().join(dir)).unwrap();
            fs::write(root.path().join(dir).join("sales"), text).unwrap();
        }
        swap(&root.path().join(".shop.unpacking")).unwrap();
        let sales = |dir: &str| fs::read_to_string(root.path().join(dir).join("sales")).unwrap();
        assert_eq!(
            ["shop.done", "shop.half", "shop.next"].map(sales),
            ["restored, and used since", "restored", "restored"]
        );
        for service in ["done", "half", "next"] {
            assert_eq!(sales(&format!("shop.{service}.replaced")), "own");
        }
    }
}
