//! The pages of model providers, and of budgets and projects.

use palyra_proto::model::v1::{
    BudgetInfo, ListBudgetsResponse, ListProjectsResponse, ListProvidersResponse, ProviderInfo, UsageInfo,
};
use palyra_types::names::EACH;

use super::journal;
use crate::actions::table as action;
use crate::charts::Bar;
use crate::history::{History, Unit};
use crate::params::Params;
use crate::view::{
    Body, Button, Line, Note, Page, Section, Span, item, link, mono, number, quiet, row, state, strong, text,
    time,
};
use crate::visit::{Result, Visit, refusal};
use crate::words::{count, excerpt, grouped};

/// The maximum number of charts on the list of budgets. Each budget's own page has its charts.
const CHARTS: usize = 8;

/// Explains how to add the first provider.
pub(crate) fn no_provider(visit: &Visit<'_>) -> Section {
    let next = match visit.may("ModelService/SetProvider") {
        true => {
            "Add a server that speaks the OpenAI API, or try the built-in test provider with the URL “test”."
        }
        false => "Ask an admin to add a provider.",
    };
    let line = vec![text("Tasks and model calls need a provider."), text(next)];
    let note = Note::new("warn", line, vec![action::ADD_PROVIDER.button(visit, "")]);
    Section::new("No provider yet", Body::Notes(vec![note]))
        .command("palyra provider set trial --url test --model echo")
}

pub(super) async fn providers(visit: &Visit<'_>) -> Result<Page> {
    let found: ListProvidersResponse = visit.get("ModelService/ListProviders").await?;
    if found.providers.is_empty() {
        return Ok(Page::new(
            "providers",
            "Providers",
            Vec::new(),
            vec![no_provider(visit)],
        ));
    }
    let rows = found.providers.iter().map(|it| {
        let status = match it.problem.as_str() {
            "" => Span::State("good", "configured".to_owned()),
            _ => Span::State("bad", "blocked".to_owned()),
        };
        let extra = it.settings.iter().flat_map(|settings| &settings.extra_secrets);
        row![it.name;
            [strong(&it.name)],
            [status],
            [mono(&it.url), quiet("loopback").when(it.loopback)],
            [text(count(it.models.len() as u64, "model"))],
            Vec::from_iter([&it.secret].into_iter().chain(extra).map(mono)),
            [number(it.priority)],
            [
                action::EDIT_PROVIDER.button(visit, &it.name).labelled("Edit"),
                action::REMOVE_PROVIDER.button(visit, &it.name).labelled("Remove"),
            ],
        ]
    });
    let headings = [
        "Name",
        "Status",
        "URL~",
        "Offers~",
        "Secret~",
        "Priority~",
        "Actions",
    ];
    let blocked = found.providers.iter().filter(|it| !it.problem.is_empty());
    let notes = Vec::from_iter(blocked.map(|it| {
        let line = vec![strong(&it.name), text("cannot be called:"), text(&it.problem)];
        Note::new("bad", line, Vec::new())
    }));
    let mut sections =
        Vec::from_iter((!notes.is_empty()).then(|| Section::new("Needs attention", Body::Notes(notes))));
    sections.push(Section::table("Providers", &headings, rows.collect()).command("palyra provider ls"));
    sections.push(models(visit, &found.providers));
    let head = vec![action::ADD_PROVIDER.button(visit, "")];
    Ok(Page::new("providers", "Providers", head, sections))
}

/// Lists each model with its providers, in the order in which they are tried.
fn models(visit: &Visit<'_>, providers: &[ProviderInfo]) -> Section {
    let mut all = std::collections::BTreeMap::<&str, Vec<String>>::new();
    for provider in providers {
        for model in &provider.models {
            let (name, source) = match model.split_once('=') {
                Some((name, upstream)) => (name, format!("{} (as {upstream})", provider.name)),
                None => (model.as_str(), provider.name.clone()),
            };
            all.entry(name).or_default().push(source);
        }
    }
    let rows = all.into_iter().enumerate().map(|(at, (name, sources))| {
        let start = Button {
            style: "",
            ..action::START_TASK.control(visit, &Params::of("model", name))
        };
        let start = Span::Button(start).when(action::START_TASK.is_offered(visit));
        row![at; [strong(name)], [text(sources.join(", then "))], [start]]
    });
    Section::table("Models", &["Model", "Served by", "Actions"], rows.collect())
}

fn scope(budget: &BudgetInfo) -> Span {
    let mut words = match budget.principal.as_str() {
        "" => "everybody",
        EACH => "each operator",
        one => one,
    }
    .to_owned();
    for (joint, name) in [("in", &budget.project), ("on", &budget.model)] {
        if !name.is_empty() {
            words += &format!(" {joint} {name}");
        }
    }
    text(words)
}

/// Formats usage against its limit, with a meter.
fn used(used: u64, limit: Option<u64>) -> Line {
    let Some(limit) = limit else {
        return vec![number(used)];
    };
    let words = format!("{} of {}", grouped(used), grouped(limit));
    vec![Span::Bar(Bar::filled(used, limit, &words)), text(words)]
}

