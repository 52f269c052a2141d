//! Applies the commands of the leader's watcher and sender, which change a receiver's cursor, memo, outbox and health.
//!
//! They are not deduplicated: repeating one, or applying a former leader's, has no effect.

use bytes::Bytes;
use prost::Message as _;

use super::{
    Acknowledge, ENQUEUE_BYTES, ENQUEUE_MESSAGES, Enqueue, Health, MEMO_BYTES, MEMO_KEY, MEMO_ROWS,
    MESSAGE_BYTES, MemoChange, Message, Receiver, ReportFailure, by_serial, memo, memo_rows, outbox,
};
use crate::reject::Reject;
use crate::tables::{RECEIVER_MEMOS, RECEIVER_OUTBOXES, RECEIVERS};
use crate::txn::Txn;
use crate::{check, limits, meta};

pub(super) fn enqueue(txn: &mut Txn<'_>, command: &Enqueue) -> Result<bool, Reject> {
    check::count("the list of messages", command.messages.len(), ENQUEUE_MESSAGES)?;
    check::count("the command's bytes", command.encoded_len(), ENQUEUE_BYTES)?;
    let is_current = |it: &Receiver| {
        let is_open = it.is_sending(txn.now) && command.cursor.index <= it.last_index();
        it.revision == command.revision && is_open && (command.messages.is_empty() || it.has_room())
    };
    let Some(mut it) = by_serial(txn, command.serial).filter(is_current) else {
        return Ok(false);
    };
    if !(it.cursor..=meta::meta(txn).journal_last).contains(&command.cursor) {
        let cause = "it is before the receiver's cursor, or after the newest journal row";
        return Err(check::invalid("the cursor", &cause));
    }
    for change in &command.memo {
        change_memo(txn, &mut it, change)?;
    }
    check::count("the memo", it.memo_rows as usize, MEMO_ROWS as usize)?;
    check::count("the memo's bytes", it.memo_bytes as usize, MEMO_BYTES as usize)?;
    for message in &command.messages {
        check::count("a message's bytes", message.encoded_len(), MESSAGE_BYTES)?;
        it.enqueued += 1;
        let message = Message {
            sequence: it.enqueued,
            at_ms: if message.at_ms == 0 {
                txn.now
            } else {
                message.at_ms
            },
            body: message.body.clone(),
        };
        it.outbox_bytes += message.encoded_len() as u64;
        txn.put(&RECEIVER_OUTBOXES, (it.serial, it.enqueued), &message);
    }
    it.cursor = command.cursor;
    it.revision += 1;
    txn.put(&RECEIVERS, it.name.as_str(), &it);
    Ok(true)
}

/// The bytes that a memo row counts as.
pub(super) fn weight(key: &str, value: &Bytes) -> u64 {
    (key.len() + value.len()) as u64
}

fn change_memo(txn: &mut Txn<'_>, it: &mut Receiver, change: &MemoChange) -> Result<(), Reject> {
    let key = change.key.as_str();
    check::filled("a memo key", key, MEMO_KEY)?;
    if let Some(before) = memo(txn, it.serial, key) {
        it.memo_rows -= 1;
        it.memo_bytes -= weight(key, &before);
        txn.delete(&RECEIVER_MEMOS, (it.serial, key));
    }
    if let Some(value) = &change.value {
        it.memo_rows += 1;
        it.memo_bytes += weight(key, value);
        txn.put(&RECEIVER_MEMOS, (it.serial, key), value);
    }
    Ok(())
}

/// The receiver with this serial, if its outbox holds the message `sequence`.
fn holding(txn: &Txn<'_>, serial: u64, sequence: u64) -> Option<Receiver> {
    by_serial(txn, serial).filter(|it| it.acknowledged < sequence && sequence <= it.enqueued)
}

pub(super) fn acknowledge(txn: &mut Txn<'_>, command: Acknowledge) -> u32 {
    let Some(mut it) = holding(txn, command.serial, command.up_to) else {
        return 0;
    };
    let count = command.up_to - it.acknowledged;
    for message in outbox(txn, &it, 0, count as usize) {
        it.outbox_bytes -= message.encoded_len() as u64;
        txn.delete(&RECEIVER_OUTBOXES, (it.serial, message.sequence));
    }
    it.acknowledged = command.up_to;
    if !it.health.failure.is_empty() {
        let detail = [("failing_since", it.health.failing_since.to_string())];
        txn.emit("receiver.recovered", &it.name, detail);
    }
    it.health = Health {
        delivered_at: txn.now,
        ..Health::default()
    };
    txn.put(&RECEIVERS, it.name.as_str(), &it);
    count as u32
}

pub(super) fn report_failure(txn: &mut Txn<'_>, command: &ReportFailure) -> bool {
    let line = command.failure.replace(char::is_control, " ");
    let failure = check::cut(line, limits::REASON_MAX);
    let is_news = |it: &Receiver| !failure.is_empty() && it.health.failure != failure;
    let Some(mut it) = holding(txn, command.serial, command.sequence).filter(is_news) else {
        return false;
    };
    if it.health.failure.is_empty() {
        it.health.failing_since = txn.now;
        txn.emit("receiver.failing", &it.name, [("reason", failure.clone())]);
    }
    it.health.failure = failure;
    txn.put(&RECEIVERS, it.name.as_str(), &it);
    true
}

/// Deletes a receiver's outbox and memo.
pub(super) fn clear(txn: &mut Txn<'_>, it: &Receiver) {
    for sequence in it.acknowledged + 1..=it.enqueued {
        txn.delete(&RECEIVER_OUTBOXES, (it.serial, sequence));
    }
    for (key, _) in memo_rows(txn, it.serial, "") {
        txn.delete(&RECEIVER_MEMOS, (it.serial, key.as_str()));
    }
}
