//! [`Out`] prints lists and single records in every output format.
//!
//! Field names are snake_case and stable. Every list has `items`, `index`, `age_ms` and `served_by`. Standard output
//! carries only the result; notes and progress go to standard error. Colour is used only on a terminal by default. Text
//! from nodes and servers is sanitised, so it cannot control the terminal.
//!
//! `palyra` and `palyra-agent` share this crate, together with their [failures](failure) and [hints](hint).
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod ask;
pub mod escape;
pub mod failure;
pub mod hint;
pub mod link;
pub mod program;
pub mod table;
pub mod time;
mod view;
#[cfg(feature = "wire")]
pub mod wire;

use std::io::{IsTerminal, Write};

use clap::ValueEnum;
use palyra_client::wall_ms;
use palyra_proto::common::v1::{ReadInfo, WriteInfo};
use serde::Serialize;

use crate::failure::{Failure, Result};
#[cfg(unix)]
pub use ask::ask_hidden;
pub use ask::{agreed, ask, confirm, interactive};
use escape::yaml;
use table::{Column, Field, Style, cells, columns, printable};

/// Tables warn about a possibly stale read when it is older than this many milliseconds.
const OLD_MS: u64 = 2_000;

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// A table with the main columns
    Table,
    /// A table with all columns
    Wide,
    /// One JSON document
    Json,
    /// One JSON document per line
    Jsonl,
    /// One YAML document
    Yaml,
    /// One TOML document
    Toml,
    /// Only names or ids, one per line
    Name,
    /// Comma-separated values. Only for `rollout results`, `node ls` and `inventory`
    Csv,
    /// An inventory for Ansible. Only for `palyra node ls`
    Ansible,
}

impl Format {
    /// Whether this is one of the human-readable formats, `table` or `wide`.
    pub fn is_table(self) -> bool {
        matches!(self, Format::Table | Format::Wide)
    }
}

/// When tables are coloured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Color {
    /// Use colour only on a terminal.
    #[default]
    Auto,
    /// Use colour even when the output goes to a pipe, such as a pager.
    Always,
    /// Never use colour.
    Never,
}

/// A row of a list, with its table columns. To print protobuf messages directly, use `Out::messages` instead.
pub trait Record: Serialize + Sized + 'static {
    /// The table's columns, each with the function that fills its cell.
    const COLUMNS: &'static [Field<Self>];
    /// Fields that change on every read. A watch ignores them when it compares rows.
    const VOLATILE: &'static [&'static str] = &[];
    /// The row's unique name or id, as `-o name` prints it.
    fn key(&self) -> String;

    /// The row's cells, one for each column.
    fn cells(&self, now_ms: u64) -> Vec<String> {
        cells(Self::COLUMNS, self, now_ms)
    }

    /// The table's columns without their cell functions.
    fn columns() -> Vec<Column> {
        columns(Self::COLUMNS)
    }
}

/// Which replica served a result, and how fresh it is. A purely local result has neither index nor replica.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Source {
    /// The log index that a read reflects, or the index of a write's entry.
    #[serde(skip_serializing_if = "is_zero")]
    pub index: u64,
    /// Time since the replica last had contact with a quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// The replica that served the request.
    #[serde(skip_serializing_if = "is_zero")]
    pub served_by: u64,
    /// Whether the request was deduplicated, so that this is the response to its first attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duplicate: Option<bool>,
    /// Whether the command found its settings already set, and so changed nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
    /// For a write that can end an access: whether the log archive has confirmed it. `None` without an archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archived: Option<bool>,
}

impl Source {
    /// Marks the result as that of a command that found its settings already set.
    #[must_use]
    pub fn unchanged_if(self, unchanged: bool) -> Source {
        Source { unchanged, ..self }
    }
}

/// For serde's `skip_serializing_if`.
pub fn is_zero(value: &u64) -> bool {
    *value == 0
}

impl From<Option<ReadInfo>> for Source {
    fn from(read: Option<ReadInfo>) -> Source {
        let read = read.unwrap_or_default();
        Source {
            index: read.index,
            age_ms: Some(read.age_ms),
            served_by: read.served_by,
            ..Source::default()
        }
    }
}

impl From<Option<WriteInfo>> for Source {
    fn from(write: Option<WriteInfo>) -> Source {
        let write = write.unwrap_or_default();
        Source {
            index: write.index,
            age_ms: None,
            served_by: write.served_by,
            duplicate: Some(write.duplicate),
            unchanged: write.unchanged,
            archived: (write.archival != 0).then(|| write.archival().problem().is_none()),
        }
    }
}

