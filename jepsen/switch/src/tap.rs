//! A [`Tap`] is a virtual Ethernet device in a network namespace, whose frames this process reads and writes.
//!
//! This module has the crate's only unsafe code, for one `ioctl`.
#![allow(unsafe_code)]

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::sched::{CloneFlags, setns};

/// The longest frame at the standard MTU, in bytes, with room for two VLAN tags.
pub const FRAME_MAX: usize = 1522;

const DEVICE: &str = "/dev/net/tun";

/// A TAP device. Dropping it removes the device.
pub struct Tap {
    file: File,
    name: String,
}

impl Tap {
    /// Creates the device `name` in the network namespace at `namespace`, such as `/run/netns/r1`. The device is down
    /// and has no address until `ip -n r1 addr add ... dev NAME; ip -n r1 link set NAME up`.
    ///
    /// # Errors
    /// The namespace does not exist, the device cannot be opened (no root, or no TUN in this kernel), or the name is
    /// taken or longer than 15 bytes. The error says which.
    pub fn open(namespace: &Path, name: &str) -> io::Result<Tap> {
        let place = File::open(namespace)
            .map_err(|error| said(&error, &format!("no namespace {}", namespace.display())))?;
        let name = name.to_owned();
        // Enter the namespace on a separate thread, so that the rest of the process stays in its own namespace.
        let thread = std::thread::Builder::new().name(format!("tap-{name}"));
        let made = thread.spawn(move || {
            setns(&place, CloneFlags::CLONE_NEWNET)
                .map_err(|error| said(&error.into(), "the namespace can't be entered"))?;
            Tap::here(&name)
        })?;
        made.join()
            .map_err(|_| io::Error::other("the thread that makes a TAP device has panicked"))?
    }

    /// Creates the device `name` in the calling thread's network namespace.
    ///
    /// # Errors
    /// As for [`Tap::open`].
    pub fn here(name: &str) -> io::Result<Tap> {
        let bytes = name.as_bytes();
        // SAFETY: `ifreq` is plain data, for which all zeros is a valid value.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        if bytes.is_empty() || bytes.len() >= request.ifr_name.len() {
            let why = format!("`{name}` is no name of a device: 1 to 15 bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
            .open(DEVICE)
            .map_err(|error| said(&error, &format!("{DEVICE} can't be opened")))?;
        for (to, from) in request.ifr_name.iter_mut().zip(bytes) {
            *to = *from as libc::c_char;
        }
        request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI) as libc::c_short;
        // SAFETY: `file` is an open descriptor of the TUN device, and `request` outlives the call.
        let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF as _, &raw mut request) };
        if result != 0 {
            let error = io::Error::last_os_error();
            return Err(said(&error, &format!("the device {name} can't be made")));
        }
        Ok(Tap {
            file,
            name: name.to_owned(),
        })
    }

    /// Returns the device's name in its namespace.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Reads a frame that the namespace has sent and returns its length, or `None` if no frame is waiting.
    ///
    /// # Errors
    /// The device's I/O errors. A device that is down returns `None` instead.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        match (&self.file).read(buffer) {
            Ok(length) => Ok(Some(length)),
            Err(error) if down(&error) || error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(said(&error, &format!("device {}", self.name))),
        }
    }

    /// Sends a frame into the namespace. Returns false, and drops the frame, if the device is down or full or rejects
    /// the frame as malformed.
    ///
    /// # Errors
    /// The device's other I/O errors.
    pub fn send(&self, frame: &[u8]) -> io::Result<bool> {
        match (&self.file).write(frame) {
            Ok(_) => Ok(true),
            Err(error) if down(&error) || error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(false),
            Err(error) => Err(said(&error, &format!("device {}", self.name))),
        }
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Whether the error means that the device is down.
fn down(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EIO | libc::EBADFD | libc::ENETDOWN | libc::ENOBUFS)
    )
}

fn said(error: &io::Error, what: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}
