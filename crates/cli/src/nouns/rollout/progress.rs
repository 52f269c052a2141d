//! [`Progress`]: a rollout's progress on standard error. A terminal gets one line that is updated in place. A log gets
//! a line for each phase, and an occasional one in between.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use palyra_proto::rollout::v1::RolloutInfo;
use tokio::time::Instant;

use super::view;
use crate::shared::output::note;
use crate::shared::output::table::{cut, harmless, prefixed};

/// The least time before a log's first line, and before a line about a new phase.
const NEW_PHASE: Duration = Duration::from_secs(1);
/// The least time between a log's lines about the same phase.
const SAME_PHASE: Duration = Duration::from_secs(30);
/// How often a terminal's line is refreshed while it may show the time that remains.
const REDRAW: Duration = Duration::from_secs(1);
/// Moves to the start of the line, and erases it.
const ERASE: &str = "\r\x1b[K";
const OUTAGE: &str = "the cluster is not responding; retrying";

/// The progress display. Dropping it erases the line on a terminal.
pub(super) struct Progress {
    is_terminal: bool,
    line: String,
    phase: String,
    printed_at: Instant,
}

impl Progress {
    pub(super) fn new() -> Progress {
        let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        Progress {
            is_terminal: std::io::stderr().is_terminal() && !is_dumb,
            line: String::new(),
            phase: String::new(),
            printed_at: Instant::now(),
        }
    }

    /// Shows the rollout's state. Returns when to call again, if a line is due before the rollout changes.
    pub(super) fn show(&mut self, it: &RolloutInfo) -> Option<Duration> {
        let wave = view::current_wave(it);
        // The reason for waiting may contain counts and times, which do not make a new phase.
        let reason = it.waits_for.replace(|c: char| c.is_ascii_digit(), "");
        let phase = format!("{} {wave} {reason}", it.state);
        let counts = view::counts(it) + &prefixed("; ", &view::waits_for(it));
        let line = match it.state.as_str() {
            "selecting" => "selecting the nodes".to_owned(),
            "running" if wave.is_empty() => counts,
            "running" => format!("{wave}: {counts}"),
            state => format!("{}: {counts}", state.replace('_', " ")),
        };
        let counts_down = self.is_terminal && !it.waits_for.is_empty();
        self.print(phase, line).or(counts_down.then_some(REDRAW))
    }

    /// Shows that the rollout's state cannot be read at the moment.
    pub(super) fn show_outage(&mut self) {
        self.print(OUTAGE.to_owned(), OUTAGE.to_owned());
    }

    fn print(&mut self, phase: String, line: String) -> Option<Duration> {
        if line == self.line {
            return None;
        }
        if self.is_terminal {
            let size = terminal_size::terminal_size_of(std::io::stderr());
            let mut shown = harmless(&line).replace('\n', " ");
            // A line that wraps cannot be erased.
            cut(&mut shown, size.map_or(80, |(width, _)| usize::from(width.0)) - 1);
            write(&format!("{ERASE}{shown}"));
        } else {
            let gap = if phase == self.phase {
                SAME_PHASE
            } else {
                NEW_PHASE
            };
            if let Some(left) = gap.checked_sub(self.printed_at.elapsed()) {
                return Some(left);
            }
            note(&line);
        }
        (self.line, self.phase, self.printed_at) = (line, phase, Instant::now());
        None
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal && !self.line.is_empty() {
            write(ERASE);
        }
    }
}

fn write(text: &str) {
    // Nothing can be done when standard error is closed.
    let _ = std::io::stderr().write_all(text.as_bytes());
}
