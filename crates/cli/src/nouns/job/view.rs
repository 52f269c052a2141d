//! Formats a job for printing, and maps its final state to an exit code.

use palyra_client::blob::FileRef;
use palyra_client::wall_ms;
use palyra_proto::dispatch::v1::{AttemptInfo, DispatchInfo, LateInfo, MediationInfo};
use palyra_proto::files::v1::JobFiles;
use serde::Serialize;
use serde_json::Value;

use crate::shared::failure::{Failure, Result, UNKNOWN};
use crate::shared::files::listed;
use crate::shared::output::table::{Field, column, name_or_id, prefixed, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Record, view};

view! {
    /// A job, in the form that the CLI prints.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct JobView from info: DispatchInfo {
        pub(crate) id: String,
        pub(crate) device_id: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        device_name: String,
        capability: String,
        pub(crate) state: String,
        effect: String,
        attempt: u32,
        epoch: u64,
        replica_id: u64,
        submitted_at: Moment = Moment(info.submitted_at_ms),
        submitted_by: String,
        deadline_at: Moment = Moment(info.deadline_at_ms),
        #[serde(skip_serializing_if = "Option::is_none")]
        delivery: Option<DeliveryView> = (info.deliver_by_ms != 0).then_some(DeliveryView {
            deliver_by: Moment(info.deliver_by_ms),
            run_timeout_ms: info.run_timeout_ms,
        }),
        ended_at: Moment = Moment(info.ended_at_ms),
        #[serde(skip_serializing_if = "Option::is_none")]
        input: Option<Value> = embedded(&info.payload),
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) result: Option<Value> = embedded(&info.result),
        error_code: String,
        error_message: String,
        priority: String,
        max_attempts: u32,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        attempts: Vec<AttemptView> = info.attempts.into_iter().map(AttemptView::from).collect(),
        #[serde(skip_serializing_if = "String::is_empty")]
        waits_for: String,
        not_before: Moment = Moment(info.not_before_ms),
        #[serde(skip_serializing_if = "Option::is_none")]
        mediation: Option<MediationView> = info.mediation.map(MediationView::from),
        #[serde(skip_serializing_if = "Option::is_none")]
        cancel: Option<CancelView> = (info.cancel_asked_at_ms != 0).then_some(CancelView {
            asked_at: Moment(info.cancel_asked_at_ms),
            asked_by: info.cancel_asked_by,
            reason: info.cancel_reason,
        }),
        #[serde(skip_serializing_if = "Option::is_none")]
        late: Option<LateView> = info.late.map(LateView::from),
        #[serde(skip_serializing_if = "String::is_empty")]
        log_tail: String = String::from_utf8_lossy(&info.log_tail).into_owned(),
        #[serde(skip_serializing_if = "Option::is_none")]
        files: Option<FilesView> = info.files.map(FilesView::from),
    }
}

view! {
    /// A job's input and output files.
    #[derive(Debug, Clone, Serialize)]
    struct FilesView from info: JobFiles {
        #[serde(skip)]
        listed: [String; 2] = [listed(&info.inputs), listed(&info.outputs)],
        inputs: Vec<FileView> = info.inputs.into_iter().map(FileView::from).collect(),
        outputs: Vec<FileView> = info.outputs.into_iter().map(FileView::from).collect(),
        error: String,
        expires_at: Moment = Moment(info.expires_at_ms),
    }
}

view! {
    #[derive(Debug, Clone, Serialize)]
    struct FileView from info: FileRef {
        name: String,
        digest: String,
        size: u64,
    }
}

