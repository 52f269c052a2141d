//! Sandboxes the calling process, in this order: cgroups, namespaces, a private root, resource limits, another user
//! without capabilities, Landlock, seccomp.
//!
//! Unavailable features are listed with their cause. If the `require` setting names one, the tool does not start.
//!
//! Invariants: a dropped privilege is never regained; each feature works without the others, for defence in depth; only
//! the run's allowed paths, `/tmp` and `/dev/null` are writable.

pub(crate) mod cgroup;
pub(crate) mod directory;
pub(crate) mod kernel;
pub(crate) mod machine;
mod mounts;
pub(crate) mod resources;
mod seccomp;
pub(crate) mod self_test;

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use landlock::{
    ABI, Access, AccessFs, AccessNet, BitFlags, LandlockStatus, PathBeneath, PathFd, Ruleset, RulesetAttr,
    RulesetCreatedAttr, RulesetStatus, Scope,
};
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid};

use crate::egress::listener;
use crate::warden::spec::{Arg, Spec};

/// The newest Landlock ABI that this code uses. An older kernel enforces the subset that it supports.
const KNOWN: ABI = ABI::V6;
/// The host's configuration files that a tool may read. They include the CA certificate locations of Debian, Fedora and
/// openSUSE.
pub(crate) const ETC: [&str; 19] = [
    "/etc/alternatives",
    "/etc/ca-certificates",
    "/etc/crypto-policies",
    "/etc/group",
    "/etc/ld.so.cache",
    "/etc/ld.so.conf",
    "/etc/ld.so.conf.d",
    "/etc/localtime",
    "/etc/mime.types",
    "/etc/nsswitch.conf",
    "/etc/passwd",
    "/etc/pki/ca-trust",
    "/etc/pki/java",
    "/etc/pki/tls/cert.pem",
    "/etc/pki/tls/certs",
    "/etc/pki/tls/openssl.cnf",
    "/etc/ssl",
    "/etc/timezone",
    "/var/lib/ca-certificates",
];
/// Additional files that a tool with network access may read.
pub(crate) const ETC_NETWORK: [&str; 2] = ["/etc/hosts", "/etc/resolv.conf"];
/// The directories of the system's programs and libraries.
pub(crate) const SYSTEM: [&str; 7] = ["/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32"];
/// Devices that every program may use.
pub(crate) const DEVICES: [&str; 5] = ["null", "zero", "full", "random", "urandom"];

/// The running executable. The kernel follows this link even if the file is outside the root, in a directory that the
/// user cannot enter, or deleted.
const OWN_EXE: &str = "/proc/self/exe";

/// The sandbox's paths, as the tool sees them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) tool: PathBuf,
    pub(crate) work: PathBuf,
    /// The named workspace, or else the working directory.
    pub(crate) workspace: PathBuf,
    pub(crate) tmp: PathBuf,
    /// The `palyra` executable. Only a built-in tool may use it.
    pub(crate) palyra: PathBuf,
    /// Whether the tool has a private root file system.
    pub(crate) own_root: bool,
}

/// Applies all available sandbox features to this process. Adds each to `held`, as `name` or `-name: why it failed`.
///
/// Errors: a step failed halfway, so the tool must not start.
pub(crate) fn enter(spec: &Spec, held: &mut Vec<String>) -> Result<View, String> {
    // Make the root's directories readable by the tool's user, whatever the worker's umask.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    for procs in &spec.cgroup_procs {
        // Writing "0" moves the calling process.
        let entered = fs::OpenOptions::new().write(true).open(procs);
        let entered = entered.and_then(|mut file| file.write_all(b"0\n"));
        entered.map_err(|error| format!("{} cannot be entered: {error}", procs.display()))?;
    }
    namespaces(spec, held);
    if let Some(egress) = &spec.egress {
        // Egress always needs a network namespace, whatever `require` says. Without one, a tool could bypass the proxy.
        if !held.iter().any(|part| part == "netns") {
            return Err("egress needs a network namespace, which is not available".to_owned());
        }
        listener::hand_over(&egress.folder)
            .map_err(|error| format!("cannot set up the egress listener: {error}"))?;
    }
    crate::port::inside::prepare(spec, held)?;
    let view = root(spec, held)?;
    limits(spec, held)?;
    identity(spec, &view, held)?;
    confine(spec, &view, held)?;
    let filtered = if left_out(spec, "seccomp") {
        Err("left out".to_owned())
    } else {
        seccomp::install()
    };
    held.push(filtered.map_or_else(|why| format!("-seccomp: {why}"), |()| "seccomp".to_owned()));
    // The tool's files are private. The supervisor can still read them, as root or as the same user.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
    Ok(view)
}

