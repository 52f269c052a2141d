//! `palyra budget`: limits on the tokens and requests of model calls.

use clap::{Args, Subcommand};
use palyra_client::Class;
use palyra_host::count::parse as parse_count;
use palyra_proto::model::v1::{BudgetInfo, SetBudgetRequest, WindowUsage};
use serde::Serialize;

use super::{removal, show_change};
use crate::shared::describe;
use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::Record;
use crate::shared::output::table::{Field, column, text};
use crate::shared::output::time::Moment;

/// The subcommands of `palyra budget`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a budget, or change the given options of an existing one
    #[command(visible_aliases = ["add", "create"], after_help = "Example:\n  \
        palyra budget set all --tokens 50M --per month\n  \
        palyra budget set fair --each --requests 60 --per minute")]
    Set(Set),
    /// List the budgets and their current usage
    #[command(visible_alias = "list", after_help = "Example:\n  palyra budget ls")]
    Ls,
    /// Show one budget with its current usage
    #[command(after_help = "Example:\n  palyra budget describe all")]
    Describe {
        /// The budget's name
        name: String,
    },
    /// Show a budget's usage in its last 60 windows, oldest first
    #[command(after_help = "Example:\n  palyra budget history all")]
    History {
        /// The budget's name
        name: String,
    },
    /// Delete a budget
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra budget rm fair")]
    Rm {
        /// The budget's name
        name: String,
    },
}

/// The options of `palyra budget set`. An omitted option keeps its value.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The budget's name
    name: String,
    /// The maximum number of tokens (prompts plus responses) per time window, such as 5000, 200k or 1.5M
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    tokens: Option<u64>,
    /// The maximum number of model calls per time window
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    requests: Option<u64>,
    /// The time window after which usage resets: minute, hour, day or month (in UTC)
    #[arg(long, value_name = "WINDOW")]
    per: Option<String>,
    /// Count only the calls of this operator, or of one API token (OPERATOR/TOKEN)
    #[arg(long)]
    principal: Option<String>,
    /// Apply the limits to each operator separately, instead of to their total
    #[arg(long, conflicts_with = "principal")]
    each: bool,
    /// Count only the calls of this project
    #[arg(long)]
    project: Option<String>,
    /// Count only the calls to this model
    #[arg(long)]
    model: Option<String>,
    /// Reset the budget's current usage to zero
    #[arg(long)]
    reset: bool,
    #[command(flatten)]
    dry_run: DryRun,
}

impl Set {
    /// Builds the request. Omitted options come from `known`, so that raising a limit keeps the budget's filters.
    fn request(self, request_id: String, known: BudgetInfo) -> SetBudgetRequest {
        let each = self.each.then(|| palyra_types::names::EACH.to_owned());
        SetBudgetRequest {
            request_id,
            name: self.name,
            principal: self.principal.or(each).unwrap_or(known.principal),
            project: self.project.unwrap_or(known.project),
            model: self.model.unwrap_or(known.model),
            per: self.per.unwrap_or(known.per),
            tokens: self.tokens.or(known.tokens),
            requests: self.requests.or(known.requests),
            reset: self.reset,
        }
    }
}

/// The usage of one budget, either in total or by one operator.
#[derive(Serialize)]
struct UsageView {
    name: String,
    principal: String,
    operator: String,
    project: String,
    model: String,
    per: String,
    token_limit: Option<u64>,
    request_limit: Option<u64>,
    spent_tokens: u64,
    reserved_tokens: u64,
    requests: u64,
    resets_at: Moment,
}

fn views_of(it: &BudgetInfo) -> impl Iterator<Item = UsageView> {
    it.usages.iter().map(|usage| UsageView {
        name: it.name.clone(),
        principal: it.principal.clone(),
        operator: usage.operator.clone(),
        project: it.project.clone(),
        model: it.model.clone(),
        per: it.per.clone(),
        token_limit: it.tokens,
        request_limit: it.requests,
        spent_tokens: usage.spent_tokens,
        reserved_tokens: usage.reserved_tokens,
        requests: usage.requests,
        resets_at: Moment(usage.resets_at_ms),
    })
}

