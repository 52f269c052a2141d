//! Mounts and unmounts a [`FaultFs`], and probes whether the machine allows FUSE mounts.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use fuser::{BackgroundSession, Config, MountOption, SessionACL};
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};

use crate::driver::Driver;
use crate::shared::{Handle, Settings};

/// Why a file system could not be mounted.
#[derive(Debug)]
pub struct MountError {
    path: PathBuf,
    cause: String,
    next: &'static str,
}

impl fmt::Display for MountError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        write!(f, "cannot mount faultfs on {path}: {}; {}", self.cause, self.next)
    }
}

impl std::error::Error for MountError {}

impl MountError {
    fn new(path: &Path, error: &io::Error) -> MountError {
        let errno = error.raw_os_error().map(Errno::from_raw);
        let next = match errno {
            Some(Errno::EPERM | Errno::EACCES) => {
                "run as root, or inside `unshare --user --map-root-user --mount`"
            }
            Some(Errno::ENOENT | Errno::ENODEV | Errno::ENXIO) => "load FUSE with `modprobe fuse`",
            _ => "see `jepsen doctor`",
        };
        MountError {
            path: path.to_owned(),
            cause: error.to_string(),
            next,
        }
    }
}

/// A mounted file system. Dropping it aborts pending requests and unmounts it.
#[derive(Debug)]
pub struct FaultFs {
    handle: Handle,
    path: PathBuf,
    session: Option<BackgroundSession>,
}

/// The FUSE device.
const DEVICE: &str = "/dev/fuse";

impl FaultFs {
    /// Mounts an empty file system on the directory `at`, in this thread's mount namespace. Its data lives in this
    /// process's memory, within the limits of `settings`, and is lost when the process exits.
    ///
    /// # Errors
    /// FUSE is unavailable or mounting is not permitted. The message says what to do.
    pub fn mount(at: &Path, settings: &Settings) -> Result<FaultFs, MountError> {
        let failed = |error: io::Error| MountError::new(at, &error);
        // Open the device first, because the library's fallback to a helper program would hide the cause of a failure.
        std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(DEVICE)
            .map_err(|error| MountError::new(Path::new(DEVICE), &error))?;
        let handle = Handle::new(settings).map_err(failed)?;
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("faultfs".to_owned()),
            MountOption::DefaultPermissions,
            MountOption::NoAtime,
        ];
        config.acl = SessionACL::All;
        let driver = Driver {
            handle: handle.clone(),
        };
        let session = fuser::spawn_mount(driver, at, &config).map_err(failed)?;
        Ok(FaultFs {
            handle,
            path: at.to_owned(),
            session: Some(session),
        })
    }

    /// Returns a handle for injecting faults.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Unmounts the file system even if it is in use. Its users' requests then fail.
    ///
    /// # Errors
    /// The operating system's error, for example in a different mount namespace from [`FaultFs::mount`].
    pub fn unmount(mut self) -> io::Result<()> {
        self.end()
    }

    fn end(&mut self) -> io::Result<()> {
        let Some(session) = self.session.take() else {
            return Ok(());
        };
        // A forced unmount aborts pending requests, including stalled ones, and stops the session's thread.
        umount2(&self.path, MntFlags::MNT_FORCE | MntFlags::MNT_DETACH)?;
        self.handle.room.release_all();
        match session.join() {
            // Expected after a forced unmount: the thread saw the abort before the unmount.
            Err(error) if error.raw_os_error() == Some(Errno::ECONNABORTED as i32) => Ok(()),
            ended => ended,
        }
    }
}

impl Drop for FaultFs {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            eprintln!("faultfs: {} is still mounted: {error}", self.path.display());
        }
    }
}

/// Tests whether this thread can mount a faultfs: mounts one on `at`, writes and reads a file, and unmounts it.
///
/// # Errors
/// The reason why mounting or using it failed.
pub fn probe(at: &Path) -> Result<(), MountError> {
    let mounted = FaultFs::mount(at, &Settings::default())?;
    let file = mounted.path().join("probe");
    let used = std::fs::write(&file, b"probe").and_then(|()| std::fs::read(&file));
    let result = match used {
        Ok(bytes) if bytes == b"probe" => Ok(()),
        Ok(_) => Err(io::Error::other("what was written does not read back")),
        Err(error) => Err(error),
    };
    result
        .and_then(|()| mounted.unmount())
        .map_err(|error| MountError::new(at, &error))
}