/// Returns an error message if a required sandbox feature is missing.
pub(crate) fn missing(require: &[String], held: &[String]) -> Option<String> {
    let has = |part: &String| {
        held.iter().any(|one| {
            one.strip_prefix(part.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
        })
    };
    let gone: Vec<&str> = require
        .iter()
        .filter(|part| !has(part))
        .map(String::as_str)
        .collect();
    if gone.is_empty() {
        return None;
    }
    // Always mention a user namespace failure, because it may be the reason why the other features failed.
    let told = |why: &&str| {
        let part = why.split_once(": ").map_or(*why, |(part, _)| part);
        part == "userns" || gone.contains(&part)
    };
    let causes = held.iter().filter_map(|part| part.strip_prefix('-'));
    let why: Vec<&str> = causes.filter(told).collect();
    Some(format!(
        "this machine cannot sandbox the tool with {}, which `require` of the worker's configuration names ({})",
        gone.join(" and "),
        why.join("; ")
    ))
}

fn left_out(spec: &Spec, part: &str) -> bool {
    spec.without.iter().any(|one| one == part)
}

fn namespaces(spec: &Spec, held: &mut Vec<String>) {
    let mut wanted = vec![
        ("mountns", CloneFlags::CLONE_NEWNS),
        ("ipcns", CloneFlags::CLONE_NEWIPC),
        ("utsns", CloneFlags::CLONE_NEWUTS),
    ];
    if !spec.bounds.network || spec.egress.is_some() {
        wanted.push(("netns", CloneFlags::CLONE_NEWNET));
    }
    for (name, flag) in wanted {
        let had = if left_out(spec, name) {
            Err("left out".to_owned())
        } else {
            unshare(flag).map_err(|error| error.to_string())
        };
        match had {
            Ok(()) => held.push(name.to_owned()),
            Err(why) => held.push(format!("-{name}: {why}")),
        }
    }
    if held.iter().any(|part| part == "utsns") {
        let _ = nix::unistd::sethostname("worker");
    }
}

fn root(spec: &Spec, held: &mut Vec<String>) -> Result<View, String> {
    let outside = View {
        tool: spec.tool_dir.clone(),
        work: spec.work_dir.clone(),
        workspace: spec.workspace.clone().unwrap_or_else(|| spec.work_dir.clone()),
        tmp: spec.work_dir.join("tmp"),
        palyra: PathBuf::from(OWN_EXE),
        own_root: false,
    };
    if !held.iter().any(|part| part == "mountns") {
        if spec.image.is_some() {
            return Err("the image needs a mount namespace, which is not available".to_owned());
        }
        return without_root(spec, outside);
    }
    match mounts::build(spec, held) {
        Ok(view) => {
            held.push("root".to_owned());
            Ok(view)
        }
        // Mounts made so far are private to this namespace and need no cleanup.
        Err((true, why)) => Err(why),
        Err((false, why)) => {
            held.retain(|part| part != "mountns");
            held.push(format!("-mountns: {why}"));
            without_root(spec, outside)
        }
    }
}

/// Sets up a sandbox without a private root. A read-only path inside a writable one is then an error.
fn without_root(spec: &Spec, view: View) -> Result<View, String> {
    let inside = |path: &PathBuf| spec.allowed.iter().any(|allowed| path.starts_with(allowed));
    if let Some(path) = spec.read_only.iter().find(|path| inside(path)) {
        return Err(format!(
            "{} is read-only inside a writable path, which needs a mount namespace",
            path.display()
        ));
    }
    fs::create_dir_all(&view.tmp).map_err(|error| format!("{}: {error}", view.tmp.display()))?;
    if spec.uid.is_some() {
        // Without a private root the tool runs as the worker's user, so give these directories back to that user.
        for name in ["in", "out"] {
            let path = spec.work_dir.join(name);
            let own = nix::unistd::geteuid().as_raw();
            directory::give(&path, own).map_err(|error| format!("{}: {error}", path.display()))?;
        }
    }
    Ok(view)
}

fn limits(spec: &Spec, held: &mut Vec<String>) -> Result<(), String> {
    let bounds = &spec.bounds;
    let mut wanted = vec![
        (Resource::RLIMIT_CORE, 0),
        (Resource::RLIMIT_NOFILE, u64::from(bounds.open_files)),
        (Resource::RLIMIT_FSIZE, bounds.disk_bytes),
        (Resource::RLIMIT_MEMLOCK, 1 << 20),
        (Resource::RLIMIT_MSGQUEUE, 1 << 20),
    ];
    let has = |part: &str| held.iter().any(|one| one == part);
    if !has("cgroup:memory") {
        // Limit the data size, not the address space: Node.js and Java reserve far more address space than they use.
        wanted.push((Resource::RLIMIT_DATA, bounds.memory_bytes));
    }
    if !has("cgroup:pids") {
        // The kernel counts processes per user, so this limits a single lease only if the lease has its own uid.
        wanted.push((Resource::RLIMIT_NPROC, u64::from(bounds.processes)));
    }
    for (resource, most) in wanted {
        // Never raise a hard limit.
        let set =
            getrlimit(resource).and_then(|(_, hard)| setrlimit(resource, most.min(hard), most.min(hard)));
        set.map_err(|error| format!("the limit {resource:?} cannot be set: {error}"))?;
    }
    held.push("rlimits".to_owned());
    Ok(())
}

/// Switches to the lease's user and drops all capabilities, for every program that the tool executes.
fn identity(spec: &Spec, view: &View, held: &mut Vec<String>) -> Result<(), String> {
    let failed = |what: &str, error: &dyn std::fmt::Display| format!("{what}: {error}");
    nix::sys::prctl::set_no_new_privs().map_err(|error| failed("no_new_privs", &error))?;
    held.push("no_new_privs".to_owned());
    let privileged =
        caps::has_cap(None, caps::CapSet::Effective, caps::Capability::CAP_SETPCAP).unwrap_or(false);
    if privileged {
        caps::clear(None, caps::CapSet::Bounding).map_err(|error| failed("the capabilities", &error))?;
    }
    match spec.uid {
        Some(uid) if view.own_root => {
            nix::unistd::setgroups(&[]).map_err(|error| failed("the groups", &error))?;
            let (user, group) = (Uid::from_raw(uid), Gid::from_raw(uid));
            nix::unistd::setresgid(group, group, group).map_err(|error| failed("the group", &error))?;
            nix::unistd::setresuid(user, user, user).map_err(|error| failed("the user", &error))?;
            held.push(format!("uid:{uid}"));
        }
        // Without a private root, another user could not reach the lease's directories.
        Some(_) => held.push("-uid: it needs a mount namespace".to_owned()),
        None if nix::unistd::geteuid().is_root() => held.push("-uid: it runs as the worker".to_owned()),
        None => {}
    }
    for set in [
        caps::CapSet::Ambient,
        caps::CapSet::Inheritable,
        caps::CapSet::Effective,
        caps::CapSet::Permitted,
    ] {
        // Old kernels have no ambient capabilities, so that error is ignored.
        let cleared = caps::clear(None, set);
        if !matches!(set, caps::CapSet::Ambient) {
            cleared.map_err(|error| failed("the capabilities", &error))?;
        }
    }
    held.push("caps".to_owned());
    // Set the parent-death signal again, because changing the user clears it.
    let _ = nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL);
    // The tool has the same uid and must not be able to inspect or trace this process.
    let _ = nix::sys::prctl::set_dumpable(false);
    Ok(())
}

