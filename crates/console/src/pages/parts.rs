//! Parts that several pages share: empty states, warnings, paging, and lists whose calls cannot search or sort.

use palyra_proto::common::v1::PageInfo;
use palyra_proto::journal::v1::ListRowsResponse;

use crate::charts::Bar;
use crate::list::List;
use crate::params::Params;
use crate::view::{Body, Line, Note, Page, Row, Section, Span, link, quiet, text};
use crate::visit::{Result, Visit};
use crate::words::visible;

/// The number of journal rows on one page of a history.
const HISTORY_ROWS: u32 = 25;

/// Text for a table's cell that wraps instead of being cut off, such as the cause of a failure.
pub(crate) fn wrapped(words: &str) -> Span {
    Span::Text("wrap", visible(words)).when(!words.is_empty())
}

pub(crate) fn tags<T: ToString>(all: &[T]) -> Line {
    (all.iter()
        .map(|one| Span::Text("tag item", visible(&one.to_string()))))
    .collect()
}

/// A bar that shows how much of a limit is used. `shown` formats both numbers.
pub(crate) fn usage(used: u64, limit: u64, shown: fn(u64) -> String) -> Line {
    let words = format!("{} of {}", shown(used), shown(limit));
    vec![Span::Bar(Bar::filled(used, limit, &words)), text(words)]
}

/// A problem with its remedy.
pub(crate) fn problem(tone: &'static str, cause: &str, remedy: &str) -> Note {
    Note::new(tone, vec![text(cause), quiet(remedy)], Vec::new())
}

pub(crate) fn attention(notes: impl IntoIterator<Item = Note>) -> Option<Section> {
    let notes = Vec::from_iter(notes);
    (!notes.is_empty()).then(|| Section::new("Needs attention", Body::Notes(notes)))
}

/// A section that explains why it is empty, with the command that fills it.
pub(crate) fn first_step(title: &'static str, words: &str, command: &str) -> Section {
    Section::note(title, "idle", vec![text(words)]).command(command)
}

impl Span {
    /// Gives a button another label than its action's.
    pub(crate) fn labelled(mut self, label: &str) -> Span {
        if let Span::Button(button) = &mut self {
            button.label = crate::words::visible(label);
        }
        self
    }
}

impl Section {
    /// Replaces a table without rows by a [`first_step`].
    pub(crate) fn or_first_step(self, words: &str, command: &str) -> Section {
        match &self.body {
            Body::Table(table) if table.rows.is_empty() => {
                first_step(self.title, words, command).aside(self.aside)
            }
            _ => self,
        }
    }
}

/// Links to the first and the next page of a table that is not a [`List`].
pub(crate) fn paging(path: &str, view: &Params, page: Option<&PageInfo>) -> Line {
    let (first, next) = (
        view.without(&["after", "done"]),
        page.map_or("", |page| &page.next),
    );
    vec![
        link(first.at(path), "First page").when(view.has("after")),
        link(first.and("after", next).at(path), "Next page").when(!next.is_empty()),
    ]
}

/// Reads one page of the journal rows with these actions, newest first.
pub(crate) async fn history(visit: &Visit<'_>, actions: &str, view: &Params) -> Result<ListRowsResponse> {
    let request = crate::list::newest(HISTORY_ROWS).and("action_prefix", actions);
    (visit.ask("JournalService/ListRows", request.and("after", view.get("after")))).await
}

impl List {
    /// Builds the request of a call that takes only a page.
    pub(crate) fn plain_request(&self, view: &Params) -> Params {
        self.request(view).only(&["after", "limit"])
    }

    /// Builds the page of a list whose call cannot search, sort or count. If the whole list is empty, the page shows
    /// `first` instead.
    pub(crate) fn plain_page(
        &self,
        visit: &Visit<'_>,
        view: &Params,
        states: &[&str],
        found: Result<(Vec<Row>, Option<PageInfo>)>,
        first: Section,
    ) -> Result<Page> {
        let empty = found.as_ref().ok().filter(|(rows, _)| rows.is_empty());
        let empty = empty.map(|(_, page)| page.clone().unwrap_or_default());
        let mut page = self.page(visit, view, found)?;
        let start = view.without(&["after", "done"]);
        for section in &mut page.sections {
            self.command.clone_into(&mut section.command);
            if let Body::Table(table) = &mut section.body
                && let Some(filters) = &mut table.filters
            {
                let chip = |state: &&str| self.state_chip(&start, state, String::new());
                filters.chips = [""].iter().chain(states).map(chip).collect();
            }
        }
        match empty {
            Some(info) if info.next.is_empty() && !view.has("states") && !view.has("after") => {
                page.sections = vec![first];
            }
            // These calls filter after they have read a page, so more rows may follow an empty page.
            Some(info) => page.head = paging(self.path, view, Some(&info)),
            None => {}
        }
        Ok(page)
    }
}

/// Names the teams of a record, if it has any.
pub(crate) fn of_teams(teams: &[String]) -> Span {
    quiet(format!("in {}", teams.join(", "))).when(!teams.is_empty())
}
