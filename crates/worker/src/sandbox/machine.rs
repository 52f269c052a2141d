//! Inspects the machine's support for sandboxes, and suggests how to fix what is missing. It changes nothing.

use std::fs;
use std::path::Path;

use nix::sys::statvfs::{FsFlags, statvfs};

const NO_NAMESPACES: &str =
    "user namespaces are off or used up: sysctl -w user.max_user_namespaces=15000, or run the worker as root";

/// The machine settings that affect sandboxes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Machine {
    root: bool,
    /// Whether Ubuntu's `kernel.apparmor_restrict_unprivileged_userns` is on.
    apparmor: bool,
    /// Whether Debian's `kernel.unprivileged_userns_clone` is off.
    no_clone: bool,
    /// `user.max_user_namespaces` is 0.
    no_namespaces: bool,
    container: bool,
    /// Whether Landlock is among the kernel's active security modules.
    landlock: bool,
    /// Whether the leases' directory is on a `noexec` file system.
    noexec: bool,
}

impl Machine {
    /// Reads the current settings. `leases` is the parent of the leases' directories.
    pub(crate) fn read(leases: &Path) -> Self {
        let is = |path: &str, value: &str| fs::read_to_string(path).is_ok_and(|text| text.trim() == value);
        let modules = fs::read_to_string("/sys/kernel/security/lsm").unwrap_or_default();
        Self {
            root: nix::unistd::geteuid().is_root(),
            apparmor: is("/proc/sys/kernel/apparmor_restrict_unprivileged_userns", "1"),
            no_clone: is("/proc/sys/kernel/unprivileged_userns_clone", "0"),
            no_namespaces: is("/proc/sys/user/max_user_namespaces", "0"),
            container: ["/.dockerenv", "/run/.containerenv"]
                .iter()
                .any(|path| Path::new(path).exists()),
            landlock: modules.trim().split(',').any(|name| name == "landlock"),
            noexec: statvfs(leases).is_ok_and(|of| of.flags().contains(FsFlags::ST_NOEXEC)),
        }
    }

    /// Suggests a fix for the sandbox error `why`.
    pub(crate) fn remedy(&self, why: &str) -> String {
        let spaces = ["pidns", "mountns", "netns", "ipcns", "utsns"];
        let lacks = |part: &str| why.contains(&format!("-{part}")) || why.contains(&format!("{part}: "));
        let mut all = Vec::new();
        if spaces.into_iter().any(lacks) {
            // ENOSPC means that the namespace limit is reached, possibly on a container's host.
            let off = self.no_namespaces || why.contains("ENOSPC");
            all.push(if off { NO_NAMESPACES } else { self.namespaces() });
        }
        if lacks("landlock") {
            all.push(if self.landlock {
                "Landlock refuses its rules: see the kernel's log"
            } else {
                "Landlock takes Linux 5.13 or newer, and `landlock` in `lsm=` of the kernel's command line"
            });
        }
        if why.contains("cannot start") && self.noexec {
            all.push(
                "the worker's data directory is on a `noexec` file system: choose another with --data-dir, or \
                 have the tool's command begin with its interpreter, as /bin/sh",
            );
        }
        if all.is_empty() {
            return "correct that, then: palyra worker run (docs/guides/workers.md, Machines)".to_owned();
        }
        format!("{} (docs/guides/workers.md, Machines)", all.join("; "))
    }

    fn namespaces(&self) -> &'static str {
        match self {
            _ if self.root && self.container => {
                "this container may make no namespaces: allow it CAP_SYS_ADMIN and the calls unshare and mount, or run \
                 the worker on the machine itself"
            }
            _ if self.root => "root has no CAP_SYS_ADMIN here: run the worker where it has",
            _ if self.apparmor => {
                "AppArmor keeps user namespaces from programs without a profile: give palyra the profile of \
                 docs/guides/workers.md, or run the worker as root"
            }
            _ if self.no_clone => "sysctl -w kernel.unprivileged_userns_clone=1, or run the worker as root",
            _ => "this user may make no user namespaces: run the worker as root",
        }
    }
}

/// Whether this process can run a program as `uid`: it must be root, be able to create namespaces, and have `uid`
/// mapped in its user namespace. Some containers map only one user.
#[must_use]
pub fn may_become(uid: u32) -> bool {
    let known = |map: &str| {
        let text = fs::read_to_string(Path::new("/proc/self").join(map)).unwrap_or_default();
        is_mapped(&text, uid)
    };
    is_privileged() && known("uid_map") && known("gid_map")
}

/// Whether this process can create namespaces directly, without first creating a user namespace.
pub(crate) fn is_privileged() -> bool {
    let may = caps::has_cap(None, caps::CapSet::Effective, caps::Capability::CAP_SYS_ADMIN);
    nix::unistd::geteuid().is_root() && may.unwrap_or(false)
}

/// Whether a uid or gid map covers `id`. Each line holds the first inner id, the first outer id and a count.
fn is_mapped(map: &str, id: u32) -> bool {
    map.lines().any(|line| {
        let mut numbers = line
            .split_whitespace()
            .map(|word| word.parse::<u64>().unwrap_or(0));
        let (first, _, count) = (numbers.next(), numbers.next(), numbers.next());
        let first = first.unwrap_or(0);
        (first..first + count.unwrap_or(0)).contains(&u64::from(id))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uid_counts_as_mapped_only_if_the_uid_map_covers_it() {
        assert!(is_mapped("         0          0 4294967295\n", 61_184));
        assert!(is_mapped("0 1000 1\n1 100000 65536\n", 61_184));
        for (map, id) in [("0 1000 1\n", 61_184), ("0 1000 1\n", 1), ("", 0)] {
            assert!(!is_mapped(map, id), "{map:?} {id}");
        }
    }

    #[test]
    fn each_sandbox_failure_comes_with_a_suggested_fix() {
        let none = Machine {
            landlock: true,
            ..Machine::default()
        };
        let refused = "cannot hold it with mountns and netns (userns: EPERM; mountns: EPERM; netns: EPERM)";
        let noexec = "cannot start /palyra/tool/t.sh: Permission denied (os error 13)";
        for (machine, why, named) in [
            (
                Machine {
                    apparmor: true,
                    ..none.clone()
                },
                refused,
                "AppArmor",
            ),
            (
                Machine {
                    no_clone: true,
                    ..none.clone()
                },
                refused,
                "unprivileged_userns_clone",
            ),
            (
                Machine {
                    no_namespaces: true,
                    root: true,
                    ..none.clone()
                },
                refused,
                "max_user_namespaces",
            ),
            (
                Machine {
                    root: true,
                    container: true,
                    ..none.clone()
                },
                refused,
                "container",
            ),
            (
                Machine {
                    root: true,
                    ..none.clone()
                },
                refused,
                "CAP_SYS_ADMIN",
            ),
            (none.clone(), refused, "as root"),
            (
                Machine::default(),
                "it with landlock (landlock: this kernel has none)",
                "5.13",
            ),
            (
                Machine {
                    noexec: true,
                    ..none.clone()
                },
                noexec,
                "noexec",
            ),
            (none, noexec, "correct that"),
        ] {
            let said = machine.remedy(why);
            assert!(said.contains(named), "{machine:?} {why}: {said}");
        }
    }
}
