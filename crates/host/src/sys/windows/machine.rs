//! The machine's name, memory, disks and uptime.

use std::path::Path;
use std::ptr::null_mut;
use std::time::Duration;

use windows_sys::Win32::Storage::FileSystem::GetDiskFreeSpaceExW;
use windows_sys::Win32::System::SystemInformation as info;

use super::{check, wide};

/// The host name, without its domain.
#[must_use]
pub fn host_name() -> Option<String> {
    let mut name = [0u16; 256];
    let mut length = name.len() as u32;
    // SAFETY: the call writes at most `length` units.
    check(unsafe { info::GetComputerNameExW(info::ComputerNameDnsHostname, name.as_mut_ptr(), &mut length) })
        .ok()?;
    String::from_utf16(name.get(..length as usize)?).ok()
}

/// The total and the available memory, in bytes.
#[must_use]
pub fn memory() -> Option<(u64, u64)> {
    let mut status = info::MEMORYSTATUSEX {
        dwLength: size_of::<info::MEMORYSTATUSEX>() as u32,
        ..Default::default()
    };
    // SAFETY: the structure states its own size.
    check(unsafe { info::GlobalMemoryStatusEx(&mut status) }).ok()?;
    Some((status.ullTotalPhys, status.ullAvailPhys))
}

/// The size and the available space of the volume that holds `dir`, in bytes.
#[must_use]
pub fn disk(dir: &Path) -> Option<(u64, u64)> {
    let (name, mut total, mut available) = (wide(dir).ok()?, 0, 0);
    // SAFETY: the name is NUL-terminated, and the unwanted result may be null.
    check(unsafe { GetDiskFreeSpaceExW(name.as_ptr(), &mut available, &mut total, null_mut()) }).ok()?;
    Some((total, available))
}

/// The time since boot.
#[must_use]
pub fn uptime() -> Duration {
    // SAFETY: the call has no arguments.
    Duration::from_millis(unsafe { info::GetTickCount64() })
}
