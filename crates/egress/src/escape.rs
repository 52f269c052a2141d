//! [`Escaper`] percent-encodes the characters of a request's URL that curl sends as they are, but hyper refuses.
//!
//! Invariants: only request lines change; hyper still parses and the proxy still checks the result. The escaper finds
//! the next request by `Content-Length`, and changes nothing after any other framing or a change of protocol.

use std::mem::take;

use crate::lease::HEAD_MAX;

#[derive(Clone, Copy, Default, PartialEq)]
enum Place {
    #[default]
    Method,
    Path,
    Query,
    /// The HTTP version and the headers.
    Headers,
    /// A tunnel, HTTP/2, a WebSocket or a chunked body.
    Opaque,
}

/// The position in the requests of one connection.
#[derive(Default)]
pub(crate) struct Escaper {
    place: Place,
    /// The method or header so far, in lower case.
    word: Vec<u8>,
    content_length: usize,
    /// The bytes of the last request's body that have not been read.
    body_left: usize,
}

impl Escaper {
    /// Takes the connection's next bytes. Returns their replacement, if they need one.
    pub(crate) fn escape(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut escaped = Vec::new();
        let mut copied = 0;
        let mut at = 0;
        while self.place != Place::Opaque {
            let skipped = self.body_left.min(bytes.len() - at);
            self.body_left -= skipped;
            at += skipped;
            let Some(&byte) = bytes.get(at) else { break };
            match (self.place, byte) {
                (Place::Path, b'<' | b'>' | b'`') | (Place::Query, b'<' | b'>' | b'"') => {
                    escaped.extend(&bytes[copied..at]);
                    escaped.extend(percent_encoding::percent_encode_byte(byte).as_bytes());
                    copied = at + 1;
                }
                _ => self.place = self.advance(byte),
            }
            at += 1;
        }
        (copied > 0).then(|| [&escaped, &bytes[copied..]].concat())
    }

    fn advance(&mut self, byte: u8) -> Place {
        match (self.place, byte) {
            (Place::Method, b' ') => match take(&mut self.word).trim_ascii() {
                b"connect" | b"pri" => Place::Opaque,
                _ => Place::Path,
            },
            (Place::Path, b'?') => Place::Query,
            (Place::Path | Place::Query, b' ') => Place::Headers,
            (Place::Path | Place::Query, _) => self.place,
            (Place::Headers, b'\n') => {
                let place = self.end_line().unwrap_or(Place::Opaque);
                self.word.clear();
                place
            }
            _ if self.word.len() >= HEAD_MAX as usize => Place::Opaque,
            _ => {
                self.word.push(byte.to_ascii_lowercase());
                self.place
            }
        }
    }

    /// Handles a header or the empty line. Returns `None` if the start of the next request cannot be found.
    fn end_line(&mut self) -> Option<Place> {
        let line = self.word.trim_ascii();
        if line.is_empty() {
            self.body_left = take(&mut self.content_length);
            return Some(Place::Method);
        }
        if let Some(length) = line.strip_prefix(b"content-length:") {
            self.content_length = str::from_utf8(length).ok()?.trim().parse().ok()?;
        }
        (!line.starts_with(b"transfer-encoding:") && !line.starts_with(b"upgrade:")).then_some(Place::Headers)
    }
}
