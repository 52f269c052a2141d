//! The event feed: [`Events`] streams journal rows to a node or operator, starting at a cursor.
//!
//! Rows arrive in cursor order and are the same on every replica. `palyra_state::journal::audience` decides which rows
//! a reader may see. Readers also get the cursor up to which the journal was scanned, even if no row matched. Rows are
//! read on demand, in batches, each from a new view. The reader is authorised again before every batch. A replica that
//! has lost quorum contact ends the stream with an error.

pub mod wire;

use std::time::Duration;

use palyra_pki::PeerIdentity;
use palyra_platform as platform;
use palyra_proto::common::v1::ReadInfo;
use palyra_proto::journal::v1::stream_events_response::Body;
use palyra_proto::journal::v1::{StreamEventsRequest, StreamEventsResponse};
use palyra_state::journal::{self, Cursor, Row, Rows, audience};
use palyra_state::rights::permissions::READ;
use palyra_state::{Id, Read, meta};
use prost::Message as _;

use crate::base::caller::{Answers, Caller, Origin};
use crate::base::error::feed::FeedRefusal;
use crate::base::error::{Error, Refusal};
use crate::base::limits::{EVENT_BYTES, TAIL_ROWS};
use crate::base::selector;
use crate::base::viewer::is_viewer;
use crate::components::lists;
use crate::components::readers::{Filter, SubscriptionGuard};
use crate::control::Control;

/// How many rows may be skipped before the reader gets a heartbeat with the new cursor.
const QUIET_ROWS: usize = 4_096;
/// The default heartbeat interval. A reader may request any value from `HEARTBEAT_MIN` to `HEARTBEAT_MAX`.
const HEARTBEAT: Duration = Duration::from_secs(10);
const HEARTBEAT_MIN: Duration = Duration::from_secs(1);
const HEARTBEAT_MAX: Duration = Duration::from_secs(60);

/// The start position and filters of a feed.
#[derive(Debug, Clone, Default)]
pub struct EventsRequest {
    /// Start after this cursor. If `None`, start now, or at the oldest row if `from_first` is set.
    pub after: Option<Cursor>,
    /// Without `after`, start at the oldest retained row.
    pub from_first: bool,
    /// The cluster that issued the cursor `after`. If empty, it is not checked.
    pub cluster_id: String,
    /// Only actions that begin with one of these comma-separated prefixes.
    pub action_prefix: String,
    /// Only rows with this subject. Empty matches all.
    pub subject: String,
    /// Only rows about this device. Empty matches all. A node must leave it empty.
    pub device: String,
    /// The heartbeat interval in milliseconds. 0 means ten seconds.
    pub heartbeat_ms: u64,
    /// The connection that carries the stream; 0 when it is not known.
    pub connection: u64,
}

/// One message of the feed.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// At least one row, and the cursor to resume from.
    Rows {
        /// The rows, in cursor order.
        rows: Vec<Row>,
        /// The journal was scanned up to this cursor.
        cursor: Cursor,
    },
    /// The reader has received everything that had happened when the stream began.
    CaughtUp {
        /// The journal was scanned up to this cursor.
        cursor: Cursor,
        /// How fresh this replica's state is.
        read: ReadInfo,
    },
    /// No row matched the reader's filter up to the cursor.
    Heartbeat {
        /// The journal was scanned up to this cursor.
        cursor: Cursor,
    },
    /// Rows after the reader's cursor were trimmed.
    Gap {
        /// The journal is complete from this row on. Older audit rows that are still retained are sent first.
        first: Cursor,
        /// The log index at which the client should list the records again, to replace the events that it missed.
        rescan: u64,
    },
}

/// The authenticated reader of a feed.
#[derive(Debug)]
enum Subscriber {
    Node { peer: PeerIdentity, device_id: Id },
    Operator { peer: PeerIdentity, is_viewer: bool },
}

