//! The journal pages: the list of rows, hash chain verification, and the proof of a single row.

use palyra_proto::journal::v1::{Cursor, ListRowsResponse, Row as Entry, VerifyResponse};
use palyra_types::{Digest, Id};

use crate::list::{List, newest};
use crate::params::Params;
use crate::sentences::Names;
use crate::view::{
    Body, Button, Line, Note, Page, Row, Section, Span, link, mono, quiet, row, state, strong, text, time,
};
use crate::visit::{Result, Visit, refusal};
use crate::words::{excerpt, grouped, visible};

/// The number of sentences in a section of another page.
const SHOWN: usize = 8;
/// The number of rows from which the overview's sentences are made.
const RECENT: u32 = 100;

static JOURNAL: List = List {
    path: "journal",
    title: "Journal",
    call: "JournalService/ListRows",
    command: "palyra journal ls",
    columns: &[
        ("When", ""),
        ("What happened", ""),
        ("Who~", ""),
        ("Action~", ""),
        ("Details~", ""),
    ],
    boxes: &[
        ("text", "Search"),
        ("actor", "Who"),
        ("action_prefix", "Action: pairing."),
        ("subject", "Subject: name or id"),
    ],
    sort: "",
    has_states: false,
    actions: &[],
};

pub(super) async fn list(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = fetch(visit, JOURNAL.request(view)).await;
    let gap = found.as_ref().ok().and_then(|(found, _)| found.gap_first);
    let rows = found.map(|(found, names)| {
        let rows = found.rows.iter().map(|entry| entry_row(&names, entry));
        (rows.collect(), found.page)
    });
    let mut page = JOURNAL.page(visit, view, rows)?;
    for section in &mut page.sections {
        if let Body::Table(table) = &mut section.body
            && let Some(filters) = &mut table.filters
        {
            let chip = |state| JOURNAL.state_chip(&view.without(&["after"]), state, String::new());
            filters.chips = vec![chip(""), chip("notable")];
        }
        // The CLI has no option for this filter.
        if view.has("states") {
            section.command.clear();
        }
    }
    let verify = Button {
        label: "Verify the chain".into(),
        to: "journal/verify".to_owned(),
        ..Button::default()
    };
    Ok(Page {
        head: vec![
            quiet(format!("Before row {} some rows were trimmed", place(gap))).when(gap.is_some()),
            Span::Button(verify).when(visit.is_unlimited()),
        ],
        ..page
    })
}

/// Lists the newest journal rows about a subject, or about all subjects if `about` is empty.
pub(super) async fn latest(visit: &Visit<'_>, title: &'static str, about: &str) -> Result<Section> {
    matching(visit, title, about, Params::default()).await
}

/// Like [`latest`], with further filters of the API request.
pub(super) async fn matching(
    visit: &Visit<'_>,
    title: &'static str,
    about: &str,
    filters: Params,
) -> Result<Section> {
    let request = filters
        .and("descending", true)
        .and("limit", SHOWN)
        .and("subject", about);
    let (found, names) = fetch(visit, request).await?;
    let notes = found.rows.iter().map(|entry| note(&names, entry)).collect();
    let all = link(Params::of("subject", about).at("journal"), "All rows");
    Ok(Section::new(title, Body::Notes(notes)).aside(vec![all]))
}

