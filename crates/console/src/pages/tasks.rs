//! The task list, and the page of one task: its tape, its pending approval, and the form that continues it.

pub(crate) mod tape;

use std::collections::BTreeMap;

use palyra_proto::approval::v1::{ApprovalInfo, GetApprovalResponse, ListApprovalsResponse};
use palyra_proto::common::v1::PageInfo;
use palyra_proto::model::v1::ListProvidersResponse;
use palyra_proto::task::v1::{GetTaskResponse, ListTasksResponse, ReadTapeResponse, TaskInfo};
use palyra_types::Id;

use super::jobs::took;
use super::{approvals, journal, models};
use crate::actions::{editor, request_sections, table as action};
use crate::list::List;
use crate::params::Params;
use crate::view::{
    Body, Button, Line, Page, Row, Section, Span, item, link, mono, quiet, row, state, text, time,
};
use crate::visit::{Result, Visit};
use crate::words::{count, excerpt, short};

static TASKS: List = List {
    path: "tasks",
    title: "Tasks",
    call: "TaskService/ListTasks",
    command: "palyra task ls",
    columns: &[
        ("Task", ""),
        ("State", ""),
        ("Model~", ""),
        ("Owner~", ""),
        ("Schedule~", ""),
        ("Started~", ""),
        ("Took~", ""),
    ],
    boxes: &[],
    sort: "",
    has_states: false,
    actions: &[],
};

const STATES: [&str; 6] = ["", "running", "succeeded", "failed", "cancelled", "timed_out"];
/// The number of earlier tasks that a task's page shows. Each of them links to those before it.
const EARLIER: usize = 5;

/// A step that waits for approval, with the form that decides it.
#[derive(Debug)]
pub(crate) struct Decision {
    /// The approval's id. It keys the form, so that a live update never applies a choice to the next request.
    pub(crate) id: String,
    pub(crate) task: String,
    pub(crate) parts: Vec<Section>,
    pub(crate) allow: Button,
    pub(crate) deny: Button,
}

pub(super) async fn list(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = newest(visit, view).await;
    let is_empty = found.as_ref().is_ok_and(|(rows, _)| rows.is_empty());
    let mut page = TASKS.page(visit, view, found)?;
    let first = view.without(&["after", "done"]);
    for section in &mut page.sections {
        TASKS.command.clone_into(&mut section.command);
        if let Body::Table(table) = &mut section.body
            && let Some(filters) = &mut table.filters
        {
            filters.chips = STATES
                .map(|one| TASKS.state_chip(&first, one, String::new()))
                .into();
        }
    }
    page.head = vec![action::START_TASK.button(visit, "")];
    if is_empty && !view.has("states") && !view.has("after") {
        let providers: ListProvidersResponse = visit.get("ModelService/ListProviders").await?;
        let next = match visit.may("TaskService/StartTask") {
            false => "An operator can start one.",
            true => {
                "Choose “Start a task”, write a prompt, and tick the capabilities that the model may use."
            }
        };
        let line = vec![
            text("In a task, a model works on a prompt with your machines as its tools."),
            text(next),
        ];
        page.sections = vec![Section::note("No tasks yet", "idle", line).command("palyra task start --help")];
        page.sections
            .extend(providers.providers.is_empty().then(|| models::no_provider(visit)));
    }
    Ok(page)
}

/// Reads one page of tasks. The API filters by state after it pages, so a filter may need several calls.
async fn newest(visit: &Visit<'_>, view: &Params) -> Result<(Vec<Row>, Option<PageInfo>)> {
    let size = TASKS.request(view).get("limit").parse().unwrap_or(100);
    let request = Params::of("newest_first", true)
        .and("state", view.get("states"))
        .and("limit", if view.has("states") { 1_000 } else { size });
    let (mut tasks, mut next) = (Vec::new(), view.get("after").to_owned());
    loop {
        let found: ListTasksResponse = visit.ask(TASKS.call, request.with("after", &next)).await?;
        tasks.extend(found.tasks);
        next = found.page.unwrap_or_default().next;
        if next.is_empty() || tasks.len() >= size {
            break;
        }
    }
    if tasks.len() > size {
        tasks.truncate(size);
        next.clone_from(&tasks[size - 1].id);
    }
    let page = PageInfo {
        next,
        ..PageInfo::default()
    };
    Ok((tasks.iter().map(task_row).collect(), Some(page)))
}