/// Applies Landlock rules: the tool may run programs, read a few system files, and write only to its allowed paths.
fn confine(spec: &Spec, view: &View, held: &mut Vec<String>) -> Result<(), String> {
    if left_out(spec, "landlock") {
        held.push("-landlock: left out".to_owned());
        return Ok(());
    }
    let made = ruleset(spec, view).map_err(|error| format!("landlock: {error}"))?;
    match (made.ruleset, made.landlock) {
        (RulesetStatus::NotEnforced, _) => {
            held.push("-landlock: this kernel has none, or a container denies it".to_owned())
        }
        (_, LandlockStatus::Available { effective_abi, .. }) => {
            held.push(format!("landlock:{}", effective_abi as i32));
        }
        _ => held.push("landlock".to_owned()),
    }
    Ok(())
}

fn ruleset(spec: &Spec, view: &View) -> Result<landlock::RestrictionStatus, landlock::RulesetError> {
    let all = AccessFs::from_all(KNOWN);
    let execute = AccessFs::ReadFile | AccessFs::ReadDir | AccessFs::Execute;
    let read = AccessFs::ReadFile | AccessFs::ReadDir;
    // In writable paths, the tool may not create devices or execute files.
    let write = all & !(AccessFs::MakeBlock | AccessFs::MakeChar | AccessFs::Execute | AccessFs::IoctlDev);
    let mut rules = Ruleset::default()
        .handle_access(all)?
        .scope(Scope::from_all(KNOWN))?;
    // A tool with a port needs TCP. It always has its own network namespace, which contains only loopback.
    if !spec.bounds.network && spec.port_dir.is_none() {
        rules = rules.handle_access(AccessNet::from_all(KNOWN))?;
    }
    let mut grants: Vec<(PathBuf, BitFlags<AccessFs>)> = Vec::new();
    let mut grant = |path: PathBuf, access: BitFlags<AccessFs>| grants.push((path, access));
    for path in mounts::programs(spec, view) {
        grant(path, execute);
    }
    if spec.argv.contains(&Arg::Palyra) {
        grant(view.palyra.clone(), execute);
    }
    for path in mounts::readable(spec) {
        grant(path, read);
    }
    for path in [&view.tool, &view.work] {
        grant(path.clone(), if *path == view.tool { execute } else { read });
    }
    if spec.workspace.is_some() {
        for name in ["in", "out"] {
            grant(view.work.join(name), write);
        }
    }
    grant(view.tmp.clone(), write);
    grant(PathBuf::from("/proc"), read);
    for device in DEVICES {
        grant(
            Path::new("/dev").join(device),
            AccessFs::ReadFile | AccessFs::WriteFile,
        );
    }
    grant(PathBuf::from("/dev/shm"), write);
    let mut rules = rules.create()?;
    let parts = spec.allowed.iter().map(|path| (path, write));
    for (path, access) in parts.chain(spec.read_only.iter().map(|path| (path, read))) {
        // Open the path without following symlinks, because an earlier tool may have left some in the workspace.
        let Ok(held) = directory::hold_below(&view.workspace, path) else {
            continue;
        };
        let of_folder = held.metadata().is_ok_and(|meta| meta.is_dir());
        let access = if of_folder {
            access
        } else {
            access & AccessFs::from_file(KNOWN)
        };
        rules = rules.add_rule(PathBeneath::new(held, access))?;
    }
    for (path, access) in grants {
        // A missing path needs no rule.
        let Ok(fd) = PathFd::new(&path) else { continue };
        let of_file = AccessFs::from_file(KNOWN);
        let access = if path.is_dir() { access } else { access & of_file };
        rules = rules.add_rule(PathBeneath::new(fd, access))?;
    }
    rules.restrict_self()
}

/// Makes an empty file to mount something on.
pub(crate) fn touch(path: &Path) -> std::io::Result<()> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    options.open(path).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandbox_error_names_each_missing_required_feature_and_its_cause() {
        let held: Vec<String> = ["pidns", "landlock:7", "-netns: EPERM"].map(str::to_owned).into();
        let require = |parts: &[&str]| parts.iter().map(|part| (*part).to_owned()).collect::<Vec<_>>();
        assert_eq!(missing(&require(&["landlock", "pidns"]), &held), None);
        let why = missing(&require(&["pid", "netns"]), &held).unwrap();
        assert!(
            why.contains("pid and netns") && why.contains("netns: EPERM"),
            "{why}"
        );
    }
}
