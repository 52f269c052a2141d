//! Performs a [`Probe`]: connects directly, never through a proxy, and reads at most the status of an HTTP response.
//!
//! Invariant: viewers can read a failure's cause, so it has no text from the server and no query string.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use palyra_capability::Outcome;
use palyra_capability::probe::{Probe, Request};
use palyra_pki::Address;
use rustls::pki_types::ServerName;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The exit code of a check program that reports `critical`.
const CRITICAL: i32 = 2;
/// The most bytes read from a response, so that an endless one cannot use up the agent's memory.
const RESPONSE_MAX: u64 = 64 * 1024;
/// How long the server may take to finish its response after the status.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(250);
const TIMED_OUT: &str = "timed out";
const CLOSED: &str = "connection closed without a response";

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Probes once. The outcome is that of a check program that exits with 0, or with 2 after any failure.
pub(super) async fn run(probe: &Probe, limit: Duration) -> Outcome {
    let result = timeout(limit, attempt(probe, limit)).await;
    match result.unwrap_or_else(|_| Err(TIMED_OUT.to_owned())) {
        Ok(()) => Outcome::of_check(0, ""),
        Err(cause) => Outcome::of_check(CRITICAL, &format!("{cause} ({probe})")),
    }
}

async fn attempt(probe: &Probe, limit: Duration) -> Result<(), String> {
    let address = probe.address()?;
    let resolved = lookup_host((address.host(), address.port())).await;
    let candidates = Vec::from_iter(resolved.into_iter().flatten());
    let stream = connect(&candidates, limit).await?;
    let Some(request) = &probe.request else {
        return Ok(());
    };
    let mut stream: Box<dyn Stream> = if request.uses_tls {
        Box::new(start_tls(stream, address).await.map_err(cause)?)
    } else {
        Box::new(stream)
    };
    stream
        .write_all(request_text(address, request).as_bytes())
        .await
        .map_err(cause)?;
    stream.flush().await.map_err(cause)?;
    let mut response = BufReader::new(stream.take(RESPONSE_MAX));
    let status = final_status(&mut response).await?;
    // Closing a socket with unread data resets the connection, which many servers log as an error.
    tokio::spawn(async move {
        let _ = timeout(
            DRAIN_TIMEOUT,
            tokio::io::copy_buf(&mut response, &mut tokio::io::sink()),
        )
        .await;
    });
    match status {
        200..=399 => Ok(()),
        _ => Err(format!("HTTP status {status}")),
    }
}

/// Tries the addresses in order. Each gets a share of `limit`, so that a silent one leaves time for the others.
async fn connect(candidates: &[SocketAddr], limit: Duration) -> Result<TcpStream, String> {
    let count = u32::try_from(candidates.len()).unwrap_or(u32::MAX);
    let mut first_failure = None;
    for candidate in candidates {
        let failure = match timeout(limit / count, TcpStream::connect(candidate)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => cause(error),
            Err(_) => TIMED_OUT.to_owned(),
        };
        first_failure.get_or_insert(failure);
    }
    Err(first_failure.unwrap_or_else(|| "cannot resolve the host".to_owned()))
}

