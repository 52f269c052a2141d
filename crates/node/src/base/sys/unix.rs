//! The agent's process, its files and the machine's state on Linux and macOS.

pub(crate) mod beneath;

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use nix::sys::signal::Signal::{SIGKILL, SIGTERM};
use nix::unistd::Pid;
use palyra_host::error::Result;

/// Prepares this process to be the agent. A `detached` one starts a new session, so that it outlives the terminal.
pub(crate) fn become_agent(detached: bool) -> Result<()> {
    if detached {
        // This fails only if the process already leads its group, which is acceptable.
        let _ = nix::unistd::setsid();
    }
    Ok(())
}

/// Replaces this process with the program. Returns only on failure.
pub(crate) fn execute(command: &mut std::process::Command) -> io::Error {
    command.exec()
}

/// Asks an agent to stop. It is not an error if the process has exited.
pub(crate) fn ask_to_stop(pid: u32) -> io::Result<()> {
    send(pid, SIGTERM)
}

/// Kills an agent. It is not an error if the process has exited.
pub(crate) fn kill(pid: u32) -> io::Result<()> {
    send(pid, SIGKILL)
}

fn send(pid: u32, signal: nix::sys::signal::Signal) -> io::Result<()> {
    let target = i32::try_from(pid).map_err(io::Error::other)?;
    match nix::sys::signal::kill(Pid::from_raw(target), signal) {
        Ok(()) | Err(nix::errno::Errno::ESRCH) => Ok(()),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Sends this process's standard output and standard error to `log`.
pub(crate) fn redirect_output(log: File) -> io::Result<()> {
    nix::unistd::dup2_stdout(&log)?;
    Ok(nix::unistd::dup2_stderr(&log)?)
}

/// Shortens the file at `path`, which is open for appending as `file`.
pub(crate) fn truncate(file: &File, _path: &Path, length: u64) -> io::Result<()> {
    file.set_len(length)
}

/// Prepares for replacing the file that is open as `file`. Unix can replace open files.
pub(crate) fn release(_file: &mut File) -> io::Result<()> {
    Ok(())
}

pub(crate) fn default_dir() -> PathBuf {
    let base = std::env::var_os("XDG_DATA_HOME")
        .filter(|value| !value.is_empty())
        .map(PathBuf::from);
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap_or_else(|| "/".into())).join(".local/share");
    base.unwrap_or_else(home).join("palyra/node")
}

/// Protects an empty directory that becomes a data directory. On Unix the modes of its subdirectories do that.
pub(crate) fn adopt(_dir: &Path) -> Result<()> {
    Ok(())
}

/// Fails if other users control the data directory. On Unix its owner chooses that.
pub(crate) fn check_private(_dir: &Path) -> Result<()> {
    Ok(())
}

/// The host name, or an empty string if it cannot be read.
pub(crate) fn host_name() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    name.to_str().unwrap_or_default().trim().to_owned()
}

/// The size and the available space of the file system that holds `path`, in bytes.
#[allow(
    clippy::unnecessary_cast,
    reason = "the numbers have 32 bits on some platforms"
)]
pub(crate) fn disk(path: &Path) -> Option<(u64, u64)> {
    let stat = nix::sys::statvfs::statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size() as u64);
    Some((bytes(stat.blocks() as u64), bytes(stat.blocks_available() as u64)))
}

/// Asks the kernel for the IPv4 addresses of all interfaces.
pub(crate) fn ipv4() -> Vec<(String, IpAddr)> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let assigned = interfaces.filter_map(|interface| {
        let address = interface.address?.as_sockaddr_in()?.ip();
        Some((interface.interface_name, IpAddr::V4(address)))
    });
    assigned.collect()
}

/// Asks the kernel for the hardware addresses of the interfaces that have one.
pub(crate) fn link_addresses() -> Vec<(String, [u8; 6])> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let assigned = interfaces.filter_map(|interface| {
        let address = interface.address?.as_link_addr()?.addr()?;
        Some((interface.interface_name, address))
    });
    assigned.collect()
}
