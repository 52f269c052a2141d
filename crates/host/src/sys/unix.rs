//! Owners, modes and socket options on Linux and macOS. [`crate::files`] states the invariants.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use nix::libc::{O_DIRECTORY, O_NOFOLLOW};

use crate::files::{Folder, Mode, folder_of};

const ROOT: u32 = 0;

/// Gives `file` the owner and the mode of the file that it replaces.
pub(crate) fn inherit(file: &File, before: &Metadata, mode: Mode, folder: Folder) -> io::Result<()> {
    let made = file.metadata()?;
    if (made.uid(), made.gid()) != (before.uid(), before.gid()) {
        let kept = fchown(file, Some(before.uid()), Some(before.gid())).is_ok();
        // The owner may change when a daemon replaces root's file in its data directory, or a user overwrites output.
        let may_take = folder == Folder::Data || matches!(mode, Mode::Umask(_));
        if !kept && made.uid() != before.uid() && !may_take {
            let whose = format!("it is user {}'s", before.uid());
            return Err(io::Error::new(ErrorKind::PermissionDenied, whose));
        }
    }
    let bits = match mode {
        Mode::Secret => before.mode() & 0o700 | 0o400,
        Mode::Initial(_) => before.mode() & 0o777,
        // For an executable, grant execute permission to everyone who has read permission.
        Mode::Umask(bits) => before.mode() & 0o666 | bits & 0o111 & (before.mode() >> 2),
    };
    set_mode(file, bits)
}

pub(crate) fn keep_access(file: &File, old: &File) -> io::Result<()> {
    let (made, before) = (file.metadata()?, old.metadata()?);
    let (uid, gid) = (before.uid(), before.gid());
    if (made.uid(), made.gid()) != (uid, gid) {
        let failed = |error| io::Error::other(format!("cannot set the owner {uid}:{gid}: {error}"));
        fchown(file, Some(uid), Some(gid)).map_err(failed)?;
    }
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{XattrFlags, fremovexattr, fsetxattr};
        let (has, wanted) = (attributes(file)?, attributes(old)?);
        // The new file may have inherited the directory's default ACL.
        if has.contains_key(ACL) && !wanted.contains_key(ACL) {
            fremovexattr(file, ACL)?;
        }
        // In reverse order `user.*` precedes the ACL, which may remove the write permission that setting them needs.
        for (name, value) in wanted.iter().rev().filter(|it| has.get(it.0) != Some(it.1)) {
            let failed = |error| io::Error::other(format!("cannot set {}: {error}", name.escape_ascii()));
            fsetxattr(file, &name[..], value, XattrFlags::empty()).map_err(failed)?;
        }
    }
    // New contents do not inherit a program's setuid and setgid bits.
    let bits = before.mode() & if before.mode() & 0o111 == 0 { 0o7777 } else { 0o777 };
    match file.metadata()?.mode() & 0o7777 == bits {
        true => Ok(()),
        false => file.set_permissions(Permissions::from_mode(bits)),
    }
}

#[cfg(target_os = "linux")]
const ACL: &[u8] = b"system.posix_acl_access";

/// A file's extended attributes, without those that vouch for its contents.
#[cfg(target_os = "linux")]
fn attributes(file: &File) -> io::Result<std::collections::BTreeMap<Vec<u8>, Vec<u8>>> {
    const LEFT_OUT: [&[u8]; 4] = [b"", b"security.capability", b"security.evm", b"security.ima"];
    // Linux limits both the list and each value to 64 KiB.
    let (mut names, mut value) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    let length = match rustix::fs::flistxattr(file, &mut names[..]) {
        Err(rustix::io::Errno::NOTSUP) => 0,
        listed => listed?,
    };
    let read = |name: &[u8]| {
        let length = rustix::fs::fgetxattr(file, name, &mut value[..])?;
        Ok((name.to_vec(), value[..length].to_vec()))
    };
    let names = names[..length].split(|byte| *byte == 0);
    names.filter(|name| !LEFT_OUT.contains(name)).map(read).collect()
}

pub(crate) fn mode_of_copy(file: &File) -> io::Result<u32> {
    // With an ACL, the group's bits are its mask, and do not say who can read.
    #[cfg(target_os = "linux")]
    if attributes(file)?.contains_key(ACL) {
        return Ok(0o600);
    }
    Ok(match file.metadata()?.mode() & 0o044 {
        0o044 => 0o644,
        _ => 0o600,
    })
}

fn set_mode(file: &File, bits: u32) -> io::Result<()> {
    if file.metadata()?.mode() & 0o777 == bits {
        return Ok(());
    }
    match file.set_permissions(Permissions::from_mode(bits)) {
        // Ignore the error, because FAT and some network file systems take modes from their mount options.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported) => Ok(()),
        other => other,
    }
}

