//! Limits a replica's memory or CPU with cgroups (version 1 or 2).
//!
//! Unlike the run's other resources, cgroups outlive its namespaces. They are created under the harness's own cgroup,
//! named after its process, and removed after each fault. The next run removes any that a killed run left.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use tokio::process::{Child, Command};

use super::{Evidence, Fault, Kind, Nemesis, Scene, revive};
use crate::abilities::{Abilities, Ability};
use crate::chance::Chance;
use crate::cluster::Excuse;
use crate::plan::Step;
use crate::run::Run;
use crate::target::Target;

pub(super) const KINDS: &[Kind] = &[
    Kind {
        name: "memory",
        argument: None,
        does: "a limit of memory and a balloon in it, until the kernel kills the replica for want of memory",
        needs: &[Ability::Cgroups],
        all: Some(""),
        make: |_| Ok(Box::new(Limit { sort: Sort::Memory })),
    },
    Kind {
        name: "cpu",
        argument: None,
        does: "2 to 15 hundredths of one processor for a while",
        needs: &[Ability::Cgroups],
        all: Some(""),
        make: |_| Ok(Box::new(Limit { sort: Sort::Cpu })),
    },
];

/// The cgroup mount point.
const ROOT: &str = "/sys/fs/cgroup";
/// The cgroup's memory limit. It is small, so that the helper process that allocates memory reaches it at once.
const MEMORY: u64 = 48 << 20;
/// The kernel's default CPU quota period, in microseconds.
const PERIOD_US: u64 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum Sort {
    Memory,
    Cpu,
}

/// Minimum age before an empty cgroup is cleaned up.
const FRESH: Duration = Duration::from_secs(60);

/// A cgroup created by the harness.
struct Group {
    folder: PathBuf,
    parent: PathBuf,
    /// Whether this is the unified hierarchy of cgroup version 2.
    unified: bool,
}

impl Group {
    /// Creates a cgroup with the given controller.
    fn make(sort: Sort, name: &str) -> Result<Group> {
        let own = fs::read_to_string("/proc/self/cgroup").context("cannot read /proc/self/cgroup")?;
        let (parent, unified) = parent(&own, sort, Path::new(ROOT))?;
        sweep(&parent);
        let folder = parent.join(format!("jepsen-{}-{name}", run_name()));
        fs::create_dir(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
        let group = Group {
            folder,
            parent,
            unified,
        };
        // If the controller's file is missing, the cgroup cannot limit anything.
        let file = group.folder.join(match (sort, unified) {
            (Sort::Memory, true) => "memory.max",
            (Sort::Memory, false) => "memory.limit_in_bytes",
            (Sort::Cpu, true) => "cpu.max",
            (Sort::Cpu, false) => "cpu.cfs_quota_us",
        });
        if !file.exists() {
            bail!(
                "the {} controller is not there: {} is missing",
                <&str>::from(sort),
                file.display()
            );
        }
        Ok(group)
    }

    fn write(&self, file: &str, text: &str) -> Result<()> {
        let path = self.folder.join(file);
        fs::write(&path, text).with_context(|| format!("cannot write {text} to {}", path.display()))
    }

    fn limit(&self, sort: Sort, amount: u64) -> Result<()> {
        match (sort, self.unified) {
            (Sort::Memory, true) => {
                self.write("memory.max", &amount.to_string())?;
                // Ignore errors, because this file does not exist on a machine without swap.
                drop(self.write("memory.swap.max", "0"));
                Ok(())
            }
            (Sort::Memory, false) => self.write("memory.limit_in_bytes", &amount.to_string()),
            (Sort::Cpu, true) => self.write("cpu.max", &format!("{amount} {PERIOD_US}")),
            (Sort::Cpu, false) => {
                self.write("cpu.cfs_period_us", &PERIOD_US.to_string())?;
                self.write("cpu.cfs_quota_us", &amount.to_string())
            }
        }
    }

    fn enter(&self, pid: u32) -> Result<()> {
        self.write("cgroup.procs", &pid.to_string())
    }

    /// Returns the cgroup's count of OOM kills or CPU throttles.
    fn hits(&self, sort: Sort) -> u64 {
        let (file, key) = match (sort, self.unified) {
            (Sort::Memory, true) => ("memory.events", "oom_kill"),
            (Sort::Memory, false) => ("memory.oom_control", "oom_kill"),
            (Sort::Cpu, _) => ("cpu.stat", "nr_throttled"),
        };
        figure(
            &fs::read_to_string(self.folder.join(file)).unwrap_or_default(),
            key,
        )
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        remove(&self.folder, &self.parent);
    }
}

/// Returns the number on the line `key number` of a cgroup file, or 0.
fn figure(page: &str, key: &str) -> u64 {
    let mut lines = page.lines().filter_map(|line| line.split_once(' '));
    let found = lines.find(|(name, _)| *name == key);
    found
        .and_then(|(_, number)| number.trim().parse().ok())
        .unwrap_or(0)
}

/// Moves a cgroup's processes to its parent and removes it.
fn remove(folder: &Path, parent: &Path) {
    for pid in fs::read_to_string(folder.join("cgroup.procs"))
        .unwrap_or_default()
        .lines()
    {
        // The process may have just exited.
        drop(fs::write(parent.join("cgroup.procs"), pid));
    }
    // A busy cgroup is left for the next run to remove.
    drop(fs::remove_dir(folder));
}

/// Returns a name unique among concurrent runs. The pid alone is not, since each run is PID 1 of its namespace.
fn run_name() -> String {
    let space = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    let number: String = space
        .to_string_lossy()
        .chars()
        .filter(char::is_ascii_digit)
        .collect();
    format!("{number}-{}", std::process::id())
}

/// Removes empty cgroups left by earlier runs. Keeps recent ones, because another run may be about to use them.
fn sweep(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if !entry.file_name().to_string_lossy().starts_with("jepsen-") {
            continue;
        }
        let made = entry.metadata().and_then(|data| data.modified());
        let is_old = made.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > FRESH));
        let empty = fs::read_to_string(entry.path().join("cgroup.procs")).is_ok_and(|page| page.is_empty());
        if is_old && empty {
            drop(fs::remove_dir(entry.path()));
        }
    }
}

