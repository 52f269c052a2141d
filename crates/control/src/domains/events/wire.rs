//! Converts feed requests, events and journal rows to and from wire messages. Filtering is done in `events`.

use std::collections::BTreeMap;

use futures::stream;
use palyra_proto::journal::v1 as wire;
use palyra_proto::journal::v1::stream_events_response::Body;
use palyra_state::{Digest, Id, Read, Row, cluster, dispatch, identity, rollouts, runs};

use super::{Event, Events, EventsRequest};
use crate::base::caller::Answers;
use crate::base::convert;

/// Converts the request of a node or an operator. `connection` is the connection that carries the stream.
pub fn request(ask: wire::StreamEventsRequest, connection: Option<u64>) -> EventsRequest {
    EventsRequest {
        after: ask.after.map(convert::cursor_of),
        from_first: ask.from_first,
        cluster_id: ask.cluster_id,
        action_prefix: ask.action_prefix,
        subject: ask.subject,
        device: ask.device,
        heartbeat_ms: ask.heartbeat_ms.into(),
        connection: connection.unwrap_or_default(),
    }
}

/// Turns the events into a stream of messages. The next event is read only when the transport polls for it.
pub fn stream<M: Send + 'static>(
    events: Events,
    message: impl Fn(Event) -> M + Send + 'static,
) -> Answers<M> {
    Box::pin(stream::unfold(
        (events, message),
        |(mut events, message)| async move {
            let next = events.next().await?.map(&message);
            Some((next, (events, message)))
        },
    ))
}

/// Converts an event of the cluster `cluster_id`.
pub fn event(event: Event, cluster_id: String) -> wire::StreamEventsResponse {
    let body = match event {
        Event::Rows { rows, cursor } => Body::Rows(wire::EventRows {
            rows: rows.into_iter().map(row).collect(),
            cursor: Some(convert::cursor(cursor)),
        }),
        Event::CaughtUp { cursor, read } => Body::CaughtUp(wire::CaughtUp {
            cursor: Some(convert::cursor(cursor)),
            cluster_id,
            read: Some(read),
        }),
        Event::Heartbeat { cursor } => Body::Heartbeat(wire::EventHeartbeat {
            cursor: Some(convert::cursor(cursor)),
        }),
        Event::Gap { first, rescan } => Body::Gap(wire::Gap {
            first: Some(convert::cursor(first)),
            rescan,
        }),
    };
    wire::StreamEventsResponse { body: Some(body) }
}

/// Converts a row. A redacted row has no hashes, and may have no request id.
pub fn row(row: Row) -> wire::Row {
    let whole = row.hash != Digest::ZERO;
    let hash = |digest: Digest| {
        if whole {
            digest.to_bytes().to_vec().into()
        } else {
            bytes::Bytes::new()
        }
    };
    let request_id = if row.request_id.is_zero() {
        String::new()
    } else {
        row.request_id.to_string()
    };
    wire::Row {
        cursor: Some(convert::cursor(row.cursor())),
        at_ms: row.at_ms,
        request_id,
        prev_hash: hash(row.prev_hash),
        hash: hash(row.hash),
        actor: row.actor,
        action: row.action,
        subject: row.subject,
        detail: row.detail.into_iter().collect(),
        names: BTreeMap::new(),
    }
}

/// Adds to each row the names of the devices that it mentions, and returns an id-to-name map. For operators only.
pub(crate) fn add_names<'a>(
    view: &dyn Read,
    rows: impl IntoIterator<Item = &'a mut wire::Row>,
) -> BTreeMap<String, String> {
    let mut known: BTreeMap<Id, Option<String>> = BTreeMap::new();
    for row in rows {
        let texts = row.detail.values().chain([&row.subject, &row.actor]);
        let listed = palyra_state::journal::listed_devices(&row.detail);
        for id in texts
            .map(|text| text.trim_start_matches("node/"))
            .chain(listed)
            .filter_map(Id::parse)
        {
            if let Some(name) = known.entry(id).or_insert_with(|| identity::device_name(view, id)) {
                row.names.insert(id.to_string(), name.clone());
            }
        }
    }
    known
        .into_iter()
        .filter_map(|(id, name)| Some((id.to_string(), name?)))
        .collect()
}

/// Returns the names of the rollouts, jobs and runs that the rows are about, and of all replicas. For operators only.
pub(crate) fn titles<'a>(
    view: &dyn Read,
    rows: impl IntoIterator<Item = &'a wire::Row>,
) -> BTreeMap<String, String> {
    let replicas = cluster::replicas(view).into_iter();
    let mut titles = BTreeMap::from_iter(replicas.map(|it| (format!("replica/{}", it.id), it.name)));
    for row in rows {
        let text = row.detail.get("run").unwrap_or(&row.subject);
        let Some(id) = Id::parse(text).filter(|_| !titles.contains_key(text)) else {
            continue;
        };
        let title = match row.action.split('.').next() {
            Some("rollout") => rollouts::rollout(view, id).map(|it| it.name),
            Some("dispatch") => dispatch::dispatch(view, id).map(|it| it.capability),
            Some("run" | "lease" | "grant") => runs::run(view, id).map(|it| it.tool),
            _ => None,
        };
        titles.extend(title.map(|title| (text.clone(), title)));
    }
    titles
}
