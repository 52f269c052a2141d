//! Journal rows and verdicts as they are printed.

use std::collections::BTreeMap;

use palyra_proto::journal::v1::{Cursor, Row, VerifyResponse};
use serde::{Deserialize, Serialize};

use crate::failure::Result;
use crate::output::table::{Column, column, draw_on, text, wide};
use crate::output::time::Moment;
use crate::output::{Out, Record, clock};

/// A place in the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    index: u64,
    ordinal: u32,
}

impl From<Cursor> for Place {
    fn from(cursor: Cursor) -> Place {
        Place {
            index: cursor.index,
            ordinal: cursor.ordinal,
        }
    }
}

impl std::fmt::Display for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.index, self.ordinal)
    }
}

/// One row.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RowView {
    cursor: Place,
    at: Moment,
    actor: String,
    action: String,
    subject: String,
    request_id: String,
    detail: BTreeMap<String, String>,
    prev_hash: String,
    hash: String,
    /// The device that the row is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    device_name: Option<String>,
    /// All devices that it mentions, by id.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    names: BTreeMap<String, String>,
}

impl From<Row> for RowView {
    fn from(row: Row) -> RowView {
        RowView {
            device_name: row
                .names
                .get(row.detail.get("device").unwrap_or(&row.subject))
                .cloned(),
            names: row.names,
            cursor: row.cursor.unwrap_or_default().into(),
            at: Moment(row.at_ms),
            actor: row.actor,
            action: row.action,
            subject: row.subject,
            request_id: row.request_id,
            detail: row.detail.into_iter().collect(),
            prev_hash: hex::encode(&row.prev_hash),
            hash: hex::encode(&row.hash),
        }
    }
}

impl RowView {
    /// Whether it stands at this place.
    pub(crate) fn is_at(&self, cursor: Cursor) -> bool {
        self.cursor == Place::from(cursor)
    }

    /// The name in place of a device's id, also in `node/ID`.
    fn named(&self, text: &str) -> String {
        let id = text.trim_start_matches("node/");
        let name = self.names.get(id).filter(|name| !name.is_empty());
        name.map_or_else(|| text.to_owned(), |name| text.replace(id, name))
    }

    fn details(&self) -> impl Iterator<Item = String> + '_ {
        self.detail.iter().map(|(key, value)| match value.parse() {
            Ok(at) if key.ends_with("_at") => {
                format!("{key}={}", clock::rfc3339(Moment(at)).unwrap_or_default())
            }
            _ => format!("{key}={}", self.named(value)),
        })
    }

    /// All of it, for people.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        vec![
            ("row", self.cursor.to_string()),
            ("time", clock::rfc3339(self.at).unwrap_or_default()),
            ("actor", self.actor.clone()),
            ("action", self.action.clone()),
            ("subject", self.subject.clone()),
            (
                "devices",
                self.names
                    .iter()
                    .map(|(id, name)| format!("{name} is {id}"))
                    .collect::<Vec<_>>()
                    .join("\n"),
            ),
            ("request", self.request_id.clone()),
            ("detail", self.details().collect::<Vec<_>>().join("\n")),
            ("hash", self.hash.clone()),
            ("previous", self.prev_hash.clone()),
        ]
    }
}

impl Record for RowView {
    const COLUMNS: &'static [Column] = &[
        column("TIME"),
        text("ACTOR"),
        text("ACTION"),
        text("SUBJECT"),
        wide("ROW"),
        wide("HASH"),
        wide("REQUEST"),
        text("DETAIL"),
    ];

    fn key(&self) -> String {
        self.cursor.to_string()
    }

    fn cells(&self, _now_ms: u64) -> Vec<String> {
        vec![
            clock::told(self.at),
            self.named(&self.actor),
            self.action.clone(),
            self.named(&self.subject),
            self.cursor.to_string(),
            self.hash.chars().take(16).collect(),
            self.request_id.clone(),
            self.details().collect::<Vec<_>>().join(" "),
        ]
    }
}

/// How wide the time is at least, so that its title has room for the zone.
const TIME_WIDTH: usize = 14;

/// Prints rows as they come: titles once, and columns that stay in line.
pub(crate) struct Printer {
    pub(crate) out: Out,
    widths: Vec<usize>,
}

impl Printer {
    /// Nothing is printed yet.
    pub(crate) fn new(out: Out) -> Printer {
        Printer {
            out,
            widths: Vec::new(),
        }
    }

    /// Prints the next rows.
    pub(crate) fn print(&mut self, rows: &[RowView]) -> Result {
        if self.out.format.is_table() {
            let drawn = self.draw(rows);
            return self.out.write(&drawn);
        }
        rows.iter().try_for_each(|row| self.out.row(row))
    }

    fn draw(&mut self, rows: &[RowView]) -> String {
        let titles = self.widths.is_empty();
        if titles {
            self.widths.push(TIME_WIDTH);
        }
        let cells: Vec<Vec<String>> = rows.iter().map(|row| row.cells(0)).collect();
        let drawn = draw_on(RowView::COLUMNS, &cells, self.out.style, titles, &mut self.widths);
        if !titles {
            return drawn;
        }
        let title = format!("TIME {}", clock::zone_now());
        drawn.replacen(&format!("{:width$}", "TIME", width = title.len()), &title, 1)
    }
}

