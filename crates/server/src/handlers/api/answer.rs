//! Writes HTTP API responses: a single JSON value, or a stream of JSON lines or Server-Sent Events.
//!
//! A call that fails before its first message returns an error status, never 200. A stream closes when its token
//! becomes invalid. An event's id is a cursor from which any replica can resume the stream.

use std::fmt::Write as _;
use std::io::Write as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::future::BoxFuture;
use futures::stream;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use palyra_control::Error;
use palyra_json::FieldFilter;
use palyra_state::Checksum;
use prost_reflect::{DynamicMessage, ReflectMessage as _, Value};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::auth::Principal;
use super::calls::Call;
use super::json::MessageJson;
use super::problem::Problem;
use super::{Api, released, rpc, text_of};

/// Responses shorter than this many bytes are not compressed.
const SMALL: usize = 1_024;
/// The name of the response field that reports how fresh a read is. Its value changes even when the data does not.
const READ: &str = "read";
/// How long to delay the response headers while waiting for the first journal row, which may not come for hours.
const FIRST_ROW: Duration = Duration::from_millis(250);
/// Interval between keep-alive comments on an idle event stream. Many proxies close a stream after a silent minute.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// A static JSON document. It is compressed only once, because unauthenticated clients may request it.
pub(super) struct Fixed {
    plain: Bytes,
    packed: OnceLock<Option<Bytes>>,
}

impl Fixed {
    pub(super) fn new(text: String) -> Fixed {
        Fixed {
            plain: text.into(),
            packed: OnceLock::new(),
        }
    }

    pub(super) fn answer(&self, asked: &HeaderMap) -> Response {
        let packed = takes_gzip(asked).then(|| self.packed.get_or_init(|| gzip(&self.plain)).clone());
        json_response(HeaderMap::new(), self.plain.clone(), packed.flatten())
    }
}

impl Api {
    /// Handles a unary call.
    pub(super) async fn once(
        &self,
        call: &Call,
        principal: &Principal,
        message: &DynamicMessage,
        parts: &Parts,
    ) -> Result<Response, Problem> {
        let shows = released::asked(&parts.headers).map_err(|error| self.fail(&error))?;
        let omits_results =
            released::omits_failed_results(&parts.headers).map_err(|error| self.fail(&error))?;
        let answer = self.ask(call, Arc::clone(&principal.peer), message).await;
        self.confirm_read(call, principal)
            .map_err(|error| self.fail(&error))?;
        let mut answer = answer.map_err(|status| self.refused(&status, message))?;
        if omits_results {
            answer = released::without_failed_results(call.rpc.path(), answer);
        }
        let mut text = self.text(&answer, READ, shows);
        let mut headers = HeaderMap::new();
        if call.method == Method::GET {
            let tag = weak_tag(&text);
            let same = text_of(&parts.headers, "if-none-match")
                .is_some_and(|known| known == "*" || known.contains(&tag[2..]));
            put(&mut headers, header::ETAG, &tag);
            put(&mut headers, header::CACHE_CONTROL, "private, no-cache");
            if let Some(next) = next_page(&answer, parts) {
                put(
                    &mut headers,
                    header::LINK,
                    &format!("<{}{next}>; rel=\"next\"", self.path_prefix),
                );
            }
            if same {
                return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
            }
        } else {
            put(&mut headers, header::CACHE_CONTROL, "no-store");
        }
        if answer
            .descriptor()
            .get_field_by_name(READ)
            .is_some_and(|field| shows(&field))
            && let Some(read) = answer.get_field_by_name(READ)
            && let Some(read) = read.as_message()
        {
            text.pop();
            let comma: &[u8] = if text.len() > 1 { b"," } else { b"" };
            text.extend_from_slice(&[comma, b"\"read\":", &self.text(read, "", shows), b"}"].concat());
        }
        text.push(b'\n');
        let packed = (text.len() >= SMALL && takes_gzip(&parts.headers)).then(|| gzip(&text));
        Ok(json_response(headers, text.into(), packed.flatten()))
    }

