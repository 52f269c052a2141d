//! The list of schedules, and the page of one schedule with its coming and recent occurrences.

use palyra_calendar::Expression;
use palyra_proto::dispatch::v1::GetResponse;
use palyra_proto::rollout::v1::GetRolloutResponse;
use palyra_proto::run::v1::GetRunResponse;
use palyra_proto::schedule::v1::{GetScheduleResponse, ListSchedulesResponse, ScheduleInfo, SlotInfo};

use super::parts::{attention, first_step, problem, wrapped};
use crate::actions::{Action, table as action};
use crate::list::List;
use crate::params::Params;
use crate::view::{
    Line, Note, Page, Row, Section, Span, because, item, link, mono, quiet, row, state, text, time,
};
use crate::visit::{Result, Visit};
use crate::words::{count, duration, excerpt, grouped, json, quoted};

/// The number of coming occurrences that a schedule's page shows.
const COMING: usize = 8;
/// The longest cause that the history shows, in characters. The page of the work shows all of it.
const CAUSE_MAX: usize = 200;
const STATES: [&str; 7] = [
    "active",
    "paused",
    "failing",
    "blocked",
    "unapproved",
    "overdue",
    "ahead",
];

static SCHEDULES: List = List {
    path: "schedules",
    title: "Schedules",
    call: "ScheduleService/ListSchedules",
    command: "palyra schedule ls",
    columns: &[
        ("Schedule", ""),
        ("State", ""),
        ("When~", ""),
        ("Starts~", ""),
        ("Last~", ""),
        ("Next", ""),
        ("Owner~", ""),
    ],
    boxes: &[],
    sort: "",
    has_states: false,
    actions: &[],
};

fn name(it: &ScheduleInfo) -> Span {
    item("schedules", &it.name, &it.name)
}

fn expression(it: &ScheduleInfo) -> Line {
    vec![
        mono(&it.rhythm),
        quiet(&it.zone).when(!it.rhythm.starts_with("@every")),
    ]
}

fn list_row(it: &ScheduleInfo) -> Row {
    row![it.name;
        [name(it)],
        [state(&it.state)],
        expression(it),
        [text(&it.target)],
        Vec::from_iter(it.slots.last().map(|last| state(&last.outcome))),
        [time(it.next_at_ms)],
        [text(&it.owner)],
    ]
}

pub(super) async fn list(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let request = SCHEDULES.plain_request(view).and("state", view.get("states"));
    let found = visit.ask::<ListSchedulesResponse>(SCHEDULES.call, request).await;
    let troubled = (found.iter().flat_map(|found| &found.schedules)).filter(|it| !it.problem.is_empty());
    let note = |it: &ScheduleInfo| Note::new("warn", vec![name(it), because(&it.problem)], Vec::new());
    let problems = attention(troubled.take(COMING).map(note));
    let first = first_step(
        "No schedules yet",
        "A schedule starts a job, a rollout, a run or a task at cron times or at a fixed interval.",
        "palyra schedule create ping --every 5m --node NODE --capability echo",
    );
    let rows = found.map(|found| (found.schedules.iter().map(list_row).collect(), found.page));
    let mut page = SCHEDULES.plain_page(visit, view, &STATES, rows, first)?;
    page.sections.splice(..0, problems);
    Ok(page)
}

pub(super) async fn one(visit: &Visit<'_>, name: &str) -> Result<Page> {
    let found: GetScheduleResponse =
        (visit.ask("ScheduleService/GetSchedule", Params::of("name", name))).await?;
    let it = found.schedule.unwrap_or_default();
    let trouble = (!it.problem.is_empty()).then(|| problem("bad", &it.problem, &format!("· {}", it.fix)));
    let notes = it.notes.iter().map(|note| problem("warn", note, ""));
    let mut sections = Vec::from_iter(attention(trouble.into_iter().chain(notes)));
    sections.extend([settings(&it), coming(&it), recent(visit, &it).await]);
    if !["", "{}", "null"].contains(&it.input.as_str()) {
        sections.push(Section::text("Input", &json(it.input.as_bytes())));
    }
    if let Some(task) = it.task.as_ref().filter(|task| !task.prompt.is_empty()) {
        sections.push(Section::text("Prompt", &task.prompt));
    }
    let is_foreign = !visit.overrides_owners && it.owner != visit.operator;
    let owners = |action: &Action| {
        (action.button(visit, &it.name)).off_if(is_foreign, "only its owner or an admin may")
    };
    let is_paused = it.state == "paused" || it.next_at_ms == 0;
    let head = vec![
        state(&it.state),
        owners(&action::RUN_SCHEDULE),
        action::PAUSE_SCHEDULE.button(visit, &it.name).when(!is_paused),
        owners(&action::RESUME_SCHEDULE).when(is_paused || it.state == "unapproved"),
        owners(&action::REMOVE_SCHEDULE),
    ];
    Ok(Page::new("schedules", &it.name, head, sections))
}

