//! [`Decoder`] parses a provider's body into JSON objects: one per server-sent event, or one for a plain body.

use serde_json::{Value, json};

/// Maximum bytes of one event or plain body. It fits 2,048 base64 embeddings of 3,072 dimensions.
const OBJECT_MAX: usize = 64 << 20;
/// Maximum bytes of a non-JSON body that an error message quotes.
const QUOTED_MAX: usize = 200;
/// The start of the only error of [`Decoder`] that quotes the body.
pub(crate) const NOT_AN_OBJECT: &str = "its answer is not a JSON object";

/// Incrementally decodes a body that arrives in chunks of any size.
#[derive(Debug, Default)]
pub struct Decoder {
    streams: bool,
    line: Vec<u8>,
    data: Vec<u8>,
    after_return: bool,
    /// Whether the current event is marked as an error.
    is_error: bool,
    is_done: bool,
}

impl Decoder {
    /// A decoder for a body of this content type.
    #[must_use]
    pub fn new(content_type: &str) -> Decoder {
        Decoder {
            streams: content_type.to_ascii_lowercase().starts_with(crate::EVENT_STREAM),
            ..Decoder::default()
        }
    }

    /// Whether the body is a stream of events.
    #[must_use]
    pub fn streams(&self) -> bool {
        self.streams
    }

    /// Whether the stream's `[DONE]` marker was received.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Adds a chunk and returns the objects that it completes. Pass `None` at the end of the body.
    ///
    /// # Errors
    /// An event is too large or is not a JSON object. The error may quote the body.
    pub fn push(&mut self, piece: Option<&[u8]>) -> Result<Vec<Value>, String> {
        let mut found = Vec::new();
        // Some servers send events under another content type.
        self.streams |= self.data.is_empty() && piece.is_some_and(|piece| piece.starts_with(b"data:"));
        match piece {
            Some(piece) if !self.streams => self.data.extend(piece),
            Some(piece) => {
                for &byte in piece {
                    match (std::mem::replace(&mut self.after_return, byte == b'\r'), byte) {
                        (true, b'\n') => {}
                        (_, b'\r' | b'\n') => found.extend(self.end_line()?),
                        _ => self.line.push(byte),
                    }
                }
            }
            None => {
                found.extend(self.end_line()?);
                found.extend(self.end_line()?);
            }
        }
        if self.line.len() + self.data.len() > OBJECT_MAX {
            return Err(format!("its answer has more than {} MiB", OBJECT_MAX >> 20));
        }
        Ok(found)
    }

    fn end_line(&mut self) -> Result<Option<Value>, String> {
        let line = std::mem::take(&mut self.line);
        let field = without_mark(&line);
        // Some servers send an error as an `error:` line, or as plain JSON without the `data:` prefix.
        let error = field.strip_prefix(b"error:");
        let bare = Some(field).filter(|field| field.starts_with(b"{"));
        if let Some(data) = field.strip_prefix(b"data:").or(error).or(bare) {
            self.data.extend(data.iter().chain(b"\n"));
        }
        self.is_error |= error.is_some()
            || field
                .strip_prefix(b"event:")
                .is_some_and(|name| name.trim_ascii() == b"error");
        // An `error` field is complete without an empty line.
        if !line.is_empty() && error.is_none() {
            return Ok(None);
        }
        let is_error = std::mem::take(&mut self.is_error);
        match without_mark(&std::mem::take(&mut self.data)).trim_ascii() {
            _ if self.is_done => Ok(None),
            // Some providers send their keep-alive comments as data.
            [] | [b':', ..] => Ok(None),
            b"[DONE]" => {
                self.is_done = true;
                Ok(None)
            }
            data => match serde_json::from_slice::<Value>(data) {
                Ok(error) if is_error && error["error"].is_null() => Ok(Some(json!({"error": error}))),
                Ok(object @ Value::Object(_)) => Ok(Some(object)),
                // Some providers put their error into a list.
                Ok(list) if list[0]["error"].is_object() => Ok(Some(list[0].clone())),
                _ if is_error => Ok(Some(json!({"error": String::from_utf8_lossy(data)}))),
                _ => Err(format!(
                    "{NOT_AN_OBJECT}: {}",
                    String::from_utf8_lossy(&data[..data.len().min(QUOTED_MAX)])
                )),
            },
        }
    }
}

pub(crate) fn without_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text)
}
