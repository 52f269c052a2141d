//! Rewrites request and response headers for the next hop, and between HTTP/1.1 and HTTP/2.
//!
//! Invariant: the proxy always generates the message framing itself, and never forwards a peer's.

use http::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, HOST, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRANSFER_ENCODING,
    UPGRADE,
};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Uri, Version};
use palyra_types::allowlist::Target;

pub(crate) static HOP_BY_HOP: [HeaderName; 9] = [
    CONNECTION,
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("http2-settings"),
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// The elements of a comma-separated header.
pub(crate) fn tokens<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

pub(crate) fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    tokens(headers, name).any(|found| found.eq_ignore_ascii_case(token))
}

pub(crate) fn strip_hop_by_hop(headers: &mut HeaderMap) {
    if !headers.keys().any(|name| HOP_BY_HOP.contains(name)) {
        return;
    }
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let named: Vec<HeaderName> = tokens(headers, &CONNECTION).flat_map(str::parse).collect();
    for name in named.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Whether this is a WebSocket upgrade. Other upgrades (`h2c`) are not forwarded: they would bypass the checks.
pub(crate) fn is_websocket(headers: &HeaderMap) -> bool {
    has_token(headers, &UPGRADE, "websocket") && has_token(headers, &CONNECTION, "upgrade")
}

pub(crate) fn set_websocket(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

/// Rewrites a request for the upstream connection. Its host names must already match `target`.
pub(crate) fn rewrite(head: &mut Parts, target: &Target, http2: bool, has_body: bool) -> http::Result<()> {
    let headers = &mut head.headers;
    // The tool's spelling of the host is kept, because request signatures cover it.
    let host = match (headers.get(HOST), head.uri.authority()) {
        (Some(host), _) => host.clone(),
        (None, Some(authority)) => authority.as_str().try_into()?,
        (None, None) => format!("{}:{}", target.host, target.port).try_into()?,
    };
    let trailers = has_token(headers, &TE, "trailers");
    strip_hop_by_hop(headers);
    if trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    let path = match head.uri.path_and_query() {
        Some(path) if path.as_str().starts_with('?') => format!("/{}", path.as_str()).try_into()?,
        Some(path) => path.clone(),
        None => "/".try_into()?,
    };
    if http2 {
        headers.remove(HOST);
        let origin = Uri::builder()
            .scheme(target.scheme.as_str())
            .authority(Authority::try_from(host.as_bytes())?);
        head.uri = origin.path_and_query(path).build()?;
        return Ok(());
    }
    headers.insert(HOST, host);
    if head.version == Version::HTTP_2 && headers.contains_key(COOKIE) {
        let crumbs: Vec<&[u8]> = headers
            .get_all(COOKIE)
            .iter()
            .map(HeaderValue::as_bytes)
            .collect();
        let cookie = crumbs.join(&b"; "[..]).try_into()?;
        headers.insert(COOKIE, cookie);
    }
    // Without this header hyper would drop the body of a GET.
    if has_body && !headers.contains_key(CONTENT_LENGTH) {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    (head.uri, head.version) = (path.into(), Version::HTTP_11);
    Ok(())
}
