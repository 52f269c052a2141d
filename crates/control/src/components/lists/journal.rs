//! Filters and pages the journal, whose rows are ordered by time and have cursors instead of ids.
//!
//! A row is redacted before it is matched, so that a viewer cannot use filters to guess hidden fields.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use palyra_proto::common::v1::{PageInfo, Query};
use palyra_proto::journal::v1::ListRowsRequest;
use palyra_state::journal::{self, audience};
use palyra_state::teams::{self, Teams};
use palyra_state::{Cursor, Id, Read, Row, identity, limits, tables};

use super::directory::go_on;
use super::notable::{Newest, is_about_query, is_notable};
use super::order::{Field, Order};
use super::query::{Words, at_most, created, no_labels, quoted, team, values};
use crate::base::error::Error;
use crate::base::limits::PAGE_BYTES;
use crate::base::pages::page_size;
use crate::base::sync::Mutex;

/// One page of rows.
pub(crate) struct Rows {
    pub(crate) rows: Vec<Row>,
    pub(crate) page: PageInfo,
    /// Set if some requested rows were already trimmed: the cursor from which the journal is complete.
    pub(crate) gap_first: Option<Cursor>,
}

/// The maximum size of a list of action prefixes, in bytes: enough to name every action.
const PREFIXES_MAX: usize = 8 * 1024;

/// Refuses a list of prefixes that would make matching each row expensive.
pub(crate) fn check_prefixes(prefixes: &str) -> Result<(), Error> {
    at_most("action_prefix", prefixes.len(), PREFIXES_MAX, "bytes")
}

/// Whether a row is about one of these subjects. If `is_exact`, its details do not count. Every row
/// matches an empty set.
pub(crate) fn is_about(row: &Row, subjects: &BTreeSet<String>, is_exact: bool) -> bool {
    let in_details = || journal::subjects(&row.subject, &row.detail).any(|one| subjects.contains(one));
    subjects.is_empty() || subjects.contains(&row.subject) || (!is_exact && in_details())
}

/// Returns the page of rows that a request asks for. Set `redacted` for a viewer.
pub(crate) fn search(
    view: &dyn Read,
    request: &ListRowsRequest,
    redacted: bool,
    notable: &Mutex<Newest>,
) -> Result<Rows, Error> {
    let query = request.query.clone().unwrap_or_default();
    check_query(&query)?;
    let (words, actions) = (Words::parse(&query.text)?, Actions::parse(&query.states)?);
    check_prefixes(&request.action_prefix)?;
    let subjects = names(view, "subject", &request.subject)?;
    let actors = names(view, "actor", &request.actor)?;
    let (teams, view) = (Teams::both(team(&query)?, view.teams()), view.whole());
    let after = cursor(request.page.as_ref().map_or("", |page| &page.after))?;
    let limit = page_size(request.page.as_ref());
    let (mut rows, mut bytes, mut buffer) = (Vec::<Row>::new(), 0, String::new());
    let mut page = PageInfo {
        query_applied: true,
        ..PageInfo::default()
    };
    let start = after.filter(|_| !query.counts);
    let mut visit = |value: &[u8]| {
        let mut row = tables::JOURNAL.decode(value);
        if redacted {
            row = audience::for_viewer(&row);
        }
        let (kind, name) = row.actor.split_once('/').unwrap_or((&row.actor, ""));
        let matches = teams::may_see_row(teams.as_ref(), &row)
            && journal::has_prefix(&row.action, &request.action_prefix)
            && is_about(&row, &subjects, request.exact_subject)
            && (actors.is_empty() || [&row.actor, kind, name].iter().any(|one| actors.contains(*one)))
            && words.occur(None, texts(&row), &mut buffer);
        let wanted = matches && actions.wants(view, &row);
        if matches && query.counts {
            page.total += u64::from(wanted);
            *page.counts.entry(row.action.clone()).or_default() += 1;
        }
        let beyond = |after| {
            if query.descending {
                row.cursor() < after
            } else {
                row.cursor() > after
            }
        };
        if wanted && page.next.is_empty() && after.is_none_or(beyond) {
            bytes += value.len();
            match rows.last().filter(|_| rows.len() == limit || bytes > PAGE_BYTES) {
                Some(last) => page.next = format!("{}.{}", last.index, last.ordinal),
                None => rows.push(row),
            }
        }
        go_on(query.counts || page.next.is_empty())
    };
    let is_newest = query.descending && after.is_none() && !query.counts && query.since_ms == 0;
    if actions.only_notable && is_newest && query.until_ms == 0 {
        scan_notable(view, notable, &mut visit);
    } else {
        scan(view, created(&query), start, query.descending, &mut visit);
    }
    // When a descending page is full, the search has gone back only as far as the page's last row.
    let is_short = query.descending && !query.counts && !page.next.is_empty();
    let reach = match rows.last() {
        Some(last) if is_short => Some(last.cursor()),
        _ => after.filter(|_| !query.descending && !query.counts),
    };
    Ok(Rows {
        gap_first: gap(view, &request.action_prefix, reach, query.since_ms),
        rows,
        page,
    })
}

