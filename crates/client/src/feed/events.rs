//! A feed of the cluster's events ([`Events`]) that resumes at another replica when its connection is lost.
//!
//! Each row is delivered once and in order across reconnects, or the feed fails. Rows that were trimmed before they
//! were read are reported as a gap, with the log index at which to resynchronise. Only one message is buffered.
//!
//! ```no_run
//! # async fn example(client: palyra_client::Client) -> Result<(), palyra_client::Error> {
//! use palyra_client::Event;
//! use palyra_proto::journal::v1::StreamEventsRequest;
//!
//! // Start from now. To resume from a saved `Bookmark`, use `bookmark.request()`.
//! let request = StreamEventsRequest { action_prefix: "dispatch.".into(), ..Default::default() };
//! let mut events = client.events(request, None);
//! loop {
//!     match events.next().await? {
//!         Event::Rows(rows) => {
//!             for row in rows {
//!                 println!("{} {}", row.action, row.subject);
//!             }
//!             // Save the bookmark only after the rows have been processed.
//!             println!("resume after {}", events.bookmark().expect("there is one after rows"));
//!         }
//!         Event::Gap { rescan, .. } => {
//!             // List the objects with `client.at_least(rescan)`, then resume after that list's index:
//!             events.go_on_after(rescan);
//!         }
//!         Event::CaughtUp { .. } | Event::Moved { .. } | Event::Lost { .. } => {}
//!     }
//! }
//! # }
//! ```

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use palyra_proto::common::v1::ReadInfo;
use palyra_proto::journal::v1::stream_events_response::Body;
use palyra_proto::journal::v1::{Cursor, Row, StreamEventsRequest, StreamEventsResponse};
use tokio::time::timeout;

use super::journal;
use super::reconnect::{OpenOutcome, OpenStream, Reconnector};
use crate::client::Client;
use crate::error::{Class, E_OUT_OF_ORDER, Error, Failure, classify};

/// The heartbeat interval that the client requests by default.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// The client treats a replica as failed after this many missed heartbeats.
const SILENT_HEARTBEATS: u32 = 3;

/// An item of the event feed, returned by [`Events::next`].
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// Journal rows, oldest first. Never empty.
    Rows(Vec<Row>),
    /// The feed has delivered every row that existed when it was opened.
    CaughtUp {
        /// The log index up to which all rows were delivered.
        index: u64,
    },
    /// The reader missed rows, because the rows before `first` were trimmed.
    Gap {
        /// The oldest stored row, at which the feed continues.
        first: Cursor,
        /// To resynchronise, list the objects at this log index or later, then call [`Events::go_on_after`].
        rescan: u64,
    },
    /// No replica can serve the feed, and the client keeps retrying. Reported once per outage.
    Lost {
        /// Why the last attempt to connect failed.
        cause: String,
    },
    /// The feed has resumed on a new connection.
    Moved {
        /// The `host:port` of the replica that now serves the feed.
        endpoint: String,
        /// Why the previous stream closed.
        cause: String,
    },
}

/// A position in one cluster's event feed that can be saved as text: `<cluster id>/<index>.<ordinal>`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bookmark {
    /// The id of the cluster that the cursor belongs to.
    pub cluster_id: String,
    /// The position up to which the feed has been read. It may be past the last row if later rows were filtered out.
    pub cursor: Cursor,
}

impl Bookmark {
    /// Returns a request that resumes the feed at this bookmark.
    #[must_use]
    pub fn request(&self) -> StreamEventsRequest {
        StreamEventsRequest {
            after: Some(self.cursor),
            cluster_id: self.cluster_id.clone(),
            ..StreamEventsRequest::default()
        }
    }
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cursor { index, ordinal } = self.cursor;
        write!(f, "{}/{index}.{ordinal}", self.cluster_id)
    }
}

impl FromStr for Bookmark {
    type Err = Error;