/// What a replica says about its journal.
#[derive(Debug, Serialize)]
pub(crate) struct VerifyView {
    pub(crate) intact: bool,
    rows: u64,
    first: Option<Place>,
    last: Option<Place>,
    head: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    audit_head: String,
    broken_at: Option<Place>,
    problem: String,
}

impl From<VerifyResponse> for VerifyView {
    fn from(answer: VerifyResponse) -> VerifyView {
        VerifyView {
            intact: answer.intact,
            rows: answer.rows,
            first: answer.first.map(Place::from),
            last: answer.last.map(Place::from),
            head: hex::encode(&answer.head),
            audit_head: hex::encode(&answer.audit_head),
            broken_at: answer.broken_at.map(Place::from),
            problem: answer.problem,
        }
    }
}

fn told(place: Option<Place>) -> String {
    place.map(|place| place.to_string()).unwrap_or_default()
}

impl VerifyView {
    /// All of it, for people; `replica` is the one whose journal it is.
    pub(crate) fn facts(&self, replica: u64) -> Vec<(&'static str, String)> {
        let mut facts = verdict(
            self.intact,
            self.rows,
            told(self.first),
            told(self.last),
            &self.head,
            told(self.broken_at),
            &self.problem,
        );
        facts.push(("audit head", self.audit_head.clone()));
        facts.push(("checked at", format!("replica {replica}")));
        facts
    }
}

/// What `palyrad journal-verify` says about a data folder. Everything but the verdict may be missing.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OfflineView {
    pub(crate) intact: bool,
    #[serde(default)]
    rows: u64,
    #[serde(default)]
    first: Option<serde_json::Value>,
    #[serde(default)]
    last: Option<serde_json::Value>,
    #[serde(default)]
    head: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    audit_head: String,
    #[serde(default)]
    broken_at: Option<serde_json::Value>,
    #[serde(default)]
    problem: String,
}

impl OfflineView {
    /// All of it, for people.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let place = |value: &Option<serde_json::Value>| match value {
            Some(serde_json::Value::String(text)) => text.clone(),
            Some(value) => told(serde_json::from_value::<Place>(value.clone()).ok()),
            None => String::new(),
        };
        let (first, last, broken) = (place(&self.first), place(&self.last), place(&self.broken_at));
        let mut facts = verdict(
            self.intact,
            self.rows,
            first,
            last,
            &self.head,
            broken,
            &self.problem,
        );
        facts.push(("audit head", self.audit_head.clone()));
        facts
    }
}

fn verdict(
    intact: bool,
    rows: u64,
    first: String,
    last: String,
    head: &str,
    broken_at: String,
    problem: &str,
) -> Vec<(&'static str, String)> {
    let span = if first.is_empty() {
        String::new()
    } else {
        format!("{first} to {last}")
    };
    vec![
        ("journal", if intact { "intact" } else { "BROKEN" }.to_owned()),
        ("rows", rows.to_string()),
        ("from", span),
        ("head", head.to_owned()),
        ("broken at", broken_at),
        ("problem", problem.to_owned()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{Format, check};

    fn row(detail: &str) -> RowView {
        RowView::from(Row {
            cursor: Some(Cursor {
                index: 88_123,
                ordinal: 1,
            }),
            at_ms: 1_700_000_000_000,
            actor: "node/01ARZ3NDEKTSV4RRFFQ69G5FAV".to_owned(),
            action: "identity.operator_certificate_renewed".to_owned(),
            subject: "01ARZ3NDEKTSV4RRFFQ69G5FAV".to_owned(),
            detail: [("reason".to_owned(), detail.to_owned())].into(),
            ..Row::default()
        })
    }

    #[test]
    fn rows_that_come_later_are_one_line_each_below_the_titles() {
        let mut printer = Printer::new(check::out(Format::Table, None));
        let first = printer.draw(&[row("two\nlines")]);
        let second = printer.draw(&[row("x")]);
        assert_eq!(
            (first.matches('\n').count(), second.matches('\n').count()),
            (2, 1)
        );
        assert!(
            first.starts_with(&format!("TIME {}", clock::zone_now())),
            "{first}"
        );
        assert_eq!(first.find("ACTION"), second.find("identity."), "{first}{second}");
        assert!(
            second.contains("node/01ARZ3NDEKTSV4RRFFQ69G5FAV"),
            "a pipe gets all of it: {second}"
        );
    }

    #[test]
    fn a_terminal_shows_it_in_eighty_columns() {
        check::list(&[row("a reason that is told at some length, as people do")], 0);
        assert_eq!(row("x").details().collect::<Vec<_>>(), ["reason=x"]);
        let at = Cursor {
            index: 88_123,
            ordinal: 1,
        };
        assert!(row("x").is_at(at) && row("x").key() == "88123.1");
    }

    #[test]
    fn offline_verdicts_are_read_in_either_form_of_a_cursor() {
        let text = r#"{"intact":false,"rows":9,"first":{"index":1,"ordinal":0},"last":"9.0",
            "broken_at":{"index":4,"ordinal":0},"problem":"hash"}"#;
        let view: OfflineView = serde_json::from_str(text).unwrap();
        let facts = view.facts();
        assert!(facts.contains(&("from", "1.0 to 9.0".to_owned())), "{facts:?}");
        assert!(facts.contains(&("broken at", "4.0".to_owned())), "{facts:?}");
        assert!(
            serde_json::from_str::<OfflineView>("{}").is_err(),
            "a verdict is required"
        );
    }
}
