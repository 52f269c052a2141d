//! Formats a run for printing, and maps its final state to an exit code.

use std::collections::BTreeMap;

use palyra_client::wall_ms;
use palyra_proto::run::v1::{Limits, Manifest, RunAttempt, RunInfo};
use serde::Serialize;
use serde_json::Value;

use crate::nouns::job::embedded;
use crate::nouns::lease::view::ScopeView;
use crate::shared::failure::{Failure, Result, UNKNOWN};
use crate::shared::output::table::{Field, column, name_or_id, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Record, view};

view! {
    /// A run, in the form that the CLI prints.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct RunView from info: RunInfo {
        pub(crate) id: String,
        tool: String,
        grant_id: String,
        pub(crate) state: String,
        requested_by: String,
        effect: String,
        attempt: u32,
        max_attempts: u32,
        submitted_at: Moment = Moment(info.submitted_at_ms),
        deadline_at: Moment = Moment(info.deadline_at_ms),
        ended_at: Moment = Moment(info.ended_at_ms),
        ttl_ms: u64,
        lease_id: String,
        worker_id: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        worker_name: String,
        fence: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        params: Option<Value> = embedded(&info.params),
        inputs: Vec<FileView> = files(info.inputs),
        outputs: Vec<FileView> = files(info.outputs),
        #[serde(skip_serializing_if = "Option::is_none")]
        scope: Option<ScopeView> = info.scope.map(ScopeView::from),
        #[serde(skip_serializing_if = "Option::is_none")]
        limits: Option<LimitsView> = info.limits.map(LimitsView::from),
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) result: Option<Value> = embedded(&info.result),
        exit_code: Option<i32> = info.has_exit_code.then_some(info.exit_code),
        error_code: String,
        error_message: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        log_tail: String = String::from_utf8_lossy(&info.log_tail).into_owned(),
        attempts: Vec<AttemptView> = info.attempts.into_iter().map(AttemptView::from).collect(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        missing: Vec<String>,
        waits_for: String,
        min_evidence: String,
        min_isolation: String,
        prefer_local: bool,
        labels: BTreeMap<String, String> = info.labels.into_iter().collect(),
        usage: BTreeMap<String, u64> = info.usage.into_iter().collect(),
        sandbox: Vec<String>,
        fence_past_at: Moment = Moment(info.fence_past_at_ms),
        reason: String,
    }
}

#[derive(Debug, Clone, Serialize)]
struct FileView {
    path: String,
    digest: String,
    size: u64,
    stored: bool,
    executable: bool,
}

view! {
    /// The resources that a run may use.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct LimitsView from limits: Limits {
        memory_bytes: u64,
        processes: u32,
        disk_bytes: u64,
        cpu_percent: u32,
        open_files: u32,
        network: bool,
    }
}

view! {
    /// An earlier attempt that did not finish the run.
    #[derive(Debug, Clone, Serialize)]
    struct AttemptView from attempt: RunAttempt {
        number: u32,
        lease_id: String,
        worker_id: String,
        fence: u64,
        leased_at: Moment = Moment(attempt.leased_at_ms),
        ended_at: Moment = Moment(attempt.ended_at_ms),
        why: String,
    }
}

fn files(manifest: Option<Manifest>) -> Vec<FileView> {
    let entries = manifest.unwrap_or_default().entries.into_iter();
    entries
        .map(|entry| FileView {
            path: entry.path,
            digest: hex::encode(&entry.digest),
            size: entry.size,
            stored: entry.stored,
            executable: entry.executable,
        })
        .collect()
}

fn files_text(files: &[FileView]) -> String {
    let rendered = |file: &FileView| {
        let kept = if file.stored || file.size == 0 {
            ""
        } else {
            ", not kept in the cluster"
        };
        let digest = file.digest.get(..16).unwrap_or(&file.digest);
        format!("{} ({} bytes, sha256 {digest}…{kept})", file.path, file.size)
    };
    files.iter().map(rendered).collect::<Vec<_>>().join("\n")
}

