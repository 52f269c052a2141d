//! [`DirLock`] allows one agent per data directory. Processes are identified by id and start time.
//!
//! Invariants: ownership is a kernel file lock, so a crash never leaves the directory locked; a process counts as the
//! agent only if the lock is held and its start time matches the record, so a reused process id is never signalled.

use std::fs::{File, TryLockError};
use std::sync::atomic::{AtomicBool, Ordering};

use palyra_host::error::{Error, Result};
use palyra_worker::files::open_append;
use serde::{Deserialize, Serialize};

use crate::base::sys::{Started, is_alive};
use crate::data_dir::DataDir;

pub(crate) use crate::base::sys::identify;
pub(crate) use crate::base::sys::is_group_left;
pub(crate) use crate::base::sys::runs_under;

/// The hint for a file system that does not support locks.
const NO_LOCKS: &str = "mount this file system with locks (NFS: version 4, or with the lock \
    service), or choose a directory on a disk of this machine with --data-dir";

/// The lock on a data directory. It is released on drop.
#[derive(Debug)]
pub(crate) struct DirLock {
    file: File,
    is_shared: AtomicBool,
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Closing is not enough: a child that another thread is starting shares the lock until it calls `exec`.
        if !*self.is_shared.get_mut() {
            let _ = self.file.unlock();
        }
    }
}

/// The process that holds the lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner(pub(crate) Started);

impl DirLock {
    /// Returns a handle for a child process. The lock is held until every handle is closed.
    pub(crate) fn share(&self) -> std::io::Result<File> {
        self.is_shared.store(true, Ordering::Relaxed);
        self.file.try_clone()
    }

    /// Locks the data directory. Returns `None` if another process holds the lock.
    pub(crate) fn agent(data: &DataDir) -> Result<Option<Self>> {
        let path = data.run_dir().join("agent.lock");
        let file = open_append(&path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self {
                file,
                is_shared: AtomicBool::new(false),
            })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(Error {
                next: NO_LOCKS.to_owned(),
                ..Error::io("lock", &path, &error)
            }),
        }
    }
}

/// Records this process as the agent, for `status` and `stop`. Call with the lock held.
pub(crate) fn record_owner(data: &DataDir) -> Result<()> {
    let owner = identify(std::process::id()).map(Owner);
    match owner {
        Some(owner) => data.write_json("run/agent.pid", &owner, 0o644),
        // Without /proc the process cannot be identified, and a stale record would be wrong.
        None => data.remove("run/agent.pid"),
    }
}

/// Returns the recorded agent's process id, if the lock is held and that process is alive.
pub(crate) fn owner(data: &DataDir) -> Result<Option<u32>> {
    if DirLock::agent(data)?.is_some() {
        return Ok(None);
    }
    let recorded: Option<Owner> = data.read_json("run/agent.pid")?;
    Ok(recorded
        .filter(|owner| is_alive(&owner.0))
        .map(|owner| owner.0.pid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_outlives_its_owner_only_if_it_was_shared() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        let lock = DirLock::agent(&data).unwrap().unwrap();
        let _inherited = lock.file.try_clone().unwrap();
        drop(lock);

        let lock = DirLock::agent(&data).unwrap().unwrap();
        let _shared = lock.share().unwrap();
        drop(lock);
        assert!(DirLock::agent(&data).unwrap().is_none());
    }

    #[test]
    fn data_dir_has_one_owner_until_lock_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        assert_eq!(owner(&data).unwrap(), None);
        let lock = DirLock::agent(&data).unwrap().unwrap();
        record_owner(&data).unwrap();
        assert!(DirLock::agent(&data).unwrap().is_none());
        assert_eq!(owner(&data).unwrap(), Some(std::process::id()));
        drop(lock);
        assert_eq!(
            owner(&data).unwrap(),
            None,
            "the record is still there, the lock is not"
        );
    }

    #[test]
    fn process_that_reuses_a_pid_is_not_mistaken_for_the_original() {
        let me = identify(std::process::id()).unwrap();
        assert!(is_alive(&me));
        assert!(!is_alive(&Started {
            ticks: me.ticks + 1,
            ..me.clone()
        }));
        assert!(!is_alive(&Started {
            boot: "another boot".to_owned(),
            ..me
        }));
    }
}
