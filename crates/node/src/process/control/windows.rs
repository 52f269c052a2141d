//! The control channel on Windows: a local named pipe that only the agent's account and administrators can open.
//!
//! Any user can create a pipe with any unused name. So the name is random, and clients read it from the data directory.

use std::io;
use std::time::Duration;

use palyra_host::error::{Error, Result};
use palyra_host::sys::acl::private_pipe;
use palyra_worker::files::write_atomic;
use tokio::net::windows::named_pipe::{ClientOptions, NamedPipeClient};

use crate::data_dir::DataDir;

pub(crate) use tokio::net::windows::named_pipe::NamedPipeServer as Stream;

/// The file that holds the end of the pipe's name.
const FILE: &str = "agent.sock";
const PREFIX: &str = r"\\.\pipe\palyra-agent-";
/// `ERROR_PIPE_BUSY`: another client has taken the waiting instance.
const BUSY: i32 = 231;
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// The agent's end of the channel. One instance always exists, so nobody else can take the name.
pub(crate) struct Listener {
    name: String,
    waiting: Stream,
}

impl Listener {
    /// Waits for the next client. Cancel safe.
    pub(crate) async fn accept(&mut self) -> io::Result<Stream> {
        let connected = self.waiting.connect().await;
        let stream = std::mem::replace(&mut self.waiting, private_pipe(&self.name, false)?);
        connected.map(|()| stream)
    }
}

/// Creates the pipe, and records its name. Call with the data directory's lock held.
pub(crate) fn bind(data: &DataDir) -> Result<Listener> {
    let id = palyra_client::new_ulid();
    let name = format!("{PREFIX}{id}");
    let waiting = private_pipe(&name, true).map_err(|error| Error::io("listen on", name.as_ref(), &error))?;
    write_atomic(&data.run_dir().join(FILE), id.as_bytes(), 0o600)?;
    Ok(Listener { name, waiting })
}

/// Connects to the agent of this data directory. The caller limits the time.
pub(crate) async fn connect(data: &DataDir) -> io::Result<NamedPipeClient> {
    let id = std::fs::read_to_string(data.run_dir().join(FILE))?;
    loop {
        match ClientOptions::new().open(format!("{PREFIX}{id}")) {
            Err(error) if error.raw_os_error() == Some(BUSY) => tokio::time::sleep(BUSY_PAUSE).await,
            opened => return opened,
        }
    }
}
