//! Finds the [`Activity`] for which a reboot or a restart should wait: a package manager, or an inhibitor of shutdowns.
//!
//! Invariant: it takes none of a package manager's locks, so looking cannot make one fail.

use std::fs::{self, File, TryLockError};
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use palyra_capability::text::plain;
use palyra_host::systemd::call;

use crate::Activity;

/// The files that dpkg, apt, rpm, dnf5 and opkg lock with `fcntl` while they change packages.
const LOCKS: [&str; 8] = [
    "/var/lib/dpkg/lock-frontend",
    "/var/lib/dpkg/lock",
    "/var/lib/rpm/.rpm.lock",
    "/usr/lib/sysimage/rpm/.rpm.lock",
    "/usr/lib/sysimage/libdnf5/system-repo.lock",
    "/run/dnf/rpmtransaction.lock",
    "/run/opkg.lock",
    "/var/lock/opkg.lock",
];
/// The files in which dnf 4, yum and zypper record their process, with a part of that process's command line.
const PID_FILES: [(&str, &str); 3] = [
    ("/var/lib/dnf/rpmdb_lock.pid", "dnf"),
    ("/run/yum.pid", "yum"),
    ("/run/zypp.pid", "zypp"),
];
/// `packages.upgrade` holds this file with `flock`, also between its steps. It waits for the lock, and does not fail.
const OWN_UPDATE: &str = "/run/palyra-update.lock";
/// The longest name or reason that a description quotes, in bytes.
const QUOTED_MAX: usize = 80;

/// Returns a package manager if one runs, and otherwise an inhibitor.
pub(super) fn find() -> Option<Activity> {
    if let Some(description) = package_manager() {
        return Some(Activity {
            description,
            is_package_manager: true,
        });
    }
    let method =
        "org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager ListInhibitors";
    let arguments = Vec::from_iter(["--timeout=5", "call"].into_iter().chain(method.split(' ')));
    // A machine without logind has no inhibitors.
    Some(Activity {
        description: blocking_inhibitor(&call("busctl", &arguments).ok()?)?,
        is_package_manager: false,
    })
}

fn package_manager() -> Option<String> {
    let holder = |path: &str, pid: i32| format!("{}, which holds {path}", describe_process(pid));
    let by_lock = LOCKS
        .into_iter()
        .find_map(|path| Some(holder(path, writer_of(Path::new(path))?)));
    let by_file = || {
        PID_FILES
            .into_iter()
            .find_map(|(path, word)| Some(holder(path, recorded_in(path, word)?)))
    };
    by_lock.or_else(by_file).or_else(|| {
        let is_held = matches!(
            File::open(OWN_UPDATE).ok()?.try_lock_shared(),
            Err(TryLockError::WouldBlock)
        );
        is_held.then(|| "a job of packages.upgrade".to_owned())
    })
}

/// The process that has locked a file for writing. Its id is not positive if the kernel cannot name it.
fn writer_of(path: &Path) -> Option<i32> {
    let mut lock = libc::flock {
        l_type: libc::F_RDLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(File::open(path).ok()?, FcntlArg::F_GETLK(&mut lock)).ok()?;
    (lock.l_type != libc::F_UNLCK as libc::c_short).then_some(lock.l_pid)
}

/// The process that a file names. After a power cut, another program may have that id, and it lacks `word`.
fn recorded_in(path: &str, word: &str) -> Option<i32> {
    let pid = fs::read_to_string(path).ok()?.trim().parse().ok()?;
    let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    String::from_utf8_lossy(&command).contains(word).then_some(pid)
}

fn describe_process(pid: i32) -> String {
    match fs::read_to_string(format!("/proc/{pid}/comm")) {
        Ok(name) => format!("{} (process {pid})", plain(name.trim(), QUOTED_MAX)),
        Err(_) => "a package manager".to_owned(),
    }
}

/// Describes the first inhibitor that blocks a shutdown. busctl prints four quoted texts for each: what it inhibits,
/// who holds it, why, and its mode.
fn blocking_inhibitor(reply: &str) -> Option<String> {
    let unescaped = reply.replace("\\\\", "/").replace("\\\"", "'");
    let texts = Vec::from_iter(unescaped.split('"').skip(1).step_by(2));
    texts.as_chunks().0.iter().find_map(|[what, who, why, mode]| {
        let blocks = what.split(':').any(|action| action == "shutdown") && mode.starts_with("block");
        blocks.then(|| {
            format!(
                "the inhibitor of {} ({})",
                plain(who, QUOTED_MAX),
                plain(why, QUOTED_MAX)
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_inhibitor_that_blocks_a_shutdown_counts() {
        let others = r#""shutdown" "Unattended \"u\"" "C:\\" "delay" 0 7 "sleep:idle" "player" "shutdown" "block" 0 8"#;
        assert_eq!(blocking_inhibitor(&format!("a(ssssuu) 2 {others}")), None);
        let reply = format!(r#"a(ssssuu) 3 {others} "sleep:shutdown" "till" "a sale" "block" 0 9"#);
        assert_eq!(
            blocking_inhibitor(&reply).unwrap(),
            "the inhibitor of till (a sale)"
        );
    }

    #[test]
    fn lock_is_found_while_it_is_held_for_writing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // A process does not conflict with its own traditional locks, but it does with those of an open file.
        let set = |kind: libc::c_int| {
            let lock = libc::flock {
                l_type: kind as libc::c_short,
                l_whence: 0,
                l_start: 0,
                l_len: 0,
                l_pid: 0,
            };
            fcntl(file.as_file(), FcntlArg::F_OFD_SETLK(&lock)).unwrap();
            writer_of(file.path()).is_some()
        };
        assert_eq!(
            [libc::F_RDLCK, libc::F_WRLCK, libc::F_UNLCK].map(set),
            [false, true, false]
        );
    }
}
