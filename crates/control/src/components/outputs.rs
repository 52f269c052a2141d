//! [`Outputs`]: bounded buffers for the output and progress of running programs, on the replica that holds the session.
//!
//! Nothing here is replicated: other replicas fetch it on request, and it is lost with this replica. A program's last
//! lines are stored with its result. Lines keep the node's numbers, so readers can see gaps and resent lines are
//! deduplicated. Memory is bounded, per dispatch and in total.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_proto::dispatch::v1 as wire;
use palyra_state::Id;
use prost::Message;

use crate::base::limits::{OUTPUT_BATCHES, OUTPUT_BYTES, OUTPUT_LINE_MAX, OUTPUT_LINES, OUTPUTS};
use crate::base::sync::Mutex;

/// How long another replica may hold a forwarded request while it waits for new output.
pub(crate) const RELAY_WAIT: Duration = Duration::from_secs(2);
/// The backoff after another replica did not respond.
pub(crate) const RELAY_PAUSE: Duration = Duration::from_millis(250);

/// A reader's position in a job's output: the attempt, and the number of the last line that it has read.
pub(crate) type Position = (u32, u64);

/// A line that a program wrote.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Line {
    /// The attempt.
    #[prost(uint32, tag = "1")]
    pub(crate) attempt: u32,
    /// The line number, from 1. A gap means that lines were dropped.
    #[prost(uint64, tag = "2")]
    pub(crate) line: u64,
    /// The text, without the line ending.
    #[prost(string, tag = "3")]
    pub(crate) text: String,
}

/// The progress that a program has reported.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Progress {
    /// The attempt.
    #[prost(uint32, tag = "1")]
    pub(crate) attempt: u32,
    /// The percentage from 0 to 100, if the program gave one.
    #[prost(uint32, optional, tag = "2")]
    pub(crate) percent: Option<u32>,
    /// The program's progress message.
    #[prost(string, tag = "3")]
    pub(crate) message: String,
    /// The age of this report, in milliseconds.
    #[prost(uint64, tag = "4")]
    pub(crate) age_ms: u64,
}

impl From<Line> for wire::LogLine {
    fn from(Line { attempt, line, text }: Line) -> wire::LogLine {
        wire::LogLine { attempt, line, text }
    }
}

impl From<Progress> for wire::ProgressInfo {
    fn from(progress: Progress) -> wire::ProgressInfo {
        wire::ProgressInfo {
            attempt: progress.attempt,
            percent: progress.percent,
            message: progress.message,
            age_ms: progress.age_ms,
        }
    }
}

/// A batch of output that a node sends while a program runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    /// The dispatch.
    pub dispatch_id: String,
    /// The epoch of the session in which the node holds the dispatch.
    pub epoch: u64,
    /// The attempt.
    pub attempt: u32,
    /// Number of the first line.
    pub first: u64,
    /// Consecutive lines of output.
    pub lines: Vec<String>,
    /// The program's progress: an optional percentage and a message.
    pub progress: Option<(Option<u32>, String)>,
}

/// The part of a job's buffered output that follows a reader's position.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Piece {
    #[prost(message, repeated, tag = "1")]
    pub(crate) lines: Vec<Line>,
    #[prost(message, optional, tag = "2")]
    pub(crate) progress: Option<Progress>,
    /// Whether this replica has a buffer for the dispatch.
    #[prost(bool, tag = "3")]
    pub(crate) known: bool,
}

/// A request for a job's output, sent to the replica that holds the node's session.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct AskOutput {
    #[prost(message, required, tag = "1")]
    pub(crate) dispatch_id: Id,
    #[prost(uint32, tag = "2")]
    pub(crate) attempt: u32,
    #[prost(uint64, tag = "3")]
    pub(crate) line: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) wait_ms: u64,
}

#[derive(Debug)]
struct Buffer {
    lines: VecDeque<Line>,
    bytes: usize,
    last: Position,
    progress: Option<(Instant, u32, Option<u32>, String)>,
    touched: u64,
    /// The start of the current one-second rate window, and the number of messages in it.
    window: (Instant, usize),
}

/// The output buffers of running programs on this replica.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    buffer: Mutex<(u64, BTreeMap<Id, Buffer>)>,
}

impl Outputs {
    /// Stores a batch of output. Returns false if it has nothing new or exceeds the rate limit.
    pub(crate) fn take(&self, id: Id, output: Output) -> bool {
        let mut inside = self.buffer.lock();
        inside.0 += 1;
        let now = inside.0;
        if !inside.1.contains_key(&id) && inside.1.len() >= OUTPUTS {
            let oldest = inside
                .1
                .iter()
                .min_by_key(|(_, buffer)| buffer.touched)
                .map(|(id, _)| *id);
            oldest.and_then(|oldest| inside.1.remove(&oldest));
        }
        let buffer = inside.1.entry(id).or_insert_with(|| Buffer {
            lines: VecDeque::new(),
            bytes: 0,
            last: (0, 0),
            progress: None,
            touched: now,
            window: (platform::now(), 0),
        });
        buffer.touched = now;
        buffer.add(output)
    }