impl LimitsView {
    /// Describes the limits in one line.
    pub(crate) fn to_text(&self) -> String {
        let numbers = [
            (self.memory_bytes, "bytes of memory"),
            (self.processes.into(), "processes"),
            (self.disk_bytes, "bytes on disk"),
            (self.cpu_percent.into(), "% of a core"),
            (self.open_files.into(), "open files"),
        ];
        let mut rendered: Vec<String> = numbers
            .iter()
            .filter(|(number, _)| *number > 0)
            .map(|(number, unit)| format!("{number} {unit}"))
            .collect();
        rendered.push(if self.network { "network" } else { "no network" }.to_owned());
        rendered.join(", ")
    }
}

impl RunView {
    fn worker(&self) -> &str {
        name_or_id(&self.worker_name, &self.worker_id)
    }

    fn took(&self, now_ms: u64) -> String {
        let end = match self.ended_at.0 {
            0 => now_ms,
            at => at,
        };
        span(end.saturating_sub(self.submitted_at.0))
    }

    /// A one-line summary of the run's outcome.
    pub(crate) fn summary(&self) -> String {
        let on = match self.worker() {
            "" => String::new(),
            worker => format!(" on {worker}"),
        };
        format!(
            "{} {} after {}{on} (run {})",
            self.tool,
            self.state,
            self.took(wall_ms()),
            self.id
        )
    }

    fn error_text(&self) -> String {
        let code = match self.exit_code {
            Some(code) if code < 0 => format!("ended by signal {}", -code),
            Some(code) if code > 0 => format!("exit code {code}"),
            _ => String::new(),
        };
        // The worker's message usually names the exit code or signal already.
        let code = if self.error_message.contains(&code) {
            String::new()
        } else {
            code
        };
        // A tool's own message can end with a command to paste, so nothing may follow it.
        if self.exit_code > Some(0) && !code.is_empty() && !self.error_message.is_empty() {
            return format!("{} ({code}) {}", self.error_code, self.error_message);
        }
        let words = [&self.error_code, &self.error_message, &code];
        let words: Vec<&str> = words
            .into_iter()
            .filter(|word| !word.is_empty())
            .map(String::as_str)
            .collect();
        words.join(" ")
    }

    /// Hints for a failed run: the end of the tool's log, and a note if it had no network.
    pub(crate) fn hints(&self, with_log: bool) -> Vec<String> {
        /// The number of log lines to show: enough for an error message with a short backtrace.
        const LINES: usize = 10;
        if self.state != "failed" {
            return Vec::new();
        }
        let log: Vec<&str> = self
            .log_tail
            .lines()
            .filter(|line| with_log && !line.trim().is_empty())
            .collect();
        let last = &log[log.len().saturating_sub(LINES)..];
        let mut hints: Vec<String> = last.iter().map(|line| format!("| {line}")).collect();
        if log.len() > LINES {
            hints.push(format!("more of its log: palyra run logs {}", self.id));
        }
        let has_network = self.limits.as_ref().is_some_and(|limits| limits.network);
        let is_explained = ["--limit network=true", "the component trapped"]
            .iter()
            .any(|cause| self.error_message.contains(cause));
        if self.error_code == "program_failed" && !has_network && !is_explained {
            hints.push("the run had no network; if the tool needs one, add --limit network=true".to_owned());
        }
        hints
    }

    fn wait_text(&self, now: u64) -> String {
        if self.fence_past_at.0 != 0 && self.state == "fenced" {
            return format!(
                "its last lease to expire, {} at the latest",
                self.fence_past_at.to_text(now)
            );
        }
        self.waits_for.clone()
    }

    fn attempts_text(&self, now: u64) -> String {
        let rendered = |one: &AttemptView| {
            format!(
                "{} on {} under fence {} ended {}: {}",
                one.number,
                one.worker_id,
                one.fence,
                one.ended_at.to_text(now),
                one.why
            )
        };
        let mut lines: Vec<String> = self.attempts.iter().map(rendered).collect();
        if !lines.is_empty() {
            lines.push(format!("{} of at most {}", self.attempt, self.max_attempts));
        }
        lines.join("\n")
    }

