//! Asks the runner of a GitHub Actions job for an ID token, over HTTPS with the system's CAs.
//!
//! Invariant: no error contains the runner's bearer token or the body of its response.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use palyra_pki::Address;
use rustls::ClientConfig;
use tokio_rustls::TlsConnector;

use crate::connect::plain_io;
use crate::{dial, way};

/// The time limit of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// The waits before the second and third attempt.
const BACKOFF: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];
/// The maximum size of a response. An ID token has about 2 KiB.
const RESPONSE_MAX: usize = 64 * 1_024;

/// Requests an ID token for `audience`, and returns the body of the response: JSON with the token in `value`. `url` and
/// `bearer` are the job's `ACTIONS_ID_TOKEN_REQUEST_URL` and `ACTIONS_ID_TOKEN_REQUEST_TOKEN`.
///
/// # Errors
/// The cause, after up to three attempts.
pub async fn request_github_id_token(url: &str, bearer: &str, audience: &str) -> Result<Vec<u8>, String> {
    let separator = if url.contains('?') { '&' } else { '?' };
    let url = format!("{url}{separator}audience={}", percent_encoded(audience));
    let url = url
        .parse::<Uri>()
        .ok()
        .filter(|url| url.scheme_str() == Some("https"));
    let url = url.ok_or("its address is not an https URL")?;
    let mut waits = BACKOFF.into_iter();
    loop {
        let cause = match tokio::time::timeout(ATTEMPT_TIMEOUT, get(&url, bearer)).await {
            Ok(Ok((StatusCode::OK, body))) => return Ok(body),
            Ok(Ok((status, _))) if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
                format!("it returned {status}")
            }
            Ok(Ok((status, _))) => return Err(format!("it returned {status}")),
            Ok(Err(cause)) => cause,
            Err(_) => "the request timed out".to_owned(),
        };
        tokio::time::sleep(waits.next().ok_or(cause)?).await;
    }
}

fn percent_encoded(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push('%');
            encoded.push_str(&hex::encode_upper([byte]));
        }
    }
    encoded
}

async fn get(url: &Uri, bearer: &str) -> Result<(StatusCode, Vec<u8>), String> {
    let authority = url.authority().ok_or("its address has no host")?.as_str();
    let address = Address::read(authority, 443).map_err(|error| error.cause.to_owned())?;
    let request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
        .header(HOST, authority)
        .header(ACCEPT, "application/json")
        .header(USER_AGENT, concat!("palyra/", env!("CARGO_PKG_VERSION")))
        .header(AUTHORIZATION, format!("Bearer {bearer}"))
        .body(String::new())
        .map_err(|_| "its token is not valid in a header")?;
    let tls = ClientConfig::builder_with_provider(palyra_pki::tls::provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(crate::system_roots())
        .with_no_client_auth();
    let socket = way::to_outside_service(&address).await?;
    let connecting = TlsConnector::from(Arc::new(tls)).connect(dial::server_name(&address), socket);
    let stream = connecting.await.map_err(|error| plain_io(&error))?;
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(|error| error.to_string())?;
    // The task ends when the sender and the response have both been dropped.
    tokio::spawn(connection);
    let response = sender
        .send_request(request)
        .await
        .map_err(|error| error.to_string())?;
    let status = response.status();
    Ok((status, read_body(response.into_body()).await?))
}

async fn read_body(mut body: Incoming) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    while let Some(frame) = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let frame = frame.map_err(|error| error.to_string())?;
        bytes.extend(frame.into_data().unwrap_or_default());
        if bytes.len() > RESPONSE_MAX {
            return Err("its response is too large".to_owned());
        }
    }
    Ok(bytes)
}
