//! Builds a call's protobuf request from the body, query, path and two headers of an HTTP request.
//!
//! Every parameter is used or rejected, never ignored. Only the path and `Last-Event-ID` override another value.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts as _, RawPathParams};
use bytes::Bytes;
use http::StatusCode;
use http::request::Parts;
use palyra_state::Id;
use prost_reflect::{DynamicMessage, ReflectMessage as _, Value};

use super::calls::{BodyKind, Call};
use super::json::{BadRequest, BytesFormat, Reader};
use super::problem::Problem;
use super::{Api, text_of};

/// The timeout for reading a body. Without it, an unfinished body would hold memory until the connection closes.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

impl Api {
    /// Reads the whole request body. Fails if it exceeds `largest` bytes.
    pub(super) async fn body(&self, body: Body, largest: usize) -> Result<Bytes, Problem> {
        let (cause, status) =
            match tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, largest)).await {
                Ok(Ok(bytes)) => return Ok(bytes),
                Ok(Err(_)) => (
                    format!("the body is larger than {largest} bytes, or was truncated"),
                    StatusCode::PAYLOAD_TOO_LARGE,
                ),
                Err(_) => (
                    format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs()),
                    StatusCode::REQUEST_TIMEOUT,
                ),
            };
        Err(self.refuse(&BadRequest::new("", cause)).with_status(status))
    }

    /// Builds the call's request message.
    pub(super) async fn message(
        &self,
        call: &Call,
        parts: &mut Parts,
        body: Bytes,
    ) -> Result<DynamicMessage, BadRequest> {
        let in_path = RawPathParams::from_request_parts(parts, &()).await;
        let in_path = in_path.map_err(|_| BadRequest::new("", "the path is not valid UTF-8"))?;
        let mut message = DynamicMessage::new(call.input.clone());
        let reader = Reader { forms: &self.forms };
        match &call.body {
            BodyKind::Bytes(field) => message.set_field(field, Value::Bytes(body)),
            BodyKind::Nothing | BodyKind::Object => reader.read_body(&mut message, json_text(&body))?,
        }
        let query = parts.uri.query().unwrap_or_default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            // The parser silently replaces invalid UTF-8, which would alter the user's text.
            let replaced = [&name, &value]
                .iter()
                .any(|text| text.contains(char::REPLACEMENT_CHARACTER));
            if replaced && !query.to_ascii_uppercase().contains("%EF%BF%BD") {
                return Err(BadRequest::new("", "the query is not valid UTF-8"));
            }
            reader.read_parameter(&mut message, &name, &value)?;
        }
        for (name, value) in &in_path {
            message.clear_field_by_name(name);
            reader.read_parameter(&mut message, name, value)?;
        }
        self.default_payloads(&mut message);
        if let Some(key) = parts.headers.get("idempotency-key")
            && call.input.get_field_by_name("request_id").is_some()
        {
            reader.read_parameter(
                &mut message,
                "request_id",
                &request_id(key.as_bytes())?.to_string(),
            )?;
        }
        // Let `Last-Event-ID` override `after`, because a browser reconnects with its original, outdated URL.
        if let (Some(seen), Some(after)) = (text_of(&parts.headers, "last-event-id"), call.cursor()) {
            message.set_field(&after, reader.read_text(&after, seen, "Last-Event-ID")?);
        }
        Ok(message)
    }

    /// Sets omitted JSON payloads to `{}`, as `palyra` does, including those in nested messages and lists.
    fn default_payloads(&self, message: &mut DynamicMessage) {
        for field in message.descriptor().fields() {
            if message.has_field(&field) {
                let values = match message.get_field_mut(&field) {
                    Value::List(items) => items.as_mut_slice(),
                    value => std::slice::from_mut(value),
                };
                for nested in values.iter_mut().filter_map(Value::as_message_mut) {
                    self.default_payloads(nested);
                }
            } else if !field.is_list()
                && !field.supports_presence()
                && self.forms.format_of(&field) == BytesFormat::Json
            {
                message.set_field(&field, Value::Bytes(Bytes::from_static(b"{}")));
            }
        }
    }
}

/// Strips the byte order mark and surrounding whitespace that editors add to JSON.
pub(super) fn json_text(body: &[u8]) -> &[u8] {
    body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body).trim_ascii()
}

/// Derives a request id from an `Idempotency-Key`, quoted or not. A ULID is used as is, to match `--request-id`.
fn request_id(key: &[u8]) -> Result<Id, BadRequest> {
    let key = match key.trim_ascii() {
        [b'"', inner @ .., b'"'] => inner,
        bare => bare,
    };
    if key.is_empty() {
        return Err(BadRequest::new("Idempotency-Key", "it is empty"));
    }
    let ulid = str::from_utf8(key).ok().and_then(Id::parse);
    Ok(ulid.unwrap_or_else(|| Id::from_key(key)))
}
