//! Merges all journal reads into a [`Book`] and checks that they form a single hash chain.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::Deserialize;
use serde_json::Value;

use super::again::Pages;
use super::hash;
use crate::history::{History, Op};
use crate::verdict::{Check, Violation};

/// A row's position: the index of its log entry, and its ordinal within the entry.
pub type Cursor = (u64, u32);

/// A journal row as a client received it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Row {
    /// Index of the log entry that wrote the row.
    pub index: u64,
    /// The row's position within that log entry, from 0.
    pub ordinal: u32,
    /// The server's time.
    pub at_ms: u64,
    /// The actor that sent the request.
    #[serde(default)]
    pub actor: String,
    /// The journal action.
    pub action: String,
    /// The object of the action.
    pub subject: String,
    /// The request id.
    #[serde(default)]
    pub request: String,
    /// Further details, by name.
    #[serde(default)]
    pub detail: BTreeMap<String, String>,
    /// Hash of the previous row.
    pub prev: String,
    /// Hash of this row.
    pub hash: String,
}

impl Row {
    /// Returns the row's position in the journal.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        (self.index, self.ordinal)
    }
}

/// A row, and the operation that first returned it.
#[derive(Clone, Debug)]
pub struct Seen<'a> {
    /// The row.
    pub row: Row,
    /// The operation that first returned the row.
    pub op: Op<'a>,
}

/// The response to a `head` operation.
#[derive(Deserialize)]
struct Head {
    rows: u64,
    first: Cursor,
    last: Cursor,
    head: String,
    intact: bool,
}

/// The journal, merged from all reads in a history.
#[derive(Debug, Default)]
pub struct Book<'a> {
    /// The distinct rows, by cursor.
    pub rows: BTreeMap<Cursor, Seen<'a>>,
    /// Whether the rows are complete, from the very first row to the end that a final read reached.
    pub whole: bool,
    /// For each replica read at the end of the run: its last cursor, and the read.
    pub ends: BTreeMap<String, (Cursor, Op<'a>)>,
    /// Number of responses merged.
    pub answers: u64,
    /// Number of responses that reported trimmed rows.
    pub gaps: u64,
    /// True if no row is missing between the first and the last row that were read.
    pub unbroken: bool,
    heads: Vec<Op<'a>>,
    neighbours: Vec<(Cursor, Cursor, Op<'a>)>,
    gapless: Vec<Violation>,
    chain: Vec<Violation>,
    forks: Vec<Violation>,
    hashed: u64,
}

/// Formats a cursor for display.
pub(crate) fn show(cursor: Cursor) -> String {
    format!("{}.{}", cursor.0, cursor.1)
}

/// Returns the name of the replica that responded.
pub(crate) fn node<'a>(op: &Op<'a>) -> &'a str {
    let answered = op.end.and_then(|end| end.node.as_deref());
    answered.or(op.invoke.node.as_deref()).unwrap_or("a replica")
}

impl<'a> Book<'a> {
    /// Merges the journal reads of a history.
    ///
    /// # Errors
    /// A response does not have the format described in [`crate::journal`].
    pub fn read(history: &'a History) -> Result<Self, String> {
        let mut book = Book::default();
        let ops = history.ops();
        let pages = Pages::of(&ops);
        for op in ops.into_iter().filter(Op::is_ok) {
            let taken = match op.invoke.f.as_str() {
                f if super::shows_rows(f) => book.take(&pages, op),
                "head" => {
                    book.heads.push(op);
                    Ok(())
                }
                _ => Ok(()),
            };
            taken.map_err(|why| format!("event {}: `{}`: {why}", op.start(), op.invoke.f))?;
        }
        book.link();
        Ok(book)
    }

    fn take(&mut self, pages: &Pages<'a>, op: Op<'a>) -> Result<(), String> {
        self.answers += 1;
        let value = op.value();
        let after = cursor_of(op.field("after"))?;
        if cursor_of(value.get("gap"))?.is_some() {
            self.gaps += 1;
            return Ok(());
        }
        let rows: Vec<Row> = match value.get("rows") {
            Some(rows) => pages.rows(rows)?,
            None => return Err("no `rows` and no `gap`".into()),
        };
        let is_end = value.get("end").and_then(Value::as_bool).unwrap_or(false);
        let last = rows.last().map(Row::cursor).or(after);
        if op.invoke.f == "rows"
            && is_end
            && let Some(last) = last
        {
            self.ends.insert(node(&op).to_owned(), (last, op));
        }
        let mut before = after;
        for (at, row) in rows.into_iter().enumerate() {
            self.follow(before, at == 0, &row, op);
            if let Some(before) = before {
                self.neighbours.push((before, row.cursor(), op));
            }
            before = Some(row.cursor());
            self.enter(row, op);
        }
        Ok(())
    }

    /// Records a violation unless the row's cursor can directly follow `before`.
    fn follow(&mut self, before: Option<Cursor>, is_first: bool, row: &Row, op: Op<'a>) {
        let cursor = row.cursor();
        let fits = match before {
            None => true,
            Some(before) if before.0 == cursor.0 => cursor.1 == before.1 + 1,
            Some(before) => cursor.0 > before.0 && cursor.1 == 0,
        };
        if !fits {
            let what = if is_first {
                "the cursor it was asked after"
            } else {
                "the row before it"
            };
            let what = format!(
                "{} answered row {} behind {what}, {}",
                node(&op),
                show(cursor),
                before.map_or(String::new(), show)
            );
            self.gapless.push(Violation::of(what, &[&op]));
        }
    }