    /// Handles a server-streaming call.
    pub(super) async fn stream(
        self: &Arc<Self>,
        call: &Arc<Call>,
        principal: Principal,
        message: &DynamicMessage,
        asked: &HeaderMap,
    ) -> Result<Response, Problem> {
        let shows = released::asked(asked).map_err(|error| self.fail(&error))?;
        let ended = self.watch(&principal).map_err(|error| self.fail(&error))?;
        let told = |status: Status| self.refused(&status, message);
        let mut answers = self
            .follow(call, Arc::clone(&principal.peer), message)
            .await
            .map_err(told)?;
        let first = match message.has_field_by_name("follow") {
            true => timeout(FIRST_ROW, answers.message()).await.unwrap_or(Ok(None)),
            false => answers.message().await,
        };
        let first = first.map_err(told)?;
        self.confirm_read(call, &principal)
            .map_err(|error| self.fail(&error))?;
        let wants_events =
            text_of(asked, "accept").is_some_and(|accept| accept.contains("text/event-stream"));
        let form = match &call.answers_with {
            Some(_) => Form::Bytes,
            None if wants_events => Form::Events,
            None => Form::Lines,
        };
        let told = EventStream {
            api: Arc::clone(self),
            call: Arc::clone(call),
            form,
            shows,
            answers,
            first,
            ended,
        };
        let headers = [
            (header::CONTENT_TYPE, form.content_type(call)),
            (header::CACHE_CONTROL, "no-store"),
            // Turn off proxy buffering, which would delay events.
            (header::HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        let body = Body::from_stream(stream::unfold(Some(told), EventStream::next));
        Ok((headers, body).into_response())
    }

    /// Builds the error response for a call that failed before its first message.
    fn refused(&self, status: &Status, request: &DynamicMessage) -> Problem {
        let read = request.get_field_by_name(READ);
        let min_index = read.and_then(|read| read.as_message()?.get_field_by_name("min_index")?.as_u64());
        match min_index.filter(|_| self.control.check_fresh().is_ok()) {
            Some(min_index) => self.told(status).on_fresh_replica(min_index),
            None => self.told(status),
        }
    }

    fn told(&self, status: &Status) -> Problem {
        Problem::from_status(status, self.control.replica_id())
    }

    fn text(&self, message: &DynamicMessage, without: &str, shows: FieldFilter) -> Vec<u8> {
        let shown = MessageJson {
            message,
            forms: &self.forms,
            without,
            shows,
        };
        // Serialisation fails only for maps with non-string keys, and all keys here are strings.
        serde_json::to_vec(&shown).unwrap_or_default()
    }
}

/// The encoding of a streamed response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// One JSON value per line.
    Lines,
    /// Server-Sent Events.
    Events,
    /// Raw bytes, for a file download.
    Bytes,
}

impl Form {
    fn content_type(self, call: &Call) -> &'static str {
        match self {
            Form::Lines => "application/x-ndjson",
            Form::Events => "text/event-stream",
            Form::Bytes => call.media_type(),
        }
    }
}

/// The state of a streamed response in progress.
struct EventStream {
    api: Arc<Api>,
    call: Arc<Call>,
    form: Form,
    shows: FieldFilter,
    answers: Streaming<Bytes>,
    first: Option<Bytes>,
    ended: BoxFuture<'static, Error>,
}

impl EventStream {
    async fn next(told: Option<EventStream>) -> Option<(Result<Bytes, std::io::Error>, Option<EventStream>)> {
        let mut told = told?;
        let answer = match told.first.take() {
            Some(first) => Ok(first),
            None => tokio::select! {
                biased;
                error = &mut told.ended => return Some((told.end(&told.api.fail(&error)), None)),
                answer = told.answers.message() => answer.transpose()?,
                () = tokio::time::sleep(KEEPALIVE), if told.form == Form::Events => {
                    return Some((Ok(Bytes::from_static(b":\n\n")), Some(told)));
                }
            },
        };
        Some(match answer.and_then(|bytes| rpc::decoded(&told.call, bytes)) {
            Ok(message) => (Ok(told.write(&message)), Some(told)),
            Err(status) => (told.end(&told.api.told(&status)), None),
        })
    }

