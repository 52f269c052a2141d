//! [`Resources`]: one lease's directory and cgroups on this machine, and their cleanup.
//!
//! ```text
//! worker/leases/<lease>/work   the tool's working directory, with in/ and out/
//! worker/leases/<lease>/tool   the tool's files, as they were attested
//! worker/leases/<lease>/root   empty mount point for the tool's private root
//! worker/leases/<lease>/params the tool's standard input
//! ```
//!
//! Invariant: cleanup succeeds only if no process, directory or cgroup remains. Otherwise the error names what is left.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::cgroup::{self, Groups};
use super::directory::{self, Removed};
use crate::warden::spec::{Bounds, Spec, boot_ms};

/// How long to wait for killed processes to exit.
const GONE_WITHIN: Duration = Duration::from_secs(5);

/// The directory and cgroups of one lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resources {
    /// The lease's directory.
    pub dir: PathBuf,
    /// The directories of the lease's cgroups.
    pub groups: Vec<PathBuf>,
    held: Vec<String>,
}

impl Resources {
    /// Creates the directory and cgroups, after removing any old directory of the same name.
    ///
    /// Errors: the directories cannot be created, or the old one cannot be removed.
    pub fn make(base: &Path, lease_id: &str, bounds: &Bounds) -> io::Result<Self> {
        let dir = base.join(lease_id);
        directory::remove(&dir)?;
        directory::make(base, 0o700)?;
        for (name, mode) in [("", 0o700), ("work", 0o755), ("tool", 0o755), ("root", 0o700)] {
            directory::make(&dir.join(name), mode)?;
        }
        for name in ["in", "out"] {
            directory::make(&dir.join("work").join(name), 0o700)?;
        }
        let Groups { dirs, held } = Groups::make(lease_id, bounds);
        Ok(Self {
            dir,
            groups: dirs,
            held,
        })
    }

    /// Refers to the existing resources of a recorded lease, in order to clean them up.
    #[must_use]
    pub fn left(base: &Path, lease_id: &str, groups: Vec<PathBuf>) -> Self {
        Self {
            dir: base.join(lease_id),
            groups,
            held: Vec::new(),
        }
    }

    /// The tool's working directory.
    #[must_use]
    pub fn work(&self) -> PathBuf {
        self.dir.join("work")
    }

    /// The directory of the tool's files.
    #[must_use]
    pub fn tool(&self) -> PathBuf {
        self.dir.join("tool")
    }

    /// Writes the tool's standard input, and makes `uid` the owner of `in` and `out`.
    ///
    /// Errors: a file operation fails.
    pub fn fill(&self, params: &[u8], uid: Option<u32>) -> io::Result<()> {
        let mut file = directory::create(&self.dir.join("params"), 0o400)?;
        file.write_all(params)?;
        if let Some(uid) = uid {
            for name in ["in", "out"] {
                directory::give(&self.work().join(name), uid)?;
            }
        }
        Ok(())
    }

    /// Fills in the paths and cgroups of `spec`.
    pub fn describe(&self, spec: &mut Spec) {
        spec.params = self.dir.join("params");
        spec.tool_dir = self.tool();
        spec.work_dir = self.work();
        spec.root_dir = self.dir.join("root");
        spec.cgroup_procs = self.procs();
        spec.cgroups.clone_from(&self.held);
    }

    /// Whether the OOM killer has killed one of the lease's processes.
    #[must_use]
    pub fn out_of_memory(&self) -> bool {
        let groups = Groups {
            dirs: self.groups.clone(),
            held: Vec::new(),
        };
        groups.out_of_memory()
    }

    fn procs(&self) -> Vec<PathBuf> {
        self.groups.iter().map(|dir| dir.join("cgroup.procs")).collect()
    }

    /// Kills remaining processes and removes everything. Returns the files and bytes removed. Idempotent.
    ///
    /// Errors: something remains; the message says what and why.
    pub fn clean(&self) -> io::Result<(u64, u64)> {
        cgroup::kill_all(&self.procs());
        let left = cgroup::wait_empty(&self.procs(), GONE_WITHIN);
        if !left.is_empty() {
            return Err(io::Error::other(format!("processes {left:?} do not exit")));
        }
        let left = end_strays(&self.dir);
        if !left.is_empty() {
            return Err(io::Error::other(format!(
                "processes {left:?} have the lease in their environment"
            )));
        }
        let Removed { files, bytes } = directory::remove(&self.dir)?;
        cgroup::remove(&self.groups)?;
        if fs::symlink_metadata(&self.dir).is_ok() {
            return Err(io::Error::other(format!("{} is still there", self.dir.display())));
        }
        Ok((files, bytes))
    }
}

/// Kills processes that have this lease's id in their environment, and returns the survivors. Such processes exist only
/// if there are no cgroups and the warden was killed.
fn end_strays(dir: &Path) -> Vec<i32> {
    let Some(lease_id) = dir.file_name().and_then(|name| name.to_str()) else {
        return Vec::new();
    };
    let until = boot_ms() + u64::try_from(GONE_WITHIN.as_millis()).unwrap_or(0);
    loop {
        let left = strays(lease_id);
        if left.is_empty() || boot_ms() >= until {
            return left;
        }
        for pid in left {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn strays(lease_id: &str) -> Vec<i32> {
    let wanted = format!("PALYRA_LEASE_ID={lease_id}");
    let has = |pid: &i32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment
            .split(|byte| *byte == 0)
            .any(|variable| variable == wanted.as_bytes())
    };
    let listed = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .filter_map(std::result::Result::ok);
    listed
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(has)
        .collect()
}
