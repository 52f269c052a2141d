//! Classifies a provider's error: its cause, who is at fault, and whether a retry can help.
//!
//! The error's own code takes precedence over the HTTP status, because providers report a bad key with 400, and a bad
//! request inside a stream that started with 200. Invariant: a [`ProviderError`] never contains an API key.

use std::time::SystemTime;

use http::HeaderMap;
use serde_json::Value;

use crate::events::{NOT_AN_OBJECT, without_mark};
use crate::{ApiError, Decoder, EVENT_STREAM, is_blank, items, text};

/// Maximum characters forwarded from each string in an error.
const TEXT_MAX: usize = 1_000;
/// Maximum bytes forwarded from an error's other fields.
const FIELDS_MAX: usize = 8 << 10;
/// A word is redacted if it contains this many consecutive characters of a key.
const KEY_PART: usize = 8;
const REDACTED: &str = "[redacted]";

/// Lower-case codes and phrases that indicate a bad API key, whatever the HTTP status.
const BAD_KEY: [&str; 8] = [
    "invalid_api_key",
    "api_key_invalid",
    "authentication_error",
    "unauthenticated",
    "incorrect api key",
    "invalid api key",
    "api key not valid",
    "api key expired",
];
const NO_QUOTA: [&str; 5] = [
    "insufficient_quota",
    "insufficient_balance",
    "billing_hard_limit",
    "billing_not_active",
    "credit balance is too low",
];
const NO_MODEL: [&str; 6] = [
    "model_not_found",
    "model_decommissioned",
    "invalid_model",
    "unknown_model",
    "deploymentnotfound",
    "failed_precondition",
];
const BAD_PROMPT: [&str; 4] = [
    "context_length_exceeded",
    "exceed_context_size",
    "content_filter",
    "content_policy",
];
/// Maps error codes to HTTP statuses, for errors inside a stream that have no numeric status.
const STATUSES: [(&str, u16); 9] = [
    ("rate_limit", 429),
    ("ratelimit", 429),
    ("resource_exhausted", 429),
    ("permission", 403),
    ("not_found", 404),
    ("invalid_request", 400),
    ("invalid_argument", 400),
    ("badrequest", 400),
    ("validation", 400),
];

/// The class of a provider error, which decides whether to retry or fail over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is invalid, so no other provider is tried.
    Request,
    /// The provider's key, model or URL is wrong. A retry cannot help.
    Permanent,
    /// The account's quota at the provider is exhausted. A retry cannot help.
    Quota,
    /// The provider is rate limiting requests.
    Throttled,
    /// The provider has failed, and a retry may succeed.
    Transient,
}

/// A failed request to a provider.
#[derive(Clone, Debug)]
pub struct ProviderError {
    /// The class of the error.
    pub kind: ErrorKind,
    /// The human-readable cause.
    pub cause: String,
    /// The delay in seconds that the provider requests before a retry.
    pub retry_after: Option<u64>,
    /// The equivalent HTTP status, or 0 if the provider sent no error.
    pub(crate) status: u16,
    /// The fields of the provider's error object, except for its message.
    fields: Vec<(String, Value)>,
}

impl ProviderError {
    /// A failure that the provider did not report itself.
    pub fn new(kind: ErrorKind, cause: impl Into<String>) -> ProviderError {
        ProviderError {
            kind,
            cause: cause.into(),
            retry_after: None,
            status: 0,
            fields: Vec::new(),
        }
    }

    /// Parses the body of an error response, and redacts `keys` from it.
    #[must_use]
    pub fn of_response(status: u16, body: &[u8], keys: &[&str]) -> ProviderError {
        let as_event = || {
            let event = [body, b"\n\n"].concat();
            Decoder::new(EVENT_STREAM)
                .push(Some(&event))
                .ok()?
                .into_iter()
                .next()
        };
        let parsed = serde_json::from_slice(without_mark(body)).ok().or_else(as_event);
        let parsed = parsed.unwrap_or_else(|| String::from_utf8_lossy(body).trim().into());
        ProviderError::read(status, items(&parsed).first().unwrap_or(&parsed), keys)
    }

    /// Extracts the error, if any, from an object in a 200 response. `is_whole` means that it is the entire body.
    #[must_use]
    pub fn of_chunk(chunk: &Value, is_whole: bool, keys: &[&str]) -> Option<ProviderError> {
        let has_error = |it: &Value| !is_blank(&it["error"]) && it["error"] != false;
        let is_error = has_error(chunk)
            || chunk["object"] == "error"
            || chunk["type"] == "error"
            || (is_whole && is_blank(&chunk["choices"]) && !chunk["data"].is_array());
        let mut choices = items(&chunk["choices"]).iter();
        match choices.find(|choice| has_error(choice) || choice["finish_reason"] == "error") {
            _ if is_error => Some(ProviderError::read(200, chunk, keys)),
            Some(choice) if has_error(choice) => Some(ProviderError::read(200, choice, keys)),
            Some(_) => Some(ProviderError::new(
                ErrorKind::Transient,
                "its answer ended with an error",
            )),
            None => None,
        }
    }

