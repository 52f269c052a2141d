//! `--table`: a rollout's results with a row for each node, and a column for each field of its result.

use palyra_host::json;
use palyra_proto::rollout::v1::TargetInfo;
use serde_json::Value;

use super::results::{abridged, detail};
use crate::shared::failure::{Failure, Result};
use crate::shared::output::table::{column, draw, harmless};
use crate::shared::output::{Format, Out, csv, note};

/// The most fields that are shown without `--columns`.
const FIELDS_MAX: usize = 12;

/// The options that select the table.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct TableArgs {
    /// Show a row for each node, with a column for each field of its result
    #[arg(long)]
    table: bool,
    /// Sort that table by a field, with numbers and versions in their order. -FIELD sorts downwards
    #[arg(long, value_name = "FIELD", allow_hyphen_values = true)]
    sort: Option<String>,
    /// Show only these fields in that table. A dot selects a nested field, as in memory.total_bytes
    #[arg(long, value_name = "FIELDS", value_delimiter = ',')]
    columns: Vec<String>,
}

/// The name and value of each field. The first two are the node and the job's state.
type Row = Vec<(String, Value)>;

fn flatten(name: String, value: &Value, row: &mut Row) {
    match value {
        Value::Object(fields) => fields
            .iter()
            .for_each(|(key, nested)| flatten(format!("{name}.{key}"), nested, row)),
        _ => row.push((name, value.clone())),
    }
}

fn row_of(target: &TargetInfo) -> Row {
    let mut row = vec![
        ("node".to_owned(), target.node.clone().into()),
        ("job".to_owned(), target.state.clone().into()),
    ];
    match json::parse(target.result.as_ref().map_or(&[][..], |result| &result.output)) {
        Ok(Value::Object(fields)) if target.state == "succeeded" => {
            for (name, value) in fields {
                let is_taken = ["node", "job"].contains(&name.as_str());
                flatten(
                    if is_taken { format!("result.{name}") } else { name },
                    &value,
                    &mut row,
                );
            }
        }
        Ok(number) if target.state == "succeeded" && json::number(&number).is_some() => {
            row.push(("result".to_owned(), number));
        }
        _ => row.push(("result".to_owned(), detail(target).into())),
    }
    row
}

fn field<'a>(row: &'a Row, name: &str) -> Option<&'a Value> {
    row.iter()
        .find(|(key, value)| key == name && !value.is_null())
        .map(|(_, value)| value)
}

fn cell(row: &Row, name: &str) -> String {
    let text = |value| json::string(value).map_or_else(|| json::write(value), str::to_owned);
    field(row, name).map(text).unwrap_or_default()
}

/// Sorts JSON numbers by their value, and texts as versions. Rows without the field come last.
fn sort(rows: &mut [Row], name: &str, is_descending: bool) {
    let number = |row: &Row| {
        field(row, name)
            .and_then(json::number)
            .and_then(|digits| digits.parse().ok())
            .unwrap_or(f64::NAN)
    };
    rows.sort_by_cached_key(|row| natural(&cell(row, name)));
    rows.sort_by(|one, other| number(one).total_cmp(&number(other)));
    if is_descending {
        rows.reverse();
    }
    rows.sort_by_key(|row| field(row, name).is_none());
}

/// Orders runs of digits by their value, so that `1.9` precedes `1.10` and `till-2` precedes `till-10`.
fn natural(text: &str) -> Vec<(usize, Vec<u8>)> {
    let runs = text
        .as_bytes()
        .chunk_by(|one, other| one.is_ascii_digit() == other.is_ascii_digit());
    runs.map(run_key).collect()
}

/// The sort key of one run. Digits sort by their count without leading zeros first, and before any other text.
fn run_key(run: &[u8]) -> (usize, Vec<u8>) {
    let significant = Vec::from_iter(run.iter().copied().skip_while(|byte| *byte == b'0'));
    let rank = if run[0].is_ascii_digit() {
        significant.len()
    } else {
        usize::MAX
    };
    (rank, significant)
}

impl TableArgs {
    pub(crate) fn is_asked(&self) -> bool {
        self.table || self.sort.is_some() || !self.columns.is_empty()
    }

    /// Refuses a format that has no columns.
    pub(crate) fn check(&self, out: Out) -> Result {
        match self.is_asked() && !out.format.is_table() && out.format != Format::Csv {
            true => Err(Failure::usage(
                "--table, --sort and --columns need a table or CSV",
                "leave out -o",
            )),
            false => Ok(()),
        }
    }

    pub(super) fn print(&self, out: Out, targets: &[TargetInfo]) -> Result {
        let mut rows = Vec::from_iter(targets.iter().map(row_of));
        let mut seen = std::collections::BTreeSet::new();
        let all = Vec::from_iter(
            rows.iter()
                .flatten()
                .map(|(name, _)| name)
                .filter(|name| seen.insert(*name))
                .cloned(),
        );
        let find = |typed: &str| {
            let same = all
                .iter()
                .find(|name| *name == typed)
                .or(all.iter().find(|name| name.eq_ignore_ascii_case(typed.trim())));
            same.cloned().unwrap_or_else(|| {
                note(&format!("warning: no result has the field {typed}"));
                typed.to_owned()
            })
        };
        // The node and the job's state are always shown.
        let default_count = if self.columns.is_empty() {
            2 + FIELDS_MAX
        } else {
            2
        };
        let mut shown = Vec::from_iter(all.iter().take(default_count).cloned());
        shown.extend(Vec::from_iter(
            self.columns
                .iter()
                .map(|typed| find(typed))
                .filter(|name| !shown.contains(name)),
        ));
        if self.columns.is_empty() && all.len() > shown.len() {
            note(&format!(
                "{} more fields are left out; choose with --columns",
                all.len() - shown.len()
            ));
        }
        rows.sort_by_cached_key(|row| natural(&cell(row, "node")));
        if let Some(typed) = &self.sort {
            sort(
                &mut rows,
                &find(typed.trim_start_matches('-')),
                typed.starts_with('-'),
            );
        }
        let cells = |text: fn(&str) -> String| {
            Vec::from_iter(
                rows.iter()
                    .map(|row| Vec::from_iter(shown.iter().map(|name| text(&cell(row, name))))),
            )
        };
        if out.format == Format::Csv {
            let header = Vec::from_iter(shown.iter().map(|name| csv::verbatim(name)));
            return out.write(&String::from_iter(
                [header]
                    .iter()
                    .chain(&cells(csv::verbatim))
                    .map(|row| csv::line(row)),
            ));
        }
        // The titles live until the program exits, which it does after this table.
        let columns = Vec::from_iter(
            shown
                .iter()
                .map(|name| column(harmless(&abridged(name)).to_uppercase().leak())),
        );
        out.write(&draw(&columns, &cells(abridged), out.style, true))
    }
}
