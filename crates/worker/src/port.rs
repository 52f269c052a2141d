//! Connects the worker to the TCP port on which a tool listens inside its sandbox.
//!
//! ```text
//! Port::connect ── request ──► Sockets (supervisor) ── Unix socket ──► init (`inside`) creates a TCP socket
//!       └── connects that socket to 127.0.0.1:PORT of the sandbox's network namespace
//! ```
//!
//! Invariants: every connection uses a socket of the lease's own network namespace, so it cannot reach a port of this
//! machine; the worker opens no path that the tool can replace; no process in the sandbox copies a stream's bytes; a
//! connection does not outlive its lease.

pub(crate) mod inside;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::{TcpSocket, TcpStream, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::warden::spec::Spec;
use crate::{Error, Kind, Result, netns};

/// The Unix socket, in the lease's directory, at which the supervisor waits for the sandbox's init process.
const SOCKET: &str = "port.sock";
/// The limit on a lease's concurrent streams, which protects the supervisor's descriptors and memory.
const STREAMS: usize = 128;
/// How long a stream waits for a tool that is still starting. The replica waits 5 s for the worker.
const PATIENCE: Duration = Duration::from_secs(3);
/// The delay between attempts to connect to such a tool.
const RETRY: Duration = Duration::from_millis(20);
/// How long a stream may still deliver the bytes that a tool wrote before it exited.
const DRAIN: Duration = Duration::from_secs(5);

/// Requests for a socket of the sandbox's network namespace.
pub(crate) type Requests = mpsc::Receiver<oneshot::Sender<io::Result<OwnedFd>>>;

/// The port of one lease's tool.
#[derive(Debug, Clone)]
pub struct Port {
    number: u16,
    requests: mpsc::Sender<oneshot::Sender<io::Result<OwnedFd>>>,
    streams: Arc<Semaphore>,
    stop: watch::Receiver<Option<String>>,
}

/// A connection to a tool. Dropping it resets the connection, so that the tool does not take a cut stream for a
/// complete one.
#[derive(Debug)]
pub struct Connection {
    /// The connected socket.
    pub socket: TcpStream,
    /// Counts the connection towards the lease's limit until it is dropped.
    _permit: OwnedSemaphorePermit,
}

impl Connection {
    /// Closes the connection normally. The kernel still delivers the bytes that the tool has not read.
    pub fn complete(self) {
        let _ = set_socket_linger(&self.socket, None);
    }
}

impl Port {
    /// Creates a lease's port. `stop` is the lease's stop signal. Pass the requests to [`Sockets::open`].
    pub(crate) fn new(number: u16, stop: watch::Receiver<Option<String>>) -> (Port, Requests) {
        let (requests, received) = mpsc::channel(STREAMS);
        let port = Port {
            number,
            requests,
            streams: Arc::new(Semaphore::new(STREAMS)),
            stop,
        };
        (port, received)
    }

    /// Connects to the tool, and waits a few seconds if it does not listen yet.
    ///
    /// Errors: N1102 if nothing listens, N1103 if the lease has too many streams, N1104 if the lease has ended.
    pub async fn connect(&self) -> Result<Connection> {
        let permit = Arc::clone(&self.streams).try_acquire_owned().map_err(|_| {
            let message = format!("the run has {STREAMS} open streams, which is the limit");
            Error::new(Kind::Policy, "N1103", message, "")
        })?;
        let mut cause = "the tool has not accepted the connection".to_owned();
        let attempts = async {
            loop {
                match self.attempt().await {
                    Ok(socket) => return socket,
                    Err(error) => cause = error.to_string(),
                }
                sleep(RETRY).await;
            }
        };
        let connected = tokio::select! {
            biased;
            () = self.stopped() => return Err(not_held()),
            () = self.requests.closed() => return Err(not_held()),
            connected = timeout(PATIENCE, attempts) => connected,
        };
        let socket = connected.map_err(|_| {
            let message = format!(
                "nothing listens on 127.0.0.1:{} in the run's sandbox: {cause}",
                self.number
            );
            Error::new(Kind::Temporary, "N1102", message, "")
        })?;
        Ok(Connection {
            socket,
            _permit: permit,
        })
    }

