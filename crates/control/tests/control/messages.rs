//! Helpers for the messages that nodes send and receive in tests.

use bytes::Bytes;
use palyra_control::{Completion, End, Outbound, Outgoing};
use palyra_state::Id;

use crate::support::{fresh_id, soon};

pub(crate) fn succeeded(id: Id, epoch: u64) -> Completion {
    Completion {
        request_id: fresh_id().to_string(),
        dispatch_id: id.to_string(),
        epoch,
        outcome: "succeeded".to_owned(),
        payload: Bytes::from_static(b"{\"ok\":true}"),
        error_code: String::new(),
        error_message: String::new(),
        log_tail: Bytes::new(),
        attempt: 0,
        files: None,
    }
}

/// The goodbye message that closes a session for the reason `end`.
pub(crate) fn goodbye(end: End) -> Outbound {
    let spread = if matches!(end, End::Draining | End::Stale) {
        250
    } else {
        0
    };
    let pace = palyra_control::Pace::spread_over(std::time::Duration::from_millis(spread));
    Outbound::Goodbye { end, pace, to: 0 }
}

/// Waits for the session's next outgoing message.
pub(crate) async fn next(outgoing: &Outgoing) -> Option<Outbound> {
    soon(outgoing.next()).await
}
