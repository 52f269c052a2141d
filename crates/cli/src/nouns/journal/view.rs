//! Formats journal rows and verification results as table rows, labelled lines and JSON.

use std::collections::BTreeMap;

use palyra_proto::journal::v1::{Cursor, Row, VerifyResponse};
use serde::{Deserialize, Serialize};

use crate::shared::failure::Result;
use crate::shared::output::table::{Field, column, draw_on, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Out, Record, clock, view};

view! {
    /// A position in the journal.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    pub(crate) struct CursorView from cursor: Cursor {
        index: u64,
        ordinal: u32,
    }
}

impl std::fmt::Display for CursorView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.index, self.ordinal)
    }
}

/// A journal row, for output.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RowView {
    cursor: CursorView,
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
    /// The names of all devices that the row mentions, by id.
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
    /// Whether the row is at `cursor`.
    pub(crate) fn is_at(&self, cursor: Cursor) -> bool {
        self.cursor == CursorView::from(cursor)
    }

    /// Replaces a device's id with its name, also inside `node/ID`.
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

    /// The labelled lines that describe this journal row in table output.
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
    const COLUMNS: &'static [Field<Self>] = &[
        column("TIME").cell(|row, _| clock::to_text(row.at)),
        text("ACTOR").cell(|row, _| row.named(&row.actor)),
        text("ACTION").cell(|row, _| row.action.clone()),
        text("SUBJECT").cell(|row, _| row.named(&row.subject)),
        wide("ROW").cell(|row, _| row.cursor.to_string()),
        wide("HASH").cell(|row, _| row.hash.chars().take(16).collect()),
        wide("REQUEST").cell(|row, _| row.request_id.clone()),
        text("DETAIL").cell(|row, _| row.details().collect::<Vec<_>>().join(" ")),
    ];

    fn key(&self) -> String {
        self.cursor.to_string()
    }
}

/// The minimum width of the time column, so that its header can include the zone.
const TIME_WIDTH: usize = 14;

/// Prints rows as they arrive, with one header and stable column widths.
pub(crate) struct Printer {
    pub(crate) out: Out,
    widths: Vec<usize>,
}

impl Printer {
    /// Creates a printer that has not printed its header yet.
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
        let drawn = draw_on(
            &RowView::columns(),
            &cells,
            self.out.style,
            titles,
            &mut self.widths,
        );
        if !titles {
            return drawn;
        }
        let title = format!("TIME {}", clock::zone_now());
        drawn.replacen(&format!("{:width$}", "TIME", width = title.len()), &title, 1)
    }
}

view! {
    /// The result of verifying a replica's journal.
    #[derive(Debug, Serialize)]
    pub(crate) struct VerifyView from answer: VerifyResponse {
        pub(crate) intact: bool,
        rows: u64,
        first: Option<CursorView> = answer.first.map(CursorView::from),
        last: Option<CursorView> = answer.last.map(CursorView::from),
        head: String = hex::encode(&answer.head),
        #[serde(skip_serializing_if = "String::is_empty")]
        audit_head: String = hex::encode(&answer.audit_head),
        broken_at: Option<CursorView> = answer.broken_at.map(CursorView::from),
        problem: String,
    }
}

fn to_text(place: Option<CursorView>) -> String {
    place.map(|place| place.to_string()).unwrap_or_default()
}

impl VerifyView {
    /// The `name: value` lines of the table format. `replica` is the replica that was verified.
    pub(crate) fn facts(&self, replica: u64) -> Vec<(&'static str, String)> {
        let mut facts = verdict(
            self.intact,
            self.rows,
            to_text(self.first),
            to_text(self.last),
            &self.head,
            to_text(self.broken_at),
            &self.problem,
        );
        facts.push(("audit head", self.audit_head.clone()));
        facts.push(("checked at", format!("replica {replica}")));
        facts
    }
}

/// The output of `palyrad journal-verify` for a data directory. Every field except `intact` is optional.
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
    /// The labelled lines that describe this verification result in table output.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let place = |value: &Option<serde_json::Value>| match value {
            Some(serde_json::Value::String(text)) => text.clone(),
            Some(value) => to_text(serde_json::from_value::<CursorView>(value.clone()).ok()),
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
    use crate::shared::output::{Format, check};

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
    fn streamed_journal_rows_stay_aligned_under_one_header() {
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
    fn journal_rows_fit_80_columns() {
        check::list(&[row("a reason that is told at some length, as people do")], 0);
        assert_eq!(row("x").details().collect::<Vec<_>>(), ["reason=x"]);
        let at = Cursor {
            index: 88_123,
            ordinal: 1,
        };
        assert!(row("x").is_at(at) && row("x").key() == "88123.1");
    }

    #[test]
    fn offline_verification_result_accepts_a_cursor_as_text_or_object() {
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
