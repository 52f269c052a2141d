//! Notifications: a [`Receiver`] is a named address with its subscription, its cursor in the journal, an outbox of
//! unsent [`Message`]s, and a memo of the conditions that were reported to it.
//!
//! The leader's watcher proposes [`Enqueue`], and its sender proposes [`Acknowledge`] and [`ReportFailure`].
//! Invariants: one entry moves the cursor, changes the memo and appends the messages; a cursor never moves backwards;
//! the outbox holds exactly the sequence numbers after the acknowledged one; a serial is never reused; URLs and secrets
//! are stored only as ciphertext, and are in no journal row, reply or refusal.

mod health;
pub(super) mod hooks;
mod invariants;
mod last_rows;
mod message;
mod outbox;
mod rules;

use std::ops::ControlFlow;

use bytes::Bytes;
pub(super) use health::warnings;
pub use health::{Problem, State};
pub use last_rows::LastRows;
pub use message::{Body, ClassChain, Event, Item, Message, RowRange, Severity};
pub(crate) use rules::{apply, hand_over, suspend};

pub use crate::commands::notify::{Action, Command};
use crate::journal::Cursor;
use crate::read::Read;
pub use crate::reply::ReceiverSet;
use crate::tables::{RECEIVER_MEMOS, RECEIVER_OUTBOXES, RECEIVER_SERIALS, RECEIVERS};
use crate::{backup, limits};

/// The maximum number of receivers.
pub const RECEIVERS_MAX: u64 = limits::RECEIVERS;
/// The maximum number of event names and patterns of a receiver.
pub const EVENTS_MAX: usize = 64;
/// The maximum number of private address ranges of a receiver.
pub const RANGES_MAX: usize = 16;
/// The maximum size of a URL in bytes. Signed URLs of workflow services have several hundred.
pub const URL_MAX: usize = 2048;
/// The maximum size of a receiver's CA certificates, in bytes of PEM.
pub const CA_MAX: usize = 16 * 1024;
/// An outbox that holds this many messages is full.
pub const OUTBOX_MESSAGES: u64 = 1024;
/// An outbox that holds this many bytes is full. The [`Enqueue`] that fills it may exceed this by [`ENQUEUE_BYTES`].
pub const OUTBOX_BYTES: u64 = 1024 * 1024;
/// The maximum encoded size of a [`Message`].
pub const MESSAGE_BYTES: usize = 64 * 1024;
/// The maximum number of messages in one [`Enqueue`].
pub const ENQUEUE_MESSAGES: usize = 256;
/// The maximum encoded size of an [`Enqueue`]: enough for a memo row for each of 10,000 nodes.
pub const ENQUEUE_BYTES: usize = 768 * 1024;
/// The maximum number of rows in a receiver's memo. Removing the receiver deletes them in one entry.
pub const MEMO_ROWS: u64 = 32 * 1024;
/// The maximum size of a receiver's memo, in bytes of keys and values.
pub const MEMO_BYTES: u64 = 4 * 1024 * 1024;
/// The maximum size of a memo row's key.
pub const MEMO_KEY: usize = 192;
/// How long messages are also signed with a replaced secret, unless [`RotateSecret`] gives another time.
pub const OVERLAP: u64 = limits::DAY;
/// The longest time for which two secrets sign.
pub const OVERLAP_MAX: u64 = 30 * limits::DAY;

/// The format of a receiver's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Format {
    /// A JSON object for programs.
    Json = 0,
    /// A Slack incoming webhook.
    Slack = 1,
    /// A Discord webhook.
    Discord = 2,
    /// A topic of an ntfy server.
    Ntfy = 3,
    /// Batches of journal rows with their hash chain: an audit export.
    Journal = 4,
    /// An Adaptive Card, for a workflow of Microsoft Teams. Needs feature level 6.
    Teams = 5,
    /// An event of PagerDuty's Events API v2. Needs feature level 6.
    Pagerduty = 6,
}

named!(Format);

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Notify(Command {
        action: Some(Action::Set(Set { spec, .. })),
    }) = command
    else {
        return 0;
    };
    let is_newer = spec.format > Format::Journal.into() || !spec.headers.is_empty() || spec.proxy_resolves;
    crate::Feature::ReceiverHeaders.level_if(is_newer)
}