impl FilesView {
    fn facts(&self, now: u64) -> [(&'static str, String); 4] {
        let [inputs, outputs] = self.listed.clone();
        let has_expiry = self.expires_at.0 != 0 && self.inputs.len() + self.outputs.len() > 0;
        let expiry = has_expiry.then(|| self.expires_at.to_text(now));
        [
            ("input files", inputs),
            ("output files", outputs),
            ("missing files", self.error.clone()),
            ("files expire", expiry.unwrap_or_default()),
        ]
    }
}

view! {
    /// An earlier attempt that did not finish the job.
    #[derive(Debug, Clone, Serialize)]
    struct AttemptView from info: AttemptInfo {
        number: u32,
        replica_id: u64,
        epoch: u64,
        assigned_at: Moment = Moment(info.assigned_at_ms),
        ended_at: Moment = Moment(info.ended_at_ms),
        why: String,
        message: String,
    }
}

view! {
    /// A pending request for consent at the node.
    #[derive(Debug, Clone, Serialize)]
    struct MediationView from info: MediationInfo {
        since: Moment = Moment(info.since_ms),
        host: String,
        device: String,
        prompt: String,
        command: String,
    }
}

/// The two time limits of a job that was submitted with `--until`.
#[derive(Debug, Clone, Serialize)]
struct DeliveryView {
    deliver_by: Moment,
    run_timeout_ms: u64,
}

/// The cancellation request: who made it, when and why.
#[derive(Debug, Clone, Serialize)]
struct CancelView {
    asked_at: Moment,
    asked_by: String,
    reason: String,
}

view! {
    /// A result that the node reported after the job had already finished.
    #[derive(Debug, Clone, Serialize)]
    struct LateView from info: LateInfo {
        at: Moment = Moment(info.at_ms),
        outcome: String,
        error_code: String,
        size: u32,
        digest: String,
    }
}

/// Parses an input or result for printing, falling back to a string. `None` if the bytes are empty.
pub(crate) fn embedded(bytes: &[u8]) -> Option<Value> {
    let text = |_| String::from_utf8_lossy(bytes).into();
    (!bytes.is_empty()).then(|| palyra_host::json::parse(bytes).unwrap_or_else(text))
}

impl JobView {
    /// The job's duration, or the time since its submission if it has not finished.
    fn took(&self, now_ms: u64) -> String {
        let end = if self.ended_at.0 == 0 {
            now_ms
        } else {
            self.ended_at.0
        };
        span(end.saturating_sub(self.submitted_at.0))
    }

    /// A one-line summary of the job's outcome. `node` is the node's name as the user typed it.
    pub(crate) fn summary(&self, node: &str) -> String {
        let took = self.took(wall_ms());
        format!(
            "{} {} after {took} on {node} (job {})",
            self.capability, self.state, self.id
        )
    }

    /// The node as `web-1 (ID)`, or only its id if the device has been removed.
    fn node_with_id(&self) -> String {
        match self.device_name.as_str() {
            "" => self.device_id.clone(),
            name => format!("{name} ({})", self.device_id),
        }
    }

    /// The labelled lines that describe this job in table output.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let now = wall_ms();
        let pretty =
            |value: &Option<Value>| value.as_ref().map(palyra_host::json::pretty).unwrap_or_default();
        let error = match (self.error_code.is_empty(), self.error_message.is_empty()) {
            (true, true) => String::new(),
            _ => format!("{} {}", self.error_code, self.error_message)
                .trim()
                .to_owned(),
        };
        let bound = if self.replica_id == 0 {
            String::new()
        } else {
            format!(
                "session {} at r{}, attempt {}",
                self.epoch, self.replica_id, self.attempt
            )
        };
        let mut facts = vec![
            ("job", self.id.clone()),
            ("node", self.node_with_id()),
            ("capability", format!("{} ({})", self.capability, self.effect)),
            ("state", self.state.clone()),
            ("priority", self.priority_text()),
            ("assigned to", bound),
            ("waits for", self.wait_text(now)),
            (
                "to do",
                self.mediation
                    .as_ref()
                    .map(|waits| waits.command.clone())
                    .unwrap_or_default(),
            ),
            (
                "submitted",
                format!("{} by {}", self.submitted_at.to_text(now), self.submitted_by),
            ),
            (
                "deadline",
                if self.ended_at.0 == 0 {
                    self.deadline_at.to_text(now)
                } else {
                    String::new()
                },
            ),
            ("time limits", self.limits_text()),
            ("took", self.took(now)),
            ("attempts", self.attempts_text(now)),
            ("cancel", self.cancel_text(now)),
            ("error", error),
            ("late", self.late_text(now)),
            ("note", self.caveat().to_owned()),
            ("input", pretty(&self.input)),
            ("result", pretty(&self.result)),
            ("log", self.log_tail.clone()),
        ];
        facts.extend(self.files.iter().flat_map(|files| files.facts(now)));
        facts
    }