    /// Returns the buffered output after the position `after`.
    pub(crate) fn after(&self, id: Id, after: Position) -> Piece {
        let inside = self.buffer.lock();
        let Some(buffer) = inside.1.get(&id) else {
            return Piece::default();
        };
        let lines = buffer
            .lines
            .iter()
            .filter(|line| (line.attempt, line.line) > after);
        let progress = buffer
            .progress
            .as_ref()
            .map(|(at, attempt, percent, message)| Progress {
                attempt: *attempt,
                percent: *percent,
                message: message.clone(),
                age_ms: crate::base::convert::millis(at.elapsed()),
            });
        Piece {
            lines: lines.cloned().collect(),
            progress,
            known: true,
        }
    }
}

impl Buffer {
    fn add(&mut self, output: Output) -> bool {
        if self.window.0.elapsed() >= Duration::from_secs(1) {
            self.window = (platform::now(), 0);
        }
        self.window.1 += 1;
        if self.window.1 > OUTPUT_BATCHES {
            return false;
        }
        let attempt = output.attempt;
        let mut news = false;
        for (line, text) in (output.first..).zip(output.lines) {
            // Skip a line that was resent after an attach, or that belongs to an earlier attempt.
            if (attempt, line) <= self.last {
                continue;
            }
            self.last = (attempt, line);
            let text = plain(&text);
            self.bytes += text.len();
            self.lines.push_back(Line { attempt, line, text });
            news = true;
        }
        while self.lines.len() > OUTPUT_LINES || self.bytes > OUTPUT_BYTES {
            let gone = self.lines.pop_front().map_or(0, |line| line.text.len());
            self.bytes -= gone;
        }
        if let Some((percent, message)) = output.progress {
            let percent = percent.map(|percent| percent.min(100));
            self.progress = Some((platform::now(), attempt, percent, plain(&message)));
            news = true;
        }
        news
    }
}

/// Truncates a line and replaces its control characters, so that it cannot affect a terminal.
fn plain(text: &str) -> String {
    let mut plain = String::new();
    for symbol in text.chars() {
        let symbol = if symbol.is_control() && symbol != '\t' {
            ' '
        } else {
            symbol
        };
        if plain.len() + symbol.len_utf8() > OUTPUT_LINE_MAX {
            break;
        }
        plain.push(symbol);
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(attempt: u32, first: u64, texts: &[&str]) -> Output {
        Output {
            dispatch_id: String::new(),
            epoch: 1,
            attempt,
            first,
            lines: texts.iter().map(|text| (*text).to_owned()).collect(),
            progress: None,
        }
    }

    fn numbers(piece: &Piece) -> Vec<Position> {
        piece.lines.iter().map(|line| (line.attempt, line.line)).collect()
    }

    #[tokio::test]
    async fn resent_output_lines_are_deduplicated_by_line_number() {
        let outputs = Outputs::default();
        assert!(outputs.take(Id::ZERO, lines(1, 1, &["a", "b"])));
        assert!(
            !outputs.take(Id::ZERO, lines(1, 1, &["a", "b"])),
            "sent again after an attach"
        );
        assert!(outputs.take(Id::ZERO, lines(1, 2, &["b", "c"])));
        assert!(
            outputs.take(Id::ZERO, lines(1, 9, &["i\u{1b}[2J"])),
            "five were dropped"
        );
        assert!(outputs.take(Id::ZERO, lines(2, 1, &["again"])));
        assert!(
            !outputs.take(Id::ZERO, lines(1, 10, &["too late"])),
            "of an attempt that is over"
        );
        let all = outputs.after(Id::ZERO, (0, 0));
        assert_eq!(numbers(&all), [(1, 1), (1, 2), (1, 3), (1, 9), (2, 1)]);
        assert_eq!(all.lines[3].text, "i [2J");
        assert_eq!(numbers(&outputs.after(Id::ZERO, (1, 3))), [(1, 9), (2, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn output_buffers_limit_memory_use_and_message_rate() {
        let outputs = Outputs::default();
        let many: Vec<&str> = std::iter::repeat_n("x", 3 * OUTPUT_LINES).collect();
        outputs.take(Id::ZERO, lines(1, 1, &many));
        let buffer = outputs.after(Id::ZERO, (0, 0)).lines;
        assert_eq!(
            (buffer.len(), buffer.last().map(|line| line.line)),
            (OUTPUT_LINES, Some(3 * OUTPUT_LINES as u64))
        );
        let fits = (1..)
            .take_while(|at| outputs.take(Id::ZERO, lines(2, *at, &["y"])))
            .count();
        assert_eq!(fits, OUTPUT_BATCHES - 1);
        for number in 0..=OUTPUTS as u64 {
            let id = Id::from_bytes((u128::from(number) + 1).to_be_bytes());
            outputs.take(id, lines(1, 1, &["z"]));
        }
        assert!(
            !outputs.after(Id::ZERO, (0, 0)).known,
            "the one that was quiet for longest goes"
        );
        assert_eq!(outputs.buffer.lock().1.len(), OUTPUTS);
    }
}
