//! [`Batch`]: the messages and memo changes of one pass for one receiver, and the rules for when a digest is sent.
//!
//! Events of one type are gathered until none has come for a quiet time, and each type has a rate limit. Both use log
//! time and the memo, so a new leader continues where the old one stopped. A rate limit delays events and drops none.

use palyra_state::limits::{MINUTE, SECOND};
use palyra_state::notify::{self, Event, Item, MemoChange, Receiver, Severity};
use palyra_state::{Cursor, Read, limits};
use prost::Message;

use crate::extras::notify::events;
use crate::extras::notify::format::{SUMMARY, one_line, one_line_with_end};

/// The quiet time that closes a digest.
pub(super) const QUIET: u64 = 2 * SECOND;
/// The number of messages of one type that may be sent in quick succession.
const BURST: u64 = 10;
/// The time between messages of one type after a burst.
const PACE: u64 = MINUTE;
/// The number of items in a digest.
pub(super) const ITEMS: usize = 20;

/// The times of the first and the last of the gathered events.
#[derive(Clone, Copy, Default)]
pub(super) struct Window {
    first: u64,
    pub(super) last: u64,
}

impl Window {
    pub(super) fn add(&mut self, at: u64) {
        self.first = if self.last == 0 { at } else { self.first.min(at) };
        self.last = self.last.max(at);
    }

    /// Whether gathering is over. A steady stream of events cannot keep the window open.
    fn is_closed(self, now: u64, quiet: u64) -> bool {
        now >= (self.last + quiet).min(self.first + 5 * quiet)
    }
}

/// The memo row of an event type.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Sent {
    /// When a whole burst is allowed again.
    #[prost(uint64, tag = "1")]
    rested_at: u64,
    /// The journal rows up to this cursor have been reported.
    #[prost(message, required, tag = "2")]
    pub(super) cursor: Cursor,
    /// The events up to this time have been reported, even if they have no memo row.
    #[prost(uint64, tag = "3")]
    pub(super) until: u64,
}

/// One event, before it becomes a message or an item of a digest.
#[derive(Clone, Default)]
pub(super) struct Report {
    pub(super) severity: Severity,
    pub(super) title: String,
    /// The command that shows more or fixes the problem; may be empty.
    pub(super) next: String,
    pub(super) path: String,
    pub(super) item: Item,
}

impl Report {
    pub(super) fn new(severity: Severity, title: String, id: &str, name: &str, summary: &str) -> Report {
        let item = Item {
            id: id.to_owned(),
            name: one_line(name, limits::NAME_MAX),
            ..Item::default()
        };
        Report {
            severity,
            title,
            item,
            ..Report::default()
        }
        .with(SUMMARY, summary)
    }

    /// Adds a detail, unless it is empty.
    pub(super) fn with(mut self, name: &str, value: &str) -> Report {
        if !value.is_empty() {
            self.item
                .details
                .insert(name.to_owned(), one_line_with_end(value, limits::DETAIL_VALUE));
        }
        self
    }

    pub(super) fn see(self, path: String, next: String) -> Report {
        Report { path, next, ..self }
    }

    /// The event as a message of its own.
    pub(super) fn alone(self, kind: &str) -> Event {
        let mut text = self.item.details.get(SUMMARY).cloned().unwrap_or_default();
        if !self.next.is_empty() {
            text = format!("{text}\nNext: {}", one_line(&self.next, limits::DETAIL_VALUE));
        }
        Event {
            kind: kind.to_owned(),
            severity: self.severity.into(),
            title: one_line(&self.title, limits::DETAIL_VALUE),
            text: text.trim().to_owned(),
            path: self.path,
            count: 1,
            items: vec![self.item],
        }
    }
}

/// Makes one message of `count` events, of which `reports` are the first. A digest's title is the count and `many`.
pub(super) fn digest(
    kind: &str,
    mut reports: Vec<Report>,
    count: usize,
    (many, path): (&str, &str),
) -> Event {
    if count == 1
        && let Some(only) = reports.pop()
    {
        return only.alone(kind);
    }
    Event {
        kind: kind.to_owned(),
        severity: reports
            .iter()
            .map(|it| it.severity)
            .max()
            .unwrap_or_default()
            .into(),
        title: format!("{count} {many}"),
        text: String::new(),
        path: path.to_owned(),
        count: count as u64,
        items: reports.into_iter().take(ITEMS).map(|it| it.item).collect(),
    }
}

/// A length of time, rounded down to one unit.
pub(super) fn span(ms: u64) -> String {
    let mut units = [limits::DAY, limits::HOUR, MINUTE].into_iter();
    let unit = units.find(|unit| ms >= 2 * unit).unwrap_or(SECOND);
    palyra_state::duration((ms / unit).max(1) * unit)
}

/// The changes of one pass for one receiver. Reads of the memo do not see them.
pub(super) struct Batch<'a> {
    pub(super) view: &'a dyn Read,
    pub(super) receiver: &'a Receiver,
    pub(super) now: u64,
    pub(super) memo: Vec<MemoChange>,
    pub(super) events: Vec<Event>,
}

impl Batch<'_> {
    pub(super) fn wants(&self, kind: &str) -> bool {
        events::wants(&self.receiver.spec.events, kind)
    }

    pub(super) fn get<T: Message + Default>(&self, key: &str) -> Option<T> {
        T::decode(notify::memo(self.view, self.receiver.serial, key)?).ok()
    }

    pub(super) fn set(&mut self, key: String, value: Option<Vec<u8>>) {
        self.memo.push(MemoChange {
            key,
            value: value.map(Into::into),
        });
    }

    pub(super) fn sent(&self, kind: &str) -> Sent {
        let mut sent: Sent = self.get(&format!("sent/{kind}")).unwrap_or_default();
        // The state cannot correct the times in a memo when log time is set back. They would hold messages up.
        let corrected = |time| {
            palyra_state::clock::corrections(self.view)
                .true_time(0, time)
                .min(self.now)
        };
        if sent.until > self.now {
            sent.until = corrected(sent.until);
        }
        if sent.rested_at > self.now + 2 * BURST * PACE {
            sent.rested_at = corrected(sent.rested_at);
        }
        sent
    }

    pub(super) fn set_sent(&mut self, kind: &str, sent: Sent) {
        self.set(format!("sent/{kind}"), Some(sent.encode_to_vec()));
    }

    /// Whether the events in `window` may be sent now.
    pub(super) fn is_ready(&self, kind: &str, window: Window, quiet: u64) -> bool {
        self.receiver.has_room()
            && window.is_closed(self.now, quiet)
            && self.sent(kind).rested_at <= self.now + (BURST - 1) * PACE
    }

    /// Adds a message, and charges it to the rate limit of its type. `mark` records how far the type is reported.
    pub(super) fn send(&mut self, event: Event, mark: impl FnOnce(&mut Sent)) {
        let mut sent = self.sent(&event.kind);
        sent.rested_at = sent.rested_at.max(self.now) + PACE;
        mark(&mut sent);
        self.set_sent(&event.kind, sent);
        self.events.push(event);
    }
}
