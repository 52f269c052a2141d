//! [`List`] is a table page that the replica searches, sorts, counts and paginates. The URL holds all view settings.

use palyra_proto::common::v1::PageInfo;

use crate::actions::Action;
use crate::params::Params;
use crate::view::{Body, Button, Column, Page, Row, Section, Table, quiet};
use crate::visit::{Result, Visit};
use crate::words::{grouped, quoted, spaced};

/// The page sizes that the user can choose. The first is the default.
const SIZES: [&str; 3] = ["100", "500", "1000"];
/// The filter and sort parameters, each with the equivalent `palyra` option.
const OPTIONS: [(&str, &str); 8] = [
    ("text", "--search"),
    ("team", "--team"),
    ("selector", "--selector"),
    ("states", "--state"),
    ("actor", "--actor"),
    ("subject", "--subject"),
    ("action_prefix", "--action"),
    ("sort", "--sort"),
];
/// The search boxes for lists of labelled items: one for free text and one for a label selector.
pub(crate) const TEXT_AND_LABELS: &[(&str, &str)] =
    &[("text", "Search"), ("selector", "Labels: zone=b,!spare")];

/// The parameters that filter a list, and with it the targets of a bulk action.
pub(crate) const FILTERS: &[&str] = &["text", "selector", "states", "team"];

/// The static definition of a list page.
pub(crate) struct List {
    pub(crate) path: &'static str,
    pub(crate) title: &'static str,
    pub(crate) call: &'static str,
    pub(crate) command: &'static str,
    /// The columns, as (heading, sort key). Headings use the format of [`Section::table`].
    pub(crate) columns: &'static [(&'static str, &'static str)],
    /// The search boxes, as (parameter, label).
    pub(crate) boxes: &'static [(&'static str, &'static str)],
    /// The default sort key. Empty means newest first.
    pub(crate) sort: &'static str,
    /// Whether entries can be counted and filtered by state.
    pub(crate) has_states: bool,
    pub(crate) actions: &'static [&'static Action],
}

/// The controls around a list's table.
#[derive(Debug)]
pub(crate) struct Filters {
    pub(crate) path: &'static str,
    /// The search boxes, as (parameter, label, value).
    pub(crate) boxes: Vec<(&'static str, &'static str, String)>,
    /// The view parameters that a new search preserves.
    pub(crate) kept: Params,
    /// The current filters, used by bulk actions on all matching rows.
    pub(crate) selection: Params,
    pub(crate) chips: Vec<Chip>,
    pub(crate) pages: Vec<Chip>,
    pub(crate) actions: Vec<Button>,
    pub(crate) problem: String,
    /// The text that replaces a table without rows.
    pub(crate) empty: &'static str,
}

#[derive(Debug)]
pub(crate) struct Chip {
    pub(crate) label: String,
    pub(crate) count: String,
    pub(crate) to: String,
    pub(crate) current: bool,
}

impl List {
    /// Builds the API request from the page's query parameters.
    pub(crate) fn request(&self, view: &Params) -> Params {
        let mut names = vec!["states", "sort", "descending", "after"];
        names.extend(self.boxes.iter().map(|(name, _)| *name));
        let mut request = view.only(&names).and("limit", size(view));
        if !view.has("sort") {
            request = request
                .and("sort", self.sort)
                .with("descending", self.sort.is_empty());
        }
        if self.has_states && !view.has("states") {
            request = request.and("states", "all");
        }
        request.and("counts", self.has_states)
    }

    /// Builds a section that shows a few rows of this list on another page.
    pub(crate) fn excerpt(&self, title: &'static str, rows: Vec<Row>) -> Section {
        let headings: Vec<&str> = self.columns.iter().map(|column| column.0).collect();
        Section::table(title, &headings, rows)
    }