/// Finds the harness's cgroup directory for a controller in `/proc/self/cgroup`. Also returns whether it is version 2.
fn parent(own: &str, sort: Sort, root: &Path) -> Result<(PathBuf, bool)> {
    for line in own.lines() {
        let mut parts = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) = (parts.next(), parts.next(), parts.next()) else {
            continue;
        };
        let path = path.trim_start_matches('/');
        if controllers
            .split(',')
            .any(|controller| controller == <&str>::from(sort))
        {
            return Ok((existing(&root.join(<&str>::from(sort)), path), false));
        }
    }
    if root.join("cgroup.controllers").exists() {
        let line = own.lines().find_map(|line| line.strip_prefix("0::/"));
        return Ok((existing(root, line.unwrap_or_default()), true));
    }
    bail!(
        "there is no {} controller below {}",
        <&str>::from(sort),
        root.display()
    )
}

/// Returns `path` under the cgroup mount `tree` if that directory exists, otherwise `tree` itself.
fn existing(tree: &Path, path: &str) -> PathBuf {
    let full = tree.join(path);
    if full.is_dir() { full } else { tree.to_owned() }
}

/// Records whether cgroup limits work here, by creating and removing a cgroup of each kind.
pub(crate) fn note(abilities: &mut Abilities) {
    let tried = [Sort::Memory, Sort::Cpu].iter().try_for_each(|sort| {
        let group = Group::make(*sort, "probe")?;
        group.limit(*sort, MEMORY)
    });
    match tried {
        Ok(()) => abilities.yes(Ability::Cgroups),
        Err(error) => abilities.no(Ability::Cgroups, format!("{error:#}")),
    }
}

struct Limit {
    sort: Sort,
}

struct Limited {
    sort: Sort,
    replicas: Vec<LimitedReplica>,
}

struct LimitedReplica {
    id: u64,
    pid: u32,
    // Declared before `group` so that it drops first: a cgroup must be empty to be removed.
    balloon: Option<Child>,
    group: Group,
    _excuse: Option<Excuse>,
}