fn status(budget: &BudgetInfo) -> Span {
    let is_spent = |usage: &UsageInfo| {
        budget.tokens.is_some_and(|limit| usage.spent_tokens >= limit)
            || budget.requests.is_some_and(|limit| usage.requests >= limit)
    };
    match budget.usages.iter().filter(|usage| is_spent(usage)).count() {
        0 => state("available"),
        spent if budget.principal == EACH => Span::State("bad", format!("spent by {spent}")),
        _ => Span::State("bad", "spent".to_owned()),
    }
}

fn charts(histories: Vec<History>) -> Section {
    if histories.is_empty() {
        let line = vec![text(
            "Past windows are recorded once every replica runs this release (feature level 5).",
        )];
        return Section::note("Use over time", "idle", line);
    }
    Section::new("Use over time", Body::Histories(histories))
}

pub(super) async fn budgets(visit: &Visit<'_>) -> Result<Page> {
    let found: ListBudgetsResponse = visit.get("ModelService/ListBudgets").await?;
    let rows = found.budgets.iter().map(|it| {
        let most = |count: fn(&UsageInfo) -> u64| it.usages.iter().map(count).max().unwrap_or(0);
        row![it.name;
            [item("budgets", &it.name, &it.name)],
            [status(it)],
            [scope(it)],
            [text(&it.per)],
            used(most(|usage| usage.spent_tokens), it.tokens),
            used(most(|usage| usage.requests), it.requests),
            [time(most(|usage| usage.resets_at_ms))],
        ]
    });
    let mut sections = Vec::new();
    if found.budgets.is_empty() {
        let line = vec![text(
            "Model calls are not limited. An admin can add a budget of tokens or requests.",
        )];
        let none = Section::note("No budgets yet", "idle", line);
        sections.push(none.command("palyra budget set all --tokens 50M --per month"));
    } else {
        let headings = [
            "Budget",
            "Status",
            "For~",
            "Per~",
            "Tokens",
            "Requests~",
            "Resets~",
        ];
        let has_each = found.budgets.iter().any(|it| it.principal == EACH);
        let table = Section::table("Current windows", &headings, rows.collect()).aside(vec![
            text("For “each operator”, the highest usage is shown.").when(has_each),
        ]);
        let chart = |it: &BudgetInfo| {
            let unit = if it.tokens.is_some() {
                Unit::Tokens
            } else {
                Unit::Requests
            };
            History::of(visit, it, unit)
        };
        let charts = charts(found.budgets.iter().take(CHARTS).filter_map(chart).collect()).aside(vec![
            text("Open any other budget for its chart.").when(found.budgets.len() > CHARTS),
        ]);
        sections.extend([table.command("palyra budget ls"), charts]);
    }
    sections.push(projects(visit).await?);
    let head = vec![
        action::ADD_BUDGET.button(visit, ""),
        action::ADD_PROJECT.button(visit, ""),
    ];
    Ok(Page::new("budgets", "Budgets", head, sections))
}

async fn projects(visit: &Visit<'_>) -> Result<Section> {
    let found: ListProjectsResponse = visit.get("ModelService/ListProjects").await?;
    if found.projects.is_empty() {
        let line = vec![text(
            "None yet. Add a project to give a group of operators and tokens a budget of its own.",
        )];
        return Ok(Section::note("Projects", "idle", line).command("palyra project set --help"));
    }
    let rows = found.projects.iter().map(|it| {
        row![it.name;
            [strong(&it.name)],
            [text(excerpt(&it.members.join(", "), 200))],
            [
                action::EDIT_PROJECT.button(visit, &it.name).labelled("Edit"),
                action::REMOVE_PROJECT.button(visit, &it.name).labelled("Remove"),
            ],
        ]
    });
    let headings = ["Project", "Members", "Actions"];
    Ok(Section::table("Projects", &headings, rows.collect()).command("palyra project ls"))
}

pub(super) async fn budget(visit: &Visit<'_>, name: &str) -> Result<Page> {
    let found: ListBudgetsResponse = visit.get("ModelService/ListBudgets").await?;
    let it = found.budgets.iter().find(|it| it.name.eq_ignore_ascii_case(name));
    let it = it.ok_or_else(|| refusal("not_found", "there is no such budget", "choose one under Budgets"))?;
    let rows = it.usages.iter().map(|usage| {
        row![usage.operator;
            [if usage.operator.is_empty() { scope(it) } else { text(&usage.operator) }],
            used(usage.spent_tokens, it.tokens),
            [number(usage.reserved_tokens)],
            used(usage.requests, it.requests),
            [time(usage.resets_at_ms)],
        ]
    });
    let headings = ["For", "Tokens", "Reserved~", "Requests", "Resets~"];
    let current = Section::table("Current window", &headings, rows.collect())
        .aside(vec![scope(it), text(format!("· per {}", it.per))]);
    let histories = [Unit::Tokens, Unit::Requests].map(|unit| History::of(visit, it, unit));
    let sections = vec![
        current,
        charts(histories.into_iter().flatten().collect())
            .command(&format!("palyra budget history {}", it.name)),
        journal::matching(visit, "Changes", &it.name, Params::of("action_prefix", "budget."))
            .await?
            .aside(vec![link("journal?action_prefix=model.", "Model calls")]),
    ];
    let head = vec![
        status(it),
        action::EDIT_BUDGET.button(visit, &it.name),
        action::REMOVE_BUDGET.button(visit, &it.name),
    ];
    Ok(Page::new("budgets", &it.name, head, sections))
}
