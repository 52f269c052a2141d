//! The HTTP API's listener. Serves HTTP/1.1 and HTTP/2 over TLS, without client certificates.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures::StreamExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use palyra_control::Control;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::server::Connected as _;
use tower::ServiceExt as _;

use super::certificate::{self, Files};
use super::unread::DiscardOnDrop;
use crate::base::config::Config;
use crate::base::exit::{Code, Failure};
use crate::net::listener::{Closed, Connection, Entrance, Listener, Peer, Port, Stop};
use crate::net::sockets;
use crate::net::tls::Tls;

/// The timeout for receiving request headers, and for an idle connection before a request.
const HEADERS: Duration = Duration::from_secs(60);
/// The interval between keep-alive pings on an idle HTTP/2 connection.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// The maximum number of concurrent streams per connection. A console page uses a few.
const STREAMS: u32 = 128;

/// Checks the files that `[http]` and `[oidc]` name.
pub(crate) fn check(config: &Config, tls: &Tls) -> Result<(), Failure> {
    read_files(config, tls).map(drop)
}

fn read_files(
    config: &Config,
    tls: &Tls,
) -> Result<(Arc<rustls::ServerConfig>, Option<super::oidc::Provider>), Failure> {
    if let Some(dir) = config.http.agents.as_ref().filter(|dir| !dir.is_dir()) {
        let cause = format!("[http]: agents: {} is not a directory", dir.display());
        return Err(Failure::new(Code::Usage, cause));
    }
    let files = config.http.certificate.clone().zip(config.http.key.clone());
    let files = files.map(|(certificate, key)| Files { certificate, key });
    let shown = certificate::config(&tls.identity, files)
        .map_err(|error| Failure::new(Code::Usage, format!("[http]: {error:#}")))?;
    let provider = config
        .oidc
        .clone()
        .map(super::oidc::Provider::new)
        .transpose()
        .map_err(|error| Failure::new(Code::Usage, format!("[oidc]: {error:#}")))?;
    Ok((shown, provider))
}

/// Creates the API listener. It accepts any connection, because each request is authenticated separately.
pub(crate) fn listen(
    config: &Config,
    tls: &Tls,
    socket: Port,
    tunnels: Entrance,
    control: &Control,
    blobs: &Arc<crate::services::blobs::Store>,
    stop: &Stop,
) -> Result<impl Future<Output = anyhow::Result<()>> + use<>, Failure> {
    let (shown, provider) = read_files(config, tls)?;
    let router = super::router(
        control.clone(),
        config.limits.message.get(),
        config.http.origins(),
        &config.http.prefix(),
        provider,
    )?;
    let router = router.layer(axum::Extension(tunnels));
    let router = router.layer(axum::Extension(Arc::clone(blobs)));
    let downloads = super::install::Downloads::new(config.http.agents.clone());
    control.install_with(downloads.installer(config.http.prefix()));
    let router = router.layer(axum::Extension(downloads));
    let handshake = Arc::new(move || (Arc::clone(&shown), None));
    let admit = Arc::new(|_: &Arc<Peer>| Ok(Box::pin(std::future::pending()) as Closed));
    let limits = sockets::limits(config);
    let listener = Listener::new("http", socket, limits, handshake, admit, stop.clone());
    listener.follow(config, sockets::limits);
    let stop = stop.gently.clone();
    Ok(async move {
        serve(listener, router, stop).await;
        Ok(())
    })
}

/// Accepts connections until `stop` is cancelled, then waits for the open connections to close.
async fn serve(listener: Listener, router: Router, stop: CancellationToken) {
    let (mut incoming, accepting) = listener.start();
    let connections = TaskTracker::new();
    let serving = async {
        while let Some(Ok(connection)) = incoming.next().await {
            connections.spawn(converse(connection, router.clone(), stop.clone()));
        }
        connections.close();
        connections.wait().await;
    };
    tokio::join!(serving, accepting);
}

async fn converse(connection: Connection, router: Router, stop: CancellationToken) {
    let peer = connection.connect_info();
    let used = CancellationToken::new();
    let unused = tokio::time::timeout(HEADERS, used.clone().cancelled_owned());
    let service = service_fn(move |mut request: http::Request<Incoming>| {
        used.cancel();
        request.extensions_mut().insert(Arc::clone(&peer));
        router.clone().oneshot(DiscardOnDrop::wrap(request))
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE)
        .max_header_list_size(crate::net::serve::HEADERS)
        .max_concurrent_streams(STREAMS);
    // After an upgrade this future completes, and the handler owns the connection, without hyper's timeouts.
    let conversation = builder.serve_connection_with_upgrades(TokioIo::new(connection), service);
    let mut conversation = std::pin::pin!(conversation);
    let ended = tokio::select! {
        ended = conversation.as_mut() => ended,
        // Close a connection that sends no request. hyper's timeouts start only after the first bytes arrive.
        Err(_) = unused => return,
        () = stop.cancelled() => {
            conversation.as_mut().graceful_shutdown();
            conversation.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(error, "an HTTP API connection closed with an error");
    }
}