fn task_row(task: &TaskInfo) -> Row {
    let continues = !task.after.is_empty() && !task.title.is_empty();
    let title = format!("{}{}", if continues { "↳ " } else { "" }, task.title);
    row![task.id;
        [item("tasks", &task.id, &excerpt(&title, 80))],
        status(task),
        [text(&task.model)],
        [text(&task.owner)],
        [text(&task.schedule)],
        [time(task.created_at_ms)],
        [took(task.created_at_ms, task.ended_at_ms)],
    ]
}

fn status(task: &TaskInfo) -> Line {
    vec![match task.step.as_str() {
        "approval" => state("awaiting_approval"),
        _ => state(&task.state),
    }]
}

pub(super) async fn one(visit: &Visit<'_>, id: &str, view: &Params) -> Result<Page> {
    let found: GetTaskResponse = visit.ask("TaskService/GetTask", Params::of("id", id)).await?;
    let task = found.task.unwrap_or_default();
    let is_open = task.ended_at_ms == 0;
    let mut sections = Vec::new();
    if task.tape_hidden {
        let line = vec![text(
            "Only operators and admins can read a tape. If the task uses memory, they also need access to its scope.",
        )];
        sections.push(Section::note("Tape", "idle", line));
        if task.step == "approval" && !visit.is_viewer() {
            // A second operator must be able to decide, even if the tape is private.
            let pending: ListApprovalsResponse = visit
                .ask(
                    "ApprovalService/List",
                    Params::of("subject", "grant").and("limit", 1_000),
                )
                .await?;
            let owner = format!("operator/{}", task.owner);
            let is_step = |one: &&ApprovalInfo| one.session == task.id && one.requested_by == owner;
            if let Some(approval) = pending.approvals.iter().find(is_step) {
                sections.extend(decision(visit, &task, &approval.id).await?);
            }
        }
        sections.push(journal::latest(visit, "Journal", &task.id).await?);
    } else {
        let read: ReadTapeResponse = visit
            .ask("TaskService/ReadTape", Params::of("id", &task.id))
            .await?;
        sections.extend(earlier(visit, &task).await?);
        let turns = tape::turns(&task, &read.entries);
        sections
            .push(Section::new("Tape", Body::Tape(turns)).command(&format!("palyra task tape {}", task.id)));
        let step = read.entries.iter().rfind(|entry| entry.kind != "claimed");
        if let Some(step) = step.filter(|step| step.kind == "approval") {
            sections.extend(decision(visit, &task, &step.work_id).await?);
        }
        let mut form = editor::follow_up(visit, &task.id, view);
        if is_open {
            "you can send it when this task has finished".clone_into(&mut form.submit.off);
        }
        sections.push(Section::new("Continue", Body::Editor(Box::new(form))));
    }
    sections.push(facts(&task));
    let mut head = status(&task);
    head.push(action::CANCEL_TASK.button(visit, &task.id).when(is_open));
    let title = match task.title.as_str() {
        "" => format!("Task {}", short(&task.id)),
        title => excerpt(title, 60),
    };
    Ok(Page::new("tasks", &title, head, sections))
}

