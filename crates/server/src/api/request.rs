//! An HTTP request as the message of its call: body, query, path and two headers.
//!
//! Invariant: a parameter is used or refused, never dropped; only the path and `Last-Event-ID` override another value.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts as _, RawPathParams};
use bytes::Bytes;
use http::StatusCode;
use http::request::Parts;
use palyra_state::Id;
use prost_reflect::{DynamicMessage, ReflectMessage as _, Value};

use super::calls::{Call, Takes};
use super::json::{BytesFormat, Reader, Wrong};
use super::problem::Problem;
use super::{Api, text_of};

/// A body that never ends would hold its memory for as long as the connection lives.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

impl Api {
    /// The whole body, of at most `largest` bytes.
    pub(super) async fn body(&self, body: Body, largest: usize) -> Result<Bytes, Problem> {
        let (cause, status) =
            match tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, largest)).await {
                Ok(Ok(bytes)) => return Ok(bytes),
                Ok(Err(_)) => (
                    format!("its body is larger than {largest} bytes, or was cut off"),
                    StatusCode::PAYLOAD_TOO_LARGE,
                ),
                Err(_) => (
                    format!("its body did not arrive within {} s", BODY_TIMEOUT.as_secs()),
                    StatusCode::REQUEST_TIMEOUT,
                ),
            };
        Err(self.refuse(&Wrong::new("", cause)).with_status(status))
    }

    /// The call's message.
    pub(super) async fn message(
        &self,
        call: &Call,
        parts: &mut Parts,
        body: Bytes,
    ) -> Result<DynamicMessage, Wrong> {
        let in_path = RawPathParams::from_request_parts(parts, &()).await;
        let in_path = in_path.map_err(|_| Wrong::new("", "its path is no UTF-8"))?;
        let mut message = DynamicMessage::new(call.input.clone());
        let reader = Reader { forms: &self.forms };
        match &call.body {
            Takes::Bytes(field) => message.set_field(field, Value::Bytes(body)),
            Takes::Nothing | Takes::Object => reader.read_body(&mut message, json_text(&body))?,
        }
        let query = parts.uri.query().unwrap_or_default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            // The parser replaces bytes that are no UTF-8, which would change a user's text.
            let replaced = [&name, &value]
                .iter()
                .any(|text| text.contains(char::REPLACEMENT_CHARACTER));
            if replaced && !query.to_ascii_uppercase().contains("%EF%BF%BD") {
                return Err(Wrong::new("", "its query is no UTF-8"));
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
        // A browser reconnects with the URL of its first request, whose `after` is behind by then.
        if let (Some(seen), Some(after)) = (text_of(&parts.headers, "last-event-id"), call.cursor()) {
            message.set_field(&after, reader.read_text(&after, seen, "Last-Event-ID")?);
        }
        Ok(message)
    }

    /// A payload that is left out is an empty object, as it is for `palyra`, also in nested objects and lists.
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

/// A body without the byte order mark and the white space that editors put around JSON.
pub(super) fn json_text(body: &[u8]) -> &[u8] {
    body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body).trim_ascii()
}

/// The request id for an `Idempotency-Key`, bare or quoted. A ULID stays itself, so `--request-id` can repeat it.
fn request_id(key: &[u8]) -> Result<Id, Wrong> {
    let key = match key.trim_ascii() {
        [b'"', inner @ .., b'"'] => inner,
        bare => bare,
    };
    if key.is_empty() {
        return Err(Wrong::new("Idempotency-Key", "it is empty"));
    }
    let ulid = str::from_utf8(key).ok().and_then(Id::parse);
    Ok(ulid.unwrap_or_else(|| Id::from_key(key)))
}
