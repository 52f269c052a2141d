//! The control channel on Unix: a socket in the data directory, which only the directory's owner can reach.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use palyra_host::error::{Error, Result};
use tokio::net::UnixListener;

use crate::data_dir::DataDir;

pub(crate) use tokio::net::UnixStream as Stream;

/// The agent's end of the channel.
pub(crate) struct Listener(UnixListener);

impl Listener {
    /// Waits for the next client. Cancel safe.
    pub(crate) async fn accept(&mut self) -> io::Result<Stream> {
        Ok(self.0.accept().await?.0)
    }
}

/// The path to the socket. It leads through `/proc/self/fd` if that exists, because the real path may be too long.
struct Address {
    _dir: File,
    path: PathBuf,
}

fn address(data: &DataDir) -> io::Result<Address> {
    let dir = File::open(data.run_dir())?;
    let short = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    let path = if short.is_dir() {
        short.join("agent.sock")
    } else {
        data.run_dir().join("agent.sock")
    };
    Ok(Address { _dir: dir, path })
}

/// Binds the socket, replacing a stale one. Call with the data directory's lock held.
pub(crate) fn bind(data: &DataDir) -> Result<Listener> {
    let shown = data.run_dir().join("agent.sock");
    data.remove("run/agent.sock")?;
    let address = address(data).map_err(|error| Error::io("open", &data.run_dir(), &error))?;
    let listener =
        UnixListener::bind(&address.path).map_err(|error| Error::io("listen on", &shown, &error))?;
    std::fs::set_permissions(&shown, Permissions::from_mode(0o600))
        .map_err(|error| Error::io("protect", &shown, &error))?;
    Ok(Listener(listener))
}

/// Connects to the agent of this data directory.
pub(crate) async fn connect(data: &DataDir) -> io::Result<Stream> {
    let address = address(data)?;
    Stream::connect(&address.path).await
}