    fn read(http_status: u16, body: &Value, keys: &[&str]) -> ProviderError {
        let error = Some(&body["error"])
            .filter(|error| error.is_object())
            .unwrap_or(body);
        let message = message_of(body).unwrap_or_else(|| match body {
            _ if is_blank(body) => "it names no cause".to_owned(),
            other => other.to_string(),
        });
        let (kind, status) = classify(http_status, error, &message);
        let delay = |detail: &Value| seconds(text(&detail["retryDelay"]).strip_suffix('s')?, 1.0);
        let mut room = FIELDS_MAX;
        let fields = error.as_object().into_iter().flatten();
        let fields = fields
            .filter(|(name, _)| !["message", "error", "object"].contains(&name.as_str()))
            .filter(|(name, _)| status != 401 || *name == "code")
            .map(|(name, value)| (name.clone(), redact_value(value, keys)))
            .filter(|(name, value)| {
                let written = format!("{name} {value}");
                let left = room
                    .checked_sub(written.len())
                    .filter(|_| !has_key(&written, keys));
                room = left.unwrap_or(room);
                left.is_some()
            });
        ProviderError {
            kind,
            cause: match (status, http_status) {
                // Omit the provider's message, because it often quotes part of the key.
                (401, 200) => "it refuses the key".to_owned(),
                (401, _) => format!("it refuses the key, with status {http_status}"),
                (_, 200) => redact(&message, keys),
                _ => format!("status {http_status}: {}", redact(&message, keys)),
            },
            retry_after: items(&error["details"]).iter().find_map(delay),
            status,
            fields: fields.collect(),
        }
    }

    /// The cause without any text from the provider, which may quote the request.
    #[must_use]
    pub fn cause_without_quotes(&self) -> String {
        match self.status {
            0 if self.cause.starts_with(NOT_AN_OBJECT) => NOT_AN_OBJECT.to_owned(),
            0 => self.cause.clone(),
            status => format!("status {status}"),
        }
    }

    fn field(&self, name: &str) -> &str {
        let found = self.fields.iter().find(|(known, _)| known == name);
        found.map_or("", |(_, value)| text(value))
    }

    /// Whether the error mentions this field of a request.
    #[must_use]
    pub fn mentions(&self, field: &str) -> bool {
        [self.cause.as_str(), self.field("param")]
            .iter()
            .flat_map(|all| all.split(|one: char| !one.is_alphanumeric() && one != '_'))
            .any(|word| word.eq_ignore_ascii_case(field))
    }

    /// Whether the same request may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self.kind, ErrorKind::Throttled | ErrorKind::Transient)
    }

    /// Converts to the client's error. Uses the provider's own code if the error is not retryable, otherwise `code`.
    #[must_use]
    pub fn to_api_error(&self, code: &str, message: String) -> ApiError {
        let status = match self.kind {
            ErrorKind::Request => self.status,
            ErrorKind::Quota | ErrorKind::Throttled => 429,
            ErrorKind::Permanent | ErrorKind::Transient => 502,
        };
        let own = self.field("code");
        let code = match self.kind {
            _ if !own.is_empty() && !self.is_retryable() => own,
            ErrorKind::Quota => "insufficient_quota",
            _ => code,
        };
        // Rename the provider's `type` unless its status is passed on too, because the two could contradict.
        let passed = self
            .fields
            .iter()
            .cloned()
            .map(|(name, value)| match name.as_str() {
                "code" => ("provider_code".to_owned(), value),
                "type" if self.kind != ErrorKind::Request => ("provider_type".to_owned(), value),
                _ => (name, value),
            });
        ApiError {
            retry_after: self.is_retryable().then(|| self.retry_after.unwrap_or(1)),
            fields: passed.filter(|(_, value)| !value.is_null()).collect(),
            ..ApiError::new(status, code, message)
        }
    }
}