fn settings(it: &ScheduleInfo) -> Section {
    let overlap = match it.overlap.as_str() {
        "replace" => "cancel the earlier work",
        "queue-one" => "one occurrence waits",
        _ => "skip the occurrence",
    };
    let so_far = format!(
        "{} started · {} skipped · {} waiting",
        grouped(it.started),
        grouped(it.skipped),
        grouped(it.waiting.into())
    );
    let pauses = count(it.pause_after.into(), "failure") + " in a row";
    let token = [
        quiet(format!("· until the token {} expires", it.token)),
        time(it.token_expires_at_ms),
    ];
    let mut owner = vec![text(&it.owner)];
    owner.extend(token.into_iter().filter(|_| !it.token.is_empty()));
    let facts = vec![
        ("Starts", vec![text(&it.target)]),
        ("Node", vec![item("nodes", &it.device_id, &it.device_name)]),
        ("When", expression(it)),
        (
            "Paused",
            vec![text(it.pause_reason.replacen("by operator/", "by ", 1))],
        ),
        (
            "Approval",
            vec![link("approvals", "needed").when(it.state == "unapproved")],
        ),
        ("On overlap", vec![text(overlap)]),
        ("May start late by", vec![text(duration(it.start_within_ms))]),
        (
            "Time limit",
            vec![text(duration(it.timeout_ms)).when(it.timeout_ms > 0)],
        ),
        ("Pauses after", vec![text(pauses).when(it.pause_after > 0)]),
        ("Acts as", owner),
        ("Teams", vec![text(it.teams.join(", "))]),
        ("So far", vec![text(so_far)]),
    ];
    let command = format!("palyra schedule describe {}", quoted(&it.name));
    Section::facts("Schedule", facts).command(&command).half()
}

fn coming(it: &ScheduleInfo) -> Section {
    let mut rows = Vec::new();
    if let Ok(expression) = Expression::parse(&it.rhythm, &it.zone)
        && it.next_at_ms != 0
    {
        let all = [it.next_at_ms].into_iter().chain(expression.after(it.next_at_ms));
        rows.extend(all.take(COMING).map_while(|at| {
            let local = expression.local(at)?.strftime("%a %F %H:%M %Z").to_string();
            let oddity = wrapped(expression.oddity(at).unwrap_or_default());
            Some(row![at; [time(at)], [text(local), oddity]])
        }));
    }
    let command = format!("palyra schedule next {}", quoted(&it.name));
    Section::table("Coming occurrences", &["When", "In the schedule's zone"], rows)
        .command(&command)
        .or_first_step("None while the schedule is paused.", &command)
        .half()
}

/// Returns why an occurrence was skipped, or why its work did not succeed. A schedule stores only the outcome of its
/// work, so the cause is unknown once that work has been deleted. A task's cause is on its tape.
async fn cause(visit: &Visit<'_>, kind: &str, slot: &SlotInfo) -> Option<String> {
    let id = Params::of("id", &slot.work_id);
    match (slot.outcome.as_str(), kind) {
        ("skipped", _) => Some(slot.reason.clone()),
        ("started" | "succeeded", _) => None,
        (_, "job") => {
            let found: GetResponse = visit.ask("DispatchService/Get", id).await.ok()?;
            Some(excerpt(&found.dispatch?.error_message, CAUSE_MAX))
        }
        (_, "run") => {
            let found: GetRunResponse = visit.ask("RunService/Get", id).await.ok()?;
            Some(excerpt(&found.run?.error_message, CAUSE_MAX))
        }
        (_, "rollout") => {
            let id = Params::of("rollout", &slot.work_id);
            let found: GetRolloutResponse = visit.ask("RolloutService/GetRollout", id).await.ok()?;
            Some(excerpt(&found.rollout?.reason, CAUSE_MAX))
        }
        _ => None,
    }
}

async fn recent(visit: &Visit<'_>, it: &ScheduleInfo) -> Section {
    let mut rows = Vec::new();
    for slot in it.slots.iter().rev() {
        let work = match slot.rollout.as_str() {
            "" => link(
                format!("{}s/{}", it.kind, slot.work_id),
                &format!("Show {}", it.kind),
            ),
            name => item("rollouts", &slot.work_id, name),
        };
        // A manual start may have the same time as another occurrence.
        rows.push(row![format!("{}-{}", slot.at_ms, slot.work_id);
            [time(slot.at_ms)],
            [state(&slot.outcome)],
            [wrapped(&cause(visit, &it.kind, slot).await.unwrap_or_default()), work.when(!slot.work_id.is_empty())],
        ]);
    }
    let all = Params::of("action_prefix", "schedule.").and("subject", &it.name);
    Section::table("History", &["Due", "Outcome", "Details"], rows)
        .aside(vec![link(all.at("journal"), "All rows")])
        .or_first_step(
            "The schedule has not been due yet.",
            &format!("palyra schedule run {}", quoted(&it.name)),
        )
}
