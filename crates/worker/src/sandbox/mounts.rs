//! Builds a lease's private root: read-only programs and libraries, the tool's files, the working directory, the
//! scope's parts of the workspace, and a private `/tmp`, `/proc` and `/dev`. Nothing else is visible, in particular not
//! the node's key or other leases. Landlock (see `sandbox`) enforces the same restrictions independently.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::{FsFlags, statvfs};

use super::{DEVICES, ETC, ETC_NETWORK, OWN_EXE, SYSTEM, View, directory, touch};
use crate::egress::bundle;
use crate::warden::spec::{Arg, Spec};

/// The tool's files, inside the sandbox.
const TOOL: &str = "/palyra/tool";
/// The working directory, inside the sandbox.
const WORK: &str = "/work";
/// The named workspace, inside the sandbox.
const WORKSPACE: &str = "/workspace";
/// The size of `/tmp`, unless an eighth of the memory limit is more. It counts towards that limit.
const TMP: u64 = 64 << 20;
/// The size of `/dev/shm`.
const SHM: u64 = 16 << 20;
/// The largest `/etc/passwd` or `/etc/group` that is copied into the root.
const ACCOUNTS_MAX: usize = 256 << 10;
/// Top-level directories that the sandbox creates itself instead of taking them from the image.
const OWN: [&str; 7] = ["proc", "dev", "tmp", "sys", "work", "workspace", "palyra"];

/// A mount error and its message. The flag is true if it is fatal, and false if the tool can run without a private
/// root.
type Broken = (bool, String);

/// The paths that a tool may execute, inside the sandbox.
pub(crate) fn programs(spec: &Spec, view: &View) -> Vec<PathBuf> {
    let mut all: Vec<PathBuf> = match (&spec.image, view.own_root) {
        (Some(image), true) => entries(image)
            .into_iter()
            .map(|name| Path::new("/").join(name))
            .collect(),
        _ => SYSTEM.iter().map(PathBuf::from).collect(),
    };
    all.extend(spec.read.iter().cloned());
    all
}

/// The host's configuration files that a tool may read.
pub(crate) fn readable(spec: &Spec) -> Vec<PathBuf> {
    if spec.image.is_some() {
        return Vec::new();
    }
    let network = ETC_NETWORK.iter().filter(|_| spec.bounds.network);
    let mut all: Vec<PathBuf> = ETC.iter().chain(network).map(PathBuf::from).collect();
    // Java needs its settings, which Debian keeps in one directory per Java release.
    let listed = fs::read_dir("/etc").into_iter().flatten().filter_map(Result::ok);
    let java = listed.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"java"));
    all.extend(java.map(|entry| entry.path()));
    all
}

/// Builds the private root and pivots into it.
pub(crate) fn build(spec: &Spec, held: &mut Vec<String>) -> Result<View, Broken> {
    let root = &spec.root_dir;
    let early = |what: String| move |error: nix::Error| (false, format!("{what}: {error}"));
    let none: Option<&str> = None;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
        .map_err(early("private mounts".to_owned()))?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(
        Some("tmpfs"),
        root,
        Some("tmpfs"),
        flags,
        Some("size=1m,mode=755"),
    )
    .map_err(early("a root of its own".to_owned()))?;
    // Mount `/tmp`, `/proc` and `/dev` first, so that they do not hide host paths that are mounted under `/tmp`.
    private(spec, root, held)?;
    system(spec, root)?;
    authorities(spec, root)?;
    accounts(spec, root)?;
    // A missing workspace path is fatal. It must not cause a fallback to a sandbox without a private root.
    work(spec, root).map_err(|(_, why)| (true, why))?;
    let palyra = if spec.argv.contains(&Arg::Palyra) && !held.iter().any(|part| part == "proc") {
        own_program(root).map_err(|(_, why)| (true, why))?
    } else {
        OWN_EXE
    };
    pivot(root).map_err(|why| (true, why))?;
    Ok(View {
        tool: PathBuf::from(TOOL),
        work: PathBuf::from(WORK),
        workspace: PathBuf::from(if spec.workspace.is_some() { WORKSPACE } else { WORK }),
        tmp: PathBuf::from("/tmp"),
        palyra: PathBuf::from(palyra),
        own_root: true,
    })
}

/// Mounts the running executable into a root that has no `/proc`, as in many containers. Returns its path there.
fn own_program(root: &Path) -> Result<&'static str, Broken> {
    const INSIDE: &str = "/palyra/palyra";
    let (own, to) = (Path::new(OWN_EXE), below(root, Path::new(INSIDE)));
    // The link itself leads into another mount namespace, from which the kernel does not bind.
    show(&fs::read_link(own).map_err(io(own))?, &to, false)?;
    let identity = |path: &Path| fs::metadata(path).ok().map(|meta| (meta.dev(), meta.ino()));
    if identity(&to) != identity(own) {
        let why = "the palyra program was replaced on disk, and the sandbox has no /proc: restart the worker";
        return Err((true, why.to_owned()));
    }
    Ok(INSIDE)
}

