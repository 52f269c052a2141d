//! The journal pages: the list of rows, hash chain verification, and the proof of a single row.

use palyra_proto::journal::v1::{Cursor, ListRowsResponse, Row as Entry, VerifyResponse};
use palyra_state::{Digest, Id};

use super::{rollouts, tasks};
use crate::list::{List, newest};
use crate::params::Params;
use crate::view::{
    Body, Button, Line, Note, Page, Row, Section, Span, actor, because, item, link, mono, quiet, row, state,
    strong, text, time, tone,
};
use crate::visit::{Result, Visit, refusal};
use crate::words::{grouped, short, spaced};

static JOURNAL: List = List {
    path: "journal",
    title: "Journal",
    call: "JournalService/ListRows",
    command: "palyra journal ls",
    columns: &[
        ("Row~", ""),
        ("When", ""),
        ("Who~", ""),
        ("What", ""),
        ("Subject", ""),
        ("Details~", ""),
    ],
    boxes: &[
        ("text", "Search"),
        ("actor", "Who"),
        ("action_prefix", "What: pairing."),
        ("subject", "Subject: name or id"),
    ],
    sort: "",
    has_states: false,
    actions: &[],
};

pub(super) async fn list(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = visit
        .ask::<ListRowsResponse>(JOURNAL.call, JOURNAL.request(view))
        .await;
    let gap = found.as_ref().ok().and_then(|found| found.gap_first);
    let page = JOURNAL.page(
        visit,
        view,
        found.map(|found| {
            (
                found.rows.iter().map(|entry| entry_row(&found, entry)).collect(),
                found.page,
            )
        }),
    )?;
    let verify = Button {
        label: "Verify the chain",
        to: "journal/verify".to_owned(),
        ..Button::default()
    };
    Ok(Page {
        head: vec![
            quiet(format!("Before row {} some rows were trimmed", place(gap))).when(gap.is_some()),
            Span::Button(verify),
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
        .and("limit", 8)
        .and("subject", about);
    let found: ListRowsResponse = visit.ask(JOURNAL.call, request).await?;
    let note = |entry: &Entry| {
        let detail = |name| entry.detail.get(name).map_or("", String::as_str);
        let words = spaced(&entry.action.replace("finished", detail("state")))
            .replace("dispatch.", "job ")
            .replace('.', " ");
        let (tone, words) = rollouts::event(entry)
            .or_else(|| tasks::event(entry))
            .unwrap_or((tone(detail("state")), words));
        let by_person = entry.actor.starts_with("operator/");
        let line = vec![
            link(format!("journal/{}", place(entry.cursor)), &words),
            subject(&found, entry).when(entry.subject != about),
            tasks::of_row(&found.rows, entry),
            quiet("by").when(by_person),
            who(&found, entry).when(by_person),
            because(detail("reason")),
        ];
        Note::new(tone, line, vec![time(entry.at_ms)])
    };
    let all = link(Params::of("subject", about).at("journal"), "All rows");
    Ok(Section::new(title, Body::Notes(found.rows.iter().map(note).collect())).aside(vec![all]))
}

fn entry_row(found: &ListRowsResponse, entry: &Entry) -> Row {
    let at = place(entry.cursor);
    let others = entry.detail.iter().filter(|(name, _)| *name != "reason");
    let details: Vec<String> = others
        .map(|(name, value)| format!("{name}={}", found.names.get(value).unwrap_or(value)))
        .collect();
    let details: String = details.join(" ").chars().take(120).collect();
    row![at;
        [quiet(&at)],
        [time(entry.at_ms)],
        [who(found, entry)],
        [link(format!("journal/{at}"), &entry.action)],
        [subject(found, entry), tasks::of_row(&found.rows, entry)],
        [text(entry.detail.get("reason").map_or("", String::as_str)), quiet(details)],
    ]
}

pub(super) fn who(found: &ListRowsResponse, entry: &Entry) -> Span {
    let device = entry
        .actor
        .strip_prefix("node/")
        .and_then(|id| found.names.get(id));
    device.map_or_else(|| actor(&entry.actor), text)
}

pub(super) fn subject(found: &ListRowsResponse, entry: &Entry) -> Span {
    let id = &entry.subject;
    let name = ["capability", "tool", "device_name"]
        .iter()
        .find_map(|name| entry.detail.get(*name))
        .map_or("", String::as_str);
    match (found.names.get(id), entry.action.split('.').next()) {
        _ if Id::parse(id).is_none() => strong(id),
        (Some(name), _) => item("nodes", id, name),
        (None, Some("dispatch")) => item("jobs", id, name),
        (None, Some("rollout")) => rollouts::of_event(&found.rows, entry),
        (None, Some("task")) => item("tasks", id, ""),
        (None, Some("run")) => item("runs", id, name),
        (None, _) if !name.is_empty() => strong(name),
        (None, _) => Span::Link(
            "mono",
            Params::of("subject", id).at("journal"),
            short(id).to_owned(),
        ),
    }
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
    let found: ListRowsResponse = visit
        .ask(
            JOURNAL.call,
            Params::of("limit", 2).and("after", place(before.and_then(|entry| entry.cursor))),
        )
        .await?;
    let entry = found.rows.first().filter(|entry| place(entry.cursor) == cursor);
    let entry = entry.ok_or_else(|| {
        refusal(
            "not_found",
            "there is no such row, or it was trimmed",
            "palyra journal ls",
        )
    })?;
    let facts = vec![
        ("What", vec![strong(&entry.action)]),
        ("Subject", vec![subject(&found, entry)]),
        ("Who", vec![who(&found, entry)]),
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
    // trimmed, and are proved by the hash chain of their class instead.
    let order = |cursor: Option<Cursor>| cursor.map(|cursor| (cursor.index, cursor.ordinal));
    let complete_from = order(earlier.gap_first).max(order(found.gap_first));
    let has_next = |row: &Entry| order(row.cursor) >= complete_from;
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
        Section::new("Proof", Body::Notes(checks))
            .aside(vec![link("journal/verify", "Verify the whole chain")]),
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
    let row = palyra_state::Row {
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
    palyra_state::journal::row_hash(&row).to_bytes()
}