#[derive(Serialize)]
struct List<'a, T> {
    items: &'a [T],
    #[serde(flatten)]
    source: Source,
}

#[derive(Serialize)]
struct One<'a, T> {
    #[serde(flatten)]
    item: &'a T,
    #[serde(flatten)]
    source: Source,
}

/// How a watched item changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// The item existed when the watch started.
    Listed,
    /// The item is new.
    Added,
    /// The item was modified.
    Changed,
    /// The item left the list.
    Removed,
}

impl Change {
    /// The sign that precedes the item's table row.
    fn sign(self) -> &'static str {
        match self {
            Change::Listed => " ",
            Change::Added => "+",
            Change::Changed => "~",
            Change::Removed => "-",
        }
    }
}

#[derive(Serialize)]
struct Changed<'a, T> {
    change: Change,
    item: &'a T,
    index: u64,
}

/// Prints results to standard output in the chosen format and style.
#[derive(Debug, Clone, Copy)]
pub struct Out {
    /// The format chosen with `-o`.
    pub format: Format,
    /// How tables are drawn.
    pub style: Style,
}

impl Out {
    /// Creates a printer. `NO_COLOR` overrides `color`.
    pub fn new(format: Format, color: Color) -> Out {
        let quiet = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let terminal = std::io::stdout().is_terminal();
        let coloured = match color {
            Color::Auto => terminal,
            Color::Always => true,
            Color::Never => false,
        };
        Out {
            format,
            style: Style {
                wide: format == Format::Wide,
                color: coloured && !quiet,
                room: terminal.then(terminal_width).flatten(),
            },
        }
    }

    /// Prints a list.
    pub fn list<T: Record>(self, items: &[T], source: Source) -> Result {
        self.write(&self.render_list(items, source, wall_ms())?)?;
        if self.format.is_table() {
            self.age_note(source);
        }
        Ok(())
    }

    /// The text of a list, with times relative to `now_ms`.
    pub fn render_list<T: Record>(self, items: &[T], source: Source, now_ms: u64) -> Result<String> {
        match self.format {
            Format::Jsonl => return items.iter().map(json_line).collect(),
            Format::Name => return Ok(items.iter().map(|item| name_line(&item.key())).collect()),
            _ => {}
        }
        if !self.format.is_table() {
            return self.render(&List { items, source });
        }
        let rows: Vec<Vec<String>> = items.iter().map(|item| item.cells(now_ms)).collect();
        let mut columns = T::columns();
        for (at, column) in columns.iter_mut().enumerate().filter(|(_, it)| it.if_filled) {
            column.wide = rows.iter().filter_map(|row| row.get(at)).all(String::is_empty);
        }
        Ok(table::draw(&columns, &rows, self.style, true))
    }

    /// Prints one record. The table formats show `facts`, one label and value per line.
    pub fn one<T: Serialize>(self, item: &T, source: Source, facts: &[(&str, String)]) -> Result {
        if self.format.is_table() {
            let unchanged = source
                .unchanged
                .then(|| ("unchanged", "this was already set".to_owned()));
            self.write(&table::facts(&[facts, unchanged.as_slice()].concat()))?;
            self.age_note(source);
            return Ok(());
        }
        if self.format == Format::Name {
            return self.write(&name(item, facts)?);
        }
        self.write(&self.render(&One { item, source })?)
    }

    /// Prints a result that does not come from the cluster. The table formats show `text`.
    pub fn plain<T: Serialize>(self, item: &T, text: &str) -> Result {
        if self.format.is_table() {
            return self.write(&table::harmless_with_tabs(text));
        }
        if self.format == Format::Name {
            return self.write(&name(item, &[])?);
        }
        self.write(&self.render(item)?)
    }

    /// Prints the changed rows for `--watch`. Pass an empty `widths` at first to print the header, and reuse it to keep
    /// the columns aligned. JSON and JSONL print one line per change, and YAML a stream of documents.
    pub fn changes<T: Record>(self, changes: &[(Change, &T)], index: u64, widths: &mut Vec<usize>) -> Result {
        let now_ms = wall_ms();
        if self.format.is_table() {
            let mut columns = vec![table::column(" ")];
            columns.extend(T::columns());
            let rows: Vec<Vec<String>> = changes
                .iter()
                .map(|(change, item)| [vec![change.sign().to_owned()], item.cells(now_ms)].concat())
                .collect();
            let titles = widths.is_empty();
            return self.write(&table::draw_on(&columns, &rows, self.style, titles, widths));
        }
        for (change, item) in changes {
            let changed = Changed {
                change: *change,
                item: *item,
                index,
            };
            match self.format {
                Format::Yaml => self.write(&format!("---\n{}", yaml(&changed)?))?,
                Format::Name => self.write(&name_line(&item.key()))?,
                _ => self.write(&json_line(&changed)?)?,
            }
        }
        Ok(())
    }