/// Refuses the parts of a query that the journal does not have.
fn check_query(query: &Query) -> Result<(), Error> {
    if !query.selector.trim().is_empty() {
        return Err(no_labels("rows of the journal"));
    }
    if !matches!(
        Order::parse(&query.sort, false)?.field,
        Field::Id | Field::Created
    ) {
        return Err(Error::invalid(
            "sort",
            "the journal is sorted by time only",
            "leave it out",
        ));
    }
    Ok(())
}

/// The texts of a row that are searched.
fn texts(row: &Row) -> impl Iterator<Item = &str> {
    [&row.actor, &row.action, &row.subject]
        .into_iter()
        .chain(row.detail.values())
        .map(String::as_str)
}

/// The actions to include and exclude in a journal query. They come from the query's `states` field.
struct Actions<'a> {
    wanted: Vec<&'a str>,
    excluded: Vec<&'a str>,
    only_notable: bool,
}

impl Actions<'_> {
    fn parse(states: &[String]) -> Result<Actions<'_>, Error> {
        let (mut wanted, mut excluded, mut only_notable) = (Vec::new(), Vec::new(), false);
        for word in values("states", states)? {
            if word == "notable" {
                only_notable = true;
                continue;
            }
            let action = word.strip_prefix('!').unwrap_or(word);
            if word != "all" && audience::audience(action).is_none() {
                let next = "name whole actions, such as node.attached, or use action_prefix";
                return Err(Error::invalid(
                    "states",
                    format!("{} is not an action", quoted(action)),
                    next,
                ));
            }
            if action == word {
                wanted.push(action)
            } else {
                excluded.push(action)
            }
        }
        Ok(Actions {
            wanted,
            excluded,
            only_notable,
        })
    }

    fn wants(&self, view: &dyn Read, row: &Row) -> bool {
        let action = row.action.as_str();
        let named = self.wanted.is_empty() || self.wanted.contains(&"all") || self.wanted.contains(&action);
        if !named || self.excluded.contains(&action) {
            return false;
        }
        !self.only_notable || (is_notable(action) && !is_about_query(view, row))
    }
}

/// Returns the given names, plus the ids of all devices with those names, including removed ones.
pub(crate) fn names(
    view: &dyn Read,
    field: &'static str,
    given: &[String],
) -> Result<BTreeSet<String>, Error> {
    at_most(field, given.len(), limits::PAGE_MAX, "values")?;
    let mut all = BTreeSet::new();
    for name in given
        .iter()
        .filter(|name| !name.is_empty())
        .collect::<BTreeSet<_>>()
    {
        let devices = identity::devices_by_name(view, name, None, limits::PAGE_MAX);
        all.extend(
            devices
                .iter()
                .map(|device| device.id)
                .chain(Id::parse(name))
                .map(|id| id.to_string()),
        );
        all.insert(name.clone());
    }
    if all.iter().any(|name| Id::parse(name).is_none()) {
        tables::BANS.visit(view, (), None, &mut |_, value| {
            let ban = tables::BANS.decode(value);
            if all.contains(&ban.name) {
                all.insert(ban.id.to_string());
            }
            ControlFlow::Continue(())
        });
    }
    Ok(all)
}