/// The settings of a receiver.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Spec {
    /// The format of the requests.
    #[prost(enumeration = "Format", tag = "1")]
    pub format: i32,
    /// The event names and patterns, sorted. Empty for an audit export.
    #[prost(string, repeated, tag = "2")]
    pub events: Vec<String>,
    /// The label selector that limits events about nodes; empty for all nodes.
    #[prost(string, tag = "3")]
    pub selector: String,
    /// How long a node must be offline before it is reported.
    #[prost(uint64, tag = "4")]
    pub offline_after_ms: u64,
    /// The interval of the sign of life; 0 if none is sent.
    #[prost(uint64, tag = "5")]
    pub alive_every_ms: u64,
    /// The base of links to the console, without a final slash; empty for the default.
    #[prost(string, tag = "6")]
    pub console_url: String,
    /// The scheme, host and port of the URL, which every role may see.
    #[prost(string, tag = "7")]
    pub address: String,
    /// The whole URL, sealed under the KEK.
    #[prost(bytes = "bytes", tag = "8")]
    pub url_sealed: Bytes,
    /// The private ranges that the host may resolve to, besides those of the egress policy.
    #[prost(string, repeated, tag = "9")]
    pub allow_private: Vec<String>,
    /// Whether the URL is on loopback, and so means the machine of the replica that sends.
    #[prost(bool, tag = "10")]
    pub loopback: bool,
    /// Certificates in PEM to trust for this address; may be empty.
    #[prost(string, tag = "11")]
    pub ca: String,
    /// The names of the headers whose values are sealed with the URL. Needs feature level 6.
    #[prost(string, repeated, tag = "12")]
    pub headers: Vec<String>,
    /// Whether a proxy gets the host's name, so that no rule for addresses applies. Needs feature level 6.
    #[prost(bool, tag = "13")]
    pub proxy_resolves: bool,
    /// The store, if `address` is `s3://BUCKET/PREFIX`.
    #[prost(message, optional, tag = "20")]
    pub s3: Option<S3>,
    /// Whether an audit export starts at its creation, and not at the oldest stored row.
    #[prost(bool, tag = "21")]
    pub starts_now: bool,
}

/// The S3-compatible store of an audit export.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct S3 {
    /// The store's URL; empty for AWS.
    #[prost(string, tag = "1")]
    pub endpoint: String,
    /// The bucket's region.
    #[prost(string, tag = "2")]
    pub region: String,
    /// Whether the bucket is part of the host name.
    #[prost(bool, tag = "3")]
    pub virtual_host: bool,
    /// The access key id, the secret key and the session token, one to a line, sealed under the KEK. In [`Set`], no
    /// bytes keep the stored keys.
    #[prost(bytes = "bytes", tag = "4")]
    pub keys_sealed: Bytes,
}

/// How deliveries to a receiver have gone.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Health {
    /// Why the oldest message cannot be delivered; empty if no attempt has failed since the last success.
    #[prost(string, tag = "1")]
    pub failure: String,
    /// When the first of these attempts was reported; 0 if `failure` is empty.
    #[prost(uint64, tag = "2")]
    pub failing_since: u64,
    /// When a delivery was last acknowledged; 0 if none was.
    #[prost(uint64, tag = "3")]
    pub delivered_at: u64,
}