    /// Builds the list page. An invalid filter is reported next to its search box.
    pub(crate) fn page(
        &self,
        visit: &Visit<'_>,
        view: &Params,
        found: Result<(Vec<Row>, Option<PageInfo>)>,
    ) -> Result<Page> {
        let (rows, info, problem) = match found {
            Ok((rows, info)) => (rows, info.unwrap_or_default(), String::new()),
            Err(wrong) if wrong.class == "invalid" => (
                Vec::new(),
                PageInfo::default(),
                format!("{}; {}", wrong.message, wrong.next),
            ),
            Err(failure) => return Err(failure),
        };
        let request = self.request(view);
        let first = view.without(&["after", "done"]);
        let shown = quiet(format!(
            "{} of {}",
            grouped(rows.len() as u64),
            grouped(info.total)
        ))
        .when(self.has_states);
        let is_filtered = view.has("states") || self.boxes.iter().any(|(name, _)| view.has(name));
        let filters = Filters {
            path: self.path,
            boxes: self
                .boxes
                .iter()
                // A link sets this filter, so that a cluster without teams has no box for it.
                .filter(|(name, _)| *name != "team" || view.has(name))
                .map(|(name, label)| (*name, *label, view.get(name).to_owned()))
                .collect(),
            kept: view.only(&["states", "sort", "descending", "limit"]),
            selection: view.only(FILTERS),
            chips: self.chips(&first, &info),
            pages: self.pages(view, &info),
            actions: self
                .actions
                .iter()
                .filter(|action| action.is_offered(visit))
                .map(|action| action.control(visit, &Params::default()))
                .collect(),
            problem,
            empty: if is_filtered { "Nothing matches." } else { "None." },
        };
        let table = Table::new(self.columns(&first, &request), rows, Some(filters));
        let section = Section::new("List", Body::Table(Box::new(table)))
            .aside(vec![shown])
            .command(&self.command(&request));
        Ok(Page::new(self.path, self.title, Vec::new(), vec![section]))
    }

    fn columns(&self, view: &Params, request: &Params) -> Vec<Column> {
        let column = |(heading, key): &(&'static str, &str)| {
            let mut column = Column::new(heading);
            column.shown = !view.pairs().any(|pair| pair == ("hide", column.heading));
            if !key.is_empty() {
                column.order = match (request.get("sort") == *key, request.get("descending")) {
                    (false, _) => "",
                    (true, "true") => "descending",
                    (true, _) => "ascending",
                };
                let turned = if column.order == "ascending" { "true" } else { "" };
                column.sort = view.with("sort", key).with("descending", turned).at(self.path);
            }
            column
        };
        self.columns.iter().map(column).collect()
    }

    /// Builds the link that filters by a state, or shows all rows if `state` is empty.
    pub(crate) fn state_chip(&self, view: &Params, state: &str, count: String) -> Chip {
        Chip {
            label: if state.is_empty() {
                "all".to_owned()
            } else {
                spaced(state)
            },
            count,
            to: view.with("states", state).at(self.path),
            current: state == view.get("states"),
        }
    }

    fn chips(&self, view: &Params, info: &PageInfo) -> Vec<Chip> {
        let picked = view.get("states");
        let chip = |state: &str, count: String| self.state_chip(view, state, count);
        let mut chips = Vec::from_iter(self.has_states.then(|| chip("", String::new())));
        let present = info.counts.iter().filter(|(_, count)| **count > 0);
        chips.extend(present.map(|(state, count)| chip(state, grouped(*count))));
        if !picked.is_empty() && !chips.iter().any(|chip| chip.current) {
            chips.push(chip(picked, grouped(info.total)));
        }
        chips
    }

    fn pages(&self, view: &Params, info: &PageInfo) -> Vec<Chip> {
        let chip = |label: String, to: Params, current| Chip {
            label,
            count: String::new(),
            to: to.without(&["done"]).at(self.path),
            current,
        };
        let mut pages = Vec::new();
        if view.has("after") {
            pages.push(chip("First page".to_owned(), view.without(&["after"]), false));
        }
        if !info.next.is_empty() {
            pages.push(chip(
                "Next page".to_owned(),
                view.with("after", &info.next),
                false,
            ));
        }
        if !pages.is_empty() || view.has("limit") {
            pages.extend(SIZES.map(|rows| {
                chip(
                    format!("{rows} rows"),
                    view.with("limit", rows),
                    rows == size(view),
                )
            }));
        }
        pages
    }

    fn command(&self, request: &Params) -> String {
        let mut command = self.command.to_owned();
        for (name, option) in OPTIONS.iter().filter(|(name, _)| request.has(name)) {
            command += &format!(" {option} {}", quoted(request.get(name)));
        }
        command
            + if request.get("descending") == "true" {
                " --desc"
            } else {
                ""
            }
    }
}

fn size(view: &Params) -> &'static str {
    SIZES
        .into_iter()
        .find(|size| *size == view.get("limit"))
        .unwrap_or(SIZES[0])
}

/// Builds a request for the newest `limit` entries of a list.
pub(crate) fn newest(limit: u32) -> Params {
    Params::of("descending", true).and("limit", limit)
}
