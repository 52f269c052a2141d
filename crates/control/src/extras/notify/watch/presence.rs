//! [`Presence`]: decides when a receiver hears that nodes are offline, and that they are back.
//!
//! A new leader reads the index of offline nodes once. After that it examines a node only when a journal row names it
//! or its timer expires. [`decide`] uses the node's record and its memo row, never the row's content, so examining a
//! node twice or late is harmless. A suspect node is not offline, so nodes that move to another replica in time cause
//! no event.

use std::collections::{BTreeMap, BTreeSet};

use palyra_state::identity::{self, DeviceStatus};
use palyra_state::labels::Selector;
use palyra_state::limits::{HOUR, MINUTE, SECOND};
use palyra_state::nodes::{self, Node, NodeStatus};
use palyra_state::notify::{self, Severity};
use palyra_state::{Id, Read};
use prost::Message;

use super::batch::{Batch, ITEMS, QUIET, Report, Window, digest, span};
use crate::base::selector::{device_label, with_device_name};
use crate::extras::notify::events::{NODE_OFFLINE, NODE_ONLINE};
use crate::extras::notify::format::{one_line, timestamp};

pub(super) const PREFIX: &str = "node/";
/// The number of nodes that one pass examines or reads from the index.
const EXAMINED: usize = 4_000;
/// The number of memo changes in one log entry. Later entries record the rest of a larger digest.
const CHANGES: usize = 10_000;
/// The number of memo rows above which no node is added. The rest is for schedules and other conditions.
const ROWS: u64 = notify::MEMO_ROWS - palyra_state::limits::SCHEDULES as u64 - 1_000;
/// A node is flapping once it has been reported offline this many times, each within [`REMEMBER`] of coming back.
const FLAPS: u32 = 3;
const REMEMBER: u64 = HOUR;
/// How long a flapping node must stay online to be reported back.
const SETTLE: u64 = 30 * MINUTE;

/// The memo row of a node that was reported.
#[derive(Clone, Copy, PartialEq, Message)]
struct Note {
    /// When the node went offline, or came back.
    #[prost(uint64, tag = "1")]
    at: u64,
    /// How many times in a row it was reported offline.
    #[prost(uint32, tag = "2")]
    reports: u32,
    #[prost(bool, tag = "3")]
    is_back: bool,
}

enum Decision {
    Nothing,
    /// Examine the node again at this time.
    Wait(u64),
    /// An event has been due since this time. After reporting it, store the note.
    Report(u64, Note),
    Forget,
}

/// Decides about one node. `node` is `None` if its device is no longer trusted.
fn decide(
    node: Option<&Node>,
    note: Option<Note>,
    is_watched: impl Fn() -> bool,
    after: u64,
    now: u64,
) -> Decision {
    let at = |due, decision| if due > now { Decision::Wait(due) } else { decision };
    let Some(node) = node else {
        return note.map_or(Decision::Nothing, |_| Decision::Forget);
    };
    let changed = node.status_since;
    match (node.status(), note) {
        (NodeStatus::Online, Some(note)) if !note.is_back => {
            let due = changed + if note.reports >= FLAPS { SETTLE } else { 0 };
            at(
                due,
                Decision::Report(
                    due,
                    Note {
                        at: due,
                        is_back: true,
                        ..note
                    },
                ),
            )
        }
        (_, Some(note)) if !note.is_back => Decision::Nothing,
        (status @ (NodeStatus::Offline | NodeStatus::Gone), _) if is_watched() => {
            let since = if node.last_seen_at == 0 {
                changed
            } else {
                node.last_seen_at
            };
            let due = match status {
                // After an outage of the whole cluster, every node was last seen long ago, but could not reconnect.
                NodeStatus::Offline => (since.max(changed.saturating_sub(MINUTE)) + after).max(changed),
                _ => since + after,
            };
            let before = note
                .filter(|it| since < it.at + REMEMBER)
                .map_or(0, |it| it.reports);
            at(
                due,
                Decision::Report(
                    due,
                    Note {
                        at: since,
                        reports: before + 1,
                        is_back: false,
                    },
                ),
            )
        }
        (_, Some(note)) => at(note.at + REMEMBER, Decision::Forget),
        (_, None) => Decision::Nothing,
    }
}

/// The nodes of one coming digest, with the notes to store.
#[derive(Default)]
struct Gathered {
    nodes: BTreeMap<Id, Note>,
    window: Window,
}

/// How far the first reading of the state has come.
#[derive(Clone, Copy, Default)]
enum Scan {
    #[default]
    Memo,
    Index(NodeStatus, Option<Id>),
    Done,
}

