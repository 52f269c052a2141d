//! Streams a running program's output, for `palyra job logs` and `palyra node invoke --follow`.
//!
//! Lines are printed once and in order, and missing lines are reported with their count. Losing a replica causes a
//! delay, not an error. The cluster finds the replica that holds the lines.

use std::time::Duration;

use palyra_proto::dispatch::v1::{DispatchInfo, LogLine, LogsRequest, LogsResponse, ProgressInfo};
use serde::Serialize;
use tokio::time::Instant;

use super::interrupt::waiting;
use super::is_finished;
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{harmless, harmless_json};
use crate::shared::output::time::{Moment, millis};
use crate::shared::output::{Out, note};

/// The duration of one long poll for new output lines.
const WAIT_MS: u32 = 10_000;
/// The default timeout of `logs -f`: the maximum duration of a job.
const FOLLOW: Duration = Duration::from_secs(24 * 3600);

/// An event in a job's output.
pub(crate) enum LogEvent<'a> {
    Line(&'a LogLine),
    /// The number of lines that are missing at this point in the output.
    Dropped(u64),
    Progress(&'a ProgressInfo),
    /// The job's state has changed.
    State(&'a DispatchInfo),
}

/// Why [`follow`] returned.
pub(crate) enum FollowOutcome {
    /// The job has finished, and all its output was shown.
    Over(Box<DispatchInfo>),
    /// The timeout expired.
    Time,
}

/// Passes events to `show` until the job has finished and all its output was read, or the deadline `until` passes.
pub(crate) async fn follow(
    ask: impl AsyncFn(LogsRequest) -> Result<LogsResponse>,
    id: &str,
    until: Instant,
    mut show: impl FnMut(LogEvent<'_>) -> Result,
) -> Result<FollowOutcome> {
    let mut reader = Reader::default();
    loop {
        let left = millis(until.saturating_duration_since(Instant::now()));
        let wait_ms = u32::try_from(left.min(WAIT_MS.into())).unwrap_or(WAIT_MS);
        let asked = ask(reader.ask(id, wait_ms));
        let Ok(answer) = tokio::time::timeout_at(until + super::ANSWER_GRACE, asked).await else {
            return Ok(FollowOutcome::Time);
        };
        let answer = answer?;
        let dispatch = answer.dispatch.unwrap_or_default();
        let news = reader.show(&dispatch, &answer.lines, answer.progress.as_ref(), &mut show)?;
        // More lines may remain after the job has finished, so poll until a response has none.
        if is_finished(&dispatch.state) && !news {
            return Ok(FollowOutcome::Over(Box::new(dispatch)));
        }
        if left == 0 {
            return Ok(FollowOutcome::Time);
        }
    }
}

/// The position in a job's output, and the last progress and state shown.
#[derive(Default)]
struct Reader {
    attempt: u32,
    line: u64,
    progress: Option<(u32, Option<u32>, String)>,
    state: String,
}

impl Reader {
    fn ask(&self, id: &str, wait_ms: u32) -> LogsRequest {
        LogsRequest {
            id: id.to_owned(),
            attempt: self.attempt,
            line: self.line,
            wait_ms,
        }
    }

    /// Shows the new events. Returns whether there was a new line.
    fn show(
        &mut self,
        dispatch: &DispatchInfo,
        lines: &[LogLine],
        progress: Option<&ProgressInfo>,
        show: &mut impl FnMut(LogEvent<'_>) -> Result,
    ) -> Result<bool> {
        if !self.state.is_empty() && self.state != dispatch.state {
            show(LogEvent::State(dispatch))?;
        }
        self.state.clone_from(&dispatch.state);
        for line in lines {
            let expected = if line.attempt == self.attempt {
                self.line + 1
            } else {
                1
            };
            if line.line > expected {
                show(LogEvent::Dropped(line.line - expected))?;
            }
            (self.attempt, self.line) = (line.attempt, line.line);
            show(LogEvent::Line(line))?;
        }
        let said = progress.map(|said| (said.attempt, said.percent, said.message.clone()));
        if said != self.progress
            && let Some(progress) = progress
        {
            show(LogEvent::Progress(progress))?;
            self.progress = said;
        }
        Ok(!lines.is_empty())
    }
}

/// Prints to standard error what the job is waiting for: a person's consent, or its turn in the queue.
pub(crate) fn report_state(dispatch: &DispatchInfo) {
    if let Some(words) = waiting_words(dispatch).or_else(|| waiting(dispatch)) {
        note(&words);
    }
}

/// Explains where and how a person must give consent. `None` if the job needs none.
fn waiting_words(dispatch: &DispatchInfo) -> Option<String> {
    let waits = dispatch.mediation.as_ref()?;
    let host = if waits.host.is_empty() {
        "its machine"
    } else {
        &waits.host
    };
    Some(format!(
        "waiting for consent at {host} (node {}) since {}: {}\n  run there: {}",
        waits.device,
        Moment(waits.since_ms).to_text(palyra_client::wall_ms()),
        waits.prompt,
        waits.command,
    ))
}

/// Formats a progress report, such as `50% half`.
fn progress_words(progress: &ProgressInfo) -> String {
    let percent = progress.percent.map(|percent| format!("{percent}%"));
    let words = [percent.unwrap_or_default(), progress.message.clone()];
    words.join(" ").trim().to_owned()
}

/// Prints an event from [`follow`] to standard error.
pub(crate) fn report_event(seen: &LogEvent<'_>) {
    match seen {
        LogEvent::Line(line) => note(&line.text),
        LogEvent::Dropped(count) => note(&format!("… {count} lines are missing …")),
        LogEvent::Progress(progress) => note(&format!("» {}", progress_words(progress))),
        LogEvent::State(dispatch) if dispatch.mediation.is_some() => report_state(dispatch),
        LogEvent::State(_) => {}
    }
}

#[derive(Serialize)]
struct LineView<'a> {
    attempt: u32,
    line: u64,
    text: &'a str,
}

#[derive(Serialize)]
struct ProgressView<'a> {
    attempt: u32,
    percent: Option<u32>,
    progress: &'a str,
}

/// Prints one event per line: text in the table formats, otherwise JSON.
fn print(out: Out, seen: &LogEvent<'_>) -> Result {
    if out.format.is_table() {
        if let LogEvent::Line(line) = seen {
            // Sanitise the line, because lines stored with a result (unlike live lines) are exactly as the node sent
            // them.
            return out.write(&format!("{}\n", harmless(&line.text)));
        }
        report_event(seen);
        return Ok(());
    }
    let json = |text: serde_json::Result<String>| {
        let text = harmless_json(text.unwrap_or_default());
        out.write(&format!("{text}\n"))
    };
    match seen {
        LogEvent::Line(line) => json(serde_json::to_string(&LineView {
            attempt: line.attempt,
            line: line.line,
            text: &line.text,
        })),
        LogEvent::Progress(progress) => json(serde_json::to_string(&ProgressView {
            attempt: progress.attempt,
            percent: progress.percent,
            progress: &progress.message,
        })),
        LogEvent::Dropped(_) | LogEvent::State(_) => {
            report_event(seen);
            Ok(())
        }
    }
}

/// Runs `palyra job logs` or `palyra run logs`.
pub(crate) async fn show(
    global: &Global,
    ask: impl AsyncFn(LogsRequest) -> Result<LogsResponse>,
    noun: &str,
    id: &str,
    goes_on: bool,
) -> Result {
    let out = global.out();
    let mut lines = 0;
    let mut shown = |seen: LogEvent<'_>| {
        lines += u64::from(matches!(seen, LogEvent::Line(_)));
        print(out, &seen)
    };
    if !goes_on {
        let answer = ask(Reader::default().ask(id, 0)).await?;
        let dispatch = answer.dispatch.unwrap_or_default();
        Reader::default().show(&dispatch, &answer.lines, answer.progress.as_ref(), &mut shown)?;
        return finish(out, &dispatch, lines);
    }
    let until = Instant::now() + global.timeout.unwrap_or(FOLLOW);
    match follow(ask, id, until, shown).await? {
        FollowOutcome::Over(dispatch) => finish(out, &dispatch, lines),
        FollowOutcome::Time => {
            note(&format!(
                "it is still running; to keep following: palyra {noun} logs -f {id}"
            ));
            Ok(())
        }
    }
}

/// Prints the last lines stored with a finished job's result, if no replica still had its live output.
fn finish(out: Out, dispatch: &DispatchInfo, lines: u64) -> Result {
    report_state(dispatch);
    let kept = String::from_utf8_lossy(&dispatch.log_tail);
    if lines > 0 || !is_finished(&dispatch.state) || kept.is_empty() {
        return Ok(());
    }
    note("the live output is no longer available; these last lines were stored with the result:");
    for (at, text) in kept.lines().enumerate() {
        let line = LogLine {
            attempt: dispatch.attempt,
            line: at as u64 + 1,
            text: text.to_owned(),
        };
        print(out, &LogEvent::Line(&line))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(attempt: u32, line: u64) -> LogLine {
        LogLine {
            attempt,
            line,
            text: format!("{attempt}.{line}"),
        }
    }

    #[test]
    fn job_logs_show_each_line_once_and_count_missing_lines() {
        let mut shown = Vec::new();
        let mut show = |seen: LogEvent<'_>| {
            shown.push(match seen {
                LogEvent::Line(line) => line.text.clone(),
                LogEvent::Dropped(count) => format!("-{count}"),
                LogEvent::Progress(progress) => progress_words(progress),
                LogEvent::State(dispatch) => dispatch.state.clone(),
            });
            Ok(())
        };
        let mut reader = Reader::default();
        let mut dispatch = DispatchInfo {
            state: "dispatched".to_owned(),
            ..DispatchInfo::default()
        };
        let half = ProgressInfo {
            attempt: 1,
            percent: Some(50),
            message: "half".to_owned(),
            age_ms: 1,
        };
        let lines = [line(1, 1), line(1, 4)];
        assert!(reader.show(&dispatch, &lines, Some(&half), &mut show).unwrap());
        let older = ProgressInfo { age_ms: 900, ..half };
        assert!(!reader.show(&dispatch, &[], Some(&older), &mut show).unwrap());
        dispatch.state = "succeeded".to_owned();
        reader.show(&dispatch, &[line(2, 1)], None, &mut show).unwrap();
        assert_eq!((reader.ask("x", 0).attempt, reader.ask("x", 0).line), (2, 1));
        assert_eq!(shown, ["1.1", "-2", "1.4", "50% half", "succeeded", "2.1"]);
    }

    #[test]
    fn job_waiting_for_consent_shows_the_host_and_the_command_to_run() {
        let waits = palyra_proto::dispatch::v1::MediationInfo {
            since_ms: 1,
            host: "cam.local".to_owned(),
            device: "cam".to_owned(),
            prompt: "run unlock?".to_owned(),
            command: "palyra node mediation allow X".to_owned(),
        };
        let dispatch = DispatchInfo {
            mediation: Some(waits),
            ..DispatchInfo::default()
        };
        let words = waiting_words(&dispatch).unwrap();
        for part in [
            "cam.local",
            "(node cam)",
            "run unlock?",
            "palyra node mediation allow X",
        ] {
            assert!(words.contains(part), "{words}");
        }
        assert_eq!(waiting_words(&DispatchInfo::default()), None);
    }
}
