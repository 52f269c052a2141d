//! Formats schedules as table rows, labelled lines and JSON.

use std::collections::BTreeMap;

use palyra_client::wall_ms;
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_proto::schedule::v1::ScheduleInfo;
use palyra_proto::task::v1::{StartTaskRequest, TaskTool};
use serde::Serialize;

use crate::extras::task::start::memory_text;
use crate::nouns::lease::view::ScopeView;
use crate::nouns::run::view::LimitsView;
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, name_or_id, or_dash, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Record, Source, clock, note, wire};

#[derive(Serialize)]
pub(super) struct ScheduleView {
    name: String,
    state: String,
    plain_state: String,
    rhythm: String,
    zone: String,
    overlap: String,
    start_within_ms: u64,
    pause_after: u32,
    kind: String,
    target: String,
    input: String,
    owner: String,
    approval_id: String,
    pause_reason: String,
    next_at: Moment,
    due: u64,
    started: u64,
    skipped: u64,
    waiting: u32,
    failures: u32,
    slots: Vec<OccurrenceView>,
    problem: String,
    fix: String,
    notes: Vec<String>,
    token: String,
    token_expires_at: Moment,
    timeout_ms: u64,
    max_attempts: u32,
    device_id: String,
    device_name: String,
    capability: String,
    priority: String,
    tool: String,
    scope: Option<ScopeView>,
    limits: Option<LimitsView>,
    effect: String,
    ttl_ms: u64,
    min_evidence: String,
    min_isolation: String,
    prefer_local: bool,
    labels: BTreeMap<String, String>,
    deliver_within_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "wire::nested")]
    rollout: Option<RolloutSpec>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "wire::nested")]
    task: Option<StartTaskRequest>,
}

#[derive(Serialize)]
struct OccurrenceView {
    at: Moment,
    outcome: String,
    work_id: String,
    reason: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    rollout: String,
}

impl From<ScheduleInfo> for ScheduleView {
    fn from(it: ScheduleInfo) -> ScheduleView {
        let slots = it.slots.into_iter().map(|slot| OccurrenceView {
            at: Moment(slot.at_ms),
            outcome: slot.outcome,
            work_id: slot.work_id,
            reason: slot.reason,
            rollout: slot.rollout,
        });
        ScheduleView {
            // Replicas of the previous release send no notes.
            notes: match it.notes.is_empty() {
                true => palyra_calendar::notes(&it.rhythm, &it.zone),
                false => it.notes,
            },
            name: it.name,
            state: it.state,
            plain_state: it.plain_state,
            rhythm: it.rhythm,
            zone: it.zone,
            overlap: it.overlap,
            start_within_ms: it.start_within_ms,
            pause_after: it.pause_after,
            kind: it.kind,
            target: it.target,
            input: it.input,
            owner: it.owner,
            approval_id: it.approval_id,
            pause_reason: it.pause_reason,
            next_at: Moment(it.next_at_ms),
            due: it.due,
            started: it.started,
            skipped: it.skipped,
            waiting: it.waiting,
            failures: it.failures,
            slots: slots.collect(),
            problem: it.problem,
            fix: it.fix,
            token: it.token,
            token_expires_at: Moment(it.token_expires_at_ms),
            timeout_ms: it.timeout_ms,
            max_attempts: it.max_attempts,
            device_id: it.device_id,
            device_name: it.device_name,
            capability: it.capability,
            priority: it.priority,
            tool: it.tool,
            scope: it.scope.map(ScopeView::from),
            limits: it.limits.map(LimitsView::from),
            effect: it.effect,
            ttl_ms: it.ttl_ms,
            min_evidence: it.min_evidence,
            min_isolation: it.min_isolation,
            prefer_local: it.prefer_local,
            labels: it.labels,
            deliver_within_ms: it.deliver_within_ms,
            rollout: it.rollout,
            task: it.task,
        }
    }
}

impl Record for ScheduleView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.clone()),
        column("STATE").cell(|row, _| row.state.clone()),
        text("RHYTHM").cell(|row, _| row.rhythm.clone()),
        wide("ZONE").cell(|row, _| row.zone.clone()),
        text("TARGET").cell(|row, _| row.target.clone()),
        column("LAST").cell(|row, _| or_dash(row.slots.last().map(|last| &last.outcome))),
        column("NEXT").cell(|row, now| row.next_at.to_text(now)),
        wide("OWNER").cell(|row, _| row.owner.clone()),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }
}

impl Record for OccurrenceView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("SLOT").cell(|row, _| clock::to_text(row.at)),
        column("OUTCOME").cell(|row, _| row.outcome.clone()),
        text("WORK OR REASON").cell(|row, _| {
            let work = name_or_id(&row.rollout, &row.work_id);
            let separator = if work.is_empty() || row.reason.is_empty() {
                ""
            } else {
                ": "
            };
            format!("{work}{separator}{}", row.reason)
        }),
    ];

    fn key(&self) -> String {
        self.at.0.to_string()
    }
}