fn io(path: &Path) -> impl Fn(std::io::Error) -> Broken + '_ {
    move |error| (false, format!("{}: {error}", path.display()))
}

fn entries(image: &Path) -> Vec<String> {
    let listed = fs::read_dir(image)
        .into_iter()
        .flatten()
        .filter_map(std::result::Result::ok);
    let names = listed.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| !OWN.contains(&name.as_str())).collect()
}

/// Mounts the programs and libraries, from the image or from the host.
fn system(spec: &Spec, root: &Path) -> Result<(), Broken> {
    let mut shown = readable(spec);
    if let Some(image) = &spec.image {
        for name in entries(image) {
            show(&image.join(&name), &root.join(&name), false)?;
        }
    } else {
        for path in SYSTEM.iter().map(Path::new) {
            show(path, &below(root, path), false)?;
        }
        shown.extend(SYSTEM.iter().map(PathBuf::from));
        for path in readable(spec) {
            show(&leads_to(&path, &shown), &below(root, &path), false)?;
        }
    }
    shown.extend(spec.read.iter().cloned());
    for path in &spec.read {
        if !below(root, path).exists() {
            show(&leads_to(path, &shown), &below(root, path), false)?;
        }
    }
    Ok(())
}

/// Mounts the lease's CA bundle over the system's, for programs that ignore the environment variables.
fn authorities(spec: &Spec, root: &Path) -> Result<(), Broken> {
    if !spec.egress.as_ref().is_some_and(|egress| egress.has_bundle) {
        return Ok(());
    }
    let places = bundle::SYSTEM.iter().map(|path| root.join(path));
    let mut files = places.filter(|path| path.symlink_metadata().is_ok_and(|meta| meta.is_file()));
    files.try_for_each(|path| bind(&spec.tool_dir.join(bundle::PEM), &path, false))
}

/// Adds a user and group named `tool` to the sandbox, because `whoami`, Python and Node.js fail on an unknown uid.
fn accounts(spec: &Spec, root: &Path) -> Result<(), Broken> {
    let Some(id) = spec.uid else { return Ok(()) };
    let entries = [
        ("passwd", format!("tool:x:{id}:{id}::/tmp:/bin/sh\n")),
        ("group", format!("tool:x:{id}:\n")),
    ];
    // Skip symlinks, because in an image they could point outside the sandbox's root.
    let is_plain = |path: &Path| {
        fs::canonicalize(root)
            .is_ok_and(|real| fs::canonicalize(root.join(path)).is_ok_and(|found| found == real.join(path)))
    };
    for (name, entry) in entries {
        let path = Path::new("etc").join(name);
        let Some(known) = is_plain(&path).then(|| fs::read(root.join(&path)).ok()).flatten() else {
            continue;
        };
        let copy = root.join("palyra").join(name);
        fs::create_dir_all(root.join("palyra")).map_err(io(root))?;
        // Leave out the existing accounts if their file is too large, because the sandbox's root has only 1 MiB of
        // space.
        let known = if known.len() < ACCOUNTS_MAX {
            &known[..]
        } else {
            &[]
        };
        fs::write(&copy, [entry.as_bytes(), known].concat()).map_err(io(&copy))?;
        bind(&copy, &root.join(&path), false)?;
    }
    Ok(())
}

/// Returns the path to mount for `path`. That is the symlink's target if the target would be missing in the sandbox (as
/// when `/etc/resolv.conf` points into `/run`), and otherwise `path` itself.
fn leads_to(path: &Path, shown: &[PathBuf]) -> PathBuf {
    match fs::canonicalize(path) {
        Ok(real) if path.is_symlink() && !shown.iter().any(|one| real.starts_with(one)) => real,
        _ => path.to_owned(),
    }
}

fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Bind-mounts a host path, read-only unless `writable`. A missing path is skipped, and a symlink is recreated.
fn show(from: &Path, to: &Path, writable: bool) -> Result<(), Broken> {
    let Ok(meta) = fs::symlink_metadata(from) else {
        return Ok(());
    };
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent).map_err(io(parent))?;
    }
    if meta.is_symlink() {
        let target = fs::read_link(from).map_err(io(from))?;
        return symlink(target, to).map_err(io(to));
    }
    if meta.is_dir() {
        fs::create_dir_all(to).map_err(io(to))?;
    } else {
        touch(to).map_err(io(to))?;
    }
    bind(from, to, writable)
}

fn bind(from: &Path, to: &Path, writable: bool) -> Result<(), Broken> {
    let none: Option<&str> = None;
    let failed = |error: nix::Error| (false, format!("{} cannot be mounted: {error}", from.display()));
    // Include submounts only if the kernel refuses a non-recursive bind.
    let plain = mount(Some(from), to, none, MsFlags::MS_BIND, none);
    plain
        .or_else(|_| mount(Some(from), to, none, MsFlags::MS_BIND | MsFlags::MS_REC, none))
        .map_err(failed)?;
    let has = statvfs(to).map_err(failed)?.flags();
    let mut flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    if !writable || has.contains(FsFlags::ST_RDONLY) {
        flags |= MsFlags::MS_RDONLY;
    }
    let remount = |flags| mount(none, to, none, flags, none);
    // A user namespace cannot clear the mount flags that the host has set.
    let locked = has.contains(FsFlags::ST_NOEXEC);
    match remount(flags) {
        Err(nix::Error::EPERM) if locked => remount(flags | MsFlags::MS_NOEXEC),
        done => done,
    }
    .map_err(failed)
}