    fn lease_text(&self) -> String {
        if self.lease_id.is_empty() {
            return String::new();
        }
        format!("{} on {}, fence {}", self.lease_id, self.worker(), self.fence)
    }

    /// The labelled lines that describe this run in table output.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let now = wall_ms();
        let pretty =
            |value: &Option<Value>| value.as_ref().map(palyra_host::json::pretty).unwrap_or_default();
        let pairs = |map: &BTreeMap<String, String>| {
            let rendered: Vec<String> = map.iter().map(|(key, value)| format!("{key}={value}")).collect();
            rendered.join(",")
        };
        let usage: Vec<String> = self
            .usage
            .iter()
            .map(|(what, count)| format!("{what} {count}"))
            .collect();
        let deadline = match self.ended_at.0 {
            0 => self.deadline_at.to_text(now),
            _ => String::new(),
        };
        vec![
            ("run", self.id.clone()),
            ("tool", format!("{} ({})", self.tool, self.effect)),
            ("state", self.state.clone()),
            ("waits for", self.wait_text(now)),
            ("missing", self.missing.join("\n")),
            ("lease", self.lease_text()),
            (
                "submitted",
                format!("{} by {}", self.submitted_at.to_text(now), self.requested_by),
            ),
            ("grant", self.grant_id.clone()),
            ("deadline", deadline),
            ("took", self.took(now)),
            ("attempts", self.attempts_text(now)),
            ("error", self.error_text()),
            ("note", self.caveat().to_owned()),
            ("reason", self.reason.clone()),
            (
                "scope",
                self.scope.as_ref().map(ScopeView::to_text).unwrap_or_default(),
            ),
            (
                "limits",
                self.limits.as_ref().map(LimitsView::to_text).unwrap_or_default(),
            ),
            ("evidence", self.min_evidence.clone()),
            ("isolation", self.min_isolation.clone()),
            (
                "prefers",
                if self.prefer_local {
                    "a worker on a replica's machine"
                } else {
                    ""
                }
                .to_owned(),
            ),
            ("labels", pairs(&self.labels)),
            ("usage", usage.join(", ")),
            ("held by", self.sandbox.join(" ")),
            ("inputs", files_text(&self.inputs)),
            ("params", pretty(&self.params)),
            ("outputs", files_text(&self.outputs)),
            ("result", pretty(&self.result)),
            ("log", self.log_tail.clone()),
        ]
    }

    /// A note on whether the tool ran, for states that leave this unclear.
    pub(crate) fn caveat(&self) -> &'static str {
        match self.state.as_str() {
            "timed_out" | "cancelled" if self.attempt == 0 => {
                "the run was never given to a worker: its program has not run"
            }
            "timed_out" | "lost" => "it is not known how far its program ran",
            _ => "",
        }
    }

    /// The exit status for the run's state.
    ///
    /// Fails for every state except `succeeded`.
    pub(crate) fn verdict(&self) -> Result {
        match self.state.as_str() {
            "succeeded" => Ok(()),
            "failed" => Err(Failure::Silent(1)),
            "refused" => Err(Failure::Silent(6)),
            "cancelled" => Err(Failure::Silent(7)),
            "timed_out" if self.attempt == 0 => Err(Failure::Silent(7)),
            _ => Err(Failure::Silent(UNKNOWN)),
        }
    }

    /// The exit status of `cancel --wait`.
    ///
    /// Fails if the run finished before the cancellation arrived, or if the outcome is not known yet.
    pub(crate) fn cancel_verdict(&self) -> Result {
        match self.state.as_str() {
            "cancelled" => Ok(()),
            "cancelling" => Err(Failure::Silent(UNKNOWN)),
            _ => Err(Failure::Silent(7)),
        }
    }
}

