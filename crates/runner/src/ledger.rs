//! [`Ledger`]: writes the system files of bundles, and keeps their originals.
//!
//! ```text
//! BUNDLE.json   the paths that the bundle owns, with the properties of each original
//! HASH          the contents of the original at the path with this hash
//! ```
//!
//! Invariants: a path is in the record, durably and with its original, before it is first written, and leaves the
//! record only after the original is back; so a bundle's own file is never taken for an original. A path is in one
//! record at most. A change can be repeated after a crash at any point, with the same or with other files.

mod place;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use palyra_bundle::system_file::overlaps;
use palyra_host::files::{self, Folder};
use palyra_host::reserve::Reserve;
use serde::{Deserialize, Serialize};

use self::place::Place;
pub use self::place::{Entry, Properties};

/// A system file as it should be.
pub struct Wanted {
    /// The absolute path.
    pub path: String,
    /// The file.
    pub entry: Entry,
    /// The units that read it.
    pub units: Vec<String>,
}

/// What the runner remembers about the system files of one bundle.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    owned: BTreeMap<String, Owned>,
    /// The directories that were created for those paths.
    directories: BTreeSet<PathBuf>,
    /// Identifies the files of the last complete change. Empty during a change.
    pub written: String,
    /// The paths that may have changed since their units last read them.
    pub changed: BTreeSet<String>,
    /// The units of those paths that must be reloaded.
    pub to_reload: BTreeSet<String>,
    /// The units that ran before the change, which may still be undone. They must run after it too.
    pub running: BTreeSet<String>,
    /// For each unit of a firewall, the tables that it has touched in such a change, with their earlier digests.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub firewall_tables: BTreeMap<String, BTreeMap<String, String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Owned {
    /// `None` if nothing was at the path.
    original: Option<Properties>,
    units: Vec<String>,
}

/// The system files of all bundles on a machine.
pub struct Ledger {
    /// The directory with the records, which only root can read.
    pub dir: PathBuf,
    /// The directory that paths start at.
    pub root: PathBuf,
    /// A directory with a reserve on the file system of the records, and of most system files.
    pub spares: PathBuf,
}

impl Record {
    /// The paths that the bundle owns.
    pub fn paths(&self) -> impl Iterator<Item = &String> {
        self.owned.keys()
    }

    /// A unit that no file names any more may have read a file that is now being undone. So it is reloaded once more,
    /// but need not run afterwards.
    fn release_unnamed_units(&mut self) {
        for unit in std::mem::take(&mut self.running) {
            if self.owned.values().any(|owned| owned.units.contains(&unit)) {
                self.running.insert(unit);
            } else {
                self.to_reload.insert(unit);
            }
        }
    }
}

impl Ledger {
    fn record_file(&self, bundle: &str) -> PathBuf {
        self.dir.join(format!("{bundle}.json"))
    }

    fn original_file(&self, path: &str) -> PathBuf {
        self.dir.join(palyra_bundle::digest(path.as_bytes()))
    }

    fn place(&self, path: impl AsRef<Path>) -> io::Result<Place> {
        Place::open(&self.root, path.as_ref())
    }

