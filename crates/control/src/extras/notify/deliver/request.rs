//! Turns a message into a signed request, sends it, and interprets the response.
//!
//! The cause of a [`Failure`] goes into the state and the log, so it quotes neither the URL nor the response's body,
//! which may repeat the URL. Equal failures have equal causes, so an outage writes no further log entries.

use std::time::Duration;

use bytes::Bytes;
use palyra_pki::WebhookSecret;
use palyra_platform as platform;
use palyra_state::limits;
use palyra_state::notify::{Format, Message, Receiver};
use zeroize::Zeroizing;

use super::transport::{ReceiverRequest, ReceiverResponse};
use super::{Sender, address};
use crate::control::handle::Handle;
use crate::extras::notify::destination::{Destination, ROUTING_KEY};
use crate::extras::notify::{export, unseal};

/// The number of characters of a response's body that an admin is shown.
const SHOWN: usize = 300;
/// The parts of a URL with at least this many characters are hidden in a response's body.
const SECRET_PART: usize = 6;

/// Why a message was not delivered.
#[derive(Default)]
pub(super) struct Failure {
    /// The HTTP status; 0 if there was no response.
    pub(super) status: u16,
    /// Whether the URL will never work again.
    pub(super) is_gone: bool,
    pub(super) cause: String,
    /// The start of the response's body, as one line without the URL.
    pub(super) body: String,
    /// The wait that the receiver asks for; may be zero.
    pub(super) retry_after: Duration,
}

impl From<String> for Failure {
    fn from(mut cause: String) -> Failure {
        // Shorten the cause as apply would, so that it can be compared with the stored one.
        cause.truncate(cause.floor_char_boundary(limits::REASON_MAX));
        Failure {
            cause: cause.replace(char::is_control, " "),
            ..Failure::default()
        }
    }
}

impl Failure {
    /// Whether the status blames this message, so that the receiver may accept another one.
    pub(super) fn is_about_content(&self) -> bool {
        matches!(self.status, 400 | 413 | 422)
    }

    fn of(response: &ReceiverResponse, body: String, format: Format) -> Failure {
        let status = response.status;
        // Discord blocks a sender that keeps posting to a deleted webhook.
        let is_gone = status == 410 || (status == 404 && format == Format::Discord);
        let meaning = match status {
            _ if is_gone => ", so the URL is gone for good",
            300..400 => ", a redirect, which is not followed",
            400 | 422 => ", so it does not accept the message or its format",
            401 | 403 => ", so it does not accept the URL, the headers or the signature",
            404 | 405 => ", so the URL's path is wrong",
            413 => ", so the message is too large for it",
            429 => ", so it limits the rate of messages",
            _ => "",
        };
        Failure {
            status,
            is_gone,
            cause: format!("the receiver returned {status}{meaning}"),
            body,
            retry_after: Duration::from_secs(response.retry_after.unwrap_or(0)),
        }
    }
}

/// Returns the start of a response's body as one line, without the headers' values and the parts of the URL's path and
/// query.
fn shown(body: &[u8], destination: &Destination) -> String {
    let mut text = String::from_utf8_lossy(body).replace(char::is_control, " ");
    let tail = palyra_host::url::Parts::of(&destination.url).tail();
    let parts = tail.split(['/', '?', '&', '=']);
    let values = destination.headers.values().flat_map(|value| value.split(' '));
    for part in parts.chain(values).filter(|part| part.len() >= SECRET_PART) {
        text = text.replace(part, "***");
    }
    text.trim().chars().take(SHOWN).collect()
}

/// Builds the request for a message, with the headers of Standard Webhooks.
fn build(handle: &Handle, it: &Receiver, id: &str, message: &Message) -> Result<ReceiverRequest, String> {
    let open = |sealed: &[u8]| {
        unseal(handle, &it.name, sealed)
            .map_err(|_| "this replica cannot unseal the receiver's URL and secret")
    };
    let (view, spec) = (handle.view(), &it.spec);
    let mut destination = Destination::parse(&open(&spec.url_sealed)?);
    let (url, mut rendered) = (
        destination.url_for(spec.format()),
        export::render(handle, it, id, message),
    );
    if let Some(key) = destination.headers.remove(ROUTING_KEY) {
        let field = format!(r#""{ROUTING_KEY}":{},"#, serde_json::Value::from(key.as_str()));
        rendered.body.insert_str(1, &field);
    }
    let body = Bytes::from(rendered.body);
    let timestamp = platform::wall_ms() / 1000;
    let mut signatures = Vec::new();
    for sealed in it.signing_secrets(handle.now_ms(&view)) {
        let secret = WebhookSecret::parse(&open(sealed)?).ok_or("the receiver's secret is damaged")?;
        signatures.push(secret.sign(id, timestamp, &body));
    }
    let own = [
        ("content-type", rendered.content_type.to_owned()),
        ("webhook-id", id.to_owned()),
        ("webhook-timestamp", timestamp.to_string()),
        ("webhook-signature", signatures.join(" ")),
    ];
    let headers = (own.into_iter().chain(rendered.headers))
        .map(|(name, value)| (name.to_ascii_lowercase(), Zeroizing::new(value)))
        .filter(|(name, _)| {
            !destination.headers.contains_key(name.as_str())
                && !destination.headers.contains_key(name.trim_start_matches("x-"))
        });
    Ok(ReceiverRequest {
        route: address::route(&view, &url, spec)?,
        url,
        headers: headers.chain(destination.headers.clone()).collect(),
        body,
    })
}

/// Sends a message once. If the receiver accepts it, returns the status and the start of the response's body.
pub(super) async fn send(
    handle: &Handle,
    it: &Receiver,
    id: &str,
    message: &Message,
    timeout: Duration,
) -> Result<(u16, String), Failure> {
    let transport = handle.local::<Sender>().transport.get().cloned();
    let transport = transport.ok_or_else(|| "this replica is still starting".to_owned())?;
    if let Some(s3) = &it.spec.s3 {
        let stored =
            platform::timeout(timeout, transport.put(export::object(handle, it, s3, message)?)).await;
        stored.map_err(|_| format!("no response within {} s", timeout.as_secs()))??;
        return Ok((200, String::new()));
    }
    let request = build(handle, it, id, message)?;
    // A response may repeat the URL, a header or the routing key.
    let secrets = unseal(handle, &it.name, &it.spec.url_sealed).unwrap_or_default();
    let response = platform::timeout(timeout, transport.post(request)).await;
    let response = response.map_err(|_| format!("no response within {} s", timeout.as_secs()))??;
    let body = shown(&response.body, &Destination::parse(&secrets));
    match response.status {
        200..300 => Ok((response.status, body)),
        _ => Err(Failure::of(&response, body, it.spec.format())),
    }
}