impl Record for RunView {
    const COLUMNS: &'static [Field<Self>] = &[
        text("TOOL").cell(|row, _| row.tool.clone()),
        text("WORKER").cell(|row, _| row.worker().to_owned()),
        column("STATE").cell(|row, _| row.state.clone()),
        column("SUBMITTED").cell(|row, now| row.submitted_at.to_text(now)),
        column("TOOK").cell(|row, now| row.took(now)),
        text("WAITS FOR").cell(|row, now| row.wait_text(now)),
        column("ID").cell(|row, _| row.id.clone()),
        wide("ATTEMPT").cell(|row, _| format!("{}/{}", row.attempt, row.max_attempts)),
        wide("BY").cell(|row, _| row.requested_by.clone()),
        wide("FENCE").cell(|row, _| row.fence.to_string()),
        wide("LEASE").cell(|row, _| row.lease_id.clone()),
        wide("EFFECT").cell(|row, _| row.effect.clone()),
        wide("GRANT").cell(|row, _| row.grant_id.clone()),
        wide("ERROR").cell(|row, _| row.error_text()),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check::{self, id};

    fn run(state: &str, attempt: u32) -> RunView {
        RunView::from(RunInfo {
            state: state.to_owned(),
            attempt,
            ..RunInfo::default()
        })
    }

    #[test]
    fn message_of_a_tool_comes_last_and_gets_no_needless_network_hint() {
        for message in [
            "the component trapped: call stack exhausted",
            "add --limit network=true",
        ] {
            let view = RunView::from(RunInfo {
                state: "failed".to_owned(),
                error_code: "program_failed".to_owned(),
                error_message: message.to_owned(),
                has_exit_code: true,
                exit_code: 1,
                ..RunInfo::default()
            });
            assert_eq!(
                view.error_text(),
                format!("program_failed (exit code 1) {message}")
            );
            assert!(view.hints(true).is_empty());
        }
    }

    #[test]
    fn failed_run_shows_its_exit_code_and_last_log_lines() {
        let view = RunView::from(RunInfo {
            state: "failed".to_owned(),
            error_code: "program_failed".to_owned(),
            error_message: "exit code 7".to_owned(),
            has_exit_code: true,
            exit_code: 7,
            log_tail: "curl: (7) Failed to connect\n".into(),
            ..RunInfo::default()
        });
        assert_eq!(view.error_text(), "program_failed exit code 7");
        let hints = view.hints(true);
        assert_eq!(hints[0], "| curl: (7) Failed to connect");
        assert!(hints[1].ends_with("--limit network=true"), "{hints:?}");
        assert_eq!(
            view.hints(false),
            hints[1..],
            "--follow has shown the log already"
        );
    }

    #[test]
    fn exit_code_is_zero_only_for_a_successful_run() {
        let code = |state: &str, attempt| {
            let verdict = run(state, attempt).verdict();
            verdict.map_or_else(|failure| failure.exit_code(), |()| 0)
        };
        let ends = [
            ("succeeded", 1, 0),
            ("failed", 1, 1),
            ("refused", 1, 6),
            ("cancelled", 1, 7),
            ("timed_out", 0, 7),
            ("timed_out", 1, 13),
            ("lost", 1, 13),
            ("running", 1, 13),
        ];
        for (state, attempt, expected) in ends {
            assert_eq!(code(state, attempt), expected, "{state} {attempt}");
        }
    }

    #[test]
    fn negative_exit_code_of_a_run_is_shown_as_a_signal() {
        let view = RunView::from(RunInfo {
            has_exit_code: true,
            exit_code: -9,
            error_code: "killed".to_owned(),
            ..RunInfo::default()
        });
        assert_eq!(view.error_text(), "killed ended by signal 9");
        assert_eq!(run("lost", 1).caveat(), "it is not known how far its program ran");
    }

    #[test]
    fn run_list_fits_an_80_column_terminal() {
        let run = |last, state: &str| {
            RunView::from(RunInfo {
                id: id(last),
                tool: "thumbnails-of-the-day".to_owned(),
                state: state.to_owned(),
                worker_id: id('X'),
                worker_name: "camera-at-the-north-entrance".to_owned(),
                waits_for: "a worker that offers this tool and has a free slot".to_owned(),
                lease_id: id('Y'),
                grant_id: id('Z'),
                submitted_at_ms: 1,
                ..RunInfo::default()
            })
        };
        check::list(&[run('N', "awaiting_input"), run('P', "succeeded")], 3_599_000);
    }
}
