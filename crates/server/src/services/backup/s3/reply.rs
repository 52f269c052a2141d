//! Parses S3 responses: extracts the few XML elements that are needed, and decides which errors to retry.

use std::time::Duration;

use anyhow::anyhow;
use http::{HeaderMap, StatusCode, header};

/// Error codes to retry with any HTTP status: those that the AWS SDKs retry, plus `BadDigest` (damage in transit).
const TRANSIENT: [&str; 10] = [
    "BadDigest",
    "InternalError",
    "PriorRequestNotComplete",
    "RequestLimitExceeded",
    "RequestTimeout",
    "RequestTimeoutException",
    "ServiceUnavailable",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

/// Why one attempt of a request failed.
pub(super) struct Fault {
    pub(super) error: anyhow::Error,
    /// Whether the same request may succeed later.
    pub(super) is_transient: bool,
    /// The retry delay that the store requested.
    pub(super) retry_after: Duration,
    /// The bucket's region, if the store names it.
    pub(super) region: Option<String>,
}

impl Fault {
    /// Wraps a network error as a retryable fault.
    pub(super) fn transient(error: anyhow::Error) -> Fault {
        Fault {
            is_transient: true,
            ..Fault::from(error)
        }
    }

    /// Builds a fault from the store's error response.
    pub(super) fn of(status: StatusCode, headers: &HeaderMap, xml: &str) -> Fault {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let [code, message] = ["Code", "Message"].map(|name| first(xml, name).unwrap_or_default());
        let region = header("x-amz-bucket-region")
            .map(str::to_owned)
            .or_else(|| first(xml, "Region"))
            .filter(|region| super::is_name(region));
        let mut text = status.to_string();
        for part in [&code, &message].into_iter().filter(|part| !part.is_empty()) {
            text += &format!(": {part:.300}");
        }
        let is_misdirected = status.is_redirection() || code == "AuthorizationHeaderMalformed";
        if let Some(region) = region.as_ref().filter(|_| is_misdirected) {
            text +=
                &format!("; the bucket is in {region}: give --s3-region {region} and that region's endpoint");
        } else if code == "ExpiredToken" {
            text += "; set the schedule again with new credentials";
        } else if message.to_ascii_lowercase().contains("virtual") {
            text += "; try --s3-virtual-host";
        }
        let seconds = header(header::RETRY_AFTER.as_str()).and_then(|seconds| seconds.parse().ok());
        Fault {
            error: anyhow!("the store returned {}", text.replace(char::is_control, " ")),
            is_transient: matches!(status.as_u16(), 408 | 429 | 500 | 502..=504)
                || TRANSIENT.contains(&code.as_str()),
            retry_after: Duration::from_secs(seconds.unwrap_or(0)),
            region,
        }
    }
}

impl From<anyhow::Error> for Fault {
    fn from(error: anyhow::Error) -> Fault {
        Fault {
            error,
            is_transient: false,
            retry_after: Duration::ZERO,
            region: None,
        }
    }
}

/// Returns the key and the version of each object in a page of a listing. The version leaves out the time, because a
/// change of the storage class can alter that.
pub(super) fn objects(page: &str) -> impl Iterator<Item = (String, String)> {
    page.split("</Contents>").filter_map(|object| {
        let version = ["Size", "ETag"].map(|name| first(object, name).unwrap_or_default());
        Some((first(object, "Key")?, version.join(" ")))
    })
}

/// Returns the text of the first element called `name`.
pub(super) fn first(xml: &str, name: &str) -> Option<String> {
    elements(xml, name).into_iter().next()
}

/// Returns the text of each element called `name`. Supports only elements without attributes or children.
fn elements(xml: &str, name: &str) -> Vec<String> {
    xml.split(&format!("<{name}>"))
        .skip(1)
        .filter_map(|rest| Some(unescape(rest.split_once('<')?.0)))
        .collect()
}

fn unescape(text: &str) -> String {
    let entity = |name: &str| match name {
        "amp" => Some('&'),
        "lt" => Some('<'),
        "gt" => Some('>'),
        "quot" => Some('"'),
        "apos" => Some('\''),
        _ => char::from_u32(match name.strip_prefix("#x") {
            Some(digits) => u32::from_str_radix(digits, 16).ok()?,
            None => name.strip_prefix('#')?.parse().ok()?,
        }),
    };
    let mut pieces = text.split('&');
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let known = piece
            .split_once(';')
            .and_then(|(name, rest)| Some((entity(name)?, rest)));
        let (character, rest) = known.unwrap_or(('&', piece));
        plain.push(character);
        plain.push_str(rest);
    }
    plain
}
