//! Injects secrets into requests, and redacts them from response headers and trailers.
//!
//! Invariants: a value is kept for one request only; it is sent only to the secret's own hosts, whatever the cluster
//! returns; it never appears in a message or `Debug` output.

use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HOST};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};
use palyra_types::allowlist::{Denial, Host, Target};
use zeroize::Zeroizing;

use crate::headers::HOP_BY_HOP;
use crate::lease::Shared;
use crate::{Terms, denial};

const REDACTED: &str = "[redacted]";
/// Headers that override the HTTP method in some web frameworks.
const METHOD_OVERRIDES: [&str; 3] = ["x-http-method", "x-http-method-override", "x-method-override"];
/// The minimum length of a secret that is searched for in header names. Shorter ones would match by chance.
const IN_NAME_MIN: usize = 8;

/// One version of a secret, and the header that carries it.
#[derive(Clone, Default)]
pub struct Secret {
    /// The secret's name in the vault.
    pub name: String,
    /// The version of the value.
    pub version: u64,
    /// The hosts that may receive the secret: exact names without ports, in the format of [`Host::as_str`].
    pub hosts: Vec<String>,
    /// The header's name.
    pub header: String,
    /// The text in front of the value, such as `Bearer `.
    pub prefix: String,
    /// The text after the value.
    pub suffix: String,
    /// The secret's value. Empty in [`Terms`].
    pub value: Zeroizing<Vec<u8>>,
    /// Whether the secret may be sent without TLS.
    pub plain: bool,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({}, version {})", self.name, self.version)
    }
}

impl Secret {
    pub(crate) fn is_for(&self, host: &Host) -> bool {
        self.hosts.iter().any(|own| own == host.as_str())
    }

    fn check_scheme(&self, target: &Target) -> Result<(), Denial> {
        if self.plain || target.scheme == "https" {
            return Ok(());
        }
        let message = format!("{} has a secret that is sent over TLS only", target.host);
        Err(Denial::new(denial::PLAIN_SECRET, "secret", message))
    }

    fn to_header(&self) -> Option<(HeaderName, HeaderValue)> {
        let name: HeaderName = self.header.parse().ok()?;
        if self.value.trim_ascii().is_empty()
            || name == HOST
            || name == CONTENT_LENGTH
            || HOP_BY_HOP.contains(&name)
        {
            return None;
        }
        let text = Zeroizing::new([self.prefix.as_bytes(), &self.value, self.suffix.as_bytes()].concat());
        let mut value = HeaderValue::from_maybe_shared(Bytes::from_owner(text)).ok()?;
        // Keep the value out of the HTTP/2 compression table, where message sizes could reveal it to a guessing
        // attacker.
        value.set_sensitive(true);
        Some((name, value))
    }
}

/// Whether secrets must be injected into this request. Denies a request that would expose one.
pub(crate) fn are_due(terms: &Terms, target: &Target, head: &Parts) -> Result<bool, Denial> {
    let mut due = terms
        .secrets
        .iter()
        .filter(|secret| secret.is_for(&target.host))
        .peekable();
    if due.peek().is_none() {
        return Ok(false);
    }
    due.try_for_each(|secret| secret.check_scheme(target))?;
    let overrides = METHOD_OVERRIDES
        .iter()
        .flat_map(|name| head.headers.get_all(*name));
    let mut methods = overrides
        .map(HeaderValue::as_bytes)
        .chain([head.method.as_str().as_bytes()]);
    if methods.any(|method| contains(method, b"TRACE") || contains(method, b"TRACK")) {
        let message = format!("TRACE would echo the secret of {}", target.host);
        return Err(Denial::new(denial::TRACE, "secret", message));
    }
    Ok(true)
}

/// The secrets of one request.
#[derive(Clone, Default)]
pub(crate) struct Injected(Vec<Arc<Secret>>);

impl Injected {
    pub(crate) async fn fetch(lease: &Shared, target: &Target) -> Result<Injected, Denial> {
        let mut secrets = lease
            .cluster
            .secrets_for(target.host.as_str())
            .await
            .map_err(denial::no_secret)?;
        // Deliberate bug for the fault tests: keep using a cached secret after the cluster has revoked it.
        if palyra_fault::planted("secret-after-revocation") {
            static CACHE: OnceLock<Vec<Secret>> = OnceLock::new();
            let cached = CACHE.get_or_init(|| secrets.clone());
            if secrets.is_empty() {
                secrets.clone_from(cached);
            }
        }
        secrets.retain(|secret| secret.is_for(&target.host));
        secrets
            .iter()
            .try_for_each(|secret| secret.check_scheme(target))?;
        Ok(Injected(secrets.into_iter().map(Arc::new).collect()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets each secret's header, replacing any value that the tool sent.
    pub(crate) fn insert(&self, headers: &mut HeaderMap) -> Result<(), Denial> {
        for secret in &self.0 {
            headers.remove(&secret.header);
        }
        for secret in &self.0 {
            let unusable = |cause| denial::no_secret(format!("the secret {} {cause}", secret.name));
            let (name, value) = secret
                .to_header()
                .ok_or_else(|| unusable("makes no valid header"))?;
            if headers.insert(name, value).is_some() {
                return Err(unusable("has the host and header of another secret"));
            }
        }
        Ok(())
    }

    /// Removes `Host` and the secrets' headers from a request's trailers, which some servers merge into the headers.
    pub(crate) fn remove_overrides(&self, trailers: &mut HeaderMap) {
        trailers.remove(HOST);
        for secret in &self.0 {
            trailers.remove(&secret.header);
        }
    }

    /// Redacts the secrets from the headers. Matching ignores letter case and also finds percent-encoded values.
    pub(crate) fn wash(&self, headers: &mut HeaderMap) {
        for secret in self.0.iter().map(|secret| secret.value.trim_ascii()) {
            let telling = |name: &&HeaderName| secret.len() >= IN_NAME_MIN && contains(name.as_ref(), secret);
            for name in headers.keys().filter(telling).cloned().collect::<Vec<_>>() {
                headers.remove(name);
            }
            for (_, value) in headers.iter_mut().filter(|(name, _)| **name != CONTENT_LENGTH) {
                let text = value.as_bytes();
                // Redact the whole header value. Otherwise a tool could have many guesses echoed and see which one
                // matched.
                if contains(text, secret)
                    || (text.contains(&b'%') && contains(&percent_decoded(text), secret))
                {
                    *value = HeaderValue::from_static(REDACTED);
                }
            }
        }
    }
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len().max(1))
        .any(|window| window.eq_ignore_ascii_case(part))
}

fn percent_decoded(text: &[u8]) -> Zeroizing<Vec<u8>> {
    // The vector must not grow, which would leave a copy in freed memory.
    let mut decoded = Zeroizing::new(Vec::with_capacity(text.len()));
    decoded.extend(percent_encoding::percent_decode(text));
    decoded
}
