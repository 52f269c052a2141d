//! `palyra budget`: limits on the tokens and requests of model calls.

use clap::{Args, Subcommand};
use palyra_proto::model::v1::{BudgetInfo, SetBudgetRequest};
use serde::Serialize;

use super::{removal, show_change};
use crate::failure::Result;
use crate::output::Record;
use crate::output::table::{Column, column, text};
use crate::output::time::Moment;
use crate::session::Global;

/// What can be done with budgets.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Makes a budget, or changes the options that are given
    #[command(visible_aliases = ["add", "create"], after_help = "Example:\n  \
        palyra budget set all --tokens 50M --per month\n  \
        palyra budget set fair --each --requests 60 --per minute")]
    Set(Set),
    /// Lists budgets, and what is used of them
    #[command(visible_alias = "list", after_help = "Example:\n  palyra budget ls")]
    Ls,
    /// Deletes a budget
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra budget rm fair")]
    Rm {
        /// The budget
        name: String,
    },
}

/// A budget. An option that is left out keeps its value.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// What the budget is called
    name: String,
    /// Tokens of prompts and answers in a window: 5000, 200k, 1.5M
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    tokens: Option<u64>,
    /// Calls in a window
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    requests: Option<u64>,
    /// The window, in UTC: minute, hour, day or month
    #[arg(long, value_name = "WINDOW")]
    per: Option<String>,
    /// Only the calls of this operator, or of OPERATOR/TOKEN
    #[arg(long)]
    principal: Option<String>,
    /// Each operator has that much, instead of all together
    #[arg(long, conflicts_with = "principal")]
    each: bool,
    /// Only the calls of this project
    #[arg(long)]
    project: Option<String>,
    /// Only the calls of this model
    #[arg(long)]
    model: Option<String>,
    /// Count from zero
    #[arg(long)]
    reset: bool,
}

impl Set {
    /// Raising a limit must not drop the budget's filters, so they come from `known`.
    fn request(self, request_id: String, known: BudgetInfo) -> SetBudgetRequest {
        let each = self.each.then(|| palyra_state::models::EACH.to_owned());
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

/// A comma is taken only between thousands, because `1,5M` means a fraction to half of the world.
fn parse_count(typed: &str) -> std::result::Result<u64, &'static str> {
    let plain = typed.trim().to_lowercase().replace(['_', ' '], "");
    let units = [("k", 3), ("m", 6), ("b", 9), ("g", 9)];
    let (number, zeros) = units
        .iter()
        .find_map(|(unit, zeros)| Some((plain.strip_suffix(unit)?, *zeros)))
        .unwrap_or((&plain, 0));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let is_clear = !whole.is_empty()
        && fraction.len() <= zeros
        && whole.split(',').skip(1).all(|group| group.len() == 3);
    let digits = format!("{}{fraction:0<zeros$}", whole.replace(',', ""));
    digits
        .parse()
        .ok()
        .filter(|_| is_clear)
        .ok_or("write a whole number, such as 5000, 200k or 1.5M")
}

/// One budget, or one operator's share of it.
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
    const COLUMNS: &'static [Column] = &[
        column("NAME"),
        text("FOR"),
        column("PER"),
        column("TOKENS"),
        column("RESERVED"),
        column("REQUESTS"),
        column("RESETS"),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        let mut scope = match self.principal.as_str() {
            "" => "everybody",
            palyra_state::models::EACH => "each",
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
        let of = |used: u64, limit: Option<u64>| {
            limit.map_or(used.to_string(), |limit| format!("{used} of {limit}"))
        };
        vec![
            self.name.clone(),
            scope,
            self.per.clone(),
            of(self.spent_tokens, self.token_limit),
            self.reserved_tokens.to_string(),
            of(self.requests, self.request_limit),
            self.resets_at.told(now_ms),
        ]
    }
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
            let change = client
                .set_budget(set.request(global.request_id(), known.unwrap_or_default()))
                .await?;
            show_change(global, "budget", &name, change)?;
        }
        Verb::Rm { name } => show_change(
            global,
            "removed",
            &name,
            client.remove_budget(removal(global, &name)).await?,
        )?,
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

#[cfg(test)]
mod tests {
    use super::parse_count;

    #[test]
    fn counts_are_read_as_people_write_them() {
        for typed in ["1500000", "1,500,000", "1_500_000", "1 500 000", " 1.5M", "1500K"] {
            assert_eq!(parse_count(typed), Ok(1_500_000), "{typed}");
        }
        for typed in ["", "k", "1,5M", "1.500", "-1", "1e6", "99999999999999999999"] {
            assert!(parse_count(typed).is_err(), "{typed}");
        }
    }
}