    /// Prints one row of an unbounded stream, without a header.
    pub fn row<T: Record>(self, item: &T) -> Result {
        match self.format {
            Format::Table | Format::Wide => self.write(&table::draw(
                &T::columns(),
                &[item.cells(wall_ms())],
                self.style,
                false,
            )),
            Format::Yaml => self.write(&format!("---\n{}", yaml(item)?)),
            Format::Name => self.write(&name_line(&item.key())),
            Format::Json | Format::Jsonl | Format::Toml | Format::Csv | Format::Ansible => {
                self.write(&json_line(item)?)
            }
        }
    }

    fn render<T: Serialize>(self, item: &T) -> Result<String> {
        match self.format {
            Format::Yaml => yaml(item),
            Format::Jsonl => json_line(item),
            Format::Toml => toml_text(item),
            Format::Table | Format::Wide | Format::Json | Format::Name | Format::Csv | Format::Ansible => {
                pretty(item)
            }
        }
    }

    /// Writes text as it is to standard output.
    pub fn write(self, text: &str) -> Result {
        let mut stdout = std::io::stdout().lock();
        stdout.write_all(text.as_bytes())?;
        stdout.flush()?;
        Ok(())
    }

    fn age_note(self, source: Source) {
        if let Some(age_ms) = source.age_ms.filter(|age_ms| *age_ms > OLD_MS) {
            let replica = source.served_by;
            note(&match age_ms {
                u64::MAX => format!("replica {replica} has had no contact with a quorum since it started"),
                _ => format!(
                    "replica {replica} last had contact with a quorum {} ago",
                    time::span(age_ms)
                ),
            });
        }
    }
}

/// The width of the terminal on standard output, in columns.
fn terminal_width() -> Option<usize> {
    terminal_size::terminal_size_of(std::io::stdout()).map(|(width, _)| width.0.into())
}

/// Prints a note to standard error, where it does not mix with the result.
pub fn note(text: &str) {
    // Nothing can be done when standard error is closed.
    let _ = writeln!(std::io::stderr(), "{}", table::harmless(&hint::localised(text)));
}

/// Prints a failure on standard error.
pub fn report(failure: Failure, format: Format) {
    let is_text = format.is_table() || matches!(format, Format::Csv | Format::Ansible);
    let Some(text) = failure.render(!is_text) else {
        return;
    };
    // Sanitise the message, because it may quote untrusted text from nodes and servers.
    let text = if is_text {
        table::harmless(&text)
    } else {
        table::harmless_json(text)
    };
    // Nothing can be done when standard error is closed.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

fn json_line<T: Serialize>(item: &T) -> Result<String> {
    serde_json::to_string(item)
        .map(|text| table::harmless_json(palyra_host::json::restore(&text)) + "\n")
        .map_err(|error| encoding(&error))
}

/// Serialises `item` as indented JSON.
pub fn pretty<T: Serialize>(item: &T) -> Result<String> {
    serde_json::to_string_pretty(item)
        .map(|text| table::harmless_json(palyra_host::json::restore(&text)) + "\n")
        .map_err(|error| encoding(&error))
}

/// Serialises `item` as TOML. TOML has no null, so null values are omitted.
fn toml_text<T: Serialize>(item: &T) -> Result<String> {
    let mut value = palyra_host::json::to_value(item).map_err(|error| encoding(&error))?;
    value.sort_all_objects();
    escape::toml(value)
}

fn without_nulls(value: &mut serde_json::Value) {
    match value {
        serde_json::Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(without_nulls);
        }
        serde_json::Value::Array(items) => {
            items.retain(|item| !item.is_null());
            items.iter_mut().for_each(without_nulls);
        }
        _ => {}
    }
}

/// The `-o name` line of one record: its `id` or `name` field, or else the first value in `facts`.
fn name<T: Serialize>(item: &T, facts: &[(&str, String)]) -> Result<String> {
    let value = palyra_host::json::to_value(item).map_err(|error| encoding(&error))?;
    let field = ["id", "name"].iter().find_map(|field| value.get(field)?.as_str());
    let first = facts.first().map(|(_, value)| value.as_str());
    Ok(name_line(field.or(first).unwrap_or_default()))
}

