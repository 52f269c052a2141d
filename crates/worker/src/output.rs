//! [`Output`]: buffers a running program's stderr as log lines and progress, for jobs and leases alike.
//!
//! A line such as `::progress 40 copying files` reports progress as a percentage, a message or both, and is not logged.
//! Invariants: memory is bounded whatever the program writes; lines are numbered from 1, so readers can detect dropped
//! lines; at most one notification is pending.

use std::sync::{Mutex, MutexGuard, PoisonError};

use palyra_capability::log::Lines;
pub use palyra_capability::text;
use palyra_proto::node::v1 as wire;

/// The maximum number of log lines, and of bytes, in one message.
const BATCH_LINES: usize = 128;
const BATCH_BYTES: usize = 16 * 1024;
/// How many bytes of recent log lines are resent after a reconnect.
const AGAIN: usize = 16 * 1024;

/// The buffered stderr of one running program.
pub struct Output {
    id: String,
    buffer: Mutex<Buffer>,
    notify: Box<dyn Fn(String) + Send + Sync>,
}

#[derive(Default)]
struct Buffer {
    log: Lines,
    /// The number of the last line that was sent.
    sent: u64,
    progress: Option<(Option<u32>, String)>,
    progress_sent: bool,
    /// Whether a notification is pending.
    told: bool,
}

impl Buffer {
    fn last(&self) -> u64 {
        self.log.dropped() + self.log.kept().len() as u64
    }

    fn has_news(&self) -> bool {
        self.sent < self.last() || (self.progress.is_some() && !self.progress_sent)
    }

    fn note_progress(&mut self, line: Option<String>) {
        if let Some(line) = line {
            self.progress = Some(parse_progress(&line));
            self.progress_sent = false;
        }
    }
}