#[derive(Default)]
pub(super) struct Presence {
    scan: Scan,
    /// The nodes to examine, by time and by id.
    timers: BTreeSet<(u64, Id)>,
    timer_of: BTreeMap<Id, u64>,
    /// The nodes that are offline, and those that are back.
    gathered: [Gathered; 2],
}

impl Presence {
    /// Makes the next pass examine a node.
    pub(super) fn touch(&mut self, id: Id) {
        self.set_timer(id, 0);
    }

    fn set_timer(&mut self, id: Id, at: u64) {
        if let Some(old) = self.timer_of.insert(id, at) {
            self.timers.remove(&(old, id));
        }
        self.timers.insert((at, id));
    }

    /// Does a bounded amount of work, and returns whether more is due.
    pub(super) fn step(&mut self, batch: &mut Batch<'_>, selector: &Selector) -> bool {
        self.scan(batch);
        let is_due = |timers: &BTreeSet<(u64, Id)>, now| timers.first().is_some_and(|(at, _)| *at <= now);
        if is_due(&self.timers, batch.now) {
            let reported = [NODE_OFFLINE, NODE_ONLINE].map(|kind| batch.sent(kind).until);
            for _ in 0..EXAMINED {
                if is_due(&self.timers, batch.now)
                    && let Some((_, id)) = self.timers.pop_first()
                {
                    self.timer_of.remove(&id);
                    self.examine(batch, selector, id, reported);
                }
            }
        }
        if is_due(&self.timers, batch.now) || !matches!(self.scan, Scan::Done) {
            return true;
        }
        // Machines that fail together are noticed some seconds apart, and they take as long to start again.
        let quiet = (batch.receiver.spec.offline_after_ms / 10).clamp(QUIET, 30 * SECOND);
        for (side, kind) in [NODE_OFFLINE, NODE_ONLINE].into_iter().enumerate() {
            let it = &self.gathered[side];
            if !it.nodes.is_empty() && batch.is_ready(kind, it.window, quiet) {
                let it = std::mem::take(&mut self.gathered[side]);
                send(batch, kind, &it);
                it.nodes.into_keys().for_each(|id| self.touch(id));
            }
        }
        false
    }

    fn scan(&mut self, batch: &Batch<'_>) {
        match self.scan {
            Scan::Memo => {
                let rows = notify::memo_rows(batch.view, batch.receiver.serial, PREFIX);
                let ids = rows.iter().filter_map(|(key, _)| Id::parse(&key[PREFIX.len()..]));
                ids.for_each(|id| self.touch(id));
                self.scan = Scan::Index(NodeStatus::Offline, None);
            }
            Scan::Index(status, after) => {
                let ids =
                    palyra_state::tables::NODES_BY_STATUS.ids(batch.view, status as u32, after, EXAMINED);
                self.scan = match status {
                    _ if ids.len() == EXAMINED => Scan::Index(status, ids.last().copied()),
                    NodeStatus::Offline => Scan::Index(NodeStatus::Gone, None),
                    _ => Scan::Done,
                };
                ids.into_iter().for_each(|id| self.touch(id));
            }
            Scan::Done => {}
        }
    }

    fn examine(&mut self, batch: &mut Batch<'_>, selector: &Selector, id: Id, reported: [u64; 2]) {
        for it in &mut self.gathered {
            if it.nodes.remove(&id).is_some() && it.nodes.is_empty() {
                it.window = Window::default();
            }
        }
        let (view, key) = (batch.view, format!("{PREFIX}{id}"));
        let device = identity::device(view, id).filter(|it| it.status() == DeviceStatus::Trusted);
        let node = device.as_ref().and_then(|_| nodes::node(view, id));
        // Ephemeral and cordoned machines are expected to go offline.
        let is_watched = || {
            device.as_ref().is_some_and(|it| it.ephemeral_ms == 0)
                && node.as_ref().is_some_and(|it| it.cordon.is_none())
                && is_selected(view, selector, id)
        };
        let after = batch.receiver.spec.offline_after_ms;
        match decide(node.as_ref(), batch.get(&key), is_watched, after, batch.now) {
            Decision::Nothing => {}
            Decision::Wait(until) => self.set_timer(id, until),
            Decision::Forget => batch.set(key, None),
            Decision::Report(due, note) if due <= reported[usize::from(note.is_back)] => {
                if remember(batch, id, note) {
                    self.set_timer(id, batch.now + 1);
                }
            }
            Decision::Report(due, note) => {
                let it = &mut self.gathered[usize::from(note.is_back)];
                it.nodes.insert(id, note);
                it.window.add(due);
            }
        }
    }
}

