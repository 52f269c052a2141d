//! [`DirLock`] allows one agent per data directory. Processes are identified by id and start time.
//!
//! Invariants: ownership is a kernel file lock, so a crash never leaves the directory locked; a process counts as the
//! agent only if the lock is held and its start time matches the record, so a reused process id is never signalled.

use std::fs::{File, TryLockError};
use std::path::Path;

use palyra_worker::files::open_append;
use serde::{Deserialize, Serialize};

use crate::jobs::ledger::Started;
use crate::{DataDir, Error, Result};

/// The prefix of an environment variable that every program started by an agent has.
const MARK: &[u8] = b"PALYRA_DISPATCH_ID=";
/// The hint for a file system that does not support locks.
const NO_LOCKS: &str = "mount this file system with locks (NFS: version 4, or with the lock \
    service), or choose a directory on a disk of this machine with --data-dir";

/// The lock on a data directory. It is released on drop.
#[derive(Debug)]
pub(crate) struct DirLock {
    _file: File,
}

/// The process that holds the lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner(pub(crate) Started);

impl DirLock {
    /// Locks the data directory. Returns `None` if another process holds the lock.
    pub(crate) fn agent(data: &DataDir) -> Result<Option<Self>> {
        let path = data.run_dir().join("agent.lock");
        let file = open_append(&path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self { _file: file })),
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

/// Returns the id, start time and boot id of a live process.
pub(crate) fn identify(pid: u32) -> Option<Started> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .ok()?
        .trim()
        .to_owned();
    let stat = std::fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat")).ok()?;
    Some(Started {
        pid,
        ticks: parse_ticks(&stat)?,
        boot,
    })
}

/// Whether the process is still alive, as opposed to another one that reuses its id.
pub(crate) fn is_alive(started: &Started) -> bool {
    identify(started.pid).is_some_and(|now| now == *started)
}

/// Whether any process of a program's group is alive, even if the leader has exited. The group id may have been reused,
/// so members must also have the agent's environment variable.
pub(crate) fn is_group_left(leader: &Started) -> bool {
    if is_alive(leader) {
        return true;
    }
    let here = identify(std::process::id()).is_some_and(|here| here.boot == leader.boot);
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    here && processes.map(|entry| entry.path()).any(|process| {
        let stat = std::fs::read_to_string(process.join("stat")).unwrap_or_default();
        parse_group(&stat) == Some(leader.pid)
            && parse_ticks(&stat).is_some_and(|ticks| ticks >= leader.ticks)
            && std::fs::read(process.join("environ")).is_ok_and(|environment| {
                let mut variables = environment.split(|byte| *byte == 0);
                variables.any(|variable| variable.starts_with(MARK))
            })
    })
}

/// Whether this process is a descendant of `ancestor`, or shares a process group with one.
pub(crate) fn runs_under(ancestor: u32) -> bool {
    let stat = |pid: u32| std::fs::read_to_string(format!("/proc/{pid}/stat")).ok();
    let parent = |pid: &u32| field(&stat(*pid)?, 4)?.parse::<u32>().ok();
    let own = std::process::id();
    let leader = stat(own).and_then(|stat| parse_group(&stat));
    let mut starts = [Some(own), leader].into_iter().flatten();
    starts.any(|start| std::iter::successors(parent(&start), parent).any(|pid| pid == ancestor))
}

/// Returns the ids of a process's children.
pub(crate) fn children(parent: u32) -> Vec<u32> {
    let child = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        (field(&String::from_utf8_lossy(&stat), 4)?.parse() == Ok(parent)).then_some(pid)
    };
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(child).collect()
}

/// Parses the process group, field 5 of `/proc/<pid>/stat`. Field 2, the name, may contain spaces and parentheses.
fn parse_group(stat: &str) -> Option<u32> {
    field(stat, 5)?.parse().ok()
}

/// Parses the start time, field 22 of `/proc/<pid>/stat`.
fn parse_ticks(stat: &str) -> Option<u64> {
    field(stat, 22)?.parse().ok()
}

fn field(stat: &str, number: usize) -> Option<&str> {
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(number - 3)
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn parentheses_in_process_name_do_not_shift_stat_fields() {
        let stat = format!(
            "5 (a) b (c) S {} 777 0",
            (1..=18).map(|n| n.to_string()).collect::<Vec<_>>().join(" ")
        );
        assert_eq!((parse_ticks(&stat), parse_group(&stat)), (Some(777), Some(2)));
    }
}