    fn from_str(text: &str) -> Result<Bookmark, Error> {
        let parts = || {
            let (cluster_id, cursor) = text.split_once('/')?;
            let (index, ordinal) = cursor.split_once('.')?;
            let cursor = Cursor {
                index: index.parse().ok()?,
                ordinal: ordinal.parse().ok()?,
            };
            crate::ids::is_ulid(cluster_id).then(|| Bookmark {
                cluster_id: cluster_id.to_owned(),
                cursor,
            })
        };
        parts().ok_or_else(|| {
            Error::local(
                Class::Invalid,
                format!("{text:?} is not a valid feed position"),
                "write CLUSTER/INDEX.ORDINAL, as it was printed",
            )
        })
    }
}

/// A feed of the cluster's events that reconnects automatically. Created by [`Client::events`].
#[derive(Debug)]
pub struct Events {
    reconnector: Reconnector,
    request: StreamEventsRequest,
    stream: Option<Box<OpenStream<StreamEventsResponse>>>,
    ready: VecDeque<Event>,
    /// The cursor of the last delivered row, across all replicas.
    delivered: Option<Cursor>,
    heartbeat: Duration,
    read: Option<ReadInfo>,
}

impl Client {
    /// Opens the event feed at the position in `request`. The feed fails once no replica has been reachable for
    /// `patience`. With `None`, it retries forever.
    #[must_use]
    pub fn events(&self, request: StreamEventsRequest, patience: Option<Duration>) -> Events {
        let mut request = request;
        if request.heartbeat_ms == 0 {
            request.heartbeat_ms = u32::try_from(HEARTBEAT.as_millis()).unwrap_or(u32::MAX);
        }
        Events {
            heartbeat: Duration::from_millis(request.heartbeat_ms.into()),
            reconnector: Reconnector::new(self.clone(), patience),
            request,
            stream: None,
            ready: VecDeque::new(),
            delivered: None,
            read: None,
        }
    }
}

fn place(cursor: &Cursor) -> (u64, u32) {
    (cursor.index, cursor.ordinal)
}