/// Shows the start of the prompt and the outcome of each task that this one continues, oldest first.
async fn earlier(visit: &Visit<'_>, task: &TaskInfo) -> Result<Option<Section>> {
    let (mut turns, mut id) = (Vec::new(), task.after.clone());
    for _ in 0..EARLIER {
        if id.is_empty() {
            break;
        }
        let before = match visit.ask("TaskService/GetTask", Params::of("id", &id)).await {
            Ok(GetTaskResponse { task, .. }) => task.unwrap_or_default(),
            Err(failure) if failure.class == "not_found" => {
                turns.insert(
                    0,
                    tape::remark(&id, vec![quiet("An earlier task has been deleted.")]),
                );
                break;
            }
            Err(failure) => return Err(failure),
        };
        let last = Params::of("id", &id).and("after", before.entries.saturating_sub(1));
        let read: ReadTapeResponse = visit.ask("TaskService/ReadTape", last).await?;
        turns.splice(..0, tape::summary(&before, read.entries.last()));
        id = before.after;
    }
    let more =
        link(format!("tasks/{id}"), "Still earlier").when(!id.is_empty() && turns.len() == 2 * EARLIER);
    Ok((!turns.is_empty()).then(|| Section::new("Earlier", Body::Tape(turns)).aside(vec![more])))
}

async fn decision(visit: &Visit<'_>, task: &TaskInfo, id: &str) -> Result<Option<Section>> {
    let found: GetApprovalResponse = visit.ask("ApprovalService/Get", Params::of("id", id)).await?;
    let Some(approval) = found.approval.filter(|approval| approval.state == "pending") else {
        return Ok(None);
    };
    let mut allow = action::ALLOW.control(visit, &Params::default());
    if allow.off.is_empty() && approvals::is_own(visit, &approval, approvals::four_eyes(visit).await?) {
        approvals::OWN.clone_into(&mut allow.off);
    }
    let decision = Decision {
        parts: request_sections(&approval, time(approval.expires_at_ms)),
        id: approval.id,
        task: task.id.clone(),
        allow,
        deny: action::DENY.control(visit, &Params::default()),
    };
    Ok(Some(Section::new(
        "Approval needed",
        Body::Decision(Box::new(decision)),
    )))
}

fn facts(task: &TaskInfo) -> Section {
    let is_open = task.ended_at_ms == 0;
    let tools = task
        .tools
        .iter()
        .map(|tool| Span::Text("tag", crate::words::visible(tool)));
    let rows = link(Params::of("subject", &task.id).at("journal"), "Rows of this task");
    let facts = vec![
        ("Model", vec![text(&task.model)]),
        ("Owner", vec![text(&task.owner)]),
        ("Project", vec![text(&task.project)]),
        ("Schedule", vec![text(&task.schedule)]),
        ("Continues", vec![item("tasks", &task.after, "")]),
        ("Tools", tools.collect()),
        ("Started", vec![time(task.created_at_ms)]),
        ("Took", vec![took(task.created_at_ms, task.ended_at_ms)]),
        ("Deadline", vec![time(task.deadline_at_ms).when(is_open)]),
        ("Limit", vec![text(count(task.max_turns.into(), "model call"))]),
        ("Replica", vec![text(&task.driver).when(is_open)]),
        ("Journal", vec![rows]),
        ("Id", vec![mono(&task.id)]),
    ];
    Section::facts("Task", facts)
}

/// Returns links to the tasks that requested these approvals, by the approval's id. A task's requests have its id as
/// their session. Anybody can choose that text for a grant, so the requester must also be the task's owner.
pub(super) async fn of_approvals(visit: &Visit<'_>, approvals: &[ApprovalInfo]) -> BTreeMap<String, Span> {
    let (mut owners, mut links) = (BTreeMap::new(), BTreeMap::new());
    for approval in approvals.iter().filter(|one| Id::parse(&one.session).is_some()) {
        let id = &approval.session;
        if !owners.contains_key(id) {
            let found = visit
                .ask::<GetTaskResponse>("TaskService/GetTask", Params::of("id", id))
                .await;
            owners.insert(id, found.ok().and_then(|found| found.task).map(|task| task.owner));
        }
        if owners[id].as_deref() == Some(approval.requested_by.trim_start_matches("operator/")) {
            links.insert(
                approval.id.clone(),
                link(format!("tasks/{id}#s-approval-needed"), "Show task"),
            );
        }
    }
    links
}
