//! [`Tee`] writes log lines to standard error and keeps the newest in memory for debug bundles.
//!
//! Lines from other libraries below `warn` are never kept, because they may quote headers and frames.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// The size of the buffer of recent log lines, in bytes. It holds thousands of lines and fits in one peer message.
const KEPT_BYTES: usize = 512 * 1024;
/// The maximum kept length of a line, so that one long line cannot evict all the others.
const LINE_BYTES: usize = 4 * 1024;

static KEPT: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());

/// Writes log lines to standard error, and optionally to the in-memory buffer. Each write is one whole line.
#[derive(Default)]
pub(super) struct Tee {
    keeps: bool,
}

impl MakeWriter<'_> for Tee {
    type Writer = Tee;

    fn make_writer(&self) -> Tee {
        Tee::default()
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Tee {
        Tee {
            keeps: event.target().starts_with("palyra") || *event.level() <= Level::WARN,
        }
    }
}

impl Write for Tee {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.keeps {
            keep(&mut KEPT.lock().unwrap_or_else(PoisonError::into_inner), line);
        }
        io::stderr().write_all(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn keep(kept: &mut VecDeque<u8>, line: &[u8]) {
    let line = line[..line.len().min(LINE_BYTES)].trim_ascii_end();
    while kept.len() + line.len() >= KEPT_BYTES {
        while kept.pop_front().is_some_and(|byte| byte != b'\n') {}
    }
    kept.extend(line);
    kept.push_back(b'\n');
}

/// Returns the kept lines, oldest first, with tokens redacted.
pub(crate) fn recent_lines() -> String {
    let bytes = Vec::from(KEPT.lock().unwrap_or_else(PoisonError::into_inner).clone());
    redact(&String::from_utf8_lossy(&bytes))
}

/// Redacts tokens. They are never logged on purpose, but a user may paste one into a field that is logged.
fn redact(text: &str) -> String {
    let mut pieces = text.split("palyra");
    let mut redacted = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let rest = piece.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "._-".contains(c));
        let word = &piece[..piece.len() - rest.len()];
        // Module names have the same prefix as API tokens, but are much shorter.
        let is_token = word.starts_with('_') && word.len() > 40;
        if is_token || word.starts_with("-ticket.") || word.starts_with("-join.") {
            redacted.extend(["[redacted]", rest]);
        } else {
            redacted.extend(["palyra", piece]);
        }
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_log_buffer_evicts_its_oldest_complete_lines() {
        let mut kept = VecDeque::new();
        for number in 0..200 {
            keep(&mut kept, format!("{number:<5000}").replace(' ', "x").as_bytes());
        }
        let text = String::from_utf8(kept.into()).unwrap();
        assert!(text.len() <= KEPT_BYTES && text.lines().all(|line| line.len() == LINE_BYTES));
        assert!(text.lines().last().unwrap().starts_with("199x"));
    }

    #[test]
    fn log_redaction_hides_tokens_but_not_module_names() {
        let line = format!(
            "palyra_server::registration: \"palyra_{:064}\" palyra-join.a-B_c, palyra-ticket.x",
            7
        );
        assert_eq!(
            redact(&line),
            "palyra_server::registration: \"[redacted]\" [redacted], [redacted]"
        );
    }
}