/// Mounts a private `/tmp`, `/proc` and `/dev`.
fn private(spec: &Spec, root: &Path, held: &mut Vec<String>) -> Result<(), Broken> {
    let none: Option<&str> = None;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let tmpfs = |path: &Path, size: u64| -> Result<(), Broken> {
        fs::create_dir_all(path).map_err(io(path))?;
        let options = format!("size={size},mode=1777,nr_inodes=16384");
        mount(Some("tmpfs"), path, Some("tmpfs"), flags, Some(options.as_str()))
            .map_err(|error| (false, format!("{}: {error}", path.display())))
    };
    let size = TMP.max(spec.bounds.memory_bytes / 8);
    tmpfs(&root.join("tmp"), size.min(spec.bounds.disk_bytes))?;
    let proc = root.join("proc");
    fs::create_dir_all(&proc).map_err(io(&proc))?;
    match mount(Some("proc"), &proc, Some("proc"), flags, none) {
        Ok(()) => held.push("proc".to_owned()),
        Err(error) => held.push(format!("-proc: {error}")),
    }
    let dev = root.join("dev");
    fs::create_dir_all(&dev).map_err(io(&dev))?;
    for name in DEVICES {
        let (from, to) = (Path::new("/dev").join(name), dev.join(name));
        touch(&to).map_err(io(&to))?;
        mount(Some(&from), &to, none, MsFlags::MS_BIND, none)
            .map_err(|error| (false, format!("{} cannot be mounted: {error}", from.display())))?;
    }
    for (name, target) in [
        ("fd", "/proc/self/fd"),
        ("stdin", "fd/0"),
        ("stdout", "fd/1"),
        ("stderr", "fd/2"),
    ] {
        symlink(target, dev.join(name)).map_err(io(&dev))?;
    }
    tmpfs(&dev.join("shm"), SHM)
}

/// Mounts the tool, the working directory, and the workspace paths that the scope names.
fn work(spec: &Spec, root: &Path) -> Result<(), Broken> {
    show(&spec.tool_dir, &below(root, Path::new(TOOL)), false)?;
    let to = below(root, Path::new(WORK));
    let Some(workspace) = &spec.workspace else {
        show(&spec.work_dir, &to, true)?;
        return read_only(&spec.work_dir, &to, &spec.read_only);
    };
    show(&spec.work_dir, &to, true)?;
    let space = below(root, Path::new(WORKSPACE));
    fs::create_dir_all(&space).map_err(io(&space))?;
    fs::set_permissions(&space, fs::Permissions::from_mode(0o755)).map_err(io(&space))?;
    for path in &spec.allowed {
        show_below(workspace, path, &space, true)?;
    }
    read_only(workspace, &space, &spec.read_only)
}

fn read_only(from: &Path, to: &Path, paths: &[PathBuf]) -> Result<(), Broken> {
    paths
        .iter()
        .try_for_each(|path| show_below(from, path, to, false))
}

/// Mounts a path from a directory that tools can write to, without following symlinks left by an earlier tool.
fn show_below(from: &Path, path: &Path, to: &Path, writable: bool) -> Result<(), Broken> {
    let whole = from.join(path);
    let held = directory::hold_below(from, path).map_err(io(&whole))?;
    let meta = held.metadata().map_err(io(&whole))?;
    let to = to.join(path);
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent).map_err(io(parent))?;
    }
    if meta.is_dir() {
        fs::create_dir_all(&to).map_err(io(&to))?;
    } else if meta.is_file() {
        touch(&to).map_err(io(&to))?;
    } else {
        return Err((
            true,
            format!("{} is neither a file nor a directory", whole.display()),
        ));
    }
    bind(
        &PathBuf::from(format!("/proc/self/fd/{}", held.as_raw_fd())),
        &to,
        writable,
    )
}

/// Pivots into `root` and detaches the old root, for this process and its children.
fn pivot(root: &Path) -> Result<(), String> {
    let failed = |what: &'static str| move |error: nix::Error| format!("{what}: {error}");
    let none: Option<&str> = None;
    nix::unistd::chdir(root).map_err(failed("the new root"))?;
    nix::unistd::pivot_root(".", ".").map_err(failed("the new root"))?;
    umount2(".", MntFlags::MNT_DETACH).map_err(failed("the old root"))?;
    nix::unistd::chdir("/").map_err(failed("the new root"))?;
    let flags =
        MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(none, "/", none, flags, none).map_err(failed("a root that is read only"))
}
