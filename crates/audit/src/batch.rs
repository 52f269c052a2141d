//! Chooses an export's next batch, and renders a committed one.
//!
//! The receiver's memo holds the hash of the last exported row and the chain hash of each class. Invariants: each batch
//! starts where the one before it ended; a batch's lines depend only on its range and on which rows are still stored.

use std::collections::BTreeMap;

use palyra_state::journal::{self, Class};
use palyra_state::limits::SECOND;
use palyra_state::notify::{self, Body, ClassChain, Enqueue, MemoChange, Message, Receiver, RowRange};
use palyra_state::{Cursor, Digest, Id, Read, Row, backup};

use crate::line::{Gap, Hash, Header, Line, RowLine};

/// The maximum number of rows in a batch.
const ROWS_MAX: usize = 1_000;
/// A batch ends with the row that reaches this many bytes. Web servers often refuse a body above 1 MiB.
const BYTES_MAX: usize = 512 * 1024;
/// How long a row waits for others to share its request.
const DELAY: u64 = 2 * SECOND;
/// The delay for S3, where each object costs money.
const DELAY_S3: u64 = 5 * SECOND;
/// The number of full batches that may wait in the outbox.
const AHEAD: u64 = 8;
/// Sending a batch can cause these rows. They wait for another row, or an unreliable receiver would never be idle.
const CAUSED_BY_SENDING: [&str; 2] = ["receiver.failing", "receiver.recovered"];
/// The memo's keys, besides the names of the classes.
const LAST_HASH: &str = "last hash";
const CLUSTER: &str = "cluster id";

/// Returns the command that commits the next batch of an export, if one is due at the log time `now`.
#[must_use]
pub fn next_batch(view: &dyn Read, it: &Receiver, now: u64) -> Option<Enqueue> {
    let cluster = backup::cluster_id(view).unwrap_or_default();
    let rows = due_rows(view, it, cluster, now)?;
    let (first, last) = (rows.first()?, rows.last()?);
    let stored = |key: &str| notify::memo(view, it.serial, key);
    let hash = |key: &str| Digest::from_slice(&stored(key)?);
    // A restored cluster has a new id, and starts a new series of batches.
    let is_first = stored(CLUSTER).and_then(|id| Id::from_slice(&id)) != Some(cluster);
    let mut chains = Vec::new();
    for class in Class::ALL {
        let known = hash(class.as_str()).unwrap_or_default();
        // If rows of the class after the cursor were trimmed, its chain resumes at its oldest stored row.
        let trimmed = journal::ledger(view, class).filter(|ledger| ledger.trimmed > it.cursor);
        let before = trimmed.map_or(known, |ledger| ledger.start);
        let own = rows.iter().filter(|row| Class::of(&row.action) == class);
        let after = own.fold(before, |chain, row| journal::extend(chain, row.hash));
        if after != known || (is_first && !after.is_zero()) {
            let class = class.as_str().to_owned();
            chains.push(ClassChain { class, before, after });
        }
    }
    let remember = |key: &str, value: &[u8]| MemoChange {
        key: key.to_owned(),
        value: Some(value.to_vec().into()),
    };
    let mut memo = Vec::from_iter(chains.iter().map(|it| remember(&it.class, &it.after.to_bytes())));
    memo.push(remember(LAST_HASH, &last.hash.to_bytes()));
    memo.extend(is_first.then(|| remember(CLUSTER, &cluster.to_bytes())));
    // An export that starts now begins with the rows of its creation. If they were trimmed, zero marks the gap.
    let start = if it.cursor == Cursor::default() || first.at_ms > it.created_at {
        Digest::ZERO
    } else {
        first.prev_hash
    };
    let range = RowRange {
        after: it.cursor,
        last: last.cursor(),
        after_hash: hash(LAST_HASH).unwrap_or(start),
        last_hash: last.hash,
        rows: rows.len() as u32,
        chains,
        cluster,
        is_first,
    };
    Some(Enqueue {
        serial: it.serial,
        revision: it.revision,
        cursor: range.last,
        memo,
        messages: vec![Message {
            body: Some(Body::Rows(range)),
            ..Message::default()
        }],
    })
}

/// Returns the rows of the next batch if it is full, or if its oldest row has waited long enough.
fn due_rows(view: &dyn Read, it: &Receiver, cluster: Id, now: u64) -> Option<Vec<Row>> {
    if it.unsent() >= AHEAD || !it.health.failure.is_empty() {
        return None;
    }
    let mut rows = journal::held_after(view, it.cursor, ROWS_MAX);
    rows.retain(|row| row.cursor().index <= it.last_index());
    let delay = if it.spec.s3.is_some() { DELAY_S3 } else { DELAY };
    let has_waited =
        |row: &Row| row.at_ms + delay <= now && !CAUSED_BY_SENDING.contains(&row.action.as_str());
    if rows.len() < ROWS_MAX && (it.unsent() > 0 || !rows.iter().any(has_waited)) {
        return None;
    }
    let mut bytes = 0;
    let fitting = rows.iter().position(|row| {
        bytes += Line::Row(RowLine::new(cluster, row.clone())).to_text().len();
        bytes >= BYTES_MAX
    });
    rows.truncate(fitting.map_or(ROWS_MAX, |last| last + 1));
    Some(rows)
}