    /// The names of the bundles that have a record.
    pub fn bundles(&self) -> Result<Vec<String>, String> {
        let failed = |error: io::Error| format!("{}: {error}", self.dir.display());
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed)?,
        };
        let mut bundles = Vec::new();
        for entry in entries {
            let name = entry.map_err(failed)?.file_name();
            bundles.extend(name.to_string_lossy().strip_suffix(".json").map(str::to_owned));
        }
        Ok(bundles)
    }

    /// Reads the record of a bundle. It is the default one if the bundle owns nothing.
    pub fn record(&self, bundle: &str) -> Result<Record, String> {
        let path = self.record_file(bundle);
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|_| format!("{} is damaged", path.display())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Record::default()),
            Err(error) => Err(format!("{}: {error}", path.display())),
        }
    }

    /// Replaces the record of a bundle, durably.
    pub fn save(&self, bundle: &str, record: &Record) -> Result<(), String> {
        let path = self.record_file(bundle);
        let saved = if self.record(bundle)? == *record {
            // An earlier attempt may have been killed before its sync.
            if self.dir.exists() {
                files::sync_parent(&path)
            } else {
                Ok(())
            }
        } else if *record == Record::default() {
            fs::remove_file(&path).and_then(|()| files::sync_parent(&path))
        } else {
            self.write(&path, &serde_json::to_vec_pretty(record).unwrap_or_default())
        };
        saved.map_err(|error| format!("{}: {error}", path.display()))
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        Reserve::of(&self.spares).replace(path, bytes, 0o600, Folder::Data)
    }

    /// Keeps two bundles from taking one path at the same time.
    fn lock(&self) -> Result<File, String> {
        let locked = files::make_dir(&self.dir, 0o700, Folder::Data)
            .and_then(|()| files::sync_parent(&self.dir))
            .and_then(|()| File::open(&self.dir))
            .and_then(|dir| dir.lock().map(|()| dir));
        locked.map_err(|error| format!("{}: {error}", self.dir.display()))
    }

    /// Checks that the bundle could write all these files, without changing anything.
    pub fn check(&self, bundle: &str, wanted: &[Wanted]) -> Result<(), String> {
        for other in self.bundles()?.iter().filter(|other| *other != bundle) {
            for taken in self.record(other)?.paths() {
                if wanted.iter().any(|file| overlaps(&file.path, taken)) {
                    return Err(format!("the bundle {other} owns {taken}"));
                }
            }
        }
        for file in wanted {
            let checked = self.place(&file.path).and_then(|place| match place.read()? {
                Some(present) if present == file.entry => Ok(()),
                present => place.check_writable(present.as_ref()),
            });
            checked.map_err(|error| format!("{} cannot be written: {error}", file.path))?;
        }
        Ok(())
    }

    /// Checks that the bundle's originals could be restored, and its files then be written again. On a disk that
    /// `is_full`, the spares must do for both, and a directory that was removed cannot be created again.
    pub fn check_way_back(&self, bundle: &str, is_full: &dyn Fn(&Path) -> bool) -> Result<(), String> {
        /// The original is put back and stored again, and the file is written.
        const SPARES_PER_FILE: usize = 3;
        /// The guard's unit, and the record before and after each direction.
        const OTHER_SPARES: usize = 6;
        let record = self.record(bundle)?;
        let needed = record.owned.len() * SPARES_PER_FILE + OTHER_SPARES;
        let has_spares = record.directories.is_empty() && needed <= Reserve::of(&self.spares).count();
        let device = |dir: &Path| dir.metadata().ok().map(|found| found.dev());
        for path in record.paths() {
            let file = self.root.join(path.trim_start_matches('/'));
            for dir in [files::folder_of(&file), &self.dir] {
                let is_covered = has_spares && device(dir) == device(&self.spares);
                if is_full(dir) && !is_covered {
                    return Err(format!(
                        "the disk of {} is too full to write the files again; free some space",
                        dir.display()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Continues the sentence "PATH ..." if the path does not have this file.
    pub fn difference(&self, file: &Wanted) -> Option<String> {
        let predicate = match self.place(&file.path).and_then(|place| place.read()) {
            Ok(Some(present)) if present == file.entry => return None,
            Ok(Some(present)) if present.bytes == file.entry.bytes => "has another owner or mode",
            Ok(Some(_)) => "was edited",
            Ok(None) => "is missing",
            Err(error) => return Some(format!("cannot be read: {error}")),
        };
        Some(predicate.to_owned())
    }

    /// Writes the `wanted` files, and restores the originals of the bundle's paths that are `dropped`. The returned
    /// record, which is also stored, lists the units to reload. `is_running` says which units need that.
    ///
    /// A path that fails does not keep the others from being changed, because this may be an undo.
    pub fn change(
        &self,
        bundle: &str,
        wanted: &[Wanted],
        is_dropped: &dyn Fn(&str) -> bool,
        is_running: &dyn Fn(&str) -> bool,
    ) -> Result<Record, String> {
        let _lock = self.lock()?;
        let mut record = self.record(bundle)?;
        let dropped = Vec::from_iter(record.paths().filter(|path| is_dropped(path)).cloned());
        for file in wanted {
            self.take(bundle, file, &mut record)?;
        }
        record.release_unnamed_units();
        let edited = wanted.iter().filter(|file| self.difference(file).is_some());
        for path in edited.map(|file| &file.path).chain(&dropped) {
            record.changed.insert(path.clone());
            for unit in &record.owned[path].units {
                if record.running.contains(unit) || is_running(unit) {
                    record.running.insert(unit.clone());
                    record.to_reload.insert(unit.clone());
                }
            }
        }
        record.written.clear();
        self.save(bundle, &record)?;

        let mut result = Ok(());
        for path in &dropped {
            let restored = self.restore(path, &mut record);
            result = result.and(restored.map_err(|error| format!("{path} cannot be restored: {error}")));
        }
        for file in wanted {
            let written = self.put(&file.path, Some(&file.entry));
            result = result.and(written.map_err(|error| format!("{} cannot be written: {error}", file.path)));
        }
        self.save(bundle, &record)?;
        for path in dropped.iter().filter(|path| !record.owned.contains_key(*path)) {
            let _ = fs::remove_file(self.original_file(path));
        }
        result.map(|()| record)
    }

    /// Adds a path to the record in memory, and keeps its original.
    fn take(&self, bundle: &str, file: &Wanted, record: &mut Record) -> Result<(), String> {
        if let Some(owned) = record.owned.get_mut(&file.path) {
            owned.units.clone_from(&file.units);
            return Ok(());
        }
        self.check(bundle, std::slice::from_ref(file))?;
        let failed = |error: io::Error| format!("the original of {} cannot be kept: {error}", file.path);
        let place = self.place(&file.path).map_err(failed)?;
        let original = place.read().map_err(failed)?;
        if let Some(entry) = &original {
            self.write(&self.original_file(&file.path), &entry.bytes)
                .map_err(failed)?;
        }
        record
            .directories
            .extend(place.missing_directories().iter().cloned());
        let owned = Owned {
            original: original.map(|entry| entry.properties),
            units: file.units.clone(),
        };
        record.owned.insert(file.path.clone(), owned);
        Ok(())
    }

    /// Puts a path's original back, and takes the path out of the record in memory.
    fn restore(&self, path: &str, record: &mut Record) -> io::Result<()> {
        let mut original = None;
        if let Some(properties) = record.owned[path].original {
            let bytes = fs::read(self.original_file(path))?;
            original = Some(Entry { properties, bytes });
        }
        self.put(path, original.as_ref())?;
        for dir in Path::new(path).ancestors().skip(1) {
            let is_needed = record
                .paths()
                .any(|other| other != path && Path::new(other).starts_with(dir));
            if record.directories.contains(dir) && !is_needed {
                self.place(dir)?.remove_if_empty()?;
                record.directories.remove(dir);
            }
        }
        record.owned.remove(path);
        Ok(())
    }

    /// A path that is right already is not written, so an undo succeeds where the change itself has failed.
    fn put(&self, path: &str, entry: Option<&Entry>) -> io::Result<()> {
        let place = self.place(path)?;
        place.remove_temporary();
        match entry {
            _ if place.read().is_ok_and(|present| present.as_ref() == entry) => place.sync(),
            Some(entry) => place.write(entry, &self.spares),
            None => place.remove(),
        }
    }
}
