//! Splits a server's output into lines within a memory limit, and finds the request that an unreadable line answers.

use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The most bytes kept of a message's outline. A response needs less than 50.
const OUTLINE_MAX: usize = 1024;

/// One line, without its end.
#[derive(Default)]
pub(super) struct Line {
    /// The line's first bytes, up to the limit.
    pub(super) bytes: Vec<u8>,
    /// The length of the whole line.
    pub(super) length: usize,
    /// The outline of a line that is longer than the limit.
    outline: Option<Outline>,
}

impl Line {
    fn push(&mut self, piece: &[u8], limit: usize) {
        self.length = self.length.saturating_add(piece.len());
        let (kept, rest) = piece.split_at(piece.len().min(limit - self.bytes.len()));
        self.bytes.extend_from_slice(kept);
        if !rest.is_empty() {
            let outline = self.outline.get_or_insert_with(|| Outline::of(&self.bytes));
            outline.push(rest);
        }
    }

    /// Parses the line. `None` if it is not JSON, or was cut.
    pub(super) fn json(&self) -> Option<Value> {
        if self.outline.is_some() {
            return None;
        }
        let bytes = self.bytes.strip_prefix("\u{feff}".as_bytes());
        palyra_host::json::parse(bytes.unwrap_or(&self.bytes)).ok()
    }

    /// The id of the request that this line answers. This also works for a line that is too long or too deep to parse.
    pub(super) fn answers(self) -> Option<u64> {
        let outline = self.outline.unwrap_or_else(|| Outline::of(&self.bytes));
        let message: Value = serde_json::from_slice(&outline.kept).ok()?;
        message.get("result").or(message.get("error"))?;
        message["id"].as_u64()
    }
}

/// The top level of a JSON text, with nested objects and arrays left empty.
#[derive(Default)]
struct Outline {
    kept: Vec<u8>,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Outline {
    fn of(bytes: &[u8]) -> Outline {
        let mut outline = Outline::default();
        outline.push(bytes);
        outline
    }

    fn push(&mut self, bytes: &[u8]) {
        for byte in bytes {
            let before = self.depth;
            match (self.in_string, byte) {
                (true, _) if self.escaped => self.escaped = false,
                (true, b'\\') => self.escaped = true,
                (_, b'"') => self.in_string = !self.in_string,
                (false, b'[' | b'{') => self.depth = self.depth.saturating_add(1),
                (false, b']' | b'}') => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            if before.min(self.depth) <= 1 && self.kept.len() < OUTLINE_MAX {
                self.kept.push(*byte);
            }
        }
    }
}

/// Calls `each` with every line of `pipe`, until the pipe closes. Keeps at most `limit` bytes of a line.
pub(super) async fn read(mut pipe: impl AsyncRead + Unpin, limit: usize, mut each: impl FnMut(Line)) {
    let (mut line, mut buffer) = (Line::default(), vec![0u8; 16 * 1024]);
    while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
        for (at, piece) in buffer[..count].split(|byte| *byte == b'\n').enumerate() {
            if at > 0 {
                each(std::mem::take(&mut line));
            }
            line.push(piece, limit);
        }
        // A server that writes without a pause must not delay the agent's other tasks.
        tokio::task::yield_now().await;
    }
    if line.length > 0 {
        each(line);
    }
}