impl Events {
    /// Returns the next event. Cancel safe.
    ///
    /// # Errors
    /// Fails if a replica rejects the request; with [`Class::Unreachable`] or [`Class::Unavailable`] when `patience`
    /// expires; and with `E1074` if rows arrive twice or out of order.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            let Some(open) = &mut self.stream else {
                self.open().await?;
                continue;
            };
            let silent = crate::link::stretch(self.heartbeat * SILENT_HEARTBEATS);
            match timeout(silent, open.stream.message()).await {
                Ok(Ok(Some(message))) => self.take(message)?,
                Ok(Ok(None)) => self.lose("the replica ended the stream".to_owned()).await,
                Err(_) => self.lose("the replica went silent".to_owned()).await,
                Ok(Err(status)) => match classify(&status) {
                    Failure::Answered(error) if !error.retryable => return Err(error),
                    Failure::Answered(error) => self.lose(error.message).await,
                    Failure::Lost { cause, .. } => self.lose(cause).await,
                },
            }
        }
    }

    /// Returns the position to resume from. `None` until the cursor and the cluster id are both known, from the request
    /// or from the first [`Event::CaughtUp`].
    #[must_use]
    pub fn bookmark(&self) -> Option<Bookmark> {
        let cursor = self.request.after?;
        let cluster_id = self.request.cluster_id.clone();
        (!cluster_id.is_empty()).then_some(Bookmark { cluster_id, cursor })
    }

    /// Returns the cursor after which the feed continues, or `None` if it is not known yet.
    #[must_use]
    pub fn cursor(&self) -> Option<Cursor> {
        self.request.after
    }

    /// Returns the read metadata (log index, replica and staleness) of the last [`Event::CaughtUp`].
    #[must_use]
    pub fn read(&self) -> Option<ReadInfo> {
        self.read
    }

    /// Returns the `host:port` of the replica that serves the feed, or `None` while disconnected.
    #[must_use]
    pub fn endpoint(&self) -> Option<&str> {
        self.stream.as_ref().map(|open| open.endpoint.as_str())
    }

    /// Skips all rows up to and including log index `index`, which the caller has already seen. Never moves back.
    pub fn go_on_after(&mut self, index: u64) {
        let ordinal = u32::MAX;
        self.advance(Some(Cursor { index, ordinal }));
        self.delivered = self.delivered.later(self.request.after);
        self.ready.retain(|event| !matches!(event, Event::Rows(_)));
        self.stream = None;
    }

    /// Disconnects from the current replica. The feed resumes at another replica if possible.
    pub fn leave(&mut self, cause: &str) {
        if let Some(open) = self.stream.take() {
            self.reconnector.leave(open, cause);
        }
    }

    fn take(&mut self, message: StreamEventsResponse) -> Result<(), Error> {
        match message.body {
            Some(Body::Rows(rows)) => {
                self.in_order(&rows.rows)?;
                self.advance(rows.cursor.or(self.delivered));
                if !rows.rows.is_empty() {
                    self.reconnector.reset_backoff();
                    self.ready.push_back(Event::Rows(rows.rows));
                }
            }
            Some(Body::CaughtUp(caught_up)) => {
                self.advance(caught_up.cursor);
                self.request.cluster_id = caught_up.cluster_id;
                self.read = caught_up.read;
                let index = caught_up.read.map_or(0, |read| read.index);
                self.ready.push_back(Event::CaughtUp { index });
            }
            Some(Body::Heartbeat(heartbeat)) => {
                self.reconnector.reset_backoff();
                self.advance(heartbeat.cursor);
            }
            Some(Body::Gap(gap)) => {
                let (first, rescan) = (gap.first.unwrap_or_default(), gap.rescan);
                self.ready.push_back(Event::Gap { first, rescan });
            }
            // Ignore message types that a newer release has added.
            None => {}
        }
        Ok(())
    }

    /// Checks that each row's cursor is greater than that of every row delivered before.
    fn in_order(&mut self, rows: &[Row]) -> Result<(), Error> {
        for row in rows {
            let cursor = row.cursor.unwrap_or_default();
            let before = self.delivered.later(self.request.after);
            if let Some(before) = before.filter(|before| place(&cursor) <= place(before)) {
                let message = format!(
                    "the feed delivered row {}.{} after {}.{}: rows must be in order",
                    cursor.index, cursor.ordinal, before.index, before.ordinal
                );
                let next =
                    "report this with the replicas' logs; palyra journal verify checks the journal itself";
                return Err(Error::new(Class::Internal, E_OUT_OF_ORDER, message).with_next(next));
            }
            self.delivered = Some(cursor);
        }
        Ok(())
    }

    /// Moves the cursor forward only, because a heartbeat's cursor may be older than the last row.
    fn advance(&mut self, to: Option<Cursor>) {
        self.request.after = self.request.after.later(to);
        self.request.from_first &= self.request.after.is_none();
    }

    async fn lose(&mut self, cause: String) {
        if let Some(open) = self.stream.take() {
            self.reconnector.lose(open, cause).await;
        }
    }

    async fn open(&mut self) -> Result<(), Error> {
        let request = self.request.clone();
        let tried = self
            .reconnector
            .open(|channel| async move { journal(channel).stream_events(request).await })
            .await?;
        match tried {
            OpenOutcome::Open { open, cause } => {
                if let Some(cause) = cause {
                    let endpoint = open.endpoint.clone();
                    self.ready.push_back(Event::Moved { endpoint, cause });
                }
                self.stream = Some(open);
            }
            OpenOutcome::Lost { cause } => self.ready.push_back(Event::Lost { cause }),
            OpenOutcome::Again => {}
        }
        Ok(())
    }
}

/// Picks the later of two optional cursors.
trait Later {
    fn later(self, other: Self) -> Self;
}

