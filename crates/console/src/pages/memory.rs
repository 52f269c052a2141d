//! The memory page, which lists or recalls the items of one scope, and the page of one item.

use palyra_proto::memory::v1::{
    GetMemoryResponse, ListMemoryResponse, MemoryItem, MemoryStatus, RecallResponse,
};

use crate::actions::table as action;
use crate::list::List;
use crate::params::Params;
use crate::view::{Line, Page, Row, Section, item, link, mono, number, quiet, row, text, time};
use crate::visit::{Result, Visit};
use crate::words::{grouped, quoted, short, size};

/// The number of characters of an item's text that a row shows.
const EXCERPT: usize = 200;

static MEMORY: List = List {
    path: "memory",
    title: "Memory",
    call: "MemoryService/ListMemory",
    command: "palyra memory ls",
    columns: &[
        ("Text", ""),
        ("Key~", ""),
        ("From", ""),
        ("Created~", ""),
        ("Expires~", ""),
        ("Actions~", ""),
    ],
    boxes: &[
        ("query", "Recall by a question"),
        ("scope", "Scope: project:NAME"),
    ],
    sort: "",
    has_states: false,
    actions: &[],
};

/// The author of an item, with a link to the task if a model wrote it.
fn origin(it: &MemoryItem) -> Line {
    vec![
        text(format!("{}/{}", it.author, it.token).trim_end_matches('/')),
        quiet("· task").when(!it.task_id.is_empty()),
        item("tasks", &it.task_id, ""),
    ]
}

fn item_row(visit: &Visit<'_>, it: &MemoryItem) -> Row {
    let words = it
        .text
        .split_whitespace()
        .flat_map(|word| word.chars().chain([' ']));
    let excerpt: String = words.take(EXCERPT).collect();
    row![it.id;
        [link(format!("memory/{}", it.id), excerpt.trim_end())],
        [mono(&it.key)],
        origin(it),
        [time(it.created_at_ms)],
        [time(it.expires_at_ms)],
        [action::FORGET.button(visit, &it.id)],
    ]
}

fn scopes(visit: &Visit<'_>, status: &MemoryStatus) -> Section {
    let rows = status.scopes.iter().map(|scope| {
        row![scope.name;
            [link(Params::of("scope", &scope.name).at("memory"), &scope.name)],
            [number(scope.items)],
            [text(size(scope.bytes))],
            [action::FORGET_ALL.button(visit, &scope.name)],
        ]
    });
    Section::table("Scopes", &["Scope", "Items", "Size~", "Actions"], rows.collect())
        .command("palyra memory status")
        .half()
}

fn embedding(status: &MemoryStatus) -> Section {
    let has_model = !status.model.is_empty();
    let progress = format!("{} of {} items", grouped(status.embedded), grouped(status.items));
    let model = vec![
        mono(&status.model),
        text("None. Recall goes by words only.").when(!has_model),
    ];
    let facts = vec![
        ("Model", model),
        ("Embedded", vec![text(progress).when(has_model)]),
        ("Problem", vec![text(&status.problem)]),
    ];
    Section::facts("Embedding", facts)
        .command("palyra memory model")
        .half()
}

pub(super) async fn list(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let status: MemoryStatus = visit.get("MemoryService/GetMemoryStatus").await?;
    let (mut command, mut note) = (MEMORY.command.to_owned(), String::new());
    let found = if view.has("query") {
        command = format!("palyra memory recall {}", quoted(view.get("query")));
        let request = view.only(&["scope", "query"]);
        let found: Result<RecallResponse> = visit.ask("MemoryService/Recall", request).await;
        found.map(|found| {
            note = found.note;
            (found.hits.into_iter().filter_map(|hit| hit.item).collect(), None)
        })
    } else {
        let request = MEMORY.request(view).only(&["scope", "after", "limit"]);
        let found: Result<ListMemoryResponse> = visit.ask(MEMORY.call, request).await;
        found.map(|found| (found.items, found.page))
    };
    let rows = |items: Vec<MemoryItem>| items.iter().map(|it| item_row(visit, it)).collect();
    // Show a scope that cannot be read as a problem of the search box, so that the list of scopes stays available.
    let found = found
        .map(|(items, page)| (rows(items), page))
        .map_err(|mut failure| {
            if ["denied", "not_found"].contains(&failure.class.as_str()) {
                "invalid".clone_into(&mut failure.class);
            }
            failure
        });
    let mut scope = format!("operator:{}", visit.operator);
    if view.has("scope") {
        view.get("scope").clone_into(&mut scope);
        // The API takes a bare name as a project. A form needs the prefix to return to this page.
        if !scope.contains(':') {
            scope.insert_str(0, "project:");
        }
        command += &format!(" --scope {}", quoted(&scope));
    }
    let items = MEMORY.page(visit, view, found)?.sections.into_iter();
    let items = items.map(|section| section.aside(vec![quiet(&note)]).command(&command));
    let sections = items.chain([scopes(visit, &status), embedding(&status)]);
    let head = vec![mono(&scope), action::REMEMBER.button(visit, &scope)];
    let page = Page::new(MEMORY.path, MEMORY.title, head, sections.collect());
    // A live update would repeat the recall, and each one may be charged to a budget.
    Ok(if view.has("query") { page.still() } else { page })
}

/// The page of an item, or of a scope if `name` is one. Forms return to a scope by such a path.
pub(super) async fn one(visit: &Visit<'_>, name: &str, view: &Params) -> Result<Page> {
    if name.contains(':') {
        return list(visit, &view.with("scope", name)).await;
    }
    let found: GetMemoryResponse = visit
        .ask("MemoryService/GetMemory", Params::of("id", name))
        .await?;
    let it = found.item.unwrap_or_default();
    let scope = link(Params::of("scope", &it.scope).at("memory"), &it.scope);
    let facts = vec![
        ("Scope", vec![scope]),
        ("Key", vec![mono(&it.key)]),
        ("From", origin(&it)),
        ("Created", vec![time(it.created_at_ms)]),
        ("Expires", vec![time(it.expires_at_ms)]),
        ("Embedded", vec![text(if it.embedded { "yes" } else { "no" })]),
    ];
    let sections = vec![
        Section::text("Text", &it.text),
        Section::facts("Item", facts).command(&format!("palyra memory show {}", it.id)),
    ];
    let title = format!("Memory item {}", short(&it.id));
    let head = vec![action::FORGET.button(visit, &it.id)];
    Ok(Page::new(MEMORY.path, &title, head, sections))
}
