//! Live output of runs, kept in memory on the replica that holds the worker's session.
//!
//! Output never enters the Raft log. A line is accepted only from the holder of a live lease with the current fencing
//! token. Memory and rate are bounded per run.

use std::sync::Arc;
use std::time::Duration;

use palyra_platform as platform;
use palyra_proto::run::v1 as wire;
use palyra_state::Id;
use palyra_state::runs::{self, Run};

use super::delivery::own_lease;
use super::runs::{run_of, whole_run};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::LOGS_WAIT_MAX;
use crate::base::selector;
use crate::components::outputs::{AskOutput, Output, Piece, Position, RELAY_PAUSE, RELAY_WAIT};
use crate::components::peer_messages::{Answer, Call};
use crate::components::registry::Entry;
use crate::components::worker_messages::LeaseName;
use crate::control::{Control, bounded_wait};

impl Control {
    /// Stores output of a run that this worker has leased. Output for any other run is dropped.
    pub(super) fn take_run_output(
        &self,
        entry: &Arc<Entry>,
        lease: &LeaseName,
        first: u64,
        lines: Vec<String>,
        progress: Option<(Option<u32>, String)>,
    ) -> Result<(), Error> {
        selector::parse_id("lease_id", &lease.id)?;
        let Ok(found) = own_lease(&self.replica().view(), entry, lease) else {
            return Ok(());
        };
        let output = Output {
            dispatch_id: String::new(),
            epoch: entry.epoch(),
            attempt: found.attempt,
            first,
            lines,
            progress,
        };
        if self.workers().outputs.take(found.run_id, output) {
            self.waiters().wake(found.run_id);
        }
        Ok(())
    }

    /// Returns a run's output after a given line, from whichever replica holds its worker's session. Waits up to
    /// `wait_ms` (at most 30,000) for new output or a state change. Fails with [`Error::Busy`] if too many wait.
    pub async fn run_logs(
        &self,
        _caller: &Caller,
        request: wire::RunLogsRequest,
    ) -> Result<wire::RunLogsResponse, Error> {
        let after = (request.attempt, request.line);
        let id = self.find_run(&request.id).await?;
        let wait = bounded_wait(request.wait_ms.into(), Duration::ZERO, LOGS_WAIT_MAX);
        let until = platform::now() + wait;
        let first = run_of(&self.replica().view(), id)?;
        let mut held_by = self.holder(&first);
        loop {
            let left = until.saturating_duration_since(platform::now());
            let now = run_of(&self.replica().view(), id)?;
            // Fall back to the run's last known replica, which may still have output after the run ends.
            held_by = self.holder(&now).or(held_by);
            let changed = now.state != first.state || now.fence != first.fence;
            let over = changed || now.state().is_terminal();
            let wait = if over {
                Duration::ZERO
            } else {
                left.min(RELAY_WAIT)
            };
            let piece = match held_by {
                Some(replica) if replica == self.replica_id() => {
                    self.run_output_here(id, after, wait).await?
                }
                Some(replica) => self.run_output_there(replica, id, after, wait).await,
                None => {
                    self.run_moves(id, &now, wait).await?;
                    Piece::default()
                }
            };
            if !piece.lines.is_empty() || over || left.is_zero() {
                let mut run = whole_run(&self.replica().view(), id)?;
                run.params.clear();
                return Ok(wire::RunLogsResponse {
                    run: Some(run),
                    lines: piece.lines.into_iter().map(Into::into).collect(),
                    progress: piece.progress.map(Into::into),
                    replica_id: held_by.unwrap_or_default(),
                });
            }
        }
    }

    /// Returns the id of the replica through which the run's latest lease was granted.
    pub(super) fn holder(&self, run: &Run) -> Option<u64> {
        let lease = runs::lease(&self.replica().view(), run.lease_id?)?;
        (lease.replica_id != 0).then_some(lease.replica_id)
    }

    async fn run_moves(&self, id: Id, seen: &Run, wait: Duration) -> Result<(), Error> {
        let look = || {
            let now = runs::run(&self.replica().view(), id);
            let moved = now.is_none_or(|now| now.state != seen.state || now.fence != seen.fence);
            ((), moved)
        };
        self.waiters().until(id, wait, look).await
    }

    /// Returns the output stored on this replica, after waiting up to `wait` for new output or a state change.
    pub(crate) async fn run_output_here(
        &self,
        id: Id,
        after: Position,
        wait: Duration,
    ) -> Result<Piece, Error> {
        let word = |piece: &Piece| {
            let progress = piece.progress.as_ref();
            progress.map(|progress| (progress.percent, progress.message.clone()))
        };
        let stand = || runs::run(&self.replica().view(), id).map(|run| (run.state, run.fence));
        let (before, stood) = (word(&self.workers().outputs.after(id, after)), stand());
        let look = || {
            let piece = self.workers().outputs.after(id, after);
            let news = !piece.lines.is_empty() || word(&piece) != before || stand() != stood;
            (piece, news)
        };
        self.waiters().until(id, wait, look).await
    }

    pub(super) async fn run_output_there(
        &self,
        replica: u64,
        id: Id,
        after: Position,
        wait: Duration,
    ) -> Piece {
        let ask = AskOutput {
            dispatch_id: id,
            attempt: after.0,
            line: after.1,
            wait_ms: crate::base::convert::millis(wait),
        };
        let answered = self.call_peer(replica, Call::RunOutput(ask), wait + self.timings().call_timeout);
        match answered.await {
            Ok(Answer::Output(piece)) => piece,
            other => {
                // The replica did not answer, so return no output for now. The worker will reconnect elsewhere.
                tracing::debug!(run = %id, replica, ?other, "the output of a run was not fetched");
                platform::sleep(RELAY_PAUSE.min(wait)).await;
                Piece::default()
            }
        }
    }
}