/// A message of an export, ready to be sent.
pub struct Rendered {
    /// The name of the object in a bucket, below the export's prefix. Names sort in the order of the batches.
    pub name: String,
    /// The lines of JSON.
    pub body: String,
}

/// Renders a message of an export. Rows that were trimmed since it was committed give a gap marker.
#[must_use]
pub fn render(view: &dyn Read, it: &Receiver, message: &Message) -> Rendered {
    let (event, text) = match &message.body {
        Some(Body::Rows(range)) => return render_rows(view, (it.serial, message.sequence), range),
        Some(Body::Event(event)) => (event.kind.clone(), event.title.clone()),
        None => Default::default(),
    };
    let cluster = backup::cluster_id(view).unwrap_or_default().to_string();
    Rendered {
        name: format!("{cluster}/notice.jsonl"),
        body: Line::Notice { cluster, event, text }.to_text(),
    }
}

/// Renders a complete export of the rows after the one with this cursor and hash, without a receiver.
pub fn export_after(view: &dyn Read, cursor: Cursor, hash: Digest) -> impl Iterator<Item = Rendered> {
    let mut range = RowRange {
        last: cursor,
        last_hash: hash,
        cluster: backup::cluster_id(view).unwrap_or_default(),
        ..RowRange::default()
    };
    let mut heads = BTreeMap::<Class, Digest>::new();
    (1..).map_while(move |batch| {
        let rows = journal::held_after(view, range.last, ROWS_MAX);
        let last = rows.last()?;
        let earlier = heads.clone();
        for row in &rows {
            let head = heads.entry(Class::of(&row.action)).or_default();
            *head = journal::extend(*head, row.hash);
        }
        let chains = heads.iter().map(|(class, after)| ClassChain {
            class: class.as_str().to_owned(),
            before: earlier.get(class).copied().unwrap_or_default(),
            after: *after,
        });
        range = RowRange {
            after: range.last,
            last: last.cursor(),
            after_hash: range.last_hash,
            last_hash: last.hash,
            rows: rows.len() as u32,
            chains: chains.filter(|chain| chain.before != chain.after).collect(),
            cluster: range.cluster,
            is_first: batch == 1,
        };
        Some(render_rows(view, (cursor.index, batch), &range))
    })
}

fn render_rows(view: &dyn Read, (export, batch): (u64, u64), range: &RowRange) -> Rendered {
    let mut rows = journal::held_after(view, range.after, range.rows as usize);
    rows.retain(|row| row.cursor() <= range.last);
    let (cluster, lost) = (range.cluster.to_string(), range.rows - rows.len() as u32);
    let chain = |it: &ClassChain| (it.class.clone(), [Hash(it.before), Hash(it.after)]);
    let mut body = Line::Batch(Header {
        cluster: cluster.clone(),
        export,
        batch,
        first: range.is_first,
        after: range.after.into(),
        after_hash: Hash(range.after_hash),
        last: range.last.into(),
        last_hash: Hash(range.last_hash),
        rows: range.rows,
        chains: range.chains.iter().map(chain).collect(),
    })
    .to_text();
    // A retry that has lost rows gets another name, because an earlier attempt may have stored all of them.
    let suffix = if lost > 0 {
        format!("-lost-{lost}")
    } else {
        String::new()
    };
    let name = format!("{cluster}/{export:016}-{batch:012}{suffix}.jsonl");
    if let Some((after, through)) = trimmed_span(range, &rows) {
        let gap = Gap {
            cluster,
            export,
            batch,
            after: after.into(),
            through: through.into(),
            lost,
        };
        body += &Line::Gap(gap).to_text();
    }
    body.extend(
        rows.into_iter()
            .map(|row| Line::Row(RowLine::new(range.cluster, row)).to_text()),
    );
    Rendered { name, body }
}

/// Returns the cursors before the first and after the last place where the hash chain of a batch is interrupted.
fn trimmed_span(range: &RowRange, rows: &[Row]) -> Option<(Cursor, Cursor)> {
    let (mut span, mut previous) = (None, (range.after, range.after_hash));
    let links = rows.iter().map(|row| (row.cursor(), row.prev_hash, row.hash));
    for (cursor, prev_hash, hash) in links.chain([(range.last, range.last_hash, range.last_hash)]) {
        if prev_hash != previous.1 {
            span = Some((span.map_or(previous.0, |(after, _)| after), cursor));
        }
        previous = (cursor, hash);
    }
    span
}
