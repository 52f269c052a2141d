//! The control channel on Unix: a socket in the data directory, which only the directory's owner can reach.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use palyra_host::error::{Error, Result};
use palyra_host::reserve::is_full;
use tokio::net::UnixListener;

use crate::data_dir::DataDir;

pub(crate) use tokio::net::UnixStream as Stream;

/// How often the agent tries to create its socket on a full disk.
const BIND_INTERVAL: Duration = Duration::from_secs(2);

/// The agent's end of the channel.
pub(crate) struct Listener {
    data: DataDir,
    /// `None` while the disk has no inode for the socket.
    socket: Option<UnixListener>,
}

impl Listener {
    /// Waits for the next client. Cancel safe.
    pub(crate) async fn accept(&mut self) -> io::Result<Stream> {
        loop {
            if let Some(socket) = &self.socket {
                return Ok(socket.accept().await?.0);
            }
            tokio::time::sleep(BIND_INTERVAL).await;
            self.socket = try_bind(&self.data).map_err(|error| io::Error::other(error.message))?;
        }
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
    let socket = try_bind(data)?;
    if socket.is_none() {
        // The agent must still connect to the cluster, so that a job can make room.
        tracing::warn!(
            "the disk is full, so commands on this machine cannot reach the agent until there is room"
        );
    }
    Ok(Listener {
        data: data.clone(),
        socket,
    })
}

/// Returns `None` if the disk is full.
fn try_bind(data: &DataDir) -> Result<Option<UnixListener>> {
    let shown = data.run_dir().join("agent.sock");
    data.remove("run/agent.sock")?;
    let address = address(data).map_err(|error| Error::io("open", &data.run_dir(), &error))?;
    let listener = match UnixListener::bind(&address.path) {
        Err(error) if is_full(&error) => return Ok(None),
        bound => bound.map_err(|error| Error::io("listen on", &shown, &error))?,
    };
    std::fs::set_permissions(&shown, Permissions::from_mode(0o600))
        .map_err(|error| Error::io("protect", &shown, &error))?;
    Ok(Some(listener))
}

/// Connects to the agent of this data directory.
pub(crate) async fn connect(data: &DataDir) -> io::Result<Stream> {
    let address = address(data)?;
    Stream::connect(&address.path).await
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use crate::base::small_disk::SmallDisk;
    use crate::config::options::{Options, remember};
    use crate::data_dir::lock::{DirLock, record_owner};

    #[tokio::test(start_paused = true)]
    async fn start_needs_no_free_inode_and_the_socket_appears_once_there_is_room() {
        let Some(disk) = SmallDisk::mount() else { return };
        let data = DataDir::create(&disk.path().join("node")).unwrap();
        drop(DirLock::agent(&data).unwrap());
        data.reserve().fill().unwrap();
        disk.fill();
        let _lock = DirLock::agent(&data).unwrap().unwrap();
        record_owner(&data).unwrap();
        remember(&data, &Options::default()).unwrap();
        let mut listener = bind(&data).unwrap();
        connect(&data).await.unwrap_err();
        disk.make_room();
        tokio::time::timeout(2 * BIND_INTERVAL, listener.accept())
            .await
            .unwrap_err();
        let _client = connect(&data).await.unwrap();
        listener.accept().await.unwrap();
    }
}
