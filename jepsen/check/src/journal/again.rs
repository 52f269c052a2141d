//! Replaces repeated journal rows in a history with references to their first occurrence.
//!
//! Clients read each row many times. Stored in full, the copies would make up nine tenths of a history and most of a
//! long run's memory.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::book::Cursor;
use crate::history::{Event, Op};

/// Maximum rows per response, so that references in an untrusted history cannot exhaust memory.
const MAX_ROWS: usize = 100_000;

/// A reference that replaces journal rows in a response, when an earlier event already contains the same rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Again {
    /// Index of the earlier event.
    event: usize,
    /// Position of the first referenced row in that event's `rows`.
    from: usize,
    /// Number of consecutive rows.
    count: usize,
}

/// Maps each row's cursor to the event and position where the row first appears.
#[derive(Debug, Default)]
pub(crate) struct Shown(HashMap<Cursor, (usize, usize)>);

impl Shown {
    /// Replaces the rows in a new response (`value`) with references to the same rows in earlier `events`, if any.
    pub(crate) fn shorten(&mut self, events: &[Event], value: &mut Value) {
        let Some(rows) = value.get_mut("rows").and_then(Value::as_array_mut) else {
            return;
        };
        let mut told: Vec<Value> = Vec::new();
        let mut run: Option<Again> = None;
        for row in rows.drain(..) {
            let Some((event, from)) = self.find(events, &row) else {
                told.extend(run.take().map(Again::told));
                if let Some(cursor) = cursor(&row) {
                    self.0.entry(cursor).or_insert((events.len(), told.len()));
                }
                told.push(row);
                continue;
            };
            match &mut run {
                Some(run) if run.event == event && run.from + run.count == from => run.count += 1,
                _ => {
                    let next = Again {
                        event,
                        from,
                        count: 1,
                    };
                    told.extend(run.replace(next).map(Again::told));
                }
            }
        }
        told.extend(run.map(Again::told));
        told.shrink_to_fit();
        *rows = told;
    }

    fn find(&self, events: &[Event], row: &Value) -> Option<(usize, usize)> {
        let place = *self.0.get(&cursor(row)?)?;
        let known = events.get(place.0)?.value.get("rows")?.get(place.1)?;
        (known == row).then_some(place)
    }
}

impl Again {
    fn told(self) -> Value {
        serde_json::json!(self)
    }
}

/// The responses that references can point to, by event index.
#[derive(Debug, Default)]
pub(crate) struct Pages<'a>(HashMap<usize, &'a [Value]>);

impl<'a> Pages<'a> {
    /// Collects the responses of these operations.
    pub(crate) fn of(ops: &[Op<'a>]) -> Pages<'a> {
        let page = |op: &Op<'a>| {
            let end = op.end.filter(|end| super::shows_rows(&end.f))?;
            let rows = end.value.get("rows")?.as_array()?;
            Some((usize::try_from(end.index).ok()?, rows.as_slice()))
        };
        Pages(ops.iter().filter_map(page).collect())
    }

    /// Returns the rows of a response, with all references expanded.
    ///
    /// # Errors
    /// An element is neither a row nor a valid reference.
    pub(crate) fn rows<Row: Deserialize<'a>>(&self, told: &'a Value) -> Result<Vec<Row>, String> {
        let whole = |row: &'a Value| Row::deserialize(row).map_err(|error| error.to_string());
        let mut rows = Vec::new();
        for one in told.as_array().ok_or("`rows` is no list")? {
            if one.get("event").is_none() {
                rows.push(whole(one)?);
                continue;
            }
            let again = Again::deserialize(one).map_err(|error| error.to_string())?;
            let known = self
                .find(again)
                .ok_or_else(|| format!("no event shows the rows {one}"))?;
            if rows.len() + known.len() > MAX_ROWS {
                return Err(format!("more than {MAX_ROWS} rows in one answer"));
            }
            for row in known {
                rows.push(whole(row)?);
            }
        }
        Ok(rows)
    }

    fn find(&self, again: Again) -> Option<&'a [Value]> {
        let end = again.from.checked_add(again.count)?;
        self.0.get(&again.event)?.get(again.from..end)
    }
}

fn cursor(row: &Value) -> Option<Cursor> {
    let ordinal = row.get("ordinal")?.as_u64()?;
    Some((row.get("index")?.as_u64()?, u32::try_from(ordinal).ok()?))
}
