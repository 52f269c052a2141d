//! [`Query`]: the validated filters, sort order and page of a list request.
//!
//! A filter that a list cannot apply is rejected, never ignored.

use std::collections::BTreeSet;
use std::ops::Range;

use palyra_proto::common::v1 as wire;
use palyra_state::Id;
use palyra_state::approvals::Subject;
use palyra_state::labels::Selector;
use palyra_state::teams::Teams;

use super::Kind;
use super::order::{Field, Order};
use crate::base::error::Error;
use crate::base::limits::{QUERY_SELECTOR, QUERY_TEXT, QUERY_VALUES};
use crate::base::pages::page_size;

/// The minimum length of a word that is matched against ids. A shorter one would match by chance.
const ID_PART_MIN: usize = 6;
/// The number of characters in a ULID. Each encodes five bits.
const ID_LENGTH: usize = 26;

/// The filters, the order and the page of one search.
pub(crate) struct Query {
    pub(super) kind: &'static Kind,
    pub(super) words: Words,
    /// A record must be in one of these states.
    states: Vec<&'static str>,
    /// A record must be in none of these states.
    excluded: Vec<&'static str>,
    pub(super) created: Range<u64>,
    pub(super) order: Order,
    pub(super) after: Option<Vec<u8>>,
    pub(super) limit: usize,
    pub(super) counts: bool,
    pub(crate) selector: Selector,
    /// Only records of this team.
    pub(super) team: Option<Teams>,
    /// Only records of this node.
    pub(crate) node: Option<Id>,
    /// Only these records.
    pub(crate) ids: Option<BTreeSet<Id>>,
    /// Only approvals of this subject.
    pub(crate) subject: Option<Subject>,
    /// Whether the caller is a viewer. If so, hidden text is not searched, because a match would reveal it.
    pub(crate) is_viewer: bool,
}

impl Query {
    /// Validates a list request. `state` is the request's separate state field, which is added to the query's states.
    pub(crate) fn new(
        kind: &'static Kind,
        query: Option<wire::Query>,
        page: Option<&wire::Page>,
        state: &str,
    ) -> Result<Query, Error> {
        let mut query = query.unwrap_or_default();
        query.states.push(state.to_owned());
        let (states, excluded) = states(kind, &query.states)?;
        let order = Order::parse(&query.sort, query.descending)?;
        let selector = selector(&query.selector)?;
        if !kind.has_node && (!selector.is_all() || matches!(order.field, Field::Node | Field::Label(_))) {
            return Err(no_labels(kind.plural));
        }
        let team = team(&query)?;
        if team.is_some() && ["runs", "workers", "leases"].contains(&kind.plural) {
            let cause = format!("{} belong to no team", kind.plural);
            return Err(Error::invalid("team", cause, "leave it out"));
        }
        Ok(Query {
            kind,
            team,
            words: Words::parse(&query.text)?,
            states,
            excluded,
            created: created(&query),
            after: order.key_of(page.map_or("", |page| &page.after))?,
            order,
            limit: page_size(page),
            counts: query.counts,
            selector,
            node: None,
            ids: None,
            subject: None,
            is_viewer: false,
        })
    }

    pub(super) fn wants(&self, state: &str, flag: Option<&str>) -> bool {
        let has = |named: &&str| *named == state || Some(*named) == flag;
        self.states.iter().any(has) && !self.excluded.iter().any(has)
    }

    /// The one state that the search has to look at, if there is only one.
    pub(super) fn only_state(&self) -> Option<&'static str> {
        self.states
            .first()
            .copied()
            .filter(|_| self.states.len() == 1 && !self.counts)
    }

    pub(super) fn needs_node(&self) -> bool {
        !self.words.0.is_empty()
            || !self.selector.is_all()
            || matches!(self.order.field, Field::Node | Field::Label(_))
    }

    /// Whether the table order is the sort order, so that a scan can start at the cursor and stop when the page is
    /// full.
    pub(super) fn stops_early(&self) -> bool {
        self.order.field == Field::Id && !self.counts
    }

    /// Whether the search may have to look at every record to fill one page.
    pub(super) fn scans(&self) -> bool {
        let indexed = self
            .only_state()
            .and_then(|state| self.kind.index_of(state))
            .is_some();
        let usual = self
            .kind
            .states_of(self.kind.usual)
            .iter()
            .all(|state| self.states.contains(state));
        let by_state = !self.excluded.is_empty() || !(indexed || usual);
        by_state || !self.stops_early() || self.needs_node() || self.created != (0..u64::MAX)
    }
}

