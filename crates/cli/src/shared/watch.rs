//! Watches a list: prints it once and then its changes, failing over between replicas.
//!
//! The journal's feed signals that something changed, and the list is then fetched again at that index. Heartbeats
//! produce no journal rows, so watching an idle cluster costs nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_client::{Client, Event, Events};
use palyra_proto::journal::v1::{Cursor, StreamEventsRequest};
use tokio::time::{Instant, timeout_at};

use crate::shared::failure::Result;
use crate::shared::output::{Change, Out, Record, Source, note};

/// How long changes are batched before the list is fetched again.
const GATHER: Duration = Duration::from_millis(100);
/// The delay before retrying a fetch that no replica could serve.
const AGAIN: Duration = Duration::from_secs(1);

/// Prints the last `limit` entries of the list that `fetch` returns, then its changes until interrupted.
///
/// Fails if the first fetch fails, or on a non-retryable error. If replicas become unreachable, even all of them, it
/// reports that and keeps waiting.
pub(crate) async fn watch<T, F>(client: &Client, out: Out, limit: usize, fetch: F) -> Result
where
    T: Record + Clone,
    F: AsyncFn(Client) -> Result<(Vec<T>, Source)>,
{
    let (items, source) = fetch(client.clone()).await?;
    let shown = &items[items.len().saturating_sub(limit)..];
    let listed: Vec<(Change, &T)> = shown.iter().map(|item| (Change::Listed, item)).collect();
    let mut widths = Vec::new();
    out.changes(&listed, source.index, &mut widths)?;
    let mut known = by_key(items);
    let mut index = source.index;
    let mut feed = client.events(after(index), None);
    loop {
        changed(&mut feed, &mut index).await?;
        let (items, source) = loop {
            match fetch(client.clone().at_least(index)).await {
                Ok(list) => break list,
                Err(failure) if failure.is_retryable() => {
                    note(&format!("{}; still watching", failure.words()))
                }
                Err(failure) => return Err(failure),
            }
            tokio::time::sleep(AGAIN).await;
        };
        let next = by_key(items);
        let changes = difference(&known, &next)?;
        if !changes.is_empty() {
            out.changes(&changes, source.index, &mut widths)?;
        }
        index = index.max(source.index);
        known = next;
    }
}

/// Calls `ask` after every change until it returns a value.
///
/// Fails on a non-retryable error. If replicas become unreachable, it reports that and keeps waiting.
pub(crate) async fn until<T>(client: &Client, ask: impl AsyncFn(Client) -> Result<Option<T>>) -> Result<T> {
    let mut feed = client.events(StreamEventsRequest::default(), None);
    let mut index = loop {
        match feed.next().await? {
            Event::CaughtUp { index } => break index,
            event => tell(&event),
        }
    };
    loop {
        match ask(client.clone().at_least(index)).await {
            Ok(Some(answer)) => return Ok(answer),
            Ok(None) => changed(&mut feed, &mut index).await?,
            Err(failure) if failure.is_retryable() => {
                note(&format!("{}; still waiting", failure.words()));
                tokio::time::sleep(AGAIN).await;
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// The feed request for all events after log index `index`.
pub(crate) fn after(index: u64) -> StreamEventsRequest {
    let ordinal = u32::MAX;
    StreamEventsRequest {
        after: Some(Cursor { index, ordinal }),
        ..StreamEventsRequest::default()
    }
}

/// Waits for new journal rows, and batches those that arrive close together.
pub(crate) async fn changed(feed: &mut Events, index: &mut u64) -> Result {
    // Start the batch timer at the first change and never extend it, so that a busy cluster still produces output.
    let mut until = None;
    loop {
        let event = match until {
            Some(until) => match timeout_at(until, feed.next()).await {
                Ok(event) => event?,
                Err(_) => return Ok(()),
            },
            None => feed.next().await?,
        };
        match event {
            Event::Rows(rows) => {
                *index = rows
                    .iter()
                    .filter_map(|row| row.cursor)
                    .fold(*index, |max, at| max.max(at.index));
                until.get_or_insert_with(|| Instant::now() + GATHER);
            }
            // Skip the missing rows silently, because the next fetch of the list includes their effects.
            Event::Gap { rescan, .. } => {
                *index = (*index).max(rescan);
                feed.go_on_after(rescan);
                until.get_or_insert_with(|| Instant::now() + GATHER);
            }
            event => tell(&event),
        }
    }
}

/// Prints a note when the feed loses its replica or resumes at another one.
pub(crate) fn tell(event: &Event) {
    match event {
        Event::Moved { endpoint, cause } => note(&format!("continuing at {endpoint} ({cause})")),
        Event::Lost { cause } => note(&format!("{cause}; still trying")),
        Event::Rows(_) | Event::Gap { .. } | Event::CaughtUp { .. } => {}
    }
}

fn by_key<T: Record>(items: Vec<T>) -> BTreeMap<String, T> {
    items.into_iter().map(|item| (item.key(), item)).collect()
}

/// The changes between two lists, compared by key and by serialised content.
fn difference<'a, T: Record>(
    before: &'a BTreeMap<String, T>,
    after: &'a BTreeMap<String, T>,
) -> Result<Vec<(Change, &'a T)>> {
    let mut changes = Vec::new();
    for (key, item) in after {
        match before.get(key) {
            None => changes.push((Change::Added, item)),
            Some(old) if content(old) != content(item) => changes.push((Change::Changed, item)),
            Some(_) => {}
        }
    }
    changes.extend(
        before
            .iter()
            .filter(|(key, _)| !after.contains_key(*key))
            .map(|(_, item)| (Change::Removed, item)),
    );
    Ok(changes)
}

fn content<T: Record>(item: &T) -> Option<serde_json::Value> {
    let mut value = serde_json::to_value(item).ok()?;
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, _| !T::VOLATILE.contains(&name.as_str()));
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::table::{Field, column};
    use serde::Serialize;

    #[derive(Clone, Serialize)]
    struct Thing(&'static str, u32);

    impl Record for Thing {
        const COLUMNS: &'static [Field<Self>] = &[column("ID").cell(|row, _| row.0.to_owned())];
        fn key(&self) -> String {
            self.0.to_owned()
        }
    }

    #[test]
    fn list_watch_reports_only_added_changed_and_removed_items() {
        let before = by_key(vec![Thing("a", 1), Thing("b", 1), Thing("c", 1)]);
        let after = by_key(vec![Thing("a", 1), Thing("b", 2), Thing("d", 1)]);
        let changes: Vec<(Change, &str)> = difference(&before, &after)
            .unwrap()
            .into_iter()
            .map(|(change, item)| (change, item.0))
            .collect();
        assert_eq!(
            changes,
            [
                (Change::Changed, "b"),
                (Change::Added, "d"),
                (Change::Removed, "c")
            ]
        );
    }
}