/// Splits a progress line into an optional leading percentage and the message.
fn parse_progress(text: &str) -> (Option<u32>, String) {
    let text = text.trim();
    let (first, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    match first.trim_end_matches('%').parse::<u32>() {
        Ok(percent) => (Some(percent.min(100)), rest.trim().to_owned()),
        Err(_) => (None, text.to_owned()),
    }
}

impl Output {
    /// Creates the buffer for the job or lease `id`. `notify` is called with the id when there is output to send.
    pub fn new(id: &str, notify: impl Fn(String) + Send + Sync + 'static) -> Self {
        Self {
            id: id.to_owned(),
            buffer: Mutex::default(),
            notify: Box::new(notify),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends a chunk of stderr.
    pub fn write(&self, piece: &[u8]) {
        let mut buffer = self.lock();
        let progress = buffer.log.write(piece);
        buffer.note_progress(progress);
        if buffer.has_news() && !buffer.told {
            buffer.told = true;
            (self.notify)(self.id.clone());
        }
    }

    /// Reports progress as a `::progress` line does, unless it is unchanged.
    pub fn progress(&self, percent: u64, message: &str) {
        let progress = Some(parse_progress(&format!("{percent} {message}")));
        let mut buffer = self.lock();
        if buffer.progress != progress {
            (buffer.progress, buffer.progress_sent) = (progress, false);
            drop(buffer);
            self.write(b"");
        }
    }

    /// Returns the next batch of lines, any new progress, and whether more remains. Dropped lines show as a gap in the
    /// line numbers.
    pub fn take(&self) -> (Option<wire::LogLines>, Option<wire::Progress>, bool) {
        let mut buffer = self.lock();
        let progress = buffer.progress.clone().filter(|_| !buffer.progress_sent);
        buffer.progress_sent = true;
        buffer.sent = buffer.sent.max(buffer.log.dropped());
        let skip = usize::try_from(buffer.sent - buffer.log.dropped()).unwrap_or(usize::MAX);
        let mut bytes = 0;
        let fits = |line: &&String| {
            bytes += line.len();
            bytes <= BATCH_BYTES
        };
        let lines: Vec<String> = buffer
            .log
            .kept()
            .iter()
            .skip(skip)
            .take(BATCH_LINES)
            .take_while(fits)
            .cloned()
            .collect();
        let first = buffer.sent + 1;
        buffer.sent += lines.len() as u64;
        let more = buffer.has_news();
        buffer.told = more;
        let lines = (!lines.is_empty()).then(|| wire::LogLines {
            dispatch_id: self.id.clone(),
            first,
            lines,
            ..wire::LogLines::default()
        });
        let progress = progress.map(|(percent, message)| wire::Progress {
            dispatch_id: self.id.clone(),
            percent,
            message,
            ..wire::Progress::default()
        });
        (lines, progress, more)
    }

    /// Queues the newest lines again, for a new session. Returns whether there is anything to send.
    pub fn rewind(&self) -> bool {
        let mut buffer = self.lock();
        let mut bytes = 0;
        let newest = buffer.log.kept().iter().rev().take_while(|line| {
            bytes += line.len();
            bytes <= AGAIN
        });
        let newest = newest.count() as u64;
        buffer.sent = buffer.last() - newest;
        buffer.progress_sent = false;
        buffer.told = buffer.has_news();
        buffer.told
    }

    /// Returns the last lines, to store with the result.
    pub fn tail(&self) -> String {
        let mut buffer = self.lock();
        let progress = buffer.log.flush();
        buffer.note_progress(progress);
        buffer.log.tail()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use palyra_capability::log::{KEPT, KEPT_LINES, LINE_MAX};
    use palyra_types::limits::LOG_TAIL;

    use super::*;

    fn output() -> (Output, mpsc::Receiver<String>) {
        let (sender, receiver) = mpsc::channel();
        (Output::new("A", move |id| sender.send(id).unwrap()), receiver)
    }

    #[test]
    fn log_lines_are_numbered_and_do_not_include_progress_lines() {
        let (output, events) = output();
        output.write(b"one\ntw");
        output.write(b"o\r\n::progress 40 half\n");
        assert_eq!(events.try_recv(), Ok("A".to_owned()));
        assert!(events.try_recv().is_err(), "told once");
        let (lines, progress, more) = output.take();
        let (lines, progress) = (lines.unwrap(), progress.unwrap());
        assert_eq!(
            (lines.first, lines.lines),
            (1, vec!["one".to_owned(), "two".to_owned()])
        );
        assert_eq!(
            (progress.percent, progress.message.as_str(), more),
            (Some(40), "half", false)
        );
        output.write(b"three");
        assert!(events.try_recv().is_err(), "no line yet");
        output.write(b"\n");
        assert_eq!(output.take().0.unwrap().first, 3);
        assert!(output.rewind());
        assert_eq!(
            output.take().0.unwrap().lines.len(),
            3,
            "said again to the next replica"
        );
        assert_eq!(output.tail(), "one\ntwo\nthree");
    }

    #[test]
    fn progress_line_can_have_a_percentage_a_message_or_both() {
        assert_eq!(parse_progress("7"), (Some(7), String::new()));
        assert_eq!(
            parse_progress(" 120% more than all"),
            (Some(100), "more than all".to_owned())
        );
        assert_eq!(
            parse_progress("looking around"),
            (None, "looking around".to_owned())
        );
    }

    #[test]
    fn log_buffer_stays_bounded_when_a_program_writes_only_empty_lines() {
        let (output, _events) = output();
        for _ in 0..3 * KEPT_LINES {
            output.write(b"\n");
        }
        assert_eq!(output.lock().log.kept().len(), KEPT_LINES);
        assert_eq!(output.take().0.unwrap().first, 2 * KEPT_LINES as u64 + 1);
    }

    #[test]
    fn dropped_log_lines_leave_a_gap_in_the_line_numbers() {
        let (output, _events) = output();
        let line = format!("{}\n", "x".repeat(3 * LINE_MAX));
        for _ in 0..100 {
            output.write(line.as_bytes());
        }
        let kept = KEPT / LINE_MAX;
        let (mut lines, _, mut more) = output.take();
        let mut seen = 0;
        let first = lines.as_ref().unwrap().first;
        assert_eq!(first, 100 - kept as u64 + 1);
        while let Some(batch) = lines {
            assert!(batch.lines.iter().all(|line| line.len() == LINE_MAX));
            seen += batch.lines.len();
            assert_eq!(more, seen < kept);
            (lines, _, more) = output.take();
        }
        assert_eq!(seen, kept);
        assert!(output.tail().len() <= LOG_TAIL);
    }
}
