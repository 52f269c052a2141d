//! Live output of jobs: received in the node's session, kept in memory, and fetched from the replica that has it.

use std::time::Duration;

use palyra_platform as platform;
use palyra_proto::dispatch::v1 as wire;
use palyra_state::Id;
use palyra_state::dispatch::{self as records, Dispatch};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::LOGS_WAIT_MAX;
use crate::base::selector;
use crate::components::outputs::{AskOutput, Output, Piece, Position, RELAY_PAUSE, RELAY_WAIT};
use crate::components::peer_messages::{Answer, Call};
use crate::components::registry::Entry;
use crate::control::{Control, bounded_wait};
use crate::domains::work::dispatch::info::{record_of, whole_dispatch};

impl Control {
    /// Stores output of a job that is assigned to this session. Output for any other job is dropped.
    pub(crate) fn take_output(&self, entry: &Entry, output: Output) -> Result<(), Error> {
        let id = selector::parse_id("dispatch_id", &output.dispatch_id)?;
        let found = records::dispatch(&self.replica().view(), id);
        let is_own = found.is_some_and(|found| {
            found.device_id == entry.device_id
                && found.epoch == entry.epoch()
                && found.attempt == output.attempt
        });
        if is_own && output.epoch == entry.epoch() && self.outputs().take(id, output) {
            self.waiters().wake(id);
        }
        Ok(())
    }

    /// Returns a job's output after a given line, from whichever replica holds its node's session. Waits up to
    /// `wait_ms` (at most 30,000) for new output or a state change. Fails with [`Error::Busy`] if too many wait.
    pub async fn logs(
        &self,
        _caller: &Caller,
        request: wire::LogsRequest,
    ) -> Result<wire::LogsResponse, Error> {
        let after = (request.attempt, request.line);
        let known =
            Id::parse(&request.id).filter(|id| records::dispatch(&self.replica().view(), *id).is_some());
        let id = match known {
            Some(id) => id,
            None => {
                self.barrier().await?;
                selector::dispatch_id(&self.replica().view(), &request.id)?
            }
        };
        let wait = bounded_wait(request.wait_ms.into(), Duration::ZERO, LOGS_WAIT_MAX);
        let until = platform::now() + wait;
        let first = record_of(&self.replica().view(), id)?;
        let mut held_by = owner(&first);
        loop {
            let left = until.saturating_duration_since(platform::now());
            let now = record_of(&self.replica().view(), id)?;
            // Fall back to the job's last known replica, which may still have output after the job ends.
            held_by = owner(&now).or(held_by);
            let changed =
                now.state != first.state || now.attempt != first.attempt || owner(&now) != owner(&first);
            let wait = if changed || now.state().is_terminal() {
                Duration::ZERO
            } else {
                left.min(RELAY_WAIT)
            };
            let piece = match held_by {
                Some(replica) if replica == self.replica_id() => self.output_here(id, after, wait).await?,
                Some(replica) => self.output_there(replica, id, after, wait).await,
                None => {
                    self.wait_for_change(id, &now, wait).await?;
                    Piece::default()
                }
            };
            if !piece.lines.is_empty() || changed || now.state().is_terminal() || left.is_zero() {
                return Ok(wire::LogsResponse {
                    dispatch: Some(whole_dispatch(&self.replica().view(), id, true)?),
                    lines: piece.lines.into_iter().map(Into::into).collect(),
                    progress: piece.progress.map(Into::into),
                    replica_id: held_by.unwrap_or_default(),
                });
            }
        }
    }

    async fn wait_for_change(&self, id: Id, seen: &Dispatch, wait: Duration) -> Result<(), Error> {
        let look = || {
            let now = records::dispatch(&self.replica().view(), id);
            (
                (),
                now.is_none_or(|now| now.state != seen.state || now.epoch != seen.epoch),
            )
        };
        self.waiters().until(id, wait, look).await
    }

    /// Returns the output stored on this replica, after waiting up to `wait` for new output or a state change.
    pub(crate) async fn output_here(&self, id: Id, after: Position, wait: Duration) -> Result<Piece, Error> {
        let before = self
            .outputs()
            .after(id, after)
            .progress
            .map(|progress| (progress.percent, progress.message));
        let epoch = records::dispatch(&self.replica().view(), id).map(|found| (found.state, found.epoch));
        let look = || {
            let piece = self.outputs().after(id, after);
            let progress = piece.progress.as_ref();
            let moved = progress.map(|progress| (progress.percent, progress.message.clone())) != before;
            let now = records::dispatch(&self.replica().view(), id).map(|found| (found.state, found.epoch));
            let news = !piece.lines.is_empty() || moved || now != epoch;
            (piece, news)
        };
        self.waiters().until(id, wait, look).await
    }

    async fn output_there(&self, replica: u64, id: Id, after: Position, wait: Duration) -> Piece {
        let ask = AskOutput {
            dispatch_id: id,
            attempt: after.0,
            line: after.1,
            wait_ms: crate::base::convert::millis(wait),
        };
        let answered = self.call_peer(replica, Call::Output(ask), wait + self.timings().call_timeout);
        match answered.await {
            Ok(Answer::Output(piece)) => piece,
            other => {
                // The replica is down or overloaded, so return no output for now. The node will reconnect elsewhere.
                tracing::debug!(dispatch = %id, replica, ?other, "the output of a program was not fetched");
                platform::sleep(RELAY_PAUSE.min(wait)).await;
                Piece::default()
            }
        }
    }
}

/// Returns the id of the replica through which the job is, or was, assigned to its node.
fn owner(found: &Dispatch) -> Option<u64> {
    (found.replica_id != 0).then_some(found.replica_id)
}