    async fn attempt(&self) -> io::Result<TcpStream> {
        let (respond, response) = oneshot::channel();
        self.requests.send(respond).await.map_err(io::Error::other)?;
        let socket = TcpSocket::from_std_stream(response.await.map_err(io::Error::other)??.into());
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.number));
        let socket = socket.connect(address).await?;
        set_socket_linger(&socket, Some(Duration::ZERO))?;
        // If nothing listens, the kernel may pick the tool's port as the source and connect the socket to itself.
        if socket.local_addr()? == address {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        socket.set_nodelay(true)?;
        Ok(socket)
    }

    /// Completes when the lease's connections must be closed.
    pub async fn closed(&self) {
        let exited = async {
            self.requests.closed().await;
            sleep(DRAIN).await;
        };
        tokio::select! {
            () = self.stopped() => {}
            () = exited => {}
        }
    }

    async fn stopped(&self) {
        // An error means that the worker has forgotten the lease.
        let _ = self.stop.clone().wait_for(Option::is_some).await;
    }
}

/// The error for a lease that this worker does not hold, or no longer.
pub(crate) fn not_held() -> Error {
    Error::new(
        Kind::Precondition,
        "N1104",
        "the run's lease has ended on the worker",
        "",
    )
}

/// Fetches sockets from a lease's sandbox. Dropping it closes the lease's [`Port`].
pub(crate) struct Sockets {
    _fetching: JoinSet<io::Result<()>>,
}

impl Sockets {
    /// Starts to wait for the sandbox's init process, and completes `spec`. `dir` is the lease's directory.
    ///
    /// Errors: the run would use this machine's network, or the Unix socket cannot be created.
    pub(crate) fn open(mut requests: Requests, dir: &Path, spec: &mut Spec) -> io::Result<Sockets> {
        if spec.bounds.network && spec.egress.is_none() {
            return Err(io::Error::other(
                "a tool with a port cannot use the worker's own network (allow_network), where it would open a \
                 port of that machine: start the run without network=true, or configure egress on the worker",
            ));
        }
        crate::egress::raise_file_limit()?;
        let listener = netns::at_socket(dir, SOCKET, UnixListener::bind)?;
        spec.port_dir = Some(dir.to_owned());
        let mut fetching = JoinSet::new();
        fetching.spawn(async move {
            // Init connects before the tool starts, so the first connection is always its own.
            let (mut init, _) = listener.accept().await?;
            drop(listener);
            while let Some(respond) = requests.recv().await {
                init.write_all(&[0]).await?;
                let socket = init.async_io(Interest::READABLE, || netns::receive(&init)).await;
                // The send fails if the stream has stopped waiting.
                let _ = respond.send(socket);
            }
            Ok(())
        });
        Ok(Sockets { _fetching: fetching })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn port_limits_its_streams_and_closes_them_when_the_lease_stops() {
        crate::egress::raise_file_limit().unwrap();
        let tool = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (stop, stopped) = watch::channel(None);
        let (port, mut requests) = Port::new(tool.local_addr().unwrap().port(), stopped);
        tokio::spawn(async move {
            while let Some(respond) = requests.recv().await {
                let socket = TcpSocket::new_v4().unwrap();
                let _ = respond.send(std::os::fd::AsFd::as_fd(&socket).try_clone_to_owned());
            }
        });
        let mut open = Vec::new();
        for _ in 0..STREAMS {
            open.push((port.connect().await.unwrap(), tool.accept().await.unwrap().0));
        }
        assert_eq!(port.connect().await.unwrap_err().code, "N1103");

        let (cut, mut accepted) = open.pop().unwrap();
        drop(cut);
        let read = tokio::io::AsyncReadExt::read_u8(&mut accepted).await;
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        port.connect().await.unwrap();

        assert!(futures::FutureExt::now_or_never(port.closed()).is_none());
        stop.send(Some("revoked".to_owned())).unwrap();
        port.closed().await;
        assert_eq!(port.connect().await.unwrap_err().code, "N1104");
    }
}