pub(crate) fn cursor(text: &str) -> Result<Option<Cursor>, Error> {
    let (index, ordinal) = text.split_once('.').unwrap_or((text, "0"));
    match (index.parse(), ordinal.parse()) {
        (Ok(index), Ok(ordinal)) => Ok(Some(Cursor { index, ordinal })),
        _ if text.is_empty() => Ok(None),
        _ => Err(Error::invalid(
            "after",
            format!("{} is no cursor", quoted(text)),
            "write INDEX.ORDINAL",
        )),
    }
}

/// Checks whether a query missed trimmed rows with these action prefixes. If so, returns the cursor from which the rows
/// are complete. The query goes back to the cursor `reach`, or else to `since_ms`. If it has neither bound, a gap is
/// reported only when a retained row is older than a trimmed one.
pub(crate) fn gap(view: &dyn Read, prefixes: &str, reach: Option<Cursor>, since_ms: u64) -> Option<Cursor> {
    let trimmed = journal::complete_after_for(view, prefixes);
    let missed = match reach {
        Some(reach) => reach < trimmed,
        None if since_ms == 0 => palyra_state::meta(view).journal_first < trimmed,
        None => time_from(view, trimmed.index) >= since_ms,
    };
    (missed && trimmed != Cursor::default()).then(|| journal::first_after(view, trimmed))
}

/// Visits the encoded rows in a time range, starting after `after`.
fn scan(
    view: &dyn Read,
    times: Range<u64>,
    after: Option<Cursor>,
    descending: bool,
    visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
) {
    let [from, to] = [times.start, times.end].map(|time| tables::JOURNAL.key(first_index_at(view, time)));
    let after = after.map(|after| tables::JOURNAL.key((after.index, after.ordinal)));
    if descending {
        let to = after.filter(|after| *after < to).unwrap_or(to);
        view.scan_rev(&from, &to, &mut |_, value| visit(value));
    } else {
        let from = from.max([after.unwrap_or_default(), vec![0]].concat());
        view.scan(&from, &to, &mut |_, value| visit(value));
    }
}

/// Visits the encoded rows, newest first. It skips the routine rows between the newest notable ones.
fn scan_notable(view: &dyn Read, notable: &Mutex<Newest>, visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) {
    let (newest, has_older) = notable.lock().refresh(view);
    // A row is missing if it was trimmed, or is newer than this view.
    let stored = |at: &Cursor| view.get(&tables::JOURNAL.key((at.index, at.ordinal)));
    let read = newest
        .iter()
        .filter_map(stored)
        .try_for_each(|value| visit(&value));
    if read.is_continue() && has_older {
        scan(view, 0..u64::MAX, newest.last().copied(), true, visit);
    }
}

/// Returns the first log index whose rows are at `time` or later. Corrected times are monotonic, so this can bisect.
fn first_index_at(view: &dyn Read, time: u64) -> u64 {
    let meta = palyra_state::meta(view);
    let (mut low, mut high) = (meta.journal_first.index, meta.journal_last.index + 1);
    while low < high {
        let middle = low.midpoint(high);
        if time_from(view, middle) < time {
            low = middle + 1
        } else {
            high = middle
        }
    }
    low
}

/// Returns the time of the first row at or after this log index, corrected if log time was set back since.
fn time_from(view: &dyn Read, index: u64) -> u64 {
    let rows = tables::JOURNAL.between(view, index, u64::MAX, 1);
    let corrections = palyra_state::clock::corrections(view);
    rows.first()
        .map_or(u64::MAX, |row| corrections.true_time(row.index, row.at_ms))
}