/// The settings of a schedule's task, as labelled lines.
fn task_settings(task: &StartTaskRequest) -> [(&'static str, String); 7] {
    let name = |tool: &TaskTool| match (&tool.job, &tool.run) {
        (Some(job), _) => Some((format!("{}:{}", job.device_id, job.capability), job.timeout_ms)),
        (_, run) => run.as_ref().map(|run| (run.tool.clone(), run.timeout_ms)),
    };
    let (names, timeouts): (Vec<_>, Vec<_>) = task.tools.iter().filter_map(name).unzip();
    let shared = timeouts
        .first()
        .filter(|first| **first != 0 && timeouts.iter().all(|ms| ms == *first));
    let memory = task.tools.iter().find_map(|tool| tool.memory.as_ref());
    let one_line = |text: &str| Vec::from_iter(text.split_whitespace()).join(" ");
    [
        ("prompt", one_line(&task.prompt)),
        ("instructions", one_line(&task.instructions)),
        ("tools", names.join(", ")),
        ("memory", memory.map(memory_text).unwrap_or_default()),
        ("project", task.project.clone()),
        ("max turns", task.max_turns.to_string()),
        ("step timeout", shared.map(|ms| span(*ms)).unwrap_or_default()),
    ]
}

impl ScheduleView {
    /// Prints the schedule's problem and its fix, if any, to standard error below a list.
    pub(super) fn print_problem(&self) {
        if !self.problem.is_empty() {
            note(&format!("{}: {}; {}", self.name, self.problem, self.fix));
        }
    }

    /// The settings of the schedule's job or run, as labelled lines. A setting with its default value is empty.
    fn settings(&self) -> [(&'static str, String); 12] {
        let unless = |default: &str, text: String| if text == default { String::new() } else { text };
        let duration = |ms: u64| if ms == 0 { String::new() } else { span(ms) };
        let labels = self.labels.iter().map(|(name, value)| format!("{name}={value}"));
        [
            ("deadline", duration(self.timeout_ms)),
            ("until", duration(self.deliver_within_ms)),
            ("priority", unless("normal", self.priority.clone())),
            ("attempts", unless("0", self.max_attempts.to_string())),
            ("effect", unless("once", self.effect.clone())),
            ("lease ttl", duration(self.ttl_ms)),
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
            ("labels", labels.collect::<Vec<_>>().join(",")),
            (
                "scope",
                self.scope.as_ref().map(ScopeView::to_text).unwrap_or_default(),
            ),
            (
                "limits",
                self.limits.as_ref().map(LimitsView::to_text).unwrap_or_default(),
            ),
        ]
    }

    fn print_warnings(&self) {
        for text in &self.notes {
            note(&format!("warning: {text}"));
        }
        if let Some(at) = clock::rfc3339(self.token_expires_at) {
            note(&format!(
                "warning: the schedule stops when the token {} expires at {at} ({}). To keep it running, create it \
                 with --replace and an operator certificate, or with a newer token before then",
                self.token,
                self.token_expires_at.to_text(wall_ms())
            ));
        }
    }

    pub(super) fn show(&self, global: &Global, source: Source) -> Result {
        let ScheduleView {
            due,
            started,
            skipped,
            waiting,
            ..
        } = self;
        let mut facts = vec![
            ("schedule", format!("{}, {}", self.name, self.state)),
            match self.state.as_str() {
                "paused" => ("paused", self.pause_reason.clone()),
                _ => ("problem", self.problem.clone()),
            },
            (
                "rhythm",
                format!(
                    "{} ({}), at most {} late",
                    self.rhythm,
                    self.zone,
                    span(self.start_within_ms)
                ),
            ),
            (&self.kind, format!("{}, as {}", self.target, self.owner)),
            ("input", self.input.clone()),
        ];
        if let Some(task) = &self.task {
            facts.extend(task_settings(task));
        }
        facts.extend(self.settings());
        if let Some(spec) = &self.rollout {
            let mut pace = crate::nouns::rollout::view::settings(spec);
            pace.retain(|(name, _)| !["capability", "input", "job timeout"].contains(name));
            for (_, until) in pace.iter_mut().filter(|(name, _)| *name == "until") {
                until.push_str(", or the next occurrence if that is earlier");
            }
            facts.extend(pace);
        }
        facts.extend([
            ("overlap", self.overlap.clone()),
            ("approval", self.approval_id.clone()),
            (
                "slots",
                format!("{due} due: {started} started, {skipped} skipped, {waiting} waiting"),
            ),
        ]);
        facts.extend((self.pause_after > 0).then(|| {
            (
                "failures",
                format!("{} in a row; pauses after {}", self.failures, self.pause_after),
            )
        }));
        facts.extend(
            clock::rfc3339(self.next_at)
                .map(|at| ("next due", format!("{at} ({})", self.next_at.to_text(wall_ms())))),
        );
        // Replicas of the previous release do not send a suggested fix.
        let next = match self.state.as_str() {
            _ if !self.fix.is_empty() => self.fix.clone(),
            "unapproved" => format!("palyra approval describe {}", self.approval_id),
            "ahead" => format!("palyra schedule resume {} --rewind", self.name),
            _ => String::new(),
        };
        facts.push(("next", next));
        global.out().one(self, source, &facts)?;
        self.print_warnings();
        Ok(())
    }

    pub(super) fn describe(&self, global: &Global, source: Source) -> Result {
        self.show(global, source)?;
        if global.output.is_table() && !self.slots.is_empty() {
            global.out().write("\n")?;
            global.out().list(&self.slots, source)?;
        }
        Ok(())
    }
}