/// A named address with its subscription and its progress. Times are log time.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Receiver {
    /// The receiver's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The log index of the entry that created the receiver, or a number above it that no other receiver had.
    #[prost(uint64, tag = "2")]
    pub serial: u64,
    /// The settings.
    #[prost(message, required, tag = "3")]
    pub spec: Spec,
    /// The signing secret (`whsec_...`), sealed under the KEK.
    #[prost(bytes = "bytes", tag = "4")]
    pub secret_sealed: Bytes,
    /// The secret that `secret_sealed` replaced; may be empty. See [`Receiver::signing_secrets`].
    #[prost(bytes = "bytes", tag = "5")]
    pub previous_secret_sealed: Bytes,
    /// When the previous secret stops signing (exclusive).
    #[prost(uint64, tag = "6")]
    pub previous_secret_until: u64,
    /// The log index of the entry that set the secret.
    #[prost(uint64, tag = "7")]
    pub secret_index: u64,
    /// The admin who gave the URL or last resumed the receiver. It pauses if that admin loses the role.
    #[prost(string, tag = "8")]
    pub owner: String,
    /// When the receiver was created.
    #[prost(uint64, tag = "9")]
    pub created_at: u64,
    /// When an admin last changed or resumed the receiver, or rotated its secret.
    #[prost(uint64, tag = "10")]
    pub set_at: u64,
    /// Why the receiver is paused; empty if it is not. Nothing is enqueued for a paused receiver, or sent to it.
    #[prost(string, tag = "11")]
    pub paused: String,
    /// The last journal row that the watcher has handled.
    #[prost(message, required, tag = "12")]
    pub cursor: Cursor,
    /// Rises with each [`Enqueue`] and each change by an admin, but not with [`Acknowledge`] or [`ReportFailure`].
    #[prost(uint64, tag = "13")]
    pub revision: u64,
    /// The sequence number of the newest message. The first message has the number 1.
    #[prost(uint64, tag = "14")]
    pub enqueued: u64,
    /// All messages up to this sequence number were delivered.
    #[prost(uint64, tag = "15")]
    pub acknowledged: u64,
    /// The encoded size of the messages in the outbox.
    #[prost(uint64, tag = "16")]
    pub outbox_bytes: u64,
    /// The number of rows in the memo.
    #[prost(uint64, tag = "17")]
    pub memo_rows: u64,
    /// The size of the memo's keys and values.
    #[prost(uint64, tag = "18")]
    pub memo_bytes: u64,
    /// How deliveries have gone.
    #[prost(message, required, tag = "19")]
    pub health: Health,
    /// Whether the receiver was paused because its owner lost the right to it, and not by request.
    #[prost(bool, tag = "20")]
    pub is_suspended: bool,
    /// Set if the removal of its owner has suspended the receiver, which still gets that news.
    #[prost(message, optional, tag = "21")]
    pub last_rows: Option<LastRows>,
}

impl Receiver {
    /// The number of messages in the outbox.
    #[must_use]
    pub fn unsent(&self) -> u64 {
        self.enqueued - self.acknowledged
    }

    /// Whether the outbox accepts another [`Enqueue`] with messages.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.unsent() < OUTBOX_MESSAGES && self.outbox_bytes < OUTBOX_BYTES
    }

    /// Whether the watcher and the sender work for this receiver.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.paused.is_empty()
    }

    /// The sealed secrets that sign a request at `now`: the current one, and the previous one during a rotation.
    pub fn signing_secrets(&self, now: u64) -> impl Iterator<Item = &Bytes> {
        let previous = (now < self.previous_secret_until).then_some(&self.previous_secret_sealed);
        std::iter::once(&self.secret_sealed).chain(previous)
    }

    /// Every field that is sealed under the KEK, for a rekey. Some may be empty.
    pub(crate) fn sealed_mut(&mut self) -> Vec<&mut Bytes> {
        let mut all = vec![
            &mut self.spec.url_sealed,
            &mut self.secret_sealed,
            &mut self.previous_secret_sealed,
        ];
        all.extend(self.spec.s3.as_mut().map(|s3| &mut s3.keys_sealed));
        all
    }
}

/// Creates a receiver or replaces its settings. Changes nothing if they are equal. Actor: admin. Reply: `ReceiverSet`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Set {
    /// The receiver's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The settings. An empty `url_sealed` keeps the stored URL and address.
    #[prost(message, required, tag = "2")]
    pub spec: Spec,
    /// The signing secret. Empty keeps the stored one; another starts a rotation that lasts [`OVERLAP`].
    #[prost(bytes = "bytes", tag = "3")]
    pub secret_sealed: Bytes,
    /// Whether a receiver with this name may exist.
    #[prost(bool, tag = "4")]
    pub replace: bool,
}

/// Replaces the signing secret. Actor: admin. Reply: `ReceiverSet`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RotateSecret {
    /// The receiver's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new secret.
    #[prost(bytes = "bytes", tag = "2")]
    pub secret_sealed: Bytes,
    /// How long the replaced secret also signs; at most [`OVERLAP_MAX`]. With 0, it is deleted.
    #[prost(uint64, tag = "3")]
    pub overlap_ms: u64,
}

/// Pauses or resumes a receiver. It keeps its cursor and outbox. Actor: admin. Reply: `Counted`, 0 if nothing changed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SetPaused {
    /// The receiver's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// True to pause. False to resume, which makes the actor the owner.
    #[prost(bool, tag = "2")]
    pub paused: bool,
    /// The reason; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Deletes a receiver with its outbox and memo. Actor: admin. Reply: `Counted`, the messages that were not sent.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Remove {
    /// The receiver's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The reason; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Moves a receiver's cursor, changes its memo and appends messages, all or nothing. Actor: replica. Reply: `Counted`.
