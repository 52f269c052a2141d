//! Invariant checks for receivers, their outboxes and their memos.

use prost::Message as _;

use super::outbox::weight;
use super::{by_serial, memo_rows, outbox, receivers};
use crate::invariants::{Findings, keys};
use crate::read::Read;
use crate::tables::{RECEIVER_LAST_SERIAL, RECEIVER_MEMOS, RECEIVER_OUTBOXES, RECEIVER_SERIALS};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let (all, last_serial) = (receivers(r), RECEIVER_LAST_SERIAL.get(r, ()).unwrap_or(0));
    for it in &all {
        let shown = || it.name.clone();
        let is_listed = by_serial(r, it.serial).is_some_and(|found| found.name == it.name);
        findings.expect(
            "a receiver has a serial of its own",
            is_listed && it.serial <= last_serial,
            shown,
        );
        let messages = outbox(r, it, 0, usize::MAX);
        let numbers = messages.iter().map(|message| message.sequence);
        let bytes: usize = messages.iter().map(|message| message.encoded_len()).sum();
        findings.expect(
            "an outbox holds the messages after the acknowledged one",
            numbers.eq(it.acknowledged + 1..=it.enqueued) && bytes as u64 == it.outbox_bytes,
            shown,
        );
        let memo = memo_rows(r, it.serial, "");
        let bytes: u64 = memo.iter().map(|(key, value)| weight(key, value)).sum();
        findings.expect(
            "a memo's size is counted",
            (memo.len() as u64, bytes) == (it.memo_rows, it.memo_bytes),
            shown,
        );
        findings.expect(
            "a receiver's cursor is within the journal",
            it.cursor <= crate::meta(r).journal_last,
            shown,
        );
        findings.expect(
            "only a receiver with unsent messages is failing",
            it.health.failure.is_empty() || it.unsent() > 0,
            shown,
        );
    }
    let rule = "a removed receiver leaves no rows";
    let unsent: u64 = all.iter().map(super::Receiver::unsent).sum();
    let memos: u64 = all.iter().map(|it| it.memo_rows).sum();
    findings.equal(rule, "serials", keys(r, &RECEIVER_SERIALS).len(), all.len());
    findings.equal(
        rule,
        "messages",
        keys(r, &RECEIVER_OUTBOXES).len(),
        unsent as usize,
    );
    findings.equal(rule, "memo rows", keys(r, &RECEIVER_MEMOS).len(), memos as usize);
}
