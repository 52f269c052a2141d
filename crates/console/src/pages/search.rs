//! Full-text search of the journal, and of the output of jobs and runs.

use palyra_proto::journal::v1::{ListRowsResponse, SearchResponse};

use super::journal::{place, subject, who};
use crate::list::List;
use crate::params::Params;
use crate::view::{Page, link, quiet, row, strong, text, time};
use crate::visit::{Result, Visit};

static SEARCH: List = List {
    path: "search",
    title: "Search",
    call: "JournalService/Search",
    command: "palyra search WORDS",
    columns: &[
        ("When", ""),
        ("Who~", ""),
        ("What", ""),
        ("Subject", ""),
        ("Text", ""),
    ],
    boxes: &[("text", "Words in the journal and in output")],
    sort: "",
    has_states: false,
    actions: &[],
};

pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = match view.get("text").trim() {
        "" => Ok(SearchResponse::default()),
        _ => {
            visit
                .ask(
                    SEARCH.call,
                    SEARCH.request(view).only(&["text", "after", "limit"]),
                )
                .await
        }
    };
    let head = match &found {
        Ok(found) if found.complete => vec![quiet(format!("up to the newest row, {}", place(found.indexed)))],
        Ok(found) if found.truncated_before_ms != 0 => vec![
            strong("The index is full and does not include rows before"),
            time(found.truncated_before_ms),
        ],
        Ok(found) if found.indexed.is_some() => vec![
            strong("Search again: the index has only reached"),
            time(found.indexed_at_ms),
        ],
        _ => Vec::new(),
    };
    let rows = found.map(|found| {
        let names = ListRowsResponse {
            names: found.names,
            ..ListRowsResponse::default()
        };
        let rows = found.hits.into_iter().map(|hit| {
            let entry = hit.row.unwrap_or_default();
            let at = place(entry.cursor);
            row![at;
                [time(entry.at_ms)],
                [who(&names, &entry)],
                [link(format!("journal/{at}"), &entry.action)],
                [subject(&names, &entry)],
                [text(&hit.excerpt), text(entry.detail.get("reason").map_or("", String::as_str))],
            ]
        });
        (rows.collect(), found.page)
    });
    let page = SEARCH.page(visit, view, rows)?;
    let sections = page
        .sections
        .into_iter()
        .map(|section| section.command(SEARCH.command))
        .collect();
    Ok(Page::new(SEARCH.path, SEARCH.title, head, sections).still())
}
