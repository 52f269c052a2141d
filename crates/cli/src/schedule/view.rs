//! Schedules as they are printed.

use palyra_client::wall_ms;
use palyra_proto::schedule::v1::ScheduleInfo;
use serde::Serialize;

use crate::failure::Result;
use crate::output::table::{Column, column, text, wide};
use crate::output::time::{Moment, span};
use crate::output::{Record, Source, clock};
use crate::session::Global;

#[derive(Serialize)]
pub(super) struct ScheduleView {
    name: String,
    state: String,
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
    slots: Vec<SlotView>,
}

#[derive(Serialize)]
struct SlotView {
    at: Moment,
    outcome: String,
    work_id: String,
    reason: String,
}

impl From<ScheduleInfo> for ScheduleView {
    fn from(it: ScheduleInfo) -> ScheduleView {
        let slots = it.slots.into_iter().map(|slot| SlotView {
            at: Moment(slot.at_ms),
            outcome: slot.outcome,
            work_id: slot.work_id,
            reason: slot.reason,
        });
        ScheduleView {
            name: it.name,
            state: it.state,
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
        }
    }
}

impl Record for ScheduleView {
    const COLUMNS: &'static [Column] = &[
        column("NAME"),
        column("STATE"),
        text("RHYTHM"),
        wide("ZONE"),
        text("TARGET"),
        column("LAST"),
        column("NEXT"),
        wide("OWNER"),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        let last = self
            .slots
            .last()
            .map_or_else(|| "-".to_owned(), |slot| slot.outcome.clone());
        [
            &self.name,
            &self.state,
            &self.rhythm,
            &self.zone,
            &self.target,
            &last,
            &self.next_at.told(now_ms),
            &self.owner,
        ]
        .map(String::clone)
        .into()
    }
}

impl Record for SlotView {
    const COLUMNS: &'static [Column] = &[column("SLOT"), column("OUTCOME"), text("WORK OR REASON")];

    fn key(&self) -> String {
        self.at.0.to_string()
    }

    fn cells(&self, _: u64) -> Vec<String> {
        vec![
            clock::told(self.at),
            self.outcome.clone(),
            format!("{}{}", self.work_id, self.reason),
        ]
    }
}

impl ScheduleView {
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
            ("paused", self.pause_reason.clone()),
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
            ("overlap", self.overlap.clone()),
            ("approval", self.approval_id.clone()),
            (
                "slots",
                format!("{due} due: {started} started, {skipped} skipped, {waiting} waiting"),
            ),
        ];
        facts.extend((self.pause_after > 0).then(|| {
            (
                "failures",
                format!("{} in a row; {} pause it", self.failures, self.pause_after),
            )
        }));
        facts.extend(
            clock::rfc3339(self.next_at)
                .map(|at| ("next slot", format!("{at} ({})", self.next_at.told(wall_ms())))),
        );
        facts.extend(
            (self.state == "unapproved")
                .then(|| ("next", format!("palyra approval describe {}", self.approval_id))),
        );
        if self.state == "ahead" {
            facts.push(("next", format!("palyra schedule resume {} --rewind", self.name)));
        }
        global.out().one(self, source, &facts)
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