/// Returns an error's kind and its equivalent HTTP status. A bad key is always 401.
fn classify(http_status: u16, error: &Value, message: &str) -> (ErrorKind, u16) {
    let reasons = items(&error["details"]).iter().map(|detail| &detail["reason"]);
    let codes = [
        &error["code"],
        &error["type"],
        &error["status"],
        &error["error_type"],
    ];
    let codes: Vec<_> = codes.into_iter().chain(reasons).map(text).collect();
    let (codes, message) = (codes.join(" ").to_lowercase(), message.to_lowercase());
    // A message may quote the prompt, so match only multi-word phrases in it, and only for statuses below 500.
    let says = |signs: &[&str]| {
        let in_message = |sign: &str| sign.contains(' ') && http_status < 500 && message.contains(sign);
        signs.iter().any(|sign| codes.contains(sign) || in_message(sign))
    };
    let numbered = ["code", "status", "status_code", "http_status_code"]
        .iter()
        .find_map(|name| {
            let number = error[name].as_u64().or_else(|| text(&error[name]).parse().ok())?;
            u16::try_from(number)
                .ok()
                .filter(|number| (400..600).contains(number))
        });
    let named = STATUSES
        .iter()
        .find(|(code, _)| codes.contains(code))
        .map(|(_, status)| *status);
    let status = match (numbered, named, http_status) {
        (.., 401 | 402 | 429) => http_status,
        (Some(status), ..) | (None, Some(status), 200) | (None, Some(status @ 429), 400 | 403) => status,
        _ => http_status,
    };
    let is_flagged = ["moderation", "flagged"]
        .iter()
        .any(|word| message.contains(word));
    match status {
        _ if status == 401 || says(&BAD_KEY) => (ErrorKind::Permanent, 401),
        _ if status == 402 || says(&NO_QUOTA) => (ErrorKind::Quota, status),
        _ if says(&NO_MODEL) => (ErrorKind::Permanent, status),
        400 | 413 | 422 => (ErrorKind::Request, status),
        403 if is_flagged || says(&BAD_PROMPT) => (ErrorKind::Request, status),
        429 => (ErrorKind::Throttled, status),
        _ if says(&BAD_PROMPT) => (ErrorKind::Request, 400),
        408 | 409 | 423..=425 | 498 | 499 => (ErrorKind::Transient, status),
        300..=501 if status != 500 => (ErrorKind::Permanent, status),
        _ => (ErrorKind::Transient, status),
    }
}

/// Extracts the message from any of the common error formats.
fn message_of(error: &Value) -> Option<String> {
    let found = match error {
        Value::String(message) => message.trim().to_owned(),
        Value::Array(all) => all.iter().filter_map(message_of).collect::<Vec<_>>().join("; "),
        Value::Object(_) => {
            let places = ["error", "message", "msg", "detail", "errors", "title"];
            let mut found: Vec<_> = places
                .iter()
                .filter_map(|name| message_of(&error[name]))
                .collect();
            // OpenRouter puts the upstream error here, often as JSON in a string.
            let raw = &error["metadata"]["raw"];
            let parsed = serde_json::from_str(text(raw)).ok();
            found.extend(parsed.as_ref().and_then(message_of).or_else(|| message_of(raw)));
            found.dedup();
            // Pydantic names the refused field by its path.
            let path: Vec<_> = items(&error["loc"]).iter().map(crate::text_of).collect();
            if !path.is_empty() {
                found.insert(0, path.join("."));
            }
            found.join(": ")
        }
        _ => String::new(),
    };
    Some(found).filter(|found| !found.is_empty())
}

fn has_key(shown: &str, keys: &[&str]) -> bool {
    let parts = keys
        .iter()
        .flat_map(|key| key.as_bytes().windows(key.len().clamp(1, KEY_PART)));
    parts
        .filter_map(|part| str::from_utf8(part).ok())
        .any(|part| shown.contains(part))
}

/// Truncates a provider's text and redacts the words that contain part of a key or a masked key.
#[must_use]
pub fn redact(told: &str, keys: &[&str]) -> String {
    let shown: String = told.chars().take(TEXT_MAX).collect();
    let hide = |word| {
        if has_key(word, keys) || str::contains(word, "***") {
            REDACTED
        } else {
            word
        }
    };
    let redacted = shown.split(' ').map(hide).collect::<Vec<_>>().join(" ");
    // A key that contains spaces spans several words.
    if has_key(&redacted, keys) {
        REDACTED.to_owned()
    } else {
        redacted
    }
}

fn redact_value(value: &Value, keys: &[&str]) -> Value {
    match value {
        Value::String(told) => redact(told, keys).into(),
        Value::Array(all) => all.iter().map(|one| redact_value(one, keys)).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, one)| (name, redact_value(one, keys)))
            .collect(),
        other => other.clone(),
    }
}

fn seconds(number: &str, per_second: f64) -> Option<u64> {
    let number = number
        .trim()
        .parse::<f64>()
        .ok()
        .filter(|number| *number >= 0.0)?;
    Some((number / per_second).ceil() as u64)
}

/// Returns the retry delay in seconds from the `retry-after-ms` or `Retry-After` header (a number or a date).
#[must_use]
pub fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<u64> {
    let header = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(header(name)?).ok();
    // Use the response's `Date` header, so that the delay does not depend on the local clock.
    let until_date = || {
        date("retry-after")?
            .duration_since(date("date").unwrap_or(now))
            .ok()
    };
    header("retry-after-ms")
        .and_then(|millis| seconds(millis, 1_000.0))
        .or_else(|| seconds(header("retry-after")?, 1.0))
        .or_else(|| Some(until_date()?.as_secs_f64().ceil() as u64))
}
