//! Full-text search of the journal, and of the output of jobs and runs.

use palyra_proto::journal::v1::SearchResponse;

use super::journal::{place, sentence_cell, when};
use crate::list::List;
use crate::params::Params;
use crate::sentences::Names;
use crate::view::{Body, Page, quiet, row, strong, text, time};
use crate::visit::{Result, Visit};

static SEARCH: List = List {
    path: "search",
    title: "Search",
    call: "JournalService/Search",
    command: "palyra search WORDS",
    columns: &[("When", ""), ("What happened", ""), ("Who~", ""), ("Text", "")],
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
    let rows = match found {
        Ok(found) => {
            let entries = Vec::from_iter(found.hits.iter().map(|hit| hit.row.clone().unwrap_or_default()));
            let names = Names::of(visit, &entries, [found.names, found.titles]).await;
            let rows = entries.iter().zip(&found.hits).map(|(entry, hit)| {
                let sentence = sentence_cell(&names, entry);
                row![place(entry.cursor); [when(entry)], sentence, [names.actor(entry)], [text(&hit.excerpt)]]
            });
            Ok((rows.collect(), found.page))
        }
        Err(failure) => Err(failure),
    };
    let mut sections = SEARCH.page(visit, view, rows)?.sections;
    for section in &mut sections {
        SEARCH.command.clone_into(&mut section.command);
        if let Body::Table(table) = &mut section.body
            && let Some(filters) = &mut table.filters
            && view.get("text").trim().is_empty()
        {
            filters.empty = "Enter words to search the journal and the output of jobs and runs.";
        }
    }
    Ok(Page::new(SEARCH.path, SEARCH.title, head, sections).still())
}