/// Lists the newest changes without routine rows. A series of like rows, such as enrolments, becomes one sentence.
pub(super) async fn recent(visit: &Visit<'_>) -> Result<Section> {
    let (mut found, names) = fetch(visit, newest(RECENT).and("states", "notable")).await?;
    let is_full = found.rows.len() == RECENT as usize;
    // The approval of a pairing repeats the pairing's own row.
    let is_repeated = |entry: &Entry| entry.detail.get("subject").is_some_and(|kind| kind == "pairing");
    found.rows.retain(|entry| !is_repeated(entry));
    let kind = |entry: &Entry| {
        let operator = entry.actor.strip_prefix("operator/").map(str::to_owned);
        (entry.action.clone(), operator, entry.detail.get("state").cloned())
    };
    let mut notes = Vec::new();
    let mut left = found.rows.len();
    for series in found.rows.chunk_by(|one, other| kind(one) == kind(other)) {
        left -= series.len();
        if series.len() < 3 {
            notes.extend(series.iter().map(|entry| note(&names, entry)));
            continue;
        }
        let is_cut = left == 0 && is_full;
        let more = format!(
            "and {}{} more like it",
            if is_cut { "at least " } else { "" },
            series.len() - 1
        );
        let mut first = note(&names, &series[0]);
        let to = Params::of("action_prefix", &series[0].action).at("journal");
        first.line.push(Span::Link("quiet", to, more));
        notes.push(first);
    }
    notes.truncate(SHOWN);
    let all = link("journal?states=notable", "All changes");
    Ok(Section::new("Recent changes", Body::Notes(notes)).aside(vec![all]))
}

async fn fetch(visit: &Visit<'_>, request: Params) -> Result<(ListRowsResponse, Names)> {
    let found: ListRowsResponse = visit.ask(JOURNAL.call, request).await?;
    let names = Names::of(visit, &found.rows, [found.names.clone(), found.titles.clone()]).await;
    Ok((found, names))
}

fn note(names: &Names, entry: &Entry) -> Note {
    let (tone, line) = names.sentence(entry);
    Note::new(tone, line, vec![when(entry)])
}

/// The row's time, as a link to the row's own page.
pub(super) fn when(entry: &Entry) -> Span {
    Span::TimeLink(entry.at_ms, format!("journal/{}", place(entry.cursor)))
}

/// The row's sentence after its coloured dot, for a table's cell.
pub(super) fn sentence_cell(names: &Names, entry: &Entry) -> Line {
    let (tone, line) = names.sentence(entry);
    [vec![Span::State(tone, String::new())], line].concat()
}

fn entry_row(names: &Names, entry: &Entry) -> Row {
    let like_it = Params::of("action_prefix", &entry.action).at("journal");
    row![place(entry.cursor);
        [when(entry)],
        sentence_cell(names, entry),
        [names.actor(entry)],
        [Span::Link("mono quiet", like_it, entry.action.clone())],
        [quiet(excerpt(&names.details(entry), 80))],
    ]
}

pub(super) fn place(cursor: Option<Cursor>) -> String {
    cursor.map_or_else(String::new, |cursor| {
        format!("{}.{}", cursor.index, cursor.ordinal)
    })
}

pub(super) async fn verify(visit: &Visit<'_>) -> Result<Page> {
    let chain: VerifyResponse = visit.get("JournalService/Verify").await?;
    let facts = vec![
        ("Problem", vec![text(&chain.problem)]),
        (
            "Rows",
            vec![
                text(format!(
                    "{}, from {} to {}",
                    grouped(chain.rows),
                    place(chain.first),
                    place(chain.last)
                ))
                .when(chain.intact),
            ],
        ),
        ("Head", vec![mono(hex::encode(&chain.head))]),
        (
            "Audit head",
            vec![mono(hex::encode(&chain.audit_head)).when(!chain.audit_head.is_empty())],
        ),
        ("Recomputed by", vec![text(&visit.replica), time(visit.now_ms)]),
    ];
    let verdict = state(if chain.intact { "intact" } else { "broken" });
    Ok(Page::new(
        "journal",
        "The journal's chain",
        vec![verdict],
        vec![Section::facts("Chain", facts).command("palyra journal verify")],
    )
    .still())
}