/// Whether a row of the memo says that its node was last reported offline.
pub(super) fn is_offline(note: &[u8]) -> bool {
    Note::decode(note).is_ok_and(|note| !note.is_back)
}

pub(super) fn is_selected(view: &dyn Read, selector: &Selector, id: Id) -> bool {
    selector.is_all() || selector.matches(&nodes::selectable(view, id))
}

/// Stores a node's note if the entry and the memo have room, and returns whether it did.
fn remember(batch: &mut Batch<'_>, id: Id, note: Note) -> bool {
    let is_new = !note.is_back && note.reports == 1;
    let is_full = batch.receiver.memo_rows + batch.memo.len() as u64 >= ROWS;
    let has_room = batch.memo.len() < CHANGES && !(is_new && is_full);
    if has_room {
        batch.set(format!("{PREFIX}{id}"), Some(note.encode_to_vec()));
    }
    has_room
}

fn send(batch: &mut Batch<'_>, kind: &str, it: &Gathered) {
    let reports = it
        .nodes
        .iter()
        .take(ITEMS)
        .map(|(id, note)| report(batch, *id, *note));
    let many = match kind {
        NODE_OFFLINE => "nodes are offline",
        _ => "nodes are back online",
    };
    let mut event = digest(kind, reports.collect(), it.nodes.len(), (many, "/nodes"));
    if it.nodes.len() > 1 {
        event.text = by_label(batch.view, &it.nodes);
    }
    let mut is_complete = true;
    for (id, note) in &it.nodes {
        is_complete &= remember(batch, *id, *note);
    }
    batch.send(event, |sent| {
        if !is_complete {
            sent.until = sent.until.max(it.window.last);
        }
    });
}

fn report(batch: &Batch<'_>, id: Id, note: Note) -> Report {
    let (view, name) = (batch.view, device_label(batch.view, id));
    let labels: Vec<String> = nodes::labels(view, id)
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let labels = labels.join(", ");
    let (since, severity, title, mut summary) = if note.is_back {
        let since = batch
            .get::<Note>(&format!("{PREFIX}{id}"))
            .map_or(note.at, |it| it.at);
        let summary = format!("back after {}", span(note.at.saturating_sub(since)));
        (since, Severity::Info, format!("{name} is back online"), summary)
    } else {
        let summary = format!("last seen {} ago", span(batch.now.saturating_sub(note.at)));
        (note.at, Severity::Warning, format!("{name} is offline"), summary)
    };
    if !note.is_back && note.reports >= FLAPS {
        summary += &format!(
            "; flapping, so it counts as back only after {} online",
            span(SETTLE)
        );
    }
    if !labels.is_empty() {
        summary += &format!(" ({})", one_line(&labels, 120));
    }
    let next = match note.is_back {
        true => String::new(),
        false => with_device_name(view, id, &format!("palyra node describe {id}")),
    };
    Report::new(severity, title, &id.to_string(), &name, &summary)
        .with("offline_since", &timestamp(since))
        .with("labels", &labels)
        .see(format!("/nodes/{id}"), next)
}

/// Counts nodes by the three labels that group them best, one line for each.
fn by_label(view: &dyn Read, ids: &BTreeMap<Id, Note>) -> String {
    let mut counts: BTreeMap<String, BTreeMap<String, usize>> = BTreeMap::new();
    for (name, value) in ids.keys().flat_map(|id| nodes::labels(view, *id)) {
        *counts.entry(name).or_default().entry(value).or_default() += 1;
    }
    let mut lines = Vec::new();
    for (name, values) in counts {
        let mut values: Vec<(String, usize)> = values.into_iter().collect();
        values.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        let (shown, rest) = values.split_at(values.len().min(5));
        // A label such as a serial number groups nothing.
        if shown.first().is_some_and(|(_, count)| *count > 1) {
            let mut parts: Vec<String> = shown
                .iter()
                .map(|(value, count)| format!("{} ({count})", one_line(value, 40)))
                .collect();
            let others: usize = rest.iter().map(|(_, count)| count).sum();
            parts.extend((others > 0).then(|| format!("other ({others})")));
            let covered: usize = shown.iter().map(|(_, count)| count).sum();
            lines.push((
                std::cmp::Reverse(covered),
                format!("By {}: {}", one_line(&name, 40), parts.join(", ")),
            ));
        }
    }
    lines.sort();
    let lines: Vec<String> = lines.into_iter().take(3).map(|(_, line)| line).collect();
    lines.join("\n")
}
