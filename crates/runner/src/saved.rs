//! Makes an encrypted copy of the data that a bundle's services name in `save`. [`restore`] puts one back.
//!
//! Invariants: a copy has every named path, or it fails; no link of a service is followed; a service that was stopped
//! for the copy is started again, whatever else fails.

pub(super) mod restore;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;
use palyra_bundle::saved::{Attributes, Method, Packer, Save, components};
use palyra_bundle::{Installed, Manifest, Service};
use palyra_host::files::{self, Folder};
use palyra_host::systemd::call;

use crate::services::{DIRECTORY, Postponement, instance, label, unit};
use crate::steps::{self, Refusal};
use crate::{SOCKET, SaveData, Settings, containers, data, import, saved_file, store, units};

/// How long a service may take to release its lock again, after the agent has found it free.
const LOCK_WAIT: Duration = Duration::from_secs(10);
/// The room that a copy leaves for the services, in bytes.
const MARGIN: u64 = 16 << 20;
/// The most directories above a saved file. Each takes a file descriptor.
const DEPTH_MAX: usize = 64;

/// Writes the copy to [`saved_file`], where only the agent can read it.
pub(super) fn save(settings: &Settings, request: &SaveData) -> Result<(), Refusal> {
    let name = &request.bundle;
    steps::change(name, |found| {
        let current = found.state.current().filter(|_| found.state.tried().is_none());
        let current = current.ok_or(format!("{name} is not installed, or is on trial"))?;
        let copy = store().installed(name, current);
        let manifest = import::verify_services(settings, copy.head())?;
        let written = write_copy(settings, request, &copy, &manifest);
        if written.is_err() {
            discard(name)?;
        }
        Ok(written?)
    })
}

/// Deletes the copy that the agent has uploaded.
pub(super) fn discard(bundle: &str) -> Result<(), Refusal> {
    palyra_bundle::check_name(bundle)?;
    let _ = fs::remove_file(saved_file(bundle));
    Ok(())
}

fn write_copy(
    settings: &Settings,
    request: &SaveData,
    copy: &Installed,
    manifest: &Manifest,
) -> Result<(), String> {
    let unwritable = |error: io::Error| format!("the copy cannot be written: {error}");
    let file = Limited::create(&saved_file(&copy.name), request.max_bytes).map_err(unwritable)?;
    let mut packer = Packer::new(file, &request.key).map_err(unwritable)?;
    let saving = manifest
        .services
        .iter()
        .filter_map(|service| Some((service, service.save.as_ref()?)));
    let (in_place, by_command): (Vec<_>, Vec<_>) = saving.partition(|(_, save)| save.method.is_some());
    for (service, save) in by_command {
        let label = label(&copy.name, &service.name);
        let output = Path::new("/var/cache/private").join(DIRECTORY).join(&label);
        data::remove(&output).map_err(unwritable)?;
        let bytes_before = packer.bytes();
        let packed = units::run_save_command(settings, copy, manifest, service)
            .and_then(|()| pack(&mut packer, service, save, &output));
        let _ = data::remove(&output);
        packed?;
        // A command that only seems to succeed must not displace the good copies with empty ones.
        if packer.bytes() == bytes_before {
            let name = &service.name;
            return Err(format!(
                "`save.command` of the service {name} has written nothing to $PALYRA_SAVE_DIR"
            ));
        }
    }
    if !in_place.is_empty() {
        pack_in_place(&mut packer, &copy.name, &in_place)?;
    }
    packer.finish().map(drop).map_err(unwritable)
}

/// Reads the state directories at one moment, while no application works on them.
fn pack_in_place(
    packer: &mut Packer<Limited>,
    bundle: &str,
    services: &[(&Service, &Save)],
) -> Result<(), String> {
    let label_of = |service: &Service| label(bundle, &service.name);
    let stopping = services
        .iter()
        .filter(|(_, save)| save.method == Some(Method::Stop));
    let stopping = Vec::from_iter(stopping.map(|(service, _)| unit(&label_of(service))));
    if !stopping.is_empty() {
        // A service may need its lock to exit, so this only waits for a moment without work.
        drop(take_locks(bundle)?);
    }
    let instances = || Vec::from_iter(services.iter().map(|(service, _)| instance(&label_of(service))));
    while_stopped(&stopping, || {
        let before = instances();
        let _locks = take_locks(bundle)?;
        for (service, save) in services {
            pack(packer, service, save, &data::root().join(label_of(service)))?;
        }
        // Each run of a service has a new lock.
        if instances() != before {
            return Err("a service has started or stopped while its files were read".to_owned());
        }
        Ok(())
    })
}