    fn write(&self, message: &DynamicMessage) -> Bytes {
        match (self.form, &self.call.answers_with) {
            (Form::Bytes, Some(field)) => message.get_field(field).as_bytes().cloned().unwrap_or_default(),
            (Form::Events, _) => {
                let mut event = String::new();
                if let Some((index, ordinal)) = cursor_of(message) {
                    let _ = writeln!(event, "id: {index}.{ordinal}");
                }
                // Give heartbeats an event name, so that browsers do not pass them to the `onmessage` handler.
                if message.has_field_by_name("heartbeat") {
                    event.push_str("event: heartbeat\n");
                }
                let text = self.api.text(message, "", self.shows);
                let _ = writeln!(event, "data: {}", String::from_utf8_lossy(&text));
                event.push('\n');
                event.into()
            }
            _ => {
                let mut line = self.api.text(message, "", self.shows);
                line.push(b'\n');
                line.into()
            }
        }
    }

    /// Encodes the error that ends a stream early. A file download cannot carry an error, so it is aborted.
    fn end(&self, problem: &Problem) -> Result<Bytes, std::io::Error> {
        let problem = problem.to_json();
        match self.form {
            Form::Lines => Ok(format!("{}\n", serde_json::json!({ "error": problem })).into()),
            Form::Events => Ok(format!("event: problem\ndata: {problem}\n\n").into()),
            Form::Bytes => Err(std::io::Error::other(problem.to_string())),
        }
    }
}

/// Returns the cursor to resume from: the message's own cursor, or the cursor of its last row.
fn cursor_of(message: &DynamicMessage) -> Option<(u64, u32)> {
    for (_, value) in message.fields() {
        let part = match value {
            Value::Message(part) => part,
            Value::List(rows) => match rows.last() {
                Some(Value::Message(row)) => row,
                _ => continue,
            },
            _ => continue,
        };
        if let Some(cursor) = part.get_field_by_name("cursor")
            && let Some(cursor) = cursor.as_message()
        {
            let index = cursor.get_field_by_name("index")?.as_u64()?;
            return Some((index, cursor.get_field_by_name("ordinal")?.as_u32()?));
        }
    }
    None
}

/// Computes a response's `ETag`. Ignores `last_seen_age_ms`, which would make the tag differ on every request.
pub(super) fn weak_tag(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    let parts = text.split("\"last_seen_age_ms\":");
    let stable: String = parts
        .map(|part| part.trim_start_matches(|c: char| c.is_ascii_digit()))
        .collect();
    format!("W/\"{}\"", Checksum::of(stable.as_bytes()))
}

/// The path of the next page, if there is one.
fn next_page(answer: &DynamicMessage, parts: &Parts) -> Option<String> {
    let page = answer.get_field_by_name("page")?;
    let next = page.as_message()?.get_field_by_name("next")?;
    let next = next.as_str().filter(|next| !next.is_empty())?;
    let query = parts.uri.query().unwrap_or_default();
    let kept =
        form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name != "after" && name != "page.after");
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(kept)
        .append_pair("page.after", next)
        .finish();
    Some(format!("{}?{query}", parts.uri.path()))
}

pub(super) fn takes_gzip(asked: &HeaderMap) -> bool {
    let accepted = text_of(asked, "accept-encoding").unwrap_or_default();
    accepted.split(',').any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        name.trim().eq_ignore_ascii_case("gzip") && weight.contains(|digit| matches!(digit, '1'..='9'))
    })
}

pub(super) fn gzip(text: &[u8]) -> Option<Bytes> {
    let mut packer = GzEncoder::new(Vec::with_capacity(text.len() / 4), Compression::new(4));
    packer
        .write_all(text)
        .and_then(|()| packer.finish())
        .ok()
        .map(Bytes::from)
}

fn json_response(mut headers: HeaderMap, plain: Bytes, packed: Option<Bytes>) -> Response {
    put(&mut headers, header::CONTENT_TYPE, "application/json");
    put(&mut headers, header::VARY, "accept-encoding");
    if packed.is_some() {
        put(&mut headers, header::CONTENT_ENCODING, "gzip");
    }
    (headers, packed.unwrap_or(plain)).into_response()
}

fn put(headers: &mut HeaderMap, name: header::HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}
