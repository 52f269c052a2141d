//! A provider's body as JSON objects: one for each server-sent event, or one for a body that is no stream.

use serde_json::Value;

/// Bytes of one event or whole body: 2,048 embeddings of 3,072 dimensions fit, in base64.
const OBJECT_MAX: usize = 64 << 20;

/// Takes a body in pieces of any size.
#[derive(Debug, Default)]
pub struct Decoder {
    streams: bool,
    line: Vec<u8>,
    data: Vec<u8>,
    after_return: bool,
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

    /// Whether `[DONE]` has come.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// The objects that this piece completes; `None` stands for the end of the body.
    ///
    /// # Errors
    /// When one is too large, or no JSON object.
    pub fn push(&mut self, piece: Option<&[u8]>) -> Result<Vec<Value>, String> {
        let mut found = Vec::new();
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
        if let Some(data) = without_mark(&line).strip_prefix(b"data:") {
            self.data.extend(data.iter().chain(b"\n"));
        }
        if !line.is_empty() {
            return Ok(None);
        }
        match without_mark(&std::mem::take(&mut self.data)).trim_ascii() {
            // Some providers send their keep-alive comments as data.
            [] | [b':', ..] => Ok(None),
            b"[DONE]" => {
                self.is_done = true;
                Ok(None)
            }
            data => match serde_json::from_slice(data) {
                Ok(object @ Value::Object(_)) => Ok(Some(object)),
                // Some providers put their error into a list.
                Ok(list) if list[0]["error"].is_object() => Ok(Some(list[0].clone())),
                _ => Err("its answer is no JSON object".to_owned()),
            },
        }
    }
}

pub(crate) fn without_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text)
}