/// A reader of the feed.
#[derive(Debug)]
pub struct Events {
    control: Control,
    who: Subscriber,
    filter: Filter,
    guard: SubscriptionGuard,
    at: Cursor,
    /// The end of the last gap that was reported to the reader.
    warned: Cursor,
    heartbeat: Duration,
    /// There may be unread rows after `at`.
    behind: bool,
    caught_up: bool,
    /// The number of rows scanned since the last event.
    quiet: usize,
    over: bool,
}

impl Control {
    /// Opens the feed for a node, which sees rows about itself and rows meant for all nodes.
    ///
    /// Fails if the caller is not admitted, or with a [`FeedRefusal`] or [`Error::Busy`].
    pub async fn node_events(
        &self,
        peer: &PeerIdentity,
        device_id: &str,
        request: EventsRequest,
    ) -> Result<Events, Error> {
        let Caller::Node { device_id, .. } = self.admit_node_as(peer, device_id)? else {
            return Err(Error::Internal(
                "a node's admission answered another caller".to_owned(),
            ));
        };
        if !request.device.is_empty() {
            let next = "leave it empty: a node sees its own rows";
            return Err(Error::invalid("device", "a node names a device", next));
        }
        let who = Subscriber::Node {
            peer: peer.clone(),
            device_id,
        };
        self.open_events(who, request).await
    }

    /// Opens the feed for an operator. Fails like [`Control::node_events`].
    pub async fn operator_events(
        &self,
        peer: &PeerIdentity,
        request: EventsRequest,
    ) -> Result<Events, Error> {
        let is_viewer = self.is_reader_limited(peer)?;
        let peer = peer.clone();
        self.open_events(Subscriber::Operator { peer, is_viewer }, request)
            .await
    }

    /// Like [`Control::operator_events`], with wire messages.
    pub async fn stream_events(
        &self,
        origin: Origin,
        request: StreamEventsRequest,
    ) -> Result<Answers<StreamEventsResponse>, Error> {
        let request = wire::request(request, Some(origin.connection));
        let events = self.operator_events(&origin.peer, request).await?;
        let (cluster_id, control) = (self.present_id().to_string(), self.clone());
        Ok(wire::stream(events, move |event| {
            let mut message = wire::event(event, cluster_id.clone());
            if let Some(Body::Rows(part)) = &mut message.body {
                wire::add_names(&control.replica().view(), &mut part.rows);
            }
            message
        }))
    }

    /// Admits the reader of a feed, and returns whether some details are hidden from them.
    fn is_reader_limited(&self, peer: &PeerIdentity) -> Result<bool, Error> {
        Ok(is_viewer(&self.admit_operator(peer, READ)?))
    }

    async fn open_events(&self, who: Subscriber, request: EventsRequest) -> Result<Events, Error> {
        lists::journal::check_prefixes(&request.action_prefix)?;
        let own = self.present_id().to_string();
        if !request.cluster_id.is_empty() && request.cluster_id != own {
            let found = request.cluster_id.chars().take(64).collect();
            return Err(FeedRefusal::Elsewhere { found, expected: own }.into());
        }
        let view = self.replica().view();
        let device = match request.device.as_str() {
            "" => None,
            named => Some(selector::node(&view, named)?),
        };
        drop(view);
        let filter = Filter {
            action_prefix: request.action_prefix,
            subject: request.subject,
            device,
        };
        let (identity, node) = match &who {
            Subscriber::Node { device_id, .. } => (device_id.to_string(), Some(*device_id)),
            Subscriber::Operator { peer, .. } => (
                self.holder_of(&self.admit_operator_local(peer)?).to_string(),
                None,
            ),
        };
        if let Some(after) = request.after {
            self.reached(after).await?;
        }
        // Subscribe before taking the view, so that every row is either in the view or signalled to the subscription.
        let guard = self
            .readers()
            .enter(identity, node, filter.clone(), request.connection)?;
        let view = self.replica().view();
        let at = match request.after {
            // Deliberate bug for the fault harness: the reader resumes one entry too late.
            Some(after) if palyra_fault::planted("resume-off-by-one") => Cursor {
                index: after.index + 1,
                ..after
            },
            Some(after) => after,
            None if request.from_first => beginning(&view),
            None => end_of(&view),
        };
        let heartbeat = match request.heartbeat_ms {
            0 => HEARTBEAT,
            asked => Duration::from_millis(asked).clamp(HEARTBEAT_MIN, HEARTBEAT_MAX),
        };
        Ok(Events {
            control: self.clone(),
            who,
            filter,
            guard,
            at,
            warned: Cursor::default(),
            heartbeat,
            behind: true,
            caught_up: false,
            quiet: 0,
            over: false,
        })
    }