impl Later for Option<Cursor> {
    fn later(self, other: Option<Cursor>) -> Option<Cursor> {
        match (self, other) {
            (Some(one), Some(two)) => Some(if place(&one) >= place(&two) { one } else { two }),
            (one, two) => one.or(two),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::{ConnectOptions, enrol_recording};
    use crate::pool::{Endpoints, Pool};
    use palyra_pki::tls::SeenServer;
    use palyra_proto::journal::v1::{EventHeartbeat, EventRows, Gap};

    fn events(request: StreamEventsRequest) -> Events {
        let tls = enrol_recording(SeenServer::new()).unwrap();
        let pool = Pool::new(
            &Endpoints::parse("127.0.0.1:1").unwrap(),
            tls,
            ConnectOptions::default(),
        );
        Client::over(pool).events(request, Some(Duration::ZERO))
    }

    fn at(index: u64, ordinal: u32) -> Cursor {
        Cursor { index, ordinal }
    }

    fn rows(cursors: &[Cursor], up_to: Cursor) -> StreamEventsResponse {
        let row = |cursor: &Cursor| Row {
            cursor: Some(*cursor),
            ..Row::default()
        };
        let rows = EventRows {
            rows: cursors.iter().map(row).collect(),
            cursor: Some(up_to),
        };
        StreamEventsResponse {
            body: Some(Body::Rows(rows)),
        }
    }

    fn heartbeat(cursor: Cursor) -> StreamEventsResponse {
        let heartbeat = EventHeartbeat { cursor: Some(cursor) };
        StreamEventsResponse {
            body: Some(Body::Heartbeat(heartbeat)),
        }
    }

    #[test]
    fn heartbeats_never_move_the_feed_cursor_backwards() {
        let mut events = events(StreamEventsRequest {
            from_first: true,
            ..StreamEventsRequest::default()
        });
        events.take(rows(&[at(3, 0), at(3, 1)], at(5, 0))).unwrap();
        assert_eq!(events.cursor(), Some(at(5, 0)), "as far as was looked");
        assert!(!events.request.from_first, "counts until there is a cursor");
        events.take(heartbeat(at(9, 2))).unwrap();
        events.take(heartbeat(at(7, 0))).unwrap();
        assert_eq!(events.cursor(), Some(at(9, 2)));
    }

    #[test]
    fn event_feed_fails_on_a_duplicate_or_out_of_order_row() {
        for again in [at(3, 1), at(3, 0), at(2, 9)] {
            let mut events = events(StreamEventsRequest::default());
            events.take(rows(&[at(3, 0), at(3, 1)], at(3, 1))).unwrap();
            let error = events.take(rows(&[again], again)).unwrap_err();
            assert_eq!((error.code.as_str(), error.retryable), (E_OUT_OF_ORDER, false));
        }
        let mut events = events(StreamEventsRequest {
            after: Some(at(4, 0)),
            ..StreamEventsRequest::default()
        });
        assert!(
            events.take(rows(&[at(4, 0)], at(4, 0))).is_err(),
            "the first one, too"
        );
    }

    #[tokio::test]
    async fn event_feed_can_resume_at_a_later_index_after_a_gap() {
        let mut events = events(StreamEventsRequest {
            after: Some(at(1, 0)),
            ..StreamEventsRequest::default()
        });
        let gap = Gap {
            first: Some(at(8, 0)),
            rescan: 12,
        };
        events
            .take(StreamEventsResponse {
                body: Some(Body::Gap(gap)),
            })
            .unwrap();
        events.take(rows(&[at(8, 0)], at(8, 0))).unwrap();
        assert_eq!(
            events.next().await.unwrap(),
            Event::Gap {
                first: at(8, 0),
                rescan: 12
            }
        );
        events.go_on_after(12);
        assert_eq!(events.cursor(), Some(at(12, u32::MAX)));
        assert!(
            events.ready.is_empty(),
            "what the list has shown is not delivered again"
        );
        assert!(events.take(rows(&[at(12, 3)], at(12, 3))).is_err());
        assert!(events.take(rows(&[at(13, 0)], at(13, 0))).is_ok());
    }

    #[test]
    fn feed_bookmark_can_be_printed_and_parsed_back() {
        let text = "01ARZ3NDEKTSV4RRFFQ69G5FAV/81.2";
        let bookmark: Bookmark = text.parse().unwrap();
        assert_eq!(bookmark.to_string(), text);
        assert_eq!(bookmark.request().after, Some(at(81, 2)));
        for bad in ["81.2", "x/81.2", "01ARZ3NDEKTSV4RRFFQ69G5FAV/81", ""] {
            assert!(bad.parse::<Bookmark>().is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn event_feed_fails_when_no_replica_is_reachable_in_time() {
        let error = events(StreamEventsRequest::default()).next().await.unwrap_err();
        assert_eq!(error.class, Class::Unreachable);
    }
}
