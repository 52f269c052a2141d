//! The loop that records this replica's closed sessions in the Raft log, in batches and with retries.
//!
//! The next batch fills while the current one is being committed. So a single session is recorded at once, and
//! thousands need only tens of entries. Sessions that the state already shows as closed are skipped. A session's
//! registry entry is marked as settled only after the commit.

use std::time::Duration;

use palyra_platform as platform;
use palyra_state::Read;
use palyra_state::nodes::{self, DetachMany, How, SessionEnd};

use crate::base::convert::millis;
use crate::base::error::Error;
use crate::components::outbox::End;
use crate::components::registry::Entry;
use crate::control::Control;

/// The first backoff after a failed batch. It doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

impl End {
    /// Converts the close reason to the state machine's category, which says whether the node is expected to return.
    pub(crate) fn how(self) -> How {
        match self {
            End::Left => How::Left,
            // The node is being sent to another replica.
            End::Draining | End::Moved | End::Reconnecting | End::Stale => How::Moving,
            _ => How::Lost,
        }
    }
}

impl Control {
    /// Commits the ends of closed sessions until this replica stops.
    pub(crate) async fn commit_session_ends(self) {
        let mut stopping = self.stopping();
        loop {
            let batch = self.ends().take();
            if batch.is_empty() {
                tokio::select! {
                    biased;
                    _ = stopping.wait_for(|stop| *stop) => return,
                    () = self.ends().arrived.notified() => {}
                }
                continue;
            }
            let ends: Vec<SessionEnd> = batch.iter().map(|(entry, end)| ended(entry, *end)).collect();
            self.detach_all(ends).await;
            for (entry, end) in batch {
                if entry.is_leaving() {
                    self.send_goodbye(&entry, end);
                }
                self.registry().settle(&entry);
            }
        }
    }

    /// Commits the ends of these sessions, retrying until they are committed or obsolete.
    pub(crate) async fn detach_all(&self, mut ends: Vec<SessionEnd>) {
        let mut request_id = self.fresh_id();
        let mut pause = PAUSE_MIN;
        loop {
            let known = ends.len();
            {
                let view = self.replica().view();
                ends.retain(|end| is_live(&view, end));
            }
            if ends.is_empty() {
                return;
            }
            // A request id may be reused only for an identical command.
            if ends.len() != known {
                request_id = self.fresh_id();
            }
            let detach = DetachMany {
                ends: ends.clone(),
                suspect_for: millis(self.timings().suspect_for),
                lost_after: self.timings().lost_after_ms(),
            };
            match self.propose(request_id, self.as_replica(), detach).await {
                Ok(written) => {
                    // The next read must see that these sessions have ended.
                    let _ = self.applied(written.receipt).await;
                    return;
                }
                Err(error) if error.is_retryable() && !self.is_stopping() => {
                    tracing::debug!(sessions = ends.len(), cause = %error, "retrying the commit of session ends");
                }
                Err(error) => return given_up(&ends, &error),
            }
            platform::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}

fn given_up(ends: &[SessionEnd], error: &Error) {
    tracing::warn!(sessions = ends.len(), cause = %error, "ends of sessions were refused");
}

fn is_live(view: &dyn Read, end: &SessionEnd) -> bool {
    let session = nodes::node(view, end.device_id).and_then(|node| node.session);
    session.is_some_and(|session| session.epoch == end.epoch)
}

fn ended(entry: &Entry, end: End) -> SessionEnd {
    SessionEnd {
        device_id: entry.device_id,
        epoch: entry.epoch(),
        reason: end.as_str().to_owned(),
        how: end.how() as i32,
        silent_for: millis(entry.unheard_for()),
    }
}
