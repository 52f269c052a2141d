//! The [`Query`] for a unit's log, and the [`Message`]s with which a machine answers it, one line of JSON each.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The most lines that a machine sends before it has caught up.
pub const LINES_MAX: u32 = 10_000;
/// The longest text of one entry, in bytes. The rest is cut off.
pub const TEXT_MAX: usize = 16 * 1024;
/// The longest message, in bytes. JSON needs up to six bytes for a character.
pub const MESSAGE_MAX: usize = 6 * TEXT_MAX + 1024;
/// The longest time between two messages. A reader that waits much longer has lost the machine.
pub const ALIVE_EVERY: Duration = Duration::from_secs(15);

/// The part of a unit's log to read. `UnitLog` in proto/stream.proto describes the fields.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the protocol describes each field")]
pub struct Query {
    pub unit: String,
    pub since_ms: u64,
    pub until_ms: u64,
    pub grep: String,
    pub lines: u32,
    pub follow: bool,
    pub after: String,
}

/// One message of a machine.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Message {
    /// An entry of the log.
    Entry {
        /// Its time by the machine's clock, in microseconds since the Unix epoch.
        time_us: u64,
        /// Its text, which can have several lines.
        text: String,
        /// The place after which another stream can go on. Empty before [`Message::CaughtUp`].
        #[serde(default, skip_serializing_if = "String::is_empty")]
        position: String,
    },
    /// All entries that were asked for and that exist by now have been sent.
    CaughtUp {
        /// The place after which another stream can go on.
        position: String,
        /// Why earlier entries are left out. Empty if none are.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        omitted: String,
        /// The time by the machine's clock, in milliseconds since the Unix epoch.
        now_ms: u64,
    },
    /// The machine cannot read on. No message follows.
    Failed {
        /// Why.
        cause: String,
    },
    /// The machine is still there. A message of a later release reads as this one.
    #[serde(other)]
    Alive,
}

impl Message {
    /// The message as it is sent.
    #[must_use]
    pub fn to_line(&self) -> String {
        serde_json::to_string(self).unwrap_or_default() + "\n"
    }
}
