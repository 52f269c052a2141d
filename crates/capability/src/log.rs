//! [`Lines`]: the newest lines of a program's stderr, in bounded memory.

use std::collections::VecDeque;

use palyra_types::limits::LOG_TAIL;

/// The prefix of a progress line.
const PROGRESS: &str = "::progress ";
/// The longest line, in bytes; a longer one is cut.
pub const LINE_MAX: usize = 1024;
/// The maximum total size of the buffered log lines, in bytes.
pub const KEPT: usize = 32 * 1024;
/// The maximum number of buffered log lines. It is needed because the byte limit does not count empty lines.
pub const KEPT_LINES: usize = 4096;

/// A log, without its `::progress` lines.
#[derive(Default)]
pub struct Lines {
    lines: VecDeque<String>,
    bytes: usize,
    dropped: u64,
    /// The current, unterminated line.
    open: Vec<u8>,
}

impl Lines {
    /// The complete lines that are still buffered, oldest first.
    pub fn kept(&self) -> &VecDeque<String> {
        &self.lines
    }

    /// The number of lines dropped from the front of the buffer.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Appends a chunk of stderr. Returns the text of the last progress line that it completes.
    pub fn write(&mut self, piece: &[u8]) -> Option<String> {
        let mut progress = None;
        for byte in piece {
            match byte {
                b'\n' => progress = self.close_line().or(progress),
                // The rest of a line that is too long is dropped.
                byte if self.open.len() < LINE_MAX => self.open.push(*byte),
                _ => {}
            }
        }
        progress
    }

    /// Completes an unterminated line. Returns its text if it is a progress line.
    pub fn flush(&mut self) -> Option<String> {
        if self.open.is_empty() {
            return None;
        }
        self.close_line()
    }

    fn close_line(&mut self) -> Option<String> {
        let bytes = std::mem::take(&mut self.open);
        let text = String::from_utf8_lossy(&bytes);
        let text = text.trim_end_matches('\r');
        if let Some(progress) = text.strip_prefix(PROGRESS) {
            return Some(progress.to_owned());
        }
        self.bytes += text.len();
        self.lines.push_back(text.to_owned());
        while self.bytes > KEPT || self.lines.len() > KEPT_LINES {
            self.bytes -= self.lines.pop_front()?.len();
            self.dropped += 1;
        }
        None
    }

    /// Returns the last lines, including an unterminated one, to store with the result.
    pub fn tail(&mut self) -> String {
        self.flush();
        let mut bytes = 0;
        let newest = self.lines.iter().rev().take_while(|line| {
            bytes += line.len() + 1;
            bytes <= LOG_TAIL
        });
        let mut lines: Vec<&str> = newest.map(String::as_str).collect();
        lines.reverse();
        lines.join("\n")
    }
}
