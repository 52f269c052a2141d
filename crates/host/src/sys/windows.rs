//! Files on Windows, and safe wrappers for the Win32 calls that the standard library lacks.
//!
//! Invariants: every `unsafe` block of the agent is in this module and states why it is sound; every handle that a call
//! returns is owned at once; a secret file has its ACL from the moment it exists.
#![allow(unsafe_code)]

pub mod acl;
pub mod machine;
pub mod process;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::windows::ffi::OsStrExt;
use std::os::windows::fs::OpenOptionsExt;
use std::os::windows::io::{FromRawHandle, OwnedHandle};
use std::path::Path;
use std::ptr::null_mut;
use std::time::Duration;

use windows_sys::Win32::Foundation::{ERROR_SHARING_VIOLATION, HANDLE, INVALID_HANDLE_VALUE};
use windows_sys::Win32::Storage::FileSystem as win;

use crate::files::{Folder, Mode, folder_of};
use acl::Descriptor;

/// Virus scanners and indexers open new files for a moment, and meanwhile a rename fails.
const RENAME_TRIES: u32 = 40;
const RENAME_PAUSE: Duration = Duration::from_millis(25);

/// Converts text to the NUL-terminated UTF-16 of Win32.
fn wide(text: impl AsRef<OsStr>) -> io::Result<Vec<u16>> {
    let units: Vec<u16> = text.as_ref().encode_wide().collect();
    if units.contains(&0) {
        return Err(io::Error::new(ErrorKind::InvalidInput, "a name contains NUL"));
    }
    Ok([units, vec![0]].concat())
}

/// Converts the path of a file that need not exist. The canonical form of its directory has no length limit.
fn wide_path(path: &Path) -> io::Result<Vec<u16>> {
    let name = path.file_name().ok_or(ErrorKind::InvalidInput)?;
    wide(fs::canonicalize(folder_of(path))?.join(name))
}

/// Converts the `BOOL` that a call has just returned.
fn check(succeeded: i32) -> io::Result<()> {
    match succeeded {
        0 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Takes the handle that a call has just returned, or its error.
///
/// # Safety
/// `handle` is null, `INVALID_HANDLE_VALUE`, or an open handle that nothing else closes.
unsafe fn own(handle: HANDLE) -> io::Result<OwnedHandle> {
    if handle.is_null() || handle == INVALID_HANDLE_VALUE {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the caller guarantees it.
    Ok(unsafe { OwnedHandle::from_raw_handle(handle) })
}

/// Does nothing: the new file has the ACL of a secret, or that of its directory.
pub(crate) fn inherit(_: &File, _: &Metadata, _: Mode, _: Folder) -> io::Result<()> {
    Ok(())
}

pub(crate) fn create_new(path: &Path, mode: Mode, _: Folder) -> io::Result<File> {
    if mode != Mode::Secret {
        return OpenOptions::new()
            .read(true)
            .append(true)
            .create_new(true)
            .open(path);
    }
    let (name, descriptor) = (wide_path(path)?, Descriptor::inside(folder_of(path))?);
    let access = win::FILE_GENERIC_READ | (win::FILE_GENERIC_WRITE & !win::FILE_WRITE_DATA);
    let share = win::FILE_SHARE_READ | win::FILE_SHARE_WRITE | win::FILE_SHARE_DELETE;
    let (attributes, flags) = (descriptor.attributes(), win::FILE_FLAG_OPEN_REPARSE_POINT);
    // SAFETY: the name is NUL-terminated, the descriptor outlives the call, and the handle is new.
    let file = unsafe {
        own(win::CreateFileW(
            name.as_ptr(),
            access,
            share,
            &attributes,
            win::CREATE_NEW,
            flags,
            null_mut(),
        ))
    };
    Ok(file?.into())
}

pub(crate) fn open_append(path: &Path) -> io::Result<File> {
    // A handle that can only append cannot be locked.
    OpenOptions::new().read(true).append(true).open(path)
}

pub(crate) fn open_own(path: &Path) -> io::Result<File> {
    open_append(path)
}

pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let is_in_use = |error: &io::Error| {
        error.kind() == ErrorKind::PermissionDenied
            || error.raw_os_error() == Some(ERROR_SHARING_VIOLATION.cast_signed())
    };
    for _ in 1..RENAME_TRIES {
        match fs::rename(from, to) {
            Err(error) if is_in_use(&error) => std::thread::sleep(RENAME_PAUSE),
            renamed => return renamed,
        }
    }
    fs::rename(from, to)
}

/// Accepts every link, because only those whom a data directory's ACL trusts can create one in it.
pub(crate) fn check_link(_: &Path, _: &Path) -> io::Result<()> {
    Ok(())
}

pub(crate) fn create_dir(path: &Path, bits: u32, _: Folder) -> io::Result<()> {
    if Mode::from_bits(bits) != Mode::Secret {
        return fs::create_dir(path);
    }
    let (name, descriptor) = (wide_path(path)?, Descriptor::inside(folder_of(path))?);
    // SAFETY: the name is NUL-terminated, and the descriptor outlives the call.
    check(unsafe { win::CreateDirectoryW(name.as_ptr(), &descriptor.attributes()) })
}

pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).custom_flags(win::FILE_FLAG_BACKUP_SEMANTICS);
    // NTFS can flush a directory. Other file systems refuse, and have no other way.
    let _ = options.open(dir).and_then(|dir| dir.sync_all());
    Ok(())
}

/// Whether anyone but this user, administrators and the system has access to the file, or its ACL cannot be read.
#[must_use]
pub fn is_exposed(path: &Path, _: &Metadata) -> bool {
    !matches!(acl::stranger(path, acl::Access::Any), Ok(None))
}

/// Does nothing: Windows has no queue of ICMP errors.
pub fn report_icmp_errors(_: &std::net::UdpSocket) {}

/// Does nothing: Windows has no queue of ICMP errors.
pub fn drain_icmp_errors<S>(_: &S, _: usize) {}