/// Starts a helper process (the balloon) that allocates memory until the cgroup's limit is reached.
fn balloon(group: &Group) -> Result<Child> {
    let script = format!(
        "echo $$ > {}/cgroup.procs && exec tail /dev/zero",
        group.folder.display()
    );
    Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "--", "sh", "-c", &script])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .context("the balloon does not start")
}

#[async_trait]
impl Nemesis for Limit {
    fn name(&self) -> &str {
        self.sort.into()
    }

    fn targets(&self) -> &'static [Target] {
        &[Target::Leader, Target::One, Target::Minority]
    }

    fn lasts(&self) -> (Duration, Duration) {
        (Duration::from_secs(2), Duration::from_secs(6))
    }

    fn draw(&self, chance: &mut Chance, _: &Scene) -> String {
        match self.sort {
            Sort::Memory => String::new(),
            Sort::Cpu => chance.between(2, 15).to_string(),
        }
    }

    async fn start(&self, run: &Arc<Run>, step: &Step, targets: &[u64]) -> Result<Box<dyn Fault>> {
        let amount = match self.sort {
            Sort::Memory => MEMORY,
            Sort::Cpu => {
                let share: u64 = step
                    .draw
                    .parse()
                    .with_context(|| format!("{:?} is no share", step.draw))?;
                share * PERIOD_US / 100
            }
        };
        let mut replicas = Vec::new();
        for id in targets {
            let Some(pid) = run.cluster.pid(*id) else { continue };
            let group = Group::make(self.sort, &format!("{}-r{id}", step.number))?;
            group.limit(self.sort, amount)?;
            group.enter(pid)?;
            let (mut balloon_of, mut excuse) = (None, None);
            if self.sort == Sort::Memory {
                excuse = Some(run.cluster.may_end(*id)?);
                // Make the OOM killer choose the replica, not the helper process that fills the memory.
                let score = format!("/proc/{pid}/oom_score_adj");
                fs::write(&score, "1000").with_context(|| format!("cannot write {score}"))?;
                balloon_of = Some(balloon(&group)?);
            }
            replicas.push(LimitedReplica {
                id: *id,
                pid,
                balloon: balloon_of,
                group,
                _excuse: excuse,
            });
        }
        if replicas.is_empty() {
            bail!("none of {targets:?} was running");
        }
        Ok(Box::new(Limited {
            sort: self.sort,
            replicas,
        }))
    }
}

#[async_trait]
impl Fault for Limited {
    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence> {
        let mut happened = true;
        let mut seen = Vec::new();
        for mut limited in self.replicas {
            if let Some(mut balloon) = limited.balloon.take() {
                // The OOM kill takes a moment.
                happened &= revive::ends(run, limited.id, Some(limited.pid), Duration::from_secs(5)).await;
                drop(balloon.kill().await);
            }
            let hits = limited.group.hits(self.sort);
            happened &= hits > 0;
            seen.push(match self.sort {
                Sort::Memory => format!(
                    "r{}: the kernel killed {hits} times for want of memory",
                    limited.id
                ),
                Sort::Cpu => format!("r{}: it was held back in {hits} periods", limited.id),
            });
            drop(limited.group);
            revive::serves(run, limited.id).await?;
        }
        Ok(Evidence::when(happened, seen.join("; ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_counter_is_looked_up_by_its_exact_name() {
        let page = "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n";
        assert_eq!((figure(page, "oom_kill"), figure(page, "oom")), (3, 0));
    }

    #[test]
    fn harness_finds_its_own_cgroup_with_cgroup_v1_and_v2() {
        let root = tempfile::tempdir().unwrap();
        let (memory, below) = (root.path().join("memory"), root.path().join("memory/user/x"));
        fs::create_dir_all(&below).unwrap();
        let own = "4:memory:/user/x\n3:cpu,cpuacct:/y\n0::/z\n";
        assert_eq!(parent(own, Sort::Memory, root.path()).unwrap(), (below, false));
        assert_eq!(
            parent("4:memory:/not/seen/here", Sort::Memory, root.path()).unwrap(),
            (memory, false)
        );
        assert!(parent("0::/z", Sort::Memory, root.path()).is_err());
        fs::write(root.path().join("cgroup.controllers"), "memory").unwrap();
        assert_eq!(
            parent("0::/z", Sort::Memory, root.path()).unwrap(),
            (root.path().to_owned(), true)
        );
    }
}