    fn limits_text(&self) -> String {
        self.delivery.as_ref().map_or_else(String::new, |it| {
            let to_deliver = span(it.deliver_by.0.saturating_sub(self.submitted_at.0));
            format!("{to_deliver} to deliver, then {} to run", span(it.run_timeout_ms))
        })
    }

    /// The option that gives a job which ran out of time more of it.
    pub(crate) fn more_time(&self) -> &'static str {
        match self.attempt {
            0 => "to wait longer for the node: --until 7d",
            _ => "for more time: --timeout 5m",
        }
    }

    fn priority_text(&self) -> String {
        match self.priority.as_str() {
            "normal" => String::new(),
            other => other.to_owned(),
        }
    }

    /// Describes what the job is waiting for: a slot, its node, its next attempt, or a person's consent.
    fn wait_text(&self, now: u64) -> String {
        if let Some(waits) = &self.mediation {
            return format!(
                "consent at {} (node {}) since {}: {}",
                waits.host,
                waits.device,
                waits.since.to_text(now),
                waits.prompt
            );
        }
        if self.not_before.0 != 0 {
            return format!("{}, not before {}", self.waits_for, self.not_before.to_text(now));
        }
        self.waits_for.clone()
    }

    fn attempts_text(&self, now: u64) -> String {
        let rendered = |one: &AttemptView| {
            let message = prefixed(": ", &one.message);
            format!(
                "{} at r{} ended {}, {}{message}",
                one.number,
                one.replica_id,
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

    fn cancel_text(&self, now: u64) -> String {
        self.cancel.as_ref().map_or_else(String::new, |cancel| {
            let reason = prefixed(": ", &cancel.reason);
            format!(
                "requested {} by {}{reason}",
                cancel.asked_at.to_text(now),
                cancel.asked_by
            )
        })
    }

    fn late_text(&self, now: u64) -> String {
        self.late.as_ref().map_or_else(String::new, |late| {
            let what = format!("{} {}", late.outcome, late.error_code);
            format!(
                "after the job had finished, {}, the node reported: {}; {} bytes, sha256 {}",
                late.at.to_text(now),
                what.trim(),
                late.size,
                late.digest
            )
        })
    }

    /// The exit status of `cancel --wait`.
    ///
    /// Fails if the job finished before the cancellation arrived, or if the outcome is not known yet.
    pub(crate) fn cancel_verdict(&self) -> Result {
        match self.state.as_str() {
            "cancelled" if self.error_code == "cancel_unconfirmed" => Err(Failure::Silent(UNKNOWN)),
            "cancelled" => Ok(()),
            "cancelling" => Err(Failure::Silent(UNKNOWN)),
            _ => Err(Failure::Silent(7)),
        }
    }

    /// A note on whether the program ran, for states that leave this unclear.
    pub(crate) fn caveat(&self) -> &'static str {
        match self.state.as_str() {
            "timed_out" if self.attempt == 0 => "the job was never sent to the node: its program has not run",
            "timed_out" | "session_lost" if self.late.is_some() => {
                "the node reported the outcome later: see `late`"
            }
            "timed_out" | "session_lost" => "it is not known whether its program ran, or how far",
            "cancelled" if self.error_code == "cancel_unconfirmed" => {
                "it is not known whether its program was stopped, or how far it ran"
            }
            _ => "",
        }
    }

    /// The exit status for the job's state: an error unless it is `succeeded`.
    ///
    /// After a timeout or a lost session the outcome is unknown, unless the job never reached the node.
    pub(crate) fn verdict(&self) -> Result {
        match self.state.as_str() {
            "succeeded" => Ok(()),
            "timed_out" if self.attempt == 0 => Err(Failure::Silent(7)),
            "rejected" => Err(Failure::Silent(6)),
            "cancelled" => Err(Failure::Silent(7)),
            "failed" => Err(Failure::Silent(1)),
            _ => Err(Failure::Silent(UNKNOWN)),
        }
    }
}

impl Record for JobView {
    const COLUMNS: &'static [Field<Self>] = &[
        text("CAPABILITY").cell(|row, _| row.capability.clone()),
        text("NODE").cell(|row, _| name_or_id(&row.device_name, &row.device_id).to_owned()),
        column("STATE").cell(|row, _| row.state.clone()),
        column("SUBMITTED").cell(|row, now| row.submitted_at.to_text(now)),
        column("TOOK").cell(|row, now| row.took(now)),
        column("ID").cell(|row, _| row.id.clone()),
        wide("DEVICE").cell(|row, _| row.device_id.clone()),
        wide("BY").cell(|row, _| row.submitted_by.clone()),
        wide("EFFECT").cell(|row, _| row.effect.clone()),
        wide("ATTEMPT").cell(|row, _| row.attempt.to_string()),
        wide("PRIORITY").cell(|row, _| row.priority.clone()),
        wide("WAITS FOR").cell(|row, now| row.wait_text(now)),
        wide("REPLICA").cell(|row, _| {
            if row.replica_id == 0 {
                String::new()
            } else {
                format!("r{}", row.replica_id)
            }
        }),
        wide("ERROR").cell(|row, _| {
            format!("{} {}", row.error_code, row.error_message)
                .trim()
                .to_owned()
        }),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::shared::output::check::{self, id};

    fn job(state: &str, result: &'static [u8]) -> JobView {
        JobView::from(DispatchInfo {
            state: state.to_owned(),
            result: result.into(),
            ..DispatchInfo::default()
        })
    }

    #[test]
    fn job_result_in_json_is_printed_as_json_not_as_a_string() {
        let value = serde_json::to_value(job("succeeded", b"{\"matches\": 3}")).unwrap();
        assert_eq!(value["result"]["matches"], 3);
        assert_eq!(value.get("input"), None);
        let value = serde_json::to_value(job("failed", b"not json")).unwrap();
        assert_eq!(value["result"], "not json");
    }

    #[test]
    fn exit_code_is_zero_only_for_a_successful_job() {
        let code = |state: &str| {
            job(state, b"")
                .verdict()
                .map_or_else(|failure| failure.exit_code(), |()| 0)
        };
        let states = [
            "succeeded",
            "failed",
            "rejected",
            "cancelled",
            "timed_out",
            "session_lost",
            "queued",
        ];
        assert_eq!(states.map(code), [0, 1, 6, 7, 7, 13, 13]);
        let handed_out = DispatchInfo {
            state: "timed_out".to_owned(),
            attempt: 1,
            ..DispatchInfo::default()
        };
        let handed_out = JobView::from(handed_out);
        assert_eq!(handed_out.verdict().unwrap_err().exit_code(), 13);
        assert!(handed_out.caveat().contains("not known"));
        assert!(job("timed_out", b"").caveat().contains("has not run"));
    }

    #[test]
    fn job_list_fits_an_80_column_terminal() {
        let job = |last, state: &str| {
            let info = DispatchInfo {
                id: id(last),
                device_id: id('X'),
                device_name: "camera-at-the-north-entrance".to_owned(),
                capability: "logs.summary-of-the-day".to_owned(),
                state: state.to_owned(),
                submitted_at_ms: 1,
                submitted_by: "operator/anna".to_owned(),
                replica_id: 2,
                error_message: "it says: no such file".to_owned(),
                ..DispatchInfo::default()
            };
            JobView::from(info)
        };
        check::list(
            &[job('N', "awaiting_local_mediation"), job('P', "failed")],
            3_599_000,
        );
    }
}