impl Record for UsageView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.clone()),
        text("FOR").cell(|row, _| row.scope()),
        column("PER").cell(|row, _| row.per.clone()),
        column("TOKENS").cell(|row, _| used_of(row.spent_tokens, row.token_limit)),
        column("RESERVED").cell(|row, _| row.reserved_tokens.to_string()),
        column("REQUESTS").cell(|row, _| used_of(row.requests, row.request_limit)),
        column("RESETS").cell(|row, now| row.resets_at.to_text(now)),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }
}

impl UsageView {
    fn scope(&self) -> String {
        let mut scope = match self.principal.as_str() {
            "" => "everybody",
            palyra_types::names::EACH => "each",
            one => one,
        }
        .to_owned();
        let filters = [
            (": ", &self.operator),
            (" in ", &self.project),
            (" on ", &self.model),
        ];
        scope.extend(
            filters
                .iter()
                .filter(|(_, name)| !name.is_empty())
                .map(|(word, name)| format!("{word}{name}")),
        );
        scope
    }
}

fn facts_of(it: &BudgetInfo) -> Vec<(&'static str, String)> {
    let limit = |limit: Option<u64>| {
        limit
            .map(|limit| format!("{limit} per {}", it.per))
            .unwrap_or_default()
    };
    let usage = |row: UsageView| {
        format!(
            "{}: {} tokens, {} requests\n",
            row.scope(),
            row.spent_tokens,
            row.requests
        )
    };
    vec![
        ("name", it.name.clone()),
        ("tokens", limit(it.tokens)),
        ("requests", limit(it.requests)),
        ("used", views_of(it).map(usage).collect()),
    ]
}

fn used_of(used: u64, limit: Option<u64>) -> String {
    limit.map_or(used.to_string(), |limit| format!("{used} of {limit}"))
}

/// The usage of one budget in one window, by all operators together.
#[derive(Serialize)]
struct WindowView {
    start: Moment,
    end: Moment,
    spent_tokens: u64,
    requests: u64,
}

impl Record for WindowView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("FROM").cell(|row, _| row.key()),
        column("TOKENS").cell(|row, _| row.spent_tokens.to_string()),
        column("REQUESTS").cell(|row, _| row.requests.to_string()),
    ];

    fn key(&self) -> String {
        self.start.rfc3339().unwrap_or_default()
    }
}

fn history_of(all: &[BudgetInfo], name: &str) -> Result<Vec<WindowView>> {
    let budget = describe::find("budget", name, all, |it| it.name.clone())?;
    if budget.history.is_empty() {
        return Err(Failure::local(
            Class::Precondition,
            "the history of budgets needs feature level 5",
            "upgrade every replica, and check the level with `palyra cluster status`",
        ));
    }
    let view = |it: &WindowUsage| WindowView {
        start: Moment(it.start_ms),
        end: Moment(it.end_ms),
        spent_tokens: it.spent_tokens,
        requests: it.requests,
    };
    Ok(budget.history.iter().map(view).collect())
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Set(set) => {
            let (name, all) = (set.name.clone(), client.list_budgets().await?.budgets);
            let known = all
                .into_iter()
                .find(|one| one.name.eq_ignore_ascii_case(name.trim()));
            let is_dry_run = set.dry_run.is_on;
            let request = set.request(global.request_id(), known.unwrap_or_default());
            if is_dry_run {
                dry_run::show(global, client, Change::Budget(request)).await?;
            } else {
                show_change(global, "budget", &name, client.set_budget(request).await?)?;
            }
        }
        Verb::Rm { name } => show_change(
            global,
            "removed",
            &name,
            client.remove_budget(removal(global, &name)).await?,
        )?,
        Verb::History { name } => {
            let answer = client.list_budgets().await?;
            global
                .out()
                .list(&history_of(&answer.budgets, &name)?, answer.read.into())?;
        }
        Verb::Describe { name } => {
            let answer = client.list_budgets().await?;
            let found = describe::find("budget", &name, &answer.budgets, |it| it.name.clone())?;
            global
                .out()
                .message(found, answer.read.into(), &facts_of(found))?;
        }
        Verb::Ls => {
            let answer = client.list_budgets().await?;
            global.out().list(
                &answer.budgets.iter().flat_map(views_of).collect::<Vec<_>>(),
                answer.read.into(),
            )?;
        }
    }
    session.close().await;
    Ok(())
}
