//! A receiver that its owner's removal suspends still learns of that removal ([`LastRows`]).
//!
//! An export gets the journal up to the removal's own entry, and any other receiver gets one last event. Invariant:
//! nothing that happened after that entry is sent.

use prost::Message as _;

use super::{Body, Event, Format, Item, Message, Receiver, Severity, receivers};
use crate::limits::MINUTE;
use crate::rights::{self, Kind};
use crate::tables::{RECEIVER_OUTBOXES, RECEIVERS};
use crate::txn::Txn;
use crate::{Feature, cluster};

/// How long the leader tries to deliver the last rows. The address may be that of a thief, who could delay them.
const PATIENCE: u64 = 10 * MINUTE;

/// The end of what a suspended receiver is still sent.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LastRows {
    /// The log index of the entry that removed the receiver's owner.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// When the leader stops trying (exclusive).
    #[prost(uint64, tag = "2")]
    pub until: u64,
}

impl Receiver {
    /// Whether messages are sent at `now`: because the receiver is active, or because it has last rows.
    #[must_use]
    pub fn is_sending(&self, now: u64) -> bool {
        self.is_active() || self.last_rows.is_some_and(|last| now < last.until)
    }

    /// The log index of the last entry whose rows the receiver may get.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.last_rows.map_or(u64::MAX, |last| last.index)
    }
}

/// Gives last rows to the active receivers of an operator who is being removed. The same entry then suspends them.
pub(super) fn on_operator_removed(txn: &mut Txn<'_>, operator: &str) {
    if !cluster::has(txn, Feature::NamedRights) {
        return;
    }
    for mut receiver in receivers(txn) {
        let origin = rights::origin(txn, Kind::Receiver, &receiver.name);
        if !receiver.is_active() || origin.is_none_or(|origin| origin.operator != operator) {
            continue;
        }
        receiver.last_rows = Some(LastRows {
            index: txn.index,
            until: txn.now + PATIENCE,
        });
        if receiver.spec.format() != Format::Journal && receiver.has_room() {
            enqueue_notice(txn, &mut receiver, operator);
        }
        txn.put(&RECEIVERS, receiver.name.as_str(), &receiver);
    }
}

fn enqueue_notice(txn: &mut Txn<'_>, receiver: &mut Receiver, operator: &str) {
    let name = &receiver.name;
    let actor = txn.actor.to_string();
    let event = Event {
        kind: "receiver.suspended".to_owned(),
        severity: Severity::Warning.into(),
        title: format!("Operator {operator} was removed, so receiver {name} gets no more messages"),
        text: format!("To get them again, an admin runs: palyra notify resume {name}"),
        path: String::new(),
        count: 1,
        items: vec![Item {
            id: name.clone(),
            name: name.clone(),
            details: [
                ("operator".to_owned(), operator.to_owned()),
                ("by".to_owned(), actor),
            ]
            .into(),
        }],
    };
    receiver.enqueued += 1;
    let message = Message {
        sequence: receiver.enqueued,
        at_ms: txn.now,
        body: Some(Body::Event(event)),
    };
    receiver.outbox_bytes += message.encoded_len() as u64;
    txn.put(&RECEIVER_OUTBOXES, (receiver.serial, receiver.enqueued), &message);
}