///
/// The count is 1 if it took effect. It is 0 if the receiver is gone, paused or at another revision, or if there are
/// messages and the outbox is full. A command beyond a limit, or with a cursor outside the journal, is rejected.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Enqueue {
    /// The receiver's serial.
    #[prost(uint64, tag = "1")]
    pub serial: u64,
    /// The receiver's revision in the view that the command was computed from.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// The new cursor: from the receiver's cursor to the journal's newest row.
    #[prost(message, required, tag = "3")]
    pub cursor: Cursor,
    /// The memo rows to set or delete, in this order.
    #[prost(message, repeated, tag = "4")]
    pub memo: Vec<MemoChange>,
    /// The messages. Apply numbers them, and gives those without a time the entry's.
    #[prost(message, repeated, tag = "5")]
    pub messages: Vec<Message>,
}

/// A change to one row of a memo. Only the watcher interprets keys and values.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MemoChange {
    /// The row's key: at most [`MEMO_KEY`] bytes.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The new value; `None` deletes the row.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
}

/// Deletes delivered messages and clears the failure. Actor: replica. Reply: `Counted`, the deleted messages.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Acknowledge {
    /// The receiver's serial.
    #[prost(uint64, tag = "1")]
    pub serial: u64,
    /// The sequence number of the last delivered message. A number that is not in the outbox has no effect.
    #[prost(uint64, tag = "2")]
    pub up_to: u64,
}

/// Records why a message cannot be delivered. Actor: replica. Reply: `Counted`, 0 if nothing changed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ReportFailure {
    /// The receiver's serial.
    #[prost(uint64, tag = "1")]
    pub serial: u64,
    /// The message's sequence number. A number that is not in the outbox has no effect.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    /// The cause, which every role sees, so it must not quote the URL. Apply shortens it to one line.
    #[prost(string, tag = "3")]
    pub failure: String,
}

/// The receiver of this name.
#[must_use]
pub fn receiver(r: &dyn Read, name: &str) -> Option<Receiver> {
    RECEIVERS.get(r, name)
}

/// The receiver with this serial.
#[must_use]
pub fn by_serial(r: &dyn Read, serial: u64) -> Option<Receiver> {
    receiver(r, &RECEIVER_SERIALS.get(r, serial)?)
}

/// All receivers, by name.
#[must_use]
pub fn receivers(r: &dyn Read) -> Vec<Receiver> {
    RECEIVERS.list(r, (), usize::MAX)
}

/// Up to `limit` of a receiver's unsent messages with a sequence number above `after`, oldest first.
#[must_use]
pub fn outbox(r: &dyn Read, it: &Receiver, after: u64, limit: usize) -> Vec<Message> {
    // Point reads, because a scan would step over the storage engine's tombstones of delivered messages.
    (after.max(it.acknowledged) + 1..=it.enqueued)
        .take(limit)
        .map_while(|sequence| RECEIVER_OUTBOXES.get(r, (it.serial, sequence)))
        .collect()
}

/// One row of a receiver's memo.
#[must_use]
pub fn memo(r: &dyn Read, serial: u64, key: &str) -> Option<Bytes> {
    RECEIVER_MEMOS.get(r, (serial, key))
}

/// The rows of a receiver's memo whose key starts with `prefix`, with their whole keys, in key order.
#[must_use]
pub fn memo_rows(r: &dyn Read, serial: u64, prefix: &str) -> Vec<(String, Bytes)> {
    let mut rows = Vec::new();
    RECEIVER_MEMOS.visit(r, (serial, prefix), None, &mut |rest, value| {
        let key = format!("{prefix}{}", String::from_utf8_lossy(rest));
        rows.push((key, RECEIVER_MEMOS.decode(value)));
        ControlFlow::Continue(())
    });
    rows
}

/// The id of a message: equal on every replica and at every attempt, and without dots. A restore gives the cluster a
/// new id, so the restored cluster reuses none of the ids that the lost one used after the backup.
#[must_use]
pub fn message_id(r: &dyn Read, serial: u64, sequence: u64) -> String {
    let cluster = backup::cluster_id(r).unwrap_or_default();
    format!("msg_{cluster}_{serial}_{sequence}")
}
