//! Handles CONNECT. If the tool starts TLS, it is relayed, or decrypted if the host has a secret. Anything else is
//! parsed as HTTP.
//!
//! Invariant: no byte reaches the server until the TLS server name or the `Host` header matches CONNECT's target.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::request::Parts;
use http::{Response, Version};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use palyra_types::allowlist::{Denial, Host, Target};
use rustls::ServerConfig;
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::body::Body;
use crate::lease::{GRACE, Shared, serve_http};
use crate::network::{Route, in_time};
use crate::request::{Exchange, Via, misdirected};
use crate::stream::Stream;
use crate::{Terms, authority, denial, relay};

/// The content type of a TLS handshake record.
const HANDSHAKE: u8 = 22;
/// A fatal TLS alert `access_denied`.
const ACCESS_DENIED: [u8; 7] = [21, 3, 3, 0, 2, 2, 49];
/// The initial buffer size for a TLS ClientHello, which is about 2 KiB with post-quantum key shares.
const HELLO_USUAL: usize = 2048;
const HELLO_MAX: usize = 32 * 1024;

/// A CONNECT tunnel whose HTTP requests the proxy parses and checks.
pub(crate) struct Tunnel {
    pub(crate) route: Arc<Route>,
    /// The connection that CONNECT opened, until the first request takes it.
    pub(crate) socket: Mutex<Option<Stream>>,
}

/// How TLS inside a tunnel is handled.
enum Mode {
    Relay(Stream),
    Decrypt(Arc<ServerConfig>),
}

enum Opening {
    Plain,
    Tls { name: Option<Host> },
    Malformed,
}

/// Guesses whether a CONNECT tunnel will carry `http` or `https`. The actual traffic is checked later.
pub(crate) fn presumed_scheme(terms: &Terms, port: u16) -> &'static str {
    let list = &terms.allowlist;
    match (list.schemes.as_slice(), port) {
        ([only], _) if only == "http" && port != 443 => "http",
        ([only], 80) if only == "https" && list.ports.contains(&80) => "https",
        (_, 80) => "http",
        _ => "https",
    }
}

/// Opens a tunnel for a CONNECT request whose host name has passed the allowlist.
pub(crate) async fn open(exchange: &Exchange<'_>, mut head: Parts) -> Result<Response<Body>, Denial> {
    let Exchange {
        lease, terms, target, ..
    } = *exchange;
    let limits = terms.allowlist.limits();
    let upgrade = head
        .extensions
        .remove::<OnUpgrade>()
        .ok_or_else(|| Denial::malformed("CONNECT takes no body"))?;
    let permit = (head.version == Version::HTTP_2)
        .then(|| lease.connections.take(limits.connections))
        .transpose()?;
    let route = Route::resolve(lease, terms, target).await?;
    let mode = if terms.secrets.iter().any(|secret| secret.is_for(&target.host)) {
        Mode::Decrypt(authority::server_config(lease, terms, &target.host).map_err(denial::no_secret)?)
    } else {
        // Connect before sending 200, which is the last chance to report that the server is down.
        Mode::Relay(route.dial(lease, terms).await?)
    };
    let lease = Arc::clone(lease);
    // This task handles cancellation itself, because a denial inside the tunnel must be delivered after the lease ends.
    tokio::spawn(async move {
        let first_bytes = Box::pin(timeout(Duration::from_millis(limits.idle_ms), inspect(upgrade)));
        if let Some(Ok(Some((tool, opening)))) = lease.ended.run_until_cancelled(first_bytes).await {
            carry(&lease, Route::clone(&route), mode, tool, opening).await;
        }
        drop(permit);
    });
    Ok(Response::new(Body::empty()))
}

/// Reads the tool's first bytes and puts them back. `None` when the tool hangs up.
async fn inspect(upgrade: OnUpgrade) -> Option<(Stream, Opening)> {
    let mut tool = Stream::new(TokioIo::new(upgrade.await.ok()?));
    let (mut seen, mut parsed, mut acceptor) = (Vec::with_capacity(HELLO_USUAL), 0, Acceptor::default());
    let opening = loop {
        if parsed == seen.len() && tool.read_buf(&mut seen).await.ok()? == 0 {
            return None;
        }
        if seen[0] != HANDSHAKE {
            break Opening::Plain;
        }
        match acceptor.read_tls(&mut &seen[parsed..]) {
            Ok(taken @ 1..) if parsed < HELLO_MAX => parsed += taken,
            _ => break Opening::Malformed,
        }
        match acceptor.accept() {
            Ok(None) => {}
            Ok(Some(hello)) => {
                let name = hello.client_hello().server_name().map(Host::parse).transpose();
                break name.map_or(Opening::Malformed, |name| Opening::Tls { name });
            }
            Err(_) => break Opening::Malformed,
        }
    };
    tool.unread = seen;
    Some((tool, opening))
}

async fn carry(lease: &Arc<Shared>, mut route: Route, mode: Mode, tool: Stream, opening: Opening) {
    let plain = matches!(opening, Opening::Plain);
    route.target.scheme = if plain { "http" } else { "https" }.to_owned();
    if let Err(denial) = judge_opening(&lease.terms(), &route.target, opening) {
        drop(mode);
        return Box::pin(refuse(lease, &route.target, &denial, tool)).await;
    }
    let (tool, socket) = match mode {
        Mode::Relay(server) if plain => (tool, Some(server)),
        Mode::Relay(server) => return relay::relay(lease, &route, tool, server).await,
        Mode::Decrypt(_) if plain => (tool, None),
        Mode::Decrypt(config) => {
            let handshake = Box::pin(in_time(async {
                TlsAcceptor::from(config).accept(tool).await.map(Stream::new)
            }));
            let Some(Ok(tool)) = lease.ended.run_until_cancelled(handshake).await else {
                return;
            };
            (tool, None)
        }
    };
    let tunnel = Tunnel {
        route: Arc::new(route),
        socket: Mutex::new(socket),
    };
    serve_http(lease, tool, Via::Tunnel(Arc::new(tunnel))).await;
}

fn judge_opening(terms: &Terms, target: &Target, opening: Opening) -> Result<(), Denial> {
    let name = match opening {
        // Each request inside the tunnel is checked separately.
        Opening::Plain => return Ok(()),
        Opening::Malformed => {
            return Err(Denial::malformed(
                "the tunnel begins with no ClientHello of TLS 1.2 or 1.3",
            ));
        }
        Opening::Tls { name } => name,
    };
    terms.allowlist.judge_target(target)?;
    match name {
        Some(name) if name == target.host => Ok(()),
        // Clients send no TLS name for an address, and Java sends none for a name without a dot.
        None if target.host.address().is_some() || !target.host.as_str().contains('.') => Ok(()),
        name => Err(misdirected(terms, target, "the TLS name", name.as_ref())),
    }
}

/// Rejects a TLS tunnel without a handshake: sends a TLS alert, then a plain-text error for the client's debug log.
async fn refuse(lease: &Shared, target: &Target, denial: &Denial, mut tool: Stream) {
    let _ = lease.report(Some(target), denial, None).await;
    let (status, text) = (denial::status(denial), denial::text(denial, Some(target)));
    let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{text}");
    let write = async {
        tool.write_all(&[&ACCESS_DENIED, response.as_bytes()].concat())
            .await?;
        tool.shutdown().await
    };
    let _ = timeout(GRACE, write).await;
}