fn take_locks(bundle: &str) -> Result<Vec<File>, String> {
    let began = Instant::now();
    loop {
        match Postponement::new(Some(bundle), Duration::ZERO).try_lock() {
            Ok(locks) => return Ok(locks),
            Err(label) if began.elapsed() >= LOCK_WAIT => {
                return Err(format!("the service {label} does not release its lock"));
            }
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Stops those of the units that run, does the work, and starts them again.
fn while_stopped(all: &[String], work: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    let is_started = |name: &&str| {
        let state = call("systemctl", &["show", "--value", "-p", "ActiveState", name]);
        !matches!(state.as_deref(), Ok("inactive" | "failed"))
    };
    let started = Vec::from_iter(all.iter().map(String::as_str).filter(is_started));
    if started.is_empty() {
        return work();
    }
    let _restarter = Restarter::start(&started)?;
    let done = units::systemctl("stop", &started).and_then(|_| work());
    // Whether a service works again is for the agent to judge.
    drop(units::systemctl("start", &started));
    done
}

/// A transient unit that starts services if this process is killed. It waits for a lock that this process holds.
struct Restarter {
    unit: String,
    path: String,
    _lock: File,
}

impl Restarter {
    fn start(services: &[&str]) -> Result<Restarter, String> {
        let unit = format!("palyra-restart-{}", std::process::id());
        let path = format!("/run/{unit}.lock");
        let opened = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path);
        let locked = opened.and_then(|file| file.lock().map(|()| file));
        let lock = locked.map_err(|error| format!("{path}: {error}"))?;
        let command = [
            "--collect",
            "--unit",
            &unit,
            "flock",
            &path,
            "systemctl",
            "start",
            "--",
        ];
        call("systemd-run", &[&command, services].concat()).map_err(|error| error.message)?;
        Ok(Restarter {
            unit,
            path,
            _lock: lock,
        })
    }
}

impl Drop for Restarter {
    fn drop(&mut self) {
        drop(units::systemctl("stop", &[&self.unit]));
        let _ = fs::remove_file(&self.path);
    }
}

fn pack(packer: &mut Packer<Limited>, service: &Service, save: &Save, dir: &Path) -> Result<(), String> {
    for path in &save.paths {
        let names = components(path).unwrap_or_default();
        let packed = open(dir)
            .and_then(|top| {
                names
                    .iter()
                    .try_fold(top, |parent, name| open(&inside(&parent).join(name)))
            })
            .and_then(|found| {
                add(
                    packer,
                    &found,
                    &[&[service.name.as_str()], &names[..]].concat().join("/"),
                )
            });
        // Viewers see the cause, so it has only the names that the manifest has.
        packed.map_err(|error| match error.kind() {
            ErrorKind::NotFound => format!("{path} of the service {} is missing", service.name),
            _ => format!("{path} of the service {}: {error}", service.name),
        })?;
    }
    Ok(())
}

/// Opens a file or a directory without following a link, and without waiting for the other end of a pipe.
fn open(path: &Path) -> io::Result<File> {
    if fs::symlink_metadata(path)?.is_symlink() {
        return Err(io::Error::other("a symbolic link cannot be saved"));
    }
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    File::options().read(true).custom_flags(flags.bits()).open(path)
}

/// The path of an open directory. It stays that directory if the service renames one above it.
fn inside(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}", dir.as_raw_fd()).into()
}

fn attributes_of(metadata: &fs::Metadata) -> Attributes {
    Attributes {
        user: containers::inner_id(metadata.uid()),
        group: containers::inner_id(metadata.gid()),
        mode: metadata.mode() & 0o777,
        modified: u64::try_from(metadata.mtime()).unwrap_or(0),
    }
}

fn add(packer: &mut Packer<Limited>, mut found: &File, path: &str) -> io::Result<()> {
    let metadata = found.metadata()?;
    if metadata.is_file() {
        return packer.file(path, metadata.len(), attributes_of(&metadata), &mut found);
    } else if !metadata.is_dir() {
        return Err(io::Error::other("only files and directories can be saved"));
    } else if path.matches('/').count() >= DEPTH_MAX {
        return Err(io::Error::other(format!(
            "it has more than {DEPTH_MAX} levels of directories"
        )));
    }
    packer.directory(path, attributes_of(&metadata))?;
    for entry in fs::read_dir(inside(found))? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_socket() || kind.is_fifo() {
            continue;
        }
        let name = entry.file_name().into_string();
        let name = name.map_err(|_| io::Error::other("the name of a file is not UTF-8"))?;
        add(packer, &open(&entry.path())?, &format!("{path}/{name}"))?;
    }
    Ok(())
}

/// A file that refuses to grow past the schedule's limit, or to fill the disk.
struct Limited {
    file: File,
    dir: PathBuf,
    written: u64,
    max_bytes: u64,
}

impl Limited {
    fn create(path: &Path, max_bytes: u64) -> io::Result<Limited> {
        let dir = files::folder_of(path);
        files::make_dir(dir, 0o755, Folder::Any)?;
        let _ = fs::remove_file(path);
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        std::os::unix::fs::fchown(&file, None, Some(fs::metadata(SOCKET)?.gid()))?;
        file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o640))?;
        Ok(Limited {
            file,
            dir: dir.to_owned(),
            written: 0,
            max_bytes,
        })
    }
}

impl Write for Limited {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.written + bytes.len() as u64 > self.max_bytes {
            return Err(io::Error::other(format!(
                "the copy is larger than {} bytes; raise it with `palyra data save DEPLOYMENT --max-size 1GB`",
                self.max_bytes
            )));
        }
        data::check_free(&self.dir, MARGIN)?;
        let written = self.file.write(bytes)?;
        self.written += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