/// Shows one journal row in full, recomputes its hash, and checks its links to the previous and next rows.
pub(super) async fn proof(visit: &Visit<'_>, cursor: &str) -> Result<Page> {
    let earlier: ListRowsResponse = visit.ask(JOURNAL.call, newest(1).and("after", cursor)).await?;
    let before = earlier.rows.first();
    let request = Params::of("limit", 2).and("after", place(before.and_then(|entry| entry.cursor)));
    let (found, names) = fetch(visit, request).await?;
    let entry = found.rows.first().filter(|entry| place(entry.cursor) == cursor);
    let entry = entry.ok_or_else(|| {
        refusal(
            "not_found",
            "there is no such row, or it was trimmed",
            "palyra journal ls",
        )
    })?;
    let about = Params::of("subject", &entry.subject).at("journal");
    let facts = vec![
        ("What happened", names.sentence(entry).1),
        ("Action", vec![mono(&entry.action)]),
        (
            "Subject",
            vec![Span::Link("mono", about, visible(&entry.subject))],
        ),
        ("Who", vec![names.actor(entry)]),
        ("When", vec![time(entry.at_ms)]),
        ("Request", vec![mono(&entry.request_id)]),
        ("Hash", vec![mono(hex::encode(&entry.hash))]),
        ("Previous hash", vec![mono(hex::encode(&entry.prev_hash))]),
    ];
    let details: Vec<String> = entry
        .detail
        .iter()
        .map(|(name, value)| format!("{name}: {value}"))
        .collect();
    let mut checks = vec![check(
        &hash_of(entry),
        &entry.hash,
        vec![text("The hash is the SHA-256 of this row's fields")],
    )];
    let neighbour = |other: &Entry| link(format!("journal/{}", place(other.cursor)), &place(other.cursor));
    // Check links to adjacent rows only where the journal is complete. Older rows may have had their neighbours
    // trimmed, and are proved by the hash chain of their class instead. A team does not see all neighbours.
    let order = |cursor: Option<Cursor>| cursor.map(|cursor| (cursor.index, cursor.ordinal));
    let complete_from = order(earlier.gap_first).max(order(found.gap_first));
    let has_next = |row: &Entry| visit.is_unlimited() && order(row.cursor) >= complete_from;
    checks.extend(before.filter(|before| has_next(before)).map(|before| {
        check(
            &before.hash,
            &entry.prev_hash,
            vec![text("It contains the hash of row"), neighbour(before)],
        )
    }));
    checks.extend(found.rows.get(1).filter(|_| has_next(entry)).map(|after| {
        check(
            &entry.hash,
            &after.prev_hash,
            vec![text("Its hash is contained in row"), neighbour(after)],
        )
    }));
    let sections = vec![
        Section::facts("Row", facts),
        Section::text("Details", &details.join("\n")),
        Section::new("Proof", Body::Notes(checks)).aside(vec![
            link("journal/verify", "Verify the whole chain").when(visit.is_unlimited()),
        ]),
    ];
    Ok(Page::new("journal", &format!("Row {cursor}"), Vec::new(), sections).still())
}

/// Compares two hashes. A redacted row has no hashes, so it cannot be checked.
fn check(one: &[u8], other: &[u8], claim: Line) -> Note {
    let (tone, verdict) = match (one.is_empty() || other.is_empty(), one == other) {
        (true, _) => ("idle", "hidden from viewers"),
        (false, true) => ("good", "verified"),
        (false, false) => ("bad", "mismatch"),
    };
    Note::new(tone, claim, vec![strong(verdict)])
}

fn hash_of(entry: &Entry) -> [u8; 32] {
    let cursor = entry.cursor.unwrap_or_default();
    let row = palyra_types::journal::Row {
        index: cursor.index,
        ordinal: cursor.ordinal,
        at_ms: entry.at_ms,
        actor: entry.actor.clone(),
        action: entry.action.clone(),
        subject: entry.subject.clone(),
        request_id: Id::parse(&entry.request_id).unwrap_or_default(),
        detail: entry.detail.clone(),
        prev_hash: Digest::from_slice(&entry.prev_hash).unwrap_or_default(),
        hash: Digest::ZERO,
    };
    palyra_types::journal::row_hash(&row).to_bytes()
}