    /// Adds a row, and records a fork if a different row is already known at its cursor.
    fn enter(&mut self, row: Row, op: Op<'a>) {
        let cursor = row.cursor();
        if let Some(known) = self.rows.get(&cursor) {
            if known.row != row {
                let what = format!(
                    "the journal forks at {}: {} answered {} of {:?}, hash {}; {} before that {} of {:?}, hash {}",
                    show(cursor),
                    node(&op),
                    row.action,
                    row.subject,
                    short(&row.hash),
                    node(&known.op),
                    known.row.action,
                    known.row.subject,
                    short(&known.row.hash),
                );
                self.forks.push(Violation::of(what, &[&known.op, &op]));
            }
            return;
        }
        self.hashed += 1;
        let wrong = match hash::of(&row) {
            None => Some("its request id or its `prev` cannot be read".to_owned()),
            Some(hash) if hash != row.hash => Some(format!("its contents have hash {}", short(&hash))),
            Some(_) => None,
        };
        if let Some(wrong) = wrong {
            let what = format!(
                "{} answered row {} with hash {}, but {wrong}",
                node(&op),
                show(cursor),
                short(&row.hash)
            );
            self.chain.push(Violation::of(what, &[&op]));
        }
        self.rows.insert(cursor, Seen { row, op });
    }

    /// Checks that rows adjacent in a response are linked by hash, and that no other response has a row between them.
    fn link(&mut self) {
        for (before, cursor, op) in std::mem::take(&mut self.neighbours) {
            let between = (Bound::Excluded(before), Bound::Excluded(cursor));
            if let Some((third, seen)) = (before < cursor)
                .then(|| self.rows.range(between).next())
                .flatten()
            {
                let what = format!(
                    "{} answered row {} right behind {}, but {} had row {} between them",
                    node(&op),
                    show(cursor),
                    show(before),
                    node(&seen.op),
                    show(*third)
                );
                self.forks.push(Violation::of(what, &[&seen.op, &op]));
            } else if let (Some(before), Some(seen)) = (self.rows.get(&before), self.rows.get(&cursor))
                && seen.row.prev != before.row.hash
            {
                let what = format!(
                    "row {} (from {}) does not follow row {} (from {}): it names {} as the hash before it, which is {}",
                    show(cursor),
                    node(&seen.op),
                    show(before.row.cursor()),
                    node(&before.op),
                    short(&seen.row.prev),
                    short(&before.row.hash)
                );
                self.chain.push(Violation::of(what, &[&before.op, &seen.op]));
            }
        }
        let mut rows = self.rows.values();
        let mut before = rows.next();
        let from_first = before.is_some_and(|seen| seen.row.prev == hash::ZERO);
        let any = before.is_some();
        let joined = rows.all(|seen| {
            let before = before.replace(seen);
            before.is_some_and(|before| before.row.hash == seen.row.prev)
        });
        self.unbroken = any && joined;
        self.whole = from_first && self.unbroken && !self.ends.is_empty();
    }

    /// Whether the journal was read to its end after this operation completed.
    pub(crate) fn covers(&self, op: &Op<'_>) -> bool {
        self.ends.values().any(|(_, read)| op.stop() < Some(read.start()))
    }

    /// Runs the checks that need only the journal.
    pub(crate) fn checks(&self) -> Vec<Check> {
        let figures = |check: Check| check.fact("rows", self.rows.len()).fact("answers", self.answers);
        let or_unread = |name: &str, violations: &[Violation]| {
            if self.rows.is_empty() {
                return Check::unknown(name, "no row of the journal was ever read");
            }
            figures(Check::of(name, violations.to_vec()))
        };
        vec![
            or_unread("journal.gapless", &self.gapless).fact("gaps_said", self.gaps),
            or_unread("journal.chain", &self.chain).fact("hashes", self.hashed),
            or_unread("journal.one-history", &self.forks),
            self.heads(),
        ]
    }

    fn heads(&self) -> Check {
        let places: BTreeMap<Cursor, u64> = self.rows.keys().copied().zip(0..).collect();
        let mut violations = Vec::new();
        let mut unread = 0u64;
        for op in &self.heads {
            let head = match Head::deserialize(op.value()) {
                Ok(head) => head,
                Err(error) => {
                    return Check::unknown("journal.heads", format!("event {}: `head`: {error}", op.start()));
                }
            };
            let place = |cursor: Cursor| places.get(&cursor).copied();
            let wrong = match (self.rows.get(&head.last), place(head.first), place(head.last)) {
                _ if !head.intact => Some("says itself that its journal is broken".to_owned()),
                (Some(seen), ..) if seen.row.hash != head.head => Some(format!(
                    "has the head {} at {}, where {} answered a row with hash {}",
                    short(&head.head),
                    show(head.last),
                    node(&seen.op),
                    short(&seen.row.hash)
                )),
                (_, Some(first), Some(last))
                    if self.whole && (last + 1).saturating_sub(first) != head.rows =>
                {
                    Some(format!(
                        "counts {} rows from {} to {}, where {} are",
                        head.rows,
                        show(head.first),
                        show(head.last),
                        (last + 1).saturating_sub(first)
                    ))
                }
                (None, ..) => {
                    unread += 1;
                    None
                }
                _ => None,
            };
            if let Some(wrong) = wrong {
                violations.push(Violation::of(format!("{} {wrong}", node(op)), &[op]));
            }
        }
        Check::of("journal.heads", violations)
            .fact("heads", self.heads.len())
            .fact("heads_not_read", unread)
    }
}

fn short(hash: &str) -> &str {
    hash.get(..12).unwrap_or(hash)
}

/// Parses an optional cursor, `[index, ordinal]`.
pub(crate) fn cursor_of(value: Option<&Value>) -> Result<Option<Cursor>, String> {
    match value {
        None | Some(Value::Null) => Ok(None),
        Some(value) => Deserialize::deserialize(value)
            .map(Some)
            .map_err(|error| format!("a cursor {value}: {error}")),
    }
}