async fn start_tls(stream: TcpStream, address: &Address) -> io::Result<TlsStream<TcpStream>> {
    let roots = tokio::task::spawn_blocking(palyra_client::system_roots).await?;
    let config = rustls::ClientConfig::builder_with_provider(palyra_pki::tls::provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from(address.plain_host().to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

fn request_text(address: &Address, request: &Request) -> String {
    let mut host = address.plain_host().to_owned();
    if host.contains(':') {
        host = format!("[{host}]");
    }
    if address.port() != request.default_port() {
        host = format!("{host}:{}", address.port());
    }
    format!(
        "GET {} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: palyra-probe\r\nAccept: */*\r\nConnection: close\r\n\r\n",
        request.target
    )
}

/// Skips interim responses (1xx), and returns the status that follows them.
async fn final_status(response: &mut (impl AsyncBufRead + Unpin)) -> Result<u16, String> {
    loop {
        let status = parse_status(&read_line(response).await?).ok_or("the response is not HTTP")?;
        if !(100..200).contains(&status) {
            return Ok(status);
        }
        while !read_line(response).await?.trim_ascii().is_empty() {}
    }
}

async fn read_line(response: &mut (impl AsyncBufRead + Unpin)) -> Result<Vec<u8>, String> {
    let mut line = Vec::new();
    match response.read_until(b'\n', &mut line).await.map_err(cause)? {
        0 => Err(CLOSED.to_owned()),
        _ => Ok(line),
    }
}

fn parse_status(line: &[u8]) -> Option<u16> {
    let mut words = line.strip_suffix(b"\n")?.split(u8::is_ascii_whitespace);
    words
        .next()
        .filter(|version| matches!(*version, b"HTTP/1.0" | b"HTTP/1.1"))?;
    let code = words.next().filter(|code| code.len() == 3)?;
    str::from_utf8(code).ok()?.parse().ok()
}

/// Describes an error in words that are the same for each probe and on each system.
fn cause(error: io::Error) -> String {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    use rustls::CertificateError::{ExpiredContext, NotValidForNameContext};
    use rustls::Error::InvalidCertificate;
    let text = match error.downcast::<rustls::Error>() {
        Ok(InvalidCertificate(ExpiredContext { .. })) => "the certificate has expired",
        Ok(InvalidCertificate(NotValidForNameContext { .. })) => "the certificate is for another host",
        Ok(InvalidCertificate(_)) => "this machine does not trust the certificate",
        Ok(_) => "the TLS handshake failed",
        Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => CLOSED,
        Err(error) => return error.kind().to_string(),
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn http_probe_reports_only_the_final_status() {
        for (scheme, response, failure) in [
            ("http", "HTTP/1.0 200 OK\r\n\r\n", None),
            ("http", "HTTP/1.1 302 Found\r\nLocation: /other\r\n\r\n", None),
            (
                "http",
                "HTTP/1.1 400 private\r\n\r\nprivate",
                Some("HTTP status 400"),
            ),
            ("http", "-ERR private\r\n", Some("the response is not HTTP")),
            ("http", "HTTP/1.1 100 Continue\r\n\r\n", Some(CLOSED)),
            (
                "https",
                "HTTP/1.1 200 OK\r\n\r\n",
                Some("the TLS handshake failed"),
            ),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("{scheme}://{}/health", listener.local_addr().unwrap());
            let server = tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::with_capacity(8192);
                stream.read_buf(&mut request).await.unwrap();
                stream.write_all(response.as_bytes()).await.unwrap();
                request
            });
            let expected = match failure {
                Some(cause) => Outcome::of_check(2, &format!("{cause} ({url})")),
                None => Outcome::of_check(0, ""),
            };
            let probe = Probe::http(&format!("{url}?key=1")).unwrap();
            assert_eq!(run(&probe, LIMIT).await, expected, "{response}");
            let request = server.await.unwrap();
            assert_eq!(
                request.starts_with(b"GET /health?key=1 HTTP/1.1\r\nHost: 127."),
                scheme == "http"
            );
        }
    }

    #[tokio::test]
    async fn hung_server_passes_a_tcp_probe_and_fails_an_http_probe() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert_eq!(
            run(&Probe::tcp(&address).unwrap(), LIMIT).await,
            Outcome::of_check(0, "")
        );
        let probe = Probe::http(&format!("http://{address}")).unwrap();
        let expected = Outcome::of_check(2, &format!("timed out (http://{address}/)"));
        assert_eq!(run(&probe, Duration::from_millis(50)).await, expected);
    }

    #[tokio::test]
    async fn refused_address_is_followed_by_the_next() {
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let both = [closed.local_addr().unwrap(), open.local_addr().unwrap()];
        assert_eq!(
            connect(&both[..1], LIMIT).await.unwrap_err(),
            "connection refused"
        );
        connect(&both, LIMIT).await.unwrap();
    }

    #[tokio::test]
    async fn random_response_yields_its_status_unless_it_is_cut_short() {
        for seed in 0..5000_u64 {
            let mut state = seed;
            let mut below = |bound: usize| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                usize::try_from(state >> 40).unwrap() % bound
            };
            let end = ["\n", "\r\n"][below(2)];
            let status = 200 + below(400);
            let interim = format!(
                "HTTP/1.1 {} Hint{end}Link: HTTP/1.1 200{end}{end}",
                100 + below(100)
            );
            let reason = ["", " ", " très bien"][below(3)];
            let mut bytes =
                format!("{}HTTP/1.1 {status}{reason}{end}", interim.repeat(below(3))).into_bytes();
            let found = final_status(&mut BufReader::with_capacity(1 + below(9), &bytes[..])).await;
            assert_eq!(found.map(usize::from), Ok(status), "seed {seed}");
            let cut = below(bytes.len());
            assert!(final_status(&mut &bytes[..cut]).await.is_err(), "seed {seed}");
            bytes[cut] = u8::try_from(below(256)).unwrap();
            let damaged = final_status(&mut &bytes[..]).await;
            assert!(!matches!(damaged, Ok(100..200)), "seed {seed}");
        }
    }
}
