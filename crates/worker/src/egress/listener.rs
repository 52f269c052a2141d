//! [`EgressListener`]: a sandbox's only route to the network. The socket is created in the tool's empty network
//! namespace and passed to the supervisor, which accepts and relays its connections.
//!
//! Invariant: the listener exists before the tool starts, and closes when the [`EgressListener`] is dropped.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use palyra_proto::egress::v1::{LeaseClaim, Welcome};
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::{TcpListener, TcpStream, UnixDatagram};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::bundle;
use crate::egress::dial::Dialer;
use crate::lease::Task;
use crate::netns;
use crate::output::Output;
use crate::warden::spec::{Egress, Spec};

/// The proxy's address, as a tool sees it.
pub(crate) const HOST: &str = "127.0.0.1";
pub(crate) const PORT: u16 = 3128;
/// The Unix socket, in the lease's directory, over which the sandbox passes the listener.
const SOCKET: &str = "egress.sock";
/// The limit on a lease's concurrent connections, which protects the supervisor's descriptors. Others wait.
const CONNECTIONS: usize = 256;
/// How long a run waits for a proxy. It allows for a proxy restart, which would otherwise waste the run's approval.
const PATIENCE: Duration = Duration::from_secs(30);
/// The relay's buffer size: one TLS record.
const BUFFER: usize = 16 * 1024;

/// The supervisor's side of a lease's egress. Dropping it closes the listener and all connections.
pub(crate) struct EgressListener {
    _relay: JoinSet<()>,
}

impl EgressListener {
    /// Registers the lease with a proxy and completes `spec`. Returns `None` if the run does not use a proxy.
    pub(crate) async fn open(
        task: &Task,
        folder: &Path,
        spec: &mut Spec,
    ) -> io::Result<Option<EgressListener>> {
        if !spec.bounds.network || !task.shared.config.egress.is_on() {
            return Ok(None);
        }
        let claim = LeaseClaim {
            lease_id: task.offer.lease_id.clone(),
            fence: task.offer.fence,
        };
        let dialer = Arc::new(Dialer::new(Arc::clone(&task.shared.uplink), Some(claim)));
        crate::egress::raise_file_limit()?;
        let authority = first_welcome(task, &dialer).await?.authority_pem;
        spec.egress = Some(Egress {
            folder: folder.to_owned(),
            has_bundle: !authority.is_empty(),
        });
        if !authority.is_empty() {
            let spec = spec.clone();
            tokio::task::spawn_blocking(move || bundle::write(&spec, &authority)).await??;
        }
        let handover = netns::at_socket(folder, SOCKET, UnixDatagram::bind)?;
        let (mut relay, output) = (JoinSet::new(), Arc::clone(&task.output));
        relay.spawn(async move {
            if let Err(error) = accept(handover, dialer, &output).await {
                output.write(format!("palyra: the egress proxy is unreachable: {error}\n").as_bytes());
            }
        });
        Ok(Some(EgressListener { _relay: relay }))
    }
}

async fn first_welcome(task: &Task, dialer: &Dialer) -> io::Result<Welcome> {
    let until = Instant::now() + PATIENCE;
    loop {
        match Box::pin(dialer.connect()).await {
            Err(_) if Instant::now() < until && task.signals.stop.borrow().is_none() => {}
            greeted => return greeted.map(|(_, welcome)| welcome),
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Makes the listener in the caller's network namespace, and sends it to the supervisor.
pub(crate) fn hand_over(folder: &Path) -> io::Result<()> {
    netns::loopback_up()?;
    let listener = std::net::TcpListener::bind((HOST, PORT))?;
    listener.set_nonblocking(true)?;
    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    netns::at_socket(folder, SOCKET, |path| socket.connect(path))?;
    netns::send(&socket, &listener)
}

async fn accept(handover: UnixDatagram, dialer: Arc<Dialer>, output: &Arc<Output>) -> io::Result<()> {
    let listener = handover
        .async_io(Interest::READABLE, || netns::receive(&handover))
        .await?;
    drop(handover);
    let listener = TcpListener::from_std(listener.into())?;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS => match accepted {
                Ok((tool, _)) => drop(connections.spawn(relay(tool, Arc::clone(&dialer), Arc::clone(output)))),
                // The process has probably run out of file descriptors, so wait for some connections to close.
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            },
        }
    }
}

async fn relay(mut tool: TcpStream, dialer: Arc<Dialer>, output: Arc<Output>) -> io::Result<()> {
    tool.set_nodelay(true)?;
    match Box::pin(dialer.connect()).await {
        Ok((mut proxy, _)) => tokio::io::copy_bidirectional_with_sizes(&mut tool, &mut proxy, BUFFER, BUFFER)
            .await
            .map(drop),
        Err(error) => {
            let text = format!("palyra: {error}\n");
            output.write(text.as_bytes());
            let head = "HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-type: text/plain\r\n\
                        palyra-egress-rule: proxy";
            tool.write_all(format!("{head}\r\ncontent-length: {}\r\n\r\n{text}", text.len()).as_bytes())
                .await?;
            tool.shutdown().await?;
            // Drain the request: closing with unread data would reset the connection and lose the response.
            tokio::io::copy(&mut tool, &mut tokio::io::sink()).await.map(drop)
        }
    }
}