/// One line of `-o name`.
fn name_line(name: &str) -> String {
    if name.is_empty() {
        "\n".to_owned()
    } else {
        printable(name) + "\n"
    }
}

fn encoding(error: &dyn std::fmt::Display) -> Failure {
    let message = format!("the result cannot be written in this format: {error}");
    Failure::local(palyra_client::Class::Internal, message, "try -o json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Thing {
        id: String,
        at: time::Moment,
    }

    impl Record for Thing {
        const COLUMNS: &'static [Field<Self>] = &[
            table::column("ID").cell(|row, _| row.id.clone()),
            table::wide("AT").cell(|row, now| row.at.to_text(now)),
        ];
        fn key(&self) -> String {
            self.id.clone()
        }
    }

    pub(crate) fn out(format: Format) -> Out {
        Out {
            format,
            style: Style {
                wide: format == Format::Wide,
                color: false,
                room: None,
            },
        }
    }

    fn things() -> Vec<Thing> {
        vec![
            Thing {
                id: "a".to_owned(),
                at: time::Moment(1_000),
            },
            Thing {
                id: "b".to_owned(),
                at: time::Moment(0),
            },
        ]
    }

    fn source() -> Source {
        Some(ReadInfo {
            index: 7,
            served_by: 2,
            age_ms: 3,
        })
        .into()
    }

    #[test]
    fn list_output_has_the_same_fields_in_json_and_yaml() {
        let json = out(Format::Json).render_list(&things(), source(), 0).unwrap();
        let from_json: serde_json::Value = serde_json::from_str(&json).unwrap();
        let yaml = out(Format::Yaml).render_list(&things(), source(), 0).unwrap();
        let from_yaml: serde_json::Value = serde_yaml_ng::from_str(&yaml).unwrap();
        assert_eq!(from_json, from_yaml);
        assert_eq!(from_json["items"][0]["at"], "1970-01-01T00:00:01.000Z");
        assert_eq!(from_json["items"][1]["at"], serde_json::Value::Null);
        assert_eq!(
            (&from_json["index"], &from_json["served_by"], &from_json["age_ms"]),
            (&7.into(), &2.into(), &3.into())
        );
        assert!(json.contains("\"id\": \"a\""), "{json}");
    }

    #[test]
    fn jsonl_output_has_one_item_per_line() {
        let text = out(Format::Jsonl).render_list(&things(), source(), 0).unwrap();
        let ids: Vec<String> = text
            .lines()
            .map(|line| {
                serde_json::from_str::<serde_json::Value>(line).unwrap()["id"]
                    .as_str()
                    .unwrap()
                    .to_owned()
            })
            .collect();
        assert_eq!(ids, ["a", "b"]);
    }

    #[test]
    fn extra_columns_appear_only_in_wide_output() {
        assert_eq!(
            out(Format::Table)
                .render_list(&things(), source(), 5_000)
                .unwrap(),
            "ID\na\nb\n"
        );
        let wide = out(Format::Wide).render_list(&things(), source(), 5_000).unwrap();
        assert_eq!(wide, "ID  AT\na   4s ago\nb   -\n");
    }

    #[test]
    fn name_output_prints_only_the_ids_of_records() {
        let names = out(Format::Name).render_list(&things(), source(), 0).unwrap();
        assert_eq!(names, "a\nb\n");
        assert_eq!(name(&things()[0], &[]).unwrap(), "a\n");
        assert_eq!(
            name(&1, &[("job", "a\u{202e}\nb".to_owned())]).unwrap(),
            "a\u{fffd}\u{fffd}b\n"
        );
        assert_eq!(name(&1, &[("job", "x".to_owned())]).unwrap(), "x\n");
        let toml = out(Format::Toml).render(&things()[1]).unwrap();
        assert_eq!(toml, "id = \"b\"\n", "a moment that is none is left out");
    }

    #[test]
    fn json_output_of_a_single_record_includes_the_response_metadata() {
        let thing = &things()[0];
        let write = Some(WriteInfo {
            index: 9,
            served_by: 1,
            duplicate: true,
            unchanged: false,
            ..WriteInfo::default()
        });
        let text = out(Format::Json)
            .render(&One {
                item: thing,
                source: write.into(),
            })
            .unwrap();
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(
            (&value["id"], &value["index"], &value["duplicate"]),
            (&"a".into(), &9.into(), &true.into())
        );
        assert_eq!(value.get("age_ms"), None);
    }
}