    /// Ensures that this replica has applied the entry of a cursor, which may come from another replica.
    async fn reached(&self, after: Cursor) -> Result<(), Error> {
        let applied = || meta(&self.replica().view()).index;
        if after.index <= applied() {
            return Ok(());
        }
        // A genuine cursor refers to a committed entry, so after a read barrier that entry must be applied here.
        let confirmed = self.barrier().await.is_ok();
        let applied = applied();
        if after.index <= applied {
            return Ok(());
        }
        let cursor = format!("{}.{}", after.index, after.ordinal);
        Err(if confirmed {
            FeedRefusal::Beyond { cursor, applied }.into()
        } else {
            FeedRefusal::NotYet { cursor, applied }.into()
        })
    }
}

/// Returns the start cursor for reading the whole journal. It causes a gap only if rows between retained rows are
/// missing.
pub(crate) fn beginning(view: &dyn Read) -> Cursor {
    let meta = meta(view);
    if meta.journal_trimmed < meta.journal_first {
        meta.journal_trimmed
    } else {
        Cursor::default()
    }
}

/// Returns the next rows after `at`, or a gap if matching rows were trimmed and the reader has not been told yet.
///
/// `warned` is the end of the last reported gap. Within that gap, the reader still gets any retained audit rows.
pub(crate) fn read_on(view: &dyn Read, at: &mut Cursor, warned: &mut Cursor, prefixes: &str) -> Rows {
    if at < warned {
        let mut rows = journal::held_after(view, *at, TAIL_ROWS);
        rows.retain(|row| row.cursor() <= *warned);
        if !rows.is_empty() {
            return Rows::Rows(rows);
        }
        *at = *warned;
    }
    if *at < journal::complete_after(view) {
        let trimmed = journal::complete_after_for(view, prefixes);
        if *at < trimmed {
            *warned = trimmed;
            return Rows::Gap {
                first: journal::first_after(view, trimmed),
            };
        }
    }
    Rows::Rows(journal::held_after(view, *at, TAIL_ROWS))
}

/// Returns the cursor at the end of the view's journal.
fn end_of(view: &dyn Read) -> Cursor {
    meta(view).journal_last.max(journal::complete_after(view))
}

impl Events {
    /// Returns the next event, or `None` after an error or when this replica stops. Cancel safe.
    pub async fn next(&mut self) -> Option<Result<Event, Error>> {
        if self.over {
            return None;
        }
        self.guard.subscription.asks();
        let next = self.step().await;
        match &next {
            Some(Ok(_)) => self.guard.subscription.handed(),
            _ => self.over = true,
        }
        next
    }