/// When running as root, changes the owner of the new file at `path` to the owner of its parent directory.
fn adopt(file: &File, path: &Path, folder: Folder) -> io::Result<()> {
    if folder == Folder::Any || !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let owner = fs::metadata(folder_of(path))?;
    if file.metadata()?.uid() != ROOT || owner.uid() == ROOT {
        return Ok(());
    }
    match fchown(file, Some(owner.uid()), Some(owner.gid())) {
        // Root in a container may lack CAP_CHOWN, or a mapping for the owner.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::PermissionDenied | ErrorKind::InvalidInput
            ) =>
        {
            Ok(())
        }
        other => other,
    }
}

pub(crate) fn create_new(path: &Path, mode: Mode, folder: Folder) -> io::Result<File> {
    let bits = match mode {
        Mode::Secret => 0o600,
        Mode::Initial(bits) | Mode::Umask(bits) => bits,
    };
    let file = OpenOptions::new()
        .append(true)
        .create_new(true)
        .mode(bits)
        .open(path)?;
    if !matches!(mode, Mode::Umask(_)) {
        set_mode(&file, bits)?;
    }
    adopt(&file, path, folder)?;
    Ok(file)
}

pub(crate) fn open_append(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).open(path)
}

pub(crate) fn open_own(path: &Path) -> io::Result<File> {
    let check = |found: Metadata| {
        if found.is_file() && found.nlink() == 1 && found.uid() == nix::unistd::geteuid().as_raw() {
            return Ok(());
        }
        let message = format!("{} is in the way, and is not a file of this user", path.display());
        Err(io::Error::new(ErrorKind::PermissionDenied, message))
    };
    check(fs::symlink_metadata(path)?)?;
    let mut options = OpenOptions::new();
    let file = options
        .read(true)
        .append(true)
        .custom_flags(O_NOFOLLOW)
        .open(path)?;
    // Another user may have replaced the file since the first check.
    check(file.metadata()?).map(|()| file)
}

pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}

/// Fails if root would follow one user's link to another user's files.
pub(crate) fn check_link(at: &Path, next: &Path) -> io::Result<()> {
    let from = fs::symlink_metadata(at)?.uid();
    let to = fs::symlink_metadata(next).or_else(|_| fs::metadata(folder_of(next)))?;
    if nix::unistd::geteuid().is_root() && from != ROOT && from != to.uid() {
        let whose = format!(
            "user {from}'s link leads to user {}'s {}",
            to.uid(),
            next.display()
        );
        return Err(io::Error::new(ErrorKind::PermissionDenied, whose));
    }
    Ok(())
}

pub(crate) fn create_dir(path: &Path, bits: u32, folder: Folder) -> io::Result<()> {
    DirBuilder::new().mode(bits).create(path)?;
    let made = OpenOptions::new()
        .read(true)
        .custom_flags(O_DIRECTORY | O_NOFOLLOW)
        .open(path)?;
    set_mode(&made, bits)?;
    adopt(&made, path, folder)
}

pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    match File::open(dir) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        dir => dir?.sync_all(),
    }
}

/// Whether users other than the owner have access to the file.
#[must_use]
pub fn is_exposed(_path: &Path, found: &Metadata) -> bool {
    found.mode() & 0o077 != 0
}

/// Makes an unconnected socket report ICMP errors, where the system can. Only Linux can.
pub fn report_icmp_errors(socket: &UdpSocket) {
    // Ignore a failure, because the option only helps to detect a dead peer sooner.
    #[cfg(target_os = "linux")]
    let _ = {
        use nix::sys::socket::{setsockopt, sockopt};
        match socket.local_addr() {
            Ok(address) if address.is_ipv4() => setsockopt(socket, sockopt::Ipv4RecvErr, &true),
            _ => setsockopt(socket, sockopt::Ipv6RecvErr, &true),
        }
    };
    let _ = socket;
}

/// Discards up to `limit` queued ICMP errors, which would otherwise fill the socket's receive buffer.
pub fn drain_icmp_errors(socket: &impl AsRawFd, limit: usize) {
    #[cfg(target_os = "linux")]
    for _ in 0..limit {
        use nix::sys::socket::{MsgFlags, recv};
        let flags = MsgFlags::MSG_ERRQUEUE | MsgFlags::MSG_DONTWAIT;
        if recv(socket.as_raw_fd(), &mut [0; 64], flags).is_err() {
            return;
        }
    }
    let _ = (socket, limit);
}
