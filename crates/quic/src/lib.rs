//! The parts of the QUIC node protocol that client and server share.
//!
//! [`frame`] has the stream framing, [`Fault`] its errors, [`close`] the close codes, [`settings`] the transport's
//! windows and timers, and [`reset`] the stateless reset keys. The server's `nodeplane` implements the calls, and
//! `palyra-pki` the TLS. Invariants: a reader buffers at most one frame and one message; a frame's length is checked
//! before waiting for its body.
//!
//! [`tunnel`] is the WebSocket that carries a node's TLS where neither QUIC nor TCP gets through.
//!
//! `docs/design/protocol/quic.md` specifies the protocol for other languages, with the same constants.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod close;
mod fault;
pub mod frame;
pub mod reset;
pub mod settings;
pub mod tunnel;

pub use fault::Fault;
pub use frame::{Broken, Reader, Writer};

/// The version of the protocol that a call's header names.
pub const VERSION: u32 = 1;

/// The end of the first connection id of an agent that follows deferrals. It stands for the ALPN mark, which the
/// listener cannot read before it has paid for the handshake.
pub const AGENT_MARK: &[u8; 4] = b"plr1";

/// The maximum frame size in bytes, excluding the four-byte length prefix.
pub const DEFAULT_MAX_FRAME_BYTES: usize = 512 * 1024;

/// The method names used in call headers.
pub mod method {
    /// Asks whether the replica is serving nodes.
    pub const HEALTH: &str = "node.health";
    /// Registers a node's description and capabilities.
    pub const REGISTER: &str = "node.register";
    /// Opens the node's session, which carries heartbeats, jobs, acknowledgements and results.
    pub const SESSION: &str = "node.session";
    /// Renews the node's certificate.
    pub const RENEW: &str = "node.renew";
    /// Reports a job's result outside a session.
    pub const REPORT: &str = "node.report";
    /// Replaces the node's facts.
    pub const REPORT_FACTS: &str = "node.report_facts";
    /// Replaces the input schemas of the node's capabilities.
    pub const REPORT_SCHEMAS: &str = "node.report_schemas";
    /// Uploads the node's list of packages.
    pub const REPORT_INVENTORY: &str = "node.report_inventory";
    /// Asks what to save or restore.
    pub const GET_SAVE_ORDER: &str = "node.get_save_order";
    /// Streams the journal events that concern the node.
    pub const STREAM_EVENTS: &str = "node.stream_events";
}
