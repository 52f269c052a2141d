//! The denials that the proxy raises itself, and the HTTP responses that report a denial to the tool.
//!
//! Invariant: a response never quotes a path, query or header value.

use std::error::Error;
use std::io;

use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::ext::ReasonPhrase;
use palyra_types::allowlist::{Denial, Target};
use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
use serde_json::json;

use crate::body::Body;

const UNRESOLVED: &str = "E1306";
pub(crate) const OWN_LISTENER: &str = "E1307";
pub(crate) const MISDIRECTED: &str = "E1310";
pub(crate) const PLAIN_SECRET: &str = "E1311";
pub(crate) const TRACE: &str = "E1312";
pub(crate) const CONNECTIONS: &str = "E1313";
pub(crate) const SENT: &str = "E1314";
pub(crate) const RECEIVED: &str = "E1315";
const ENDED: &str = "E1316";
pub(crate) const UPSTREAM: &str = "E1317";
const TIMEOUT: &str = "E1318";
const NO_SECRET: &str = "E1319";

/// The headers that mark a response as the proxy's own.
const CODE_HEADER: &str = "palyra-egress-code";
const RULE_HEADER: &str = "palyra-egress-rule";

/// Removes those headers from a server's response, so that a server cannot imitate a denial.
pub(crate) fn strip_marks(headers: &mut HeaderMap) {
    headers.remove(CODE_HEADER);
    headers.remove(RULE_HEADER);
}

pub(crate) fn ended() -> Denial {
    Denial::new(ENDED, "lease", "the lease has ended")
}

pub(crate) fn no_secret(cause: impl Into<String>) -> Denial {
    Denial::new(NO_SECRET, "secret", cause)
}

/// Converts an upstream server's failure into a denial that names the innermost cause.
pub(crate) fn upstream(target: &Target, mut error: &(dyn Error + 'static)) -> Denial {
    while let Some(source) = error.source() {
        error = source;
    }
    let tls = error
        .downcast_ref()
        .and_then(io::Error::get_ref)
        .and_then(|inner| inner.downcast_ref());
    if let Some(rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) = tls {
        return Denial::new(
            MISDIRECTED,
            "origin",
            format!("the server's certificate does not match {target}"),
        );
    }
    let code = match error.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::TimedOut) => TIMEOUT,
        _ => UPSTREAM,
    };
    let is_invalid = error.downcast_ref().is_some_and(hyper::Error::is_parse);
    let fault = if is_invalid {
        "sent a response that is not valid HTTP"
    } else {
        "gave no response"
    };
    Denial::new(code, "upstream", format!("{target} {fault}: {error}"))
}

/// Whether to report the denial to the cluster. Errors, and denials that can repeat endlessly, are not reported.
pub(crate) fn is_reported(denial: &Denial) -> bool {
    !matches!(denial.code, CONNECTIONS | ENDED | UPSTREAM | TIMEOUT | NO_SECRET)
}

pub(crate) fn status(denial: &Denial) -> StatusCode {
    match denial.code {
        MISDIRECTED => StatusCode::MISDIRECTED_REQUEST,
        CONNECTIONS => StatusCode::TOO_MANY_REQUESTS,
        SENT => StatusCode::PAYLOAD_TOO_LARGE,
        UNRESOLVED | UPSTREAM => StatusCode::BAD_GATEWAY,
        TIMEOUT => StatusCode::GATEWAY_TIMEOUT,
        NO_SECRET => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::FORBIDDEN,
    }
}

fn next(denial: &Denial, target: Option<&Target>) -> String {
    let step = match (denial.code, target) {
        (MISDIRECTED, _) => "use one name in the URL, the Host header, TLS and the certificate",
        (PLAIN_SECRET, _) => "use https://",
        (TRACE, _) => "use another method",
        (OWN_LISTENER, _) => "call the cluster from outside of a run",
        (CONNECTIONS | SENT | RECEIVED, _) => "an admin can raise this limit in the egress policy",
        (ENDED, _) => "palyra run ls",
        (UNRESOLVED | UPSTREAM | TIMEOUT, _) => "check the server from the proxy's machine, then try again",
        (NO_SECRET, _) => "try again; if it stays: palyra cluster status",
        (_, Some(target)) if denial.rule != "form" => {
            return format!("palyra egress test '{target}' --policy FILE");
        }
        _ => "send an absolute URL, or CONNECT with host and port",
    };
    step.to_owned()
}

pub(crate) fn text(denial: &Denial, target: Option<&Target>) -> String {
    let (
        Denial {
            code, rule, message, ..
        },
        next,
    ) = (denial, next(denial, target));
    format!(
        "error[{code}]: egress proxy: {message}\n  rule: {rule}\n  next: {next}\n  ref: palyra explain {code}\n"
    )
}

pub(crate) fn response(denial: &Denial, target: Option<&Target>, as_json: bool) -> Response<Body> {
    let Denial {
        code,
        rule,
        message,
        counts,
    } = denial;
    let (content_type, body) = if as_json {
        let next = next(denial, target);
        let error =
            json!({ "code": code, "rule": rule, "message": message, "next": next, "quarantines": counts });
        ("application/json", json!({ "error": error }).to_string() + "\n")
    } else {
        ("text/plain; charset=utf-8", text(denial, target))
    };
    let mut response = Response::new(Body::Own(body.into()));
    *response.status_mut() = status(denial);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(CODE_HEADER, HeaderValue::from_static(code));
    headers.insert(RULE_HEADER, HeaderValue::from_static(rule));
    // Put the error in the status line, because most clients show nothing else when a CONNECT is refused.
    let reason = response.status().canonical_reason().unwrap_or_default();
    if let Ok(reason) = ReasonPhrase::try_from(format!("{reason} ({code}: {message})")) {
        response.extensions_mut().insert(reason);
    }
    response
}