/// The states that are asked for, and those that are excluded.
fn states(kind: &Kind, given: &[String]) -> Result<(Vec<&'static str>, Vec<&'static str>), Error> {
    let (mut wanted, mut excluded) = (BTreeSet::new(), BTreeSet::new());
    for word in values("states", given)? {
        let name = word.strip_prefix('!').unwrap_or(word).trim();
        let named = kind.states_of(&name.to_ascii_lowercase().replace('-', "_"));
        if named.is_empty() {
            let cause = format!("{} is no {} of {}", quoted(name), kind.field, kind.plural);
            let next = format!("use {} or all", kind.all_states().join(", "));
            return Err(Error::invalid(kind.field, cause, next));
        }
        if word.starts_with('!') {
            excluded.extend(named)
        } else {
            wanted.extend(named)
        }
    }
    if wanted.is_empty() {
        wanted.extend(kind.states_of(if excluded.is_empty() { kind.usual } else { "all" }));
    }
    Ok((Vec::from_iter(wanted), Vec::from_iter(excluded)))
}

/// Returns the values of a repeated field, splitting each entry at commas.
pub(super) fn values<'a>(field: &'static str, given: &'a [String]) -> Result<Vec<&'a str>, Error> {
    let all = given.iter().flat_map(|entry| entry.split(',')).map(str::trim);
    let all: Vec<&str> = all
        .filter(|word| !word.is_empty())
        .take(QUERY_VALUES + 1)
        .collect();
    at_most(field, all.len(), QUERY_VALUES, "values")?;
    Ok(all)
}

pub(super) fn at_most(field: &'static str, size: usize, limit: usize, unit: &str) -> Result<(), Error> {
    if size > limit {
        return Err(Error::invalid(
            field,
            format!("it has more than {limit} {unit}"),
            "send less",
        ));
    }
    Ok(())
}

/// Parses the selector of a request. An empty text selects everything.
pub(crate) fn selector(text: &str) -> Result<Selector, Error> {
    selector_with(text, Selector::parse)
}

/// Like [`selector`], with the given parser.
pub(crate) fn selector_with(
    text: &str,
    parse: fn(&str) -> Result<Selector, String>,
) -> Result<Selector, Error> {
    at_most("selector", text.len(), QUERY_SELECTOR, "bytes")?;
    if text.trim().is_empty() {
        return Ok(Selector::default());
    }
    let next = "write it as role=web,site in (brno,praha),!spare";
    parse(text).map_err(|cause| Error::invalid("selector", cause, next))
}

pub(super) fn team(query: &wire::Query) -> Result<Option<Teams>, Error> {
    crate::base::teams::parse(&Vec::from_iter(
        Some(query.team.clone()).filter(|it| !it.is_empty()),
    ))
}

pub(super) fn created(query: &wire::Query) -> Range<u64> {
    query.since_ms..if query.until_ms == 0 {
        u64::MAX
    } else {
        query.until_ms
    }
}

pub(super) fn no_labels(plural: &str) -> Error {
    Error::invalid(
        "query",
        format!("{plural} have no node and no labels"),
        "search them by text",
    )
}

/// Quotes the first 32 characters of a caller's text, for an error message.
pub(super) fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(32).collect::<String>())
}

/// The words of a text search.
pub(super) struct Words(Vec<Word>);

struct Word {
    lower: String,
    /// The first and the last id that begin with the word.
    prefix: Option<(Id, Id)>,
    /// The word parsed as an id suffix, and the mask of the bits that it covers.
    suffix: Option<(u128, u128)>,
}

impl Words {
    pub(super) fn parse(text: &str) -> Result<Words, Error> {
        at_most("text", text.len(), QUERY_TEXT, "bytes")?;
        Ok(Words(text.split_whitespace().map(Word::new).collect()))
    }

    /// Whether each word is in one of the texts, or is a part of the id.
    pub(super) fn occur<'a>(
        &self,
        id: Option<Id>,
        texts: impl Iterator<Item = &'a str>,
        buffer: &mut String,
    ) -> bool {
        if self.0.is_empty() {
            return true;
        }
        buffer.clear();
        for text in texts {
            buffer.push_str(text);
            buffer.push('\n');
        }
        if buffer.is_ascii() {
            buffer.make_ascii_lowercase();
        } else {
            *buffer = buffer.to_lowercase();
        }
        self.0
            .iter()
            .all(|word| buffer.contains(&word.lower) || id.is_some_and(|id| word.is_part_of(id)))
    }
}

impl Word {
    fn new(word: &str) -> Word {
        let part = Some(word).filter(|word| word.len() >= ID_PART_MIN);
        let end = part
            .filter(|word| word.len() < ID_LENGTH)
            .and_then(|word| Id::parse(&format!("{word:0>ID_LENGTH$}")));
        Word {
            lower: word.to_lowercase(),
            prefix: part.and_then(Id::prefix_range),
            suffix: end.map(|end| (u128::from_be_bytes(end.to_bytes()), (1 << (5 * word.len())) - 1)),
        }
    }

    fn is_part_of(&self, id: Id) -> bool {
        self.prefix
            .is_some_and(|(first, last)| (first..=last).contains(&id))
            || self
                .suffix
                .is_some_and(|(end, mask)| u128::from_be_bytes(id.to_bytes()) & mask == end)
    }
}