    /// Returns the cursor up to which the journal was scanned.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.at
    }

    async fn step(&mut self) -> Option<Result<Event, Error>> {
        loop {
            if self.guard.subscription.has_stalled() {
                return Some(Err(FeedRefusal::Stalled.into()));
            }
            if self.control.is_stopping() {
                return None;
            }
            // Authorise at every step, so that a revocation or a role change takes effect at once.
            if let Err(error) = self.admit() {
                return Some(Err(error));
            }
            if self.behind {
                if let Some(event) = self.look() {
                    return Some(Ok(event));
                }
                // Yield, so that a long scan over rows that do not match does not hog the thread.
                tokio::task::yield_now().await;
                continue;
            }
            if let Some(event) = self.wait().await {
                return Some(Ok(event));
            }
        }
    }

    fn admit(&mut self) -> Result<(), Error> {
        match &mut self.who {
            Subscriber::Node { peer, .. } => self.control.admit_node(peer).map(drop),
            Subscriber::Operator { peer, is_viewer } => {
                *is_viewer = self.control.is_reader_limited(peer)?;
                Ok(())
            }
        }
    }

    /// Scans the next batch of rows, and returns an event if there is something to send.
    fn look(&mut self) -> Option<Event> {
        let view = self.control.replica().view().whole();
        let rows = match read_on(&view, &mut self.at, &mut self.warned, &self.filter.action_prefix) {
            Rows::Gap { first } => {
                self.caught_up = false;
                let rescan = meta(&view).index;
                return Some(Event::Gap { first, rescan });
            }
            Rows::Rows(rows) => rows,
        };
        if rows.is_empty() {
            self.behind = false;
            self.at = self.at.max(end_of(&view));
            if std::mem::replace(&mut self.caught_up, true) {
                return None;
            }
            let read = self.control.read_info(meta(&view).index);
            let cursor = self.at;
            return Some(Event::CaughtUp { cursor, read });
        }
        drop(view);
        let seen = self.shown(rows);
        let cursor = self.at;
        if !seen.is_empty() {
            self.quiet = 0;
            return Some(Event::Rows { rows: seen, cursor });
        }
        if self.quiet < QUIET_ROWS {
            return None;
        }
        self.quiet = 0;
        Some(Event::Heartbeat { cursor })
    }

    /// Returns the rows that the reader may see, as many as fit in one message.
    fn shown(&mut self, rows: Vec<Row>) -> Vec<Row> {
        let mut seen = Vec::new();
        let mut bytes = 0;
        for row in rows {
            if let Some(shown) = self.see(&row) {
                let size = shown.encoded_len();
                if bytes + size > EVENT_BYTES && !seen.is_empty() {
                    break;
                }
                bytes += size;
                seen.push(shown);
            }
            self.at = row.cursor();
            self.quiet += 1;
        }
        seen
    }

    fn see(&self, row: &Row) -> Option<Row> {
        if !self.filter.wants(row) || !palyra_state::teams::may_see_row(self.control.teams(), row) {
            return None;
        }
        match &self.who {
            Subscriber::Node { device_id, .. } => audience::for_node(row, *device_id),
            Subscriber::Operator { is_viewer: true, .. } => Some(audience::for_viewer(row)),
            Subscriber::Operator { .. } => Some(row.clone()),
        }
    }

    /// Waits until a matching row is signalled or a heartbeat is due.
    async fn wait(&mut self) -> Option<Event> {
        let (waiting, looked_at) = self.control.readers().take(&self.guard.subscription);
        if let Some(before) = waiting {
            // Skip ahead to `before`: the feed loop has already found that no earlier unread row matches this reader.
            self.at = self.at.max(before);
            self.behind = true;
            return None;
        }
        self.at = self.at.max(looked_at);
        let mut stopping = self.control.stopping();
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => None,
            () = self.guard.subscription.woken() => None,
            () = platform::sleep(self.heartbeat) => {
                let (waiting, looked_at) = self.control.readers().take(&self.guard.subscription);
                if let Some(before) = waiting {
                    self.at = self.at.max(before);
                    self.behind = true;
                    return None;
                }
                self.at = self.at.max(looked_at);
                Some(Event::Heartbeat { cursor: self.at })
            }
        }
    }
}

impl From<FeedRefusal> for Error {
    fn from(refusal: FeedRefusal) -> Error {
        Error::Refused(Refusal::Feed(refusal))
    }
}
