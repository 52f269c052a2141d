//! Opens the byte stream of a [`Path`]: a TCP connection, a `CONNECT` tunnel, or a WebSocket over either.
//!
//! The TLS around a WebSocket only makes it look like HTTPS to the network. It accepts any certificate, because an
//! inspecting proxy presents its own, and it carries nothing but the caller's TLS, which is verified.

use std::fmt::Debug;
use std::sync::Arc;

use hyper::StatusCode;
use hyper::header::{HeaderValue, SEC_WEBSOCKET_PROTOCOL, USER_AGENT};
use palyra_pki::tls::provider;
use palyra_pki::{Address, layout};
use palyra_quic::tunnel::{self, Tunnel};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_websockets::{ClientBuilder, upgrade};

use super::Path;
use crate::connect::plain_io;
use crate::{dial, link};

/// How the cause begins if a gateway accepted the WebSocket's request but could not reach a replica.
pub(super) const NO_BACKEND: &str = "the WebSocket was answered with status 5";

/// A byte stream to a replica, on which the caller's TLS runs.
pub(crate) trait Carrier: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin {
    /// Returns the socket below the stream.
    fn tcp(&self) -> &TcpStream;

    /// Returns about how many bytes the stream adds to each write.
    fn framing(&self) -> usize {
        0
    }
}

impl Carrier for TcpStream {
    fn tcp(&self) -> &TcpStream {
        self
    }
}

impl<S: Carrier> Carrier for Tunnel<TlsStream<S>> {
    fn tcp(&self) -> &TcpStream {
        self.get_ref().get_ref().0.tcp()
    }

    fn framing(&self) -> usize {
        // A TLS record and a WebSocket frame.
        22 + 4
    }
}

/// Connects to the path's address, through its proxy if it has one.
pub(super) async fn open(path: &Path) -> Result<TcpStream, String> {
    let Some(proxy) = &path.proxy else {
        return dial::tcp(&path.address).await.map_err(|error| plain_io(&error));
    };
    let proxy = proxy.as_ref().map_err(String::clone)?;
    let unreachable = |cause| format!("{proxy} cannot be reached: {cause}");
    let address = proxy.address().parse::<Address>();
    let address = address.map_err(|error| unreachable(error.cause.to_owned()))?;
    let socket = dial::tcp(&address).await;
    let mut socket = socket.map_err(|error| unreachable(plain_io(&error)))?;
    let since = Instant::now();
    let response = proxy.ask(&mut socket, &authority(&path.address)).await;
    let response = response.map_err(|error| format!("{proxy} opened no tunnel: {}", plain_io(&error)))?;
    let status = StatusCode::from_u16(response.status).unwrap_or(StatusCode::BAD_GATEWAY);
    if status.is_success() {
        link::measured(since.elapsed());
        return Ok(socket);
    }
    let advice = match status {
        StatusCode::PROXY_AUTHENTICATION_REQUIRED => format!("; {}", proxy.advice(&response)),
        StatusCode::FORBIDDEN if path.address.port() != 443 => "; it may allow only port 443".to_owned(),
        _ => String::new(),
    };
    Err(format!("{proxy} returned {status}{advice}"))
}

fn authority(address: &Address) -> String {
    layout::address(address.plain_host(), address.port(), 0)
}

/// Opens a WebSocket to the HTTP listener at `address`, over a connection to that address.
pub(super) async fn websocket<S: Carrier>(
    address: &Address,
    socket: S,
) -> Result<Tunnel<TlsStream<S>>, String> {
    let mut outer = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer))
        .with_no_client_auth();
    outer.alpn_protocols = vec![b"http/1.1".to_vec()];
    let connecting = TlsConnector::from(Arc::new(outer)).connect(dial::server_name(address), socket);
    let stream = connecting
        .await
        .map_err(|error| format!("no HTTPS: {}", plain_io(&error)))?;
    let agent = HeaderValue::from_static(concat!("palyra/", env!("CARGO_PKG_VERSION")));
    let request = ClientBuilder::new()
        .uri(&format!("wss://{}{}", authority(address), tunnel::PATH))
        .map_err(|error| format!("not an address: {error}"))?
        .add_header(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(tunnel::PROTOCOL))
        .and_then(|request| request.add_header(USER_AGENT, agent))
        .map_err(|error| error.to_string())?;
    let request = request.limits(tunnel::limits());
    match request.connect_on(stream).await {
        Ok((socket, _)) => Ok(Tunnel::new(socket)),
        Err(tokio_websockets::Error::Upgrade(upgrade::Error::DidNotSwitchProtocols(status))) => {
            let hint = match status {
                401 | 404 => "; the replica is too old, or this is no replica",
                400 | 403 | 426 => "; a proxy may not allow WebSockets",
                _ => "",
            };
            Err(format!("the WebSocket was answered with status {status}{hint}"))
        }
        Err(error) => Err(format!("no WebSocket: {}", plain_io(&tunnel::io_error(error)))),
    }
}

/// The verifier of the TLS around a WebSocket. See the module's header.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
