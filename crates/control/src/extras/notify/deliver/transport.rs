//! [`ReceiverTransport`], through which the sender reaches receivers. The server implements it with HTTP, and the
//! simulator with a fake.
//!
//! A receiver's URL is a secret. So no type here implements `Debug`, and an error names at most the host and port.

use bytes::Bytes;
use futures::future::BoxFuture;
use palyra_state::allowlist::{Allowlist, Target};
use zeroize::Zeroizing;

/// The server that a request goes to, and the rules that its addresses must pass after the DNS lookup.
#[derive(Clone)]
pub struct ReceiverRoute {
    /// The scheme, host and port of the URL.
    pub target: Target,
    /// The address rules. `None` allows only loopback addresses.
    pub allowlist: Option<Allowlist>,
    /// The addresses on which the replicas listen. No request may go to one.
    pub listeners: Vec<String>,
    /// Certificates in PEM to trust in addition to the system's. May be empty.
    pub ca: String,
    /// Whether a proxy, if one applies, gets the host's name. The address rules are then left to the proxy.
    pub proxy_resolves: bool,
}

/// One message, as a `POST` request.
pub struct ReceiverRequest {
    /// The server and its address rules.
    pub route: ReceiverRoute,
    /// The whole URL.
    pub url: Zeroizing<String>,
    /// The headers, with names in lower case.
    pub headers: Vec<(String, Zeroizing<String>)>,
    /// The body.
    pub body: Bytes,
}

/// One message of an audit export, as an object in a bucket.
pub struct ReceiverObject {
    /// The store's server and its address rules.
    pub route: ReceiverRoute,
    /// The store's settings.
    pub store: palyra_state::notify::S3,
    /// The access key id, the secret key, and the session token or an empty text.
    pub keys: [Zeroizing<String>; 3],
    /// Further headers, with names in lower case that start with `x-amz-`.
    pub headers: Vec<(String, Zeroizing<String>)>,
    /// The bucket's name.
    pub bucket: String,
    /// The object's name.
    pub key: String,
    /// The object's content.
    pub body: Bytes,
}

/// A receiver's response.
#[derive(Default)]
pub struct ReceiverResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The seconds that the header `Retry-After` asks to wait.
    pub retry_after: Option<u64>,
    /// The start of the body: at most [`ReceiverResponse::BODY_MAX`] bytes.
    pub body: Vec<u8>,
}

impl ReceiverResponse {
    /// The number of bytes that are read of a body. The body only explains a failure.
    pub const BODY_MAX: usize = 4096;
}

/// Sends requests to receivers. The caller limits the time, by dropping the future.
pub trait ReceiverTransport: Send + Sync {
    /// Resolves the host, checks every address, and sends the request to one of them. Follows no redirect.
    ///
    /// Fails with the cause if there is no response.
    fn post(&self, request: ReceiverRequest) -> BoxFuture<'static, Result<ReceiverResponse, String>>;

    /// Stores an object with one attempt, under the same address rules. Fails with the cause.
    fn put(&self, _object: ReceiverObject) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Err("this transport cannot reach a bucket".to_owned()) })
    }
}
