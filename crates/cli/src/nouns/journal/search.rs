//! `palyra search`: full-text search in the journal and in the output of jobs and runs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use palyra_proto::common::v1::Page;
use palyra_proto::journal::v1::{SearchHit, SearchRequest};
use serde::Serialize;

use super::view::RowView;
use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Record, Source, clock, note};

/// The default time to wait for the search index to catch up. `--timeout` overrides it.
const WAIT: Duration = Duration::from_secs(60);

/// The options of `palyra search`.
#[derive(Debug, Args)]
pub(crate) struct Search {
    /// The words to search for. A result must contain all of them. Use '"two words"' for a phrase, word* for a prefix
    #[arg(required = true)]
    words: Vec<String>,
    /// The maximum number of results. The newest are shown
    #[arg(long, value_name = "COUNT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

#[derive(Serialize)]
struct HitView {
    #[serde(flatten)]
    row: RowView,
    excerpt: String,
    #[serde(skip)]
    cells: Vec<String>,
}

impl HitView {
    fn new(hit: SearchHit, names: &BTreeMap<String, String>) -> HitView {
        let row = hit.row.unwrap_or_default();
        let named = |text: &String| names.get(text).unwrap_or(text).clone();
        let details = || {
            row.detail
                .iter()
                .map(|(name, value)| format!("{name}={}", named(value)))
                .collect::<Vec<_>>()
                .join(" ")
        };
        let said = Some(&hit.excerpt)
            .filter(|text| !text.is_empty())
            .or(row.detail.get("reason"))
            .cloned()
            .unwrap_or_else(details);
        let cells = vec![
            clock::to_text(Moment(row.at_ms)),
            row.actor.clone(),
            row.action.clone(),
            named(&row.subject),
            said,
        ];
        HitView {
            row: row.into(),
            excerpt: hit.excerpt,
            cells,
        }
    }
}

impl Record for HitView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("WHEN").cell(|row, _| row.cells[0].clone()),
        wide("WHO").cell(|row, _| row.cells[1].clone()),
        column("WHAT").cell(|row, _| row.cells[2].clone()),
        column("SUBJECT").cell(|row, _| row.cells[3].clone()),
        text("TEXT").cell(|row, _| row.cells[4].clone()),
    ];

    fn key(&self) -> String {
        self.row.key()
    }
}

pub(crate) async fn run(global: &Global, search: Search) -> Result {
    let (session, begun) = (global.open()?, Instant::now());
    let (mut page, mut hits, mut is_complete) = (
        Page {
            after: String::new(),
            limit: search.limit,
        },
        Vec::new(),
        true,
    );
    let last = loop {
        let request = SearchRequest {
            read: None,
            page: Some(page.clone()),
            text: search.words.join(" "),
        };
        let mut found = session.client.search(request).await?;
        if found.truncated_before_ms != 0 {
            note(&format!(
                "the index is full, and lacks the rows before {}; raise search.max_size in palyrad.toml",
                clock::to_text(Moment(found.truncated_before_ms))
            ));
            is_complete = false;
        } else if !found.complete {
            note(&format!(
                "the index is behind: it has reached {}",
                clock::to_text(Moment(found.indexed_at_ms))
            ));
            if begun.elapsed() < global.timeout.unwrap_or(WAIT) {
                continue;
            }
            is_complete = false;
        }
        page.limit = page.limit.saturating_sub(found.hits.len() as u32);
        page.after = found.page.take().unwrap_or_default().next;
        hits.extend(found.hits.drain(..).map(|hit| HitView::new(hit, &found.names)));
        if page.limit == 0 || page.after.is_empty() {
            break found;
        }
    };
    let mut source = Source::from(last.read);
    if !is_complete {
        source.index = last.indexed.unwrap_or_default().index;
    }
    global.out().list(&hits, source)?;
    if global.output.is_table() {
        let more = if page.after.is_empty() {
            ""
        } else {
            "; --limit shows older hits"
        };
        note(&format!("searched up to log index {}{more}", source.index));
    }
    session.close().await;
    if is_complete {
        Ok(())
    } else {
        Err(Failure::Silent(PARTIAL))
    }
}
