//! Journal readers for `palyra_jepsen_check::journal`. They continuously read pages and heads from every replica.
//!
//! Half of the reads are local, so partitioned replicas are read too. A reader usually continues from its last cursor,
//! and sometimes goes back or restarts from the first row.

use std::rc::Rc;
use std::time::Duration;

use palyra_jepsen_check::Kind;
use palyra_jepsen_check::history::Answer as Told;
use palyra_platform as platform;
use palyra_state::journal::{self, Rows};
use palyra_state::{Cursor, Read, meta};
use serde_json::{Value, json};

use crate::chance;
use crate::cluster::{Cluster, Phase};
use crate::recorder::{self, place, told};

/// Maximum rows per response.
const PAGE: usize = 40;
/// Number of earlier cursors that a reader keeps, to go back to.
const PLACES: usize = 16;

/// Repeatedly reads the journal at random replicas until the faults end.
pub(crate) async fn reader(cluster: Rc<Cluster>) {
    let (mut last, mut places): (Option<Cursor>, Vec<Cursor>) = (None, Vec::new());
    while cluster.phase.get() == Phase::Faults {
        platform::sleep(Duration::from_millis(chance::between(50, 400))).await;
        let at = cluster.any_member();
        let after = match chance::below(100) {
            0..65 => last,
            65..80 => places
                .get(usize::try_from(chance::below(PLACES as u64)).unwrap_or(0))
                .copied(),
            80..85 => None,
            _ => {
                read(&cluster, at, "head", json!({}), head).await;
                continue;
            }
        };
        let asked = json!({"after": after.map(place)});
        let seen = move |view: &dyn Read| page(view, after);
        let Some(found) = read(&cluster, at, "tail", asked, seen).await else {
            continue;
        };
        last = cursor(&found).or(after);
        if let Some(last) = last {
            if places.len() == PLACES {
                places.remove(0);
            }
            places.push(last);
        }
    }
}

/// Performs one read, linearizable or local at random, records it, and returns the response.
async fn read(
    cluster: &Cluster,
    at: u64,
    f: &str,
    asked: Value,
    look: impl FnOnce(&dyn Read) -> Value + Send + 'static,
) -> Option<Value> {
    let call = cluster.invoke(f, asked.clone(), Some(at), None);
    let found = if chance::percent(50) {
        cluster.look(at, |view| (view.index(), look(view))).await
    } else {
        cluster.read(at, |view| look(view)).await
    };
    let Some((index, value)) = found else {
        cluster.complete(&call, Kind::Fail, told(asked));
        return None;
    };
    cluster.world.note(format_args!("r{at} answers {f} at {index}"));
    let answer = Told {
        value: value.clone(),
        rev: Some(index),
        ..Told::default()
    };
    cluster.complete_unsaid(&call, Kind::Ok, answer);
    Some(value)
}

/// The cursor of a page's last row.
fn cursor(page: &Value) -> Option<Cursor> {
    let last = page["rows"].as_array()?.last()?;
    Some(Cursor {
        index: last["index"].as_u64()?,
        ordinal: u32::try_from(last["ordinal"].as_u64()?).ok()?,
    })
}

fn page(view: &dyn Read, after: Option<Cursor>) -> Value {
    let from = after.unwrap_or_else(|| journal::complete_after(view));
    let after = after.map(place);
    match journal::rows_after(view, from, PAGE) {
        Rows::Gap { first } => json!({"after": after, "gap": place(first)}),
        Rows::Rows(rows) => {
            let told: Vec<Value> = rows.iter().map(recorder::row).collect();
            json!({"after": after, "rows": told, "end": rows.len() < PAGE})
        }
    }
}

fn head(view: &dyn Read) -> Value {
    let (meta, verified) = (meta(view), journal::verify_all(view));
    let last = meta.journal_last;
    json!({
        "rows": meta.journal_rows,
        "first": place(meta.journal_first),
        "last": place(last),
        "head": meta.journal_head.to_string(),
        "intact": verified.is_ok(),
        "problem": verified.err().map(|broken| broken.to_string()),
    })
}

/// Reads every replica's journal head at the end of the run.
pub(crate) async fn last_heads(cluster: &Cluster) {
    for id in cluster.members() {
        read(cluster, id, "head", json!({}), head).await;
    }
}
