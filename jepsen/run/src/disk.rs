//! The storage that holds the replicas' data directories ([`Medium`], [`Disks`]).
//!
//! `--disk faultfs` mounts an in-memory, fault-injecting file system for each replica. `tmpfs` is plain memory, and
//! `dir` is the run's directory on disk. All mounts live in the run's mount namespace and disappear with it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, bail};
use palyra_jepsen_faultfs::{FaultFs, Handle, Settings};

use crate::abilities::{Abilities, Ability};
use crate::inside::Ground;

/// The kind of storage under the data directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Medium {
    /// The fault-injecting file system.
    Faultfs,
    /// Memory.
    Tmpfs,
    /// The run's directory in the store.
    Dir,
}

impl Medium {
    /// Resolves `--disk`. `needed` means that a requested nemesis needs faultfs.
    ///
    /// # Errors
    /// When the value is unknown, or unavailable on this machine.
    pub fn choose(wanted: &str, ground: Ground, needed: bool) -> Result<Medium> {
        match wanted {
            "auto" if needed && ground.is_apart() => Ok(Medium::Faultfs),
            "auto" if ground.is_apart() => Ok(Medium::Tmpfs),
            "auto" | "dir" => Ok(Medium::Dir),
            "faultfs" | "tmpfs" if !ground.is_apart() => {
                bail!(
                    "--disk {wanted} needs a mount namespace, which there is none of here; see jepsen doctor"
                )
            }
            "faultfs" => Ok(Medium::Faultfs),
            "tmpfs" => Ok(Medium::Tmpfs),
            other => bail!("--disk {other}: it is faultfs, tmpfs, dir or auto"),
        }
    }
}

/// Chooses the medium, and records whether faultfs works by mounting it in `scratch`.
///
/// # Errors
/// See [`Medium::choose`]; also when faultfs was requested explicitly and can't be mounted.
pub fn choose(
    abilities: &mut Abilities,
    wanted: &str,
    ground: Ground,
    needed: bool,
    scratch: &Path,
) -> Result<Medium> {
    let medium = Medium::choose(wanted, ground, needed)?;
    if medium != Medium::Faultfs {
        abilities.no(Ability::Fuse, format!("data is on {medium}; use --disk faultfs"));
        return Ok(medium);
    }
    let tried = std::fs::create_dir_all(scratch)
        .map_err(|error| format!("cannot make {}: {error}", scratch.display()))
        .and_then(|()| palyra_jepsen_faultfs::probe(scratch).map_err(|error| error.to_string()));
    // If removal fails, only an empty directory remains in the run's directory.
    drop(std::fs::remove_dir(scratch));
    match tried {
        Ok(()) => abilities.yes(Ability::Fuse),
        Err(why) if wanted == "auto" => {
            abilities.no(Ability::Fuse, why);
            return Ok(Medium::Tmpfs);
        }
        Err(why) => bail!("--disk faultfs: {why}"),
    }
    Ok(medium)
}

/// The disks of a run.
pub struct Disks {
    medium: Medium,
    seed: u64,
    mounted: Mutex<BTreeMap<u64, FaultFs>>,
}

impl Disks {
    /// Creates an empty set of disks; see [`Disks::make`].
    #[must_use]
    pub fn new(medium: Medium, seed: u64) -> Disks {
        Disks {
            medium,
            seed,
            mounted: Mutex::default(),
        }
    }

    fn mounted(&self) -> MutexGuard<'_, BTreeMap<u64, FaultFs>> {
        self.mounted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the kind of storage in use.
    #[must_use]
    pub fn medium(&self) -> Medium {
        self.medium
    }

    /// Creates the disk of a new replica.
    ///
    /// # Errors
    /// When it can't be created or mounted.
    pub fn make(&self, id: u64, folder: &Path) -> Result<()> {
        std::fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
        if self.medium == Medium::Faultfs {
            let settings = Settings {
                seed: self.seed ^ id,
                ..Settings::default()
            };
            self.mounted().insert(id, FaultFs::mount(folder, &settings)?);
        }
        Ok(())
    }

    /// Returns the handle that injects faults into a replica's disk.
    ///
    /// # Errors
    /// When the disk is not a faultfs.
    pub fn handle(&self, id: u64) -> Result<Handle> {
        let mounted = self.mounted();
        let disk = mounted.get(&id).with_context(|| {
            format!(
                "the data of r{id} is on {}, which takes no commands; use --disk faultfs",
                self.medium
            )
        })?;
        Ok(disk.handle())
    }

    /// Releases a replica's stalled disk requests. Its process cannot be killed until they complete.
    pub fn let_go(&self, id: u64) {
        if let Some(disk) = self.mounted().get(&id) {
            disk.handle().let_go();
        }
    }

    /// Clears all faults on all disks.
    pub fn heal(&self) {
        for disk in self.mounted().values() {
            disk.handle().clear_all();
        }
    }
}

/// Writes and syncs a file in a replica's directory, so that it survives disk faults.
///
/// # Errors
/// From the operating system.
pub fn write_durably(path: &Path, text: &str) -> Result<()> {
    let write = || {
        let mut file = File::create(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        path.parent()
            .map_or(Ok(()), |folder| File::open(folder)?.sync_all())
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_type_depends_on_the_disk_option_and_available_namespaces() {
        let choose = |wanted, ground, needed| {
            Medium::choose(wanted, ground, needed).map_err(|error| error.to_string())
        };
        assert_eq!(choose("auto", Ground::Root, true), Ok(Medium::Faultfs));
        assert_eq!(choose("auto", Ground::Root, false), Ok(Medium::Tmpfs));
        assert_eq!(choose("auto", Ground::Loopback, true), Ok(Medium::Dir));
        assert_eq!(choose("dir", Ground::Root, true), Ok(Medium::Dir));
        assert!(
            choose("faultfs", Ground::Loopback, true)
                .unwrap_err()
                .contains("jepsen doctor")
        );
        assert!(choose("ext4", Ground::Root, true).unwrap_err().contains("ext4"));
    }

    #[test]
    fn error_for_a_disk_fault_on_plain_storage_suggests_faultfs() {
        let folder = tempfile::tempdir().unwrap();
        let disks = Disks::new(Medium::Tmpfs, 1);
        disks.make(1, &folder.path().join("r1")).unwrap();
        let error = disks.handle(1).unwrap_err().to_string();
        assert!(
            error.contains("r1") && error.contains("--disk faultfs"),
            "{error}"
        );
        let mut abilities = Abilities::default();
        let medium = choose(&mut abilities, "tmpfs", Ground::Root, true, folder.path()).unwrap();
        assert_eq!(medium, Medium::Tmpfs);
        assert!(
            abilities
                .has(Ability::Fuse)
                .unwrap_err()
                .contains("--disk faultfs")
        );
    }
}
