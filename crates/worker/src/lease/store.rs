//! [`Store`]: one record on disk per lease, kept until the control plane has acknowledged its result and cleanup.
//!
//! Invariants: the record is written before any of the lease's resources exist; a result is on disk, with its request
//! id, before it is sent; a record never claims more progress than was made, so cleanup after a crash misses nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::files::write_atomic;
use crate::sandbox::directory;
use crate::{Error, Kind, Result};

/// The persistent state of a lease that is not fully cleaned up and acknowledged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) lease_id: String,
    pub(crate) fence: u64,
    pub(crate) run_id: String,
    /// The lease's cgroup directories, which may or may not exist.
    pub(crate) groups: Vec<PathBuf>,
    /// The unacknowledged `LeaseFinish`, as hex-encoded protobuf.
    #[serde(default)]
    pub(crate) finish: Option<String>,
    /// Whether the cleanup succeeded. The control plane may not know yet.
    #[serde(default)]
    pub(crate) clean: bool,
    /// The request id of the cleanup report.
    #[serde(default)]
    pub(crate) cleaned_id: String,
    /// Why the last cleanup failed.
    #[serde(default)]
    pub(crate) unclean: String,
    #[serde(default)]
    pub(crate) removed_files: u64,
    #[serde(default)]
    pub(crate) removed_bytes: u64,
}

/// The directory of lease records.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    dir: PathBuf,
}

impl Store {
    /// Opens or creates the store in the node's data directory.
    pub(crate) fn open(home: &Path) -> Result<Self> {
        let dir = home.join("worker/records");
        directory::make(&dir, 0o700).map_err(|error| Error::io("make", &dir, &error))?;
        Ok(Self { dir })
    }

    fn path(&self, lease_id: &str) -> PathBuf {
        self.dir.join(format!("{lease_id}.json"))
    }

    /// Writes a record; it is on disk on return.
    pub(crate) fn put(&self, record: &Record) -> Result<()> {
        let text = serde_json::to_vec(record).map_err(|error| {
            let message = format!(
                "the record of the lease {} cannot be encoded: {error}",
                record.lease_id
            );
            Error::internal(message)
        })?;
        write_atomic(&self.path(&record.lease_id), &text, 0o600)
    }

    /// Deletes a lease's record without syncing. If a crash undoes this, the cleanup is only reported a second time.
    pub(crate) fn forget(&self, lease_id: &str) -> Result<()> {
        let path = self.path(lease_id);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(Error::io("remove", &path, &error))
            }
            _ => Ok(()),
        }
    }

    /// Reads all records.
    ///
    /// Errors: a record is damaged. That lease's state is then unknown, so the worker does not start.
    pub(crate) fn all(&self) -> Result<BTreeMap<String, Record>> {
        let mut all = BTreeMap::new();
        let listed = std::fs::read_dir(&self.dir).map_err(|error| Error::io("read", &self.dir, &error))?;
        for entry in listed.filter_map(std::result::Result::ok) {
            let path = entry.path();
            if path.extension().is_none_or(|ending| ending != "json") {
                continue;
            }
            let text = std::fs::read(&path).map_err(|error| Error::io("read", &path, &error))?;
            let record: Record =
                serde_json::from_slice(&text).map_err(|error| damaged(&path, &error.to_string()))?;
            if path.file_stem().and_then(|stem| stem.to_str()) != Some(record.lease_id.as_str()) {
                return Err(damaged(&path, "it belongs to another lease"));
            }
            all.insert(record.lease_id.clone(), record);
        }
        Ok(all)
    }
}

fn damaged(path: &Path, why: &str) -> Error {
    let message = format!("the record {} is damaged: {why}", path.display());
    let next = "see that nothing of that lease runs, move the file away and start again; the lease's cleanup is then \
                the operator's to vouch for: palyra worker cleanup WORKER --force --reason WHY";
    Error::new(Kind::Internal, "N1005", message, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_store_reads_back_its_records_and_reports_a_damaged_one() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let record = Record {
            lease_id: "L1".to_owned(),
            fence: 7,
            ..Record::default()
        };
        store.put(&record).unwrap();
        assert_eq!(store.all().unwrap().get("L1"), Some(&record));
        std::fs::copy(store.path("L1"), store.path("L2")).unwrap();
        assert_eq!(
            store.all().unwrap_err().code,
            "N1005",
            "a copy is of another lease"
        );
        store.forget("L2").unwrap();
        store.forget("L1").unwrap();
        assert!(store.all().unwrap().is_empty());
        std::fs::write(store.path("L3"), "{").unwrap();
        assert!(store.all().unwrap_err().message.contains("L3.json"));
    }

    /// Uses a record left by a killed worker of release 9dfe7bb.
    #[test]
    fn lease_record_from_an_earlier_release_is_rewritten_unchanged() {
        let text = include_str!("../../tests/golden/lease.json");
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let record: Record = serde_json::from_str(text).unwrap();
        std::fs::write(store.path(&record.lease_id), text).unwrap();
        store.put(&store.all().unwrap()[&record.lease_id]).unwrap();
        assert_eq!(
            std::fs::read_to_string(store.path(&record.lease_id)).unwrap(),
            text
        );
    }
}
