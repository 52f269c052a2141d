//! Cluster wall time: the median of the voters' wall clocks. Log time may differ from it by hours.
//!
//! A minority of clocks that run ahead cannot move it forward. A replica also judges its own clock by the others.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use palyra_pki::moment::apart;
use palyra_platform as platform;
use palyra_state::{Read, clock};

use crate::base::error::{Error, Refusal};
use crate::components::peer_clocks::FAR_MS;
use crate::components::peer_messages::{Answer, AskStatus, Call};
use crate::control::Control;

/// The timeout for reading a voter's clock. It exceeds the election timeout, so any working network is fast enough.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often a replica reads the other voters' clocks to judge its own.
const COMPARE_EVERY: Duration = Duration::from_secs(5);
/// Log time is not set back by less than this, because the clocks of working replicas may differ so much.
const RESET_FROM_MS: u64 = 30_000;

/// Returns the median of the voters' clocks. For an even count it takes the earlier value, so schedules never fire
/// early.
fn median(mut clocks: Vec<u64>, voters: usize) -> Option<u64> {
    clocks.sort_unstable();
    // A majority of all voters must have reached the result, so voters that did not respond count as behind.
    clocks.len().checked_sub(voters / 2 + 1).map(|at| clocks[at])
}

/// Describes `time` relative to `reference`, such as `2 hours ahead of`.
fn relation(time: u64, reference: u64) -> String {
    let direction = if time > reference { "ahead of" } else { "behind" };
    format!("{} {direction}", apart(time, reference))
}

impl Control {
    /// Reads a replica's wall clock as an offset from the local boot clock, so that readings taken at different times
    /// are comparable.
    async fn clock_offset(&self, id: u64) -> Option<u64> {
        let wall_ms = if id == self.replica_id() || palyra_fault::planted("slot-by-own-clock") {
            platform::wall_ms()
        } else {
            let asked = self.call_peer(id, Call::Status(AskStatus {}), PATIENCE);
            match platform::timeout(PATIENCE, asked).await {
                Ok(Ok(Answer::Status(status))) => status.wall_ms,
                _ => return None,
            }
        };
        Some(wall_ms.saturating_sub(platform::boot_ms()))
    }

    /// Reads the other voters' clocks until this replica stops, and logs when its own becomes wrong or right.
    pub async fn compare_clocks(self) {
        let mut was_wrong = false;
        loop {
            let mut peers = self.replica().status().members.voters;
            let voters = peers.len();
            peers.remove(&self.replica_id());
            let asked: Vec<_> = peers.iter().map(|id| self.clock_offset(*id)).collect();
            let readings = peers.into_iter().zip(join_all(asked).await);
            self.liveness().clocks.lock().update(readings, voters);
            let problem = self.clock_problem();
            match &problem {
                Some(problem) if !was_wrong => tracing::error!("{problem}; set it: timedatectl set-ntp true"),
                None if was_wrong => tracing::info!("no replica contradicts this replica's clock any more"),
                _ => {}
            }
            was_wrong = problem.is_some();
            // Raft reports no members until it runs. If all clocks were set together, the readings are merely old.
            let is_unsettled = voters == 0 || was_wrong;
            if !self
                .pause(if is_unsettled { PATIENCE } else { COMPARE_EVERY })
                .await
            {
                return;
            }
        }
    }

    /// Describes how wrong this replica's wall clock is, if the other voters contradict it.
    #[must_use]
    pub fn clock_problem(&self) -> Option<String> {
        let clocks = self.liveness().clocks.lock();
        if clocks.offsets.is_empty() {
            return None;
        }
        let own = platform::wall_ms();
        let theirs = clocks.contradiction(own, self.replica().log_ms(), platform::boot_ms())?;
        Some(format!(
            "this replica's clock is {} the other replicas'",
            relation(own, theirs)
        ))
    }

    /// Returns the time for a new certificate. Fails with [`Refusal::ClockWrong`].
    pub(crate) fn signing_time(&self) -> Result<u64, Error> {
        let now_ms = platform::wall_ms();
        match self.clock_problem() {
            Some(_) => Err(Refusal::ClockWrong.into()),
            None => Ok(now_ms),
        }
    }

    /// Returns a warning if log time is far from this replica's clock, which no other replica contradicts.
    pub(crate) fn log_time_warning(&self) -> Option<String> {
        const CODE: &str = "E1519";
        let wall_ms = self.signing_time().ok()?;
        let log_ms = self.replica().log_ms();
        let next = if log_ms > wall_ms {
            "if the clocks are right, on a replica's machine: palyrad reset-time --data-dir DIR"
        } else {
            "if the clocks are right, stop all replicas and then start them"
        };
        (log_ms.abs_diff(wall_ms) > FAR_MS).then(|| {
            let relation = relation(log_ms, wall_ms);
            format!("{CODE}: log time is {relation} the replicas' clocks; {next}")
        })
    }

    /// Sets log time back to the voters' clocks, which `asked_by` has confirmed. Does nothing if it is not ahead.
    ///
    /// Fails with [`Refusal::ClockWrong`], without a quorum, and below feature level 7.
    pub async fn reset_time(&self, asked_by: &str) -> Result<(), Error> {
        self.barrier().await?;
        let wall_ms = self.measure_wall_time().await?;
        // The person has confirmed only this machine's clock.
        if wall_ms.abs_diff(self.signing_time()?) > FAR_MS {
            return Err(Refusal::ClockWrong.into());
        }
        let view = self.replica().view();
        let log_ms = self.now_ms(&view);
        // Deliberate bug for the fault harness: log time is never set back.
        if log_ms < wall_ms + RESET_FROM_MS || palyra_fault::planted("log-time-stays-ahead") {
            return Ok(());
        }
        let earlier_ms = palyra_state::meta(&view).set_back_ms;
        let correction = platform::blocking(move || clock::plan_reset(&view, log_ms, wall_ms)).await;
        let reset = clock::ResetTime {
            correction,
            earlier_ms,
            asked_by: asked_by.to_owned(),
        };
        self.write(self.fresh_id(), self.as_replica(), reset).await?;
        tracing::warn!(asked_by, "log time was set back by {}", apart(log_ms, wall_ms));
        Ok(())
    }

    /// Returns the time by which CAs are signed and judged: the earlier of log time and this replica's clock. Either
    /// may be ahead, and a CA that is signed for the future stays invalid after the correction.
    pub(crate) fn ca_time(&self, view: &dyn Read) -> u64 {
        let log_ms = self.now_ms(view);
        match self.signing_time() {
            Ok(wall_ms) if wall_ms + FAR_MS < log_ms => wall_ms,
            _ => log_ms,
        }
    }

    /// Measures cluster wall time by asking the voters for their clocks.
    pub(crate) async fn measure_wall_time(&self) -> Result<u64, Error> {
        let voters = self.replica().status().members.voters;
        let asked: Vec<_> = voters.iter().map(|id| self.clock_offset(*id)).collect();
        let offset = median(
            join_all(asked).await.into_iter().flatten().collect(),
            voters.len(),
        );
        let offset = offset.ok_or(Error::Unavailable { leader_hint: None })?;
        self.liveness().wall_offset.store(offset, Ordering::Relaxed);
        Ok(offset + platform::boot_ms())
    }

    /// Returns cluster wall time from the last measurement. Measures first if there is none.
    pub(crate) async fn wall_time(&self) -> Result<u64, Error> {
        match self.liveness().wall_offset.load(Ordering::Relaxed) {
            0 => self.measure_wall_time().await,
            _ => Ok(self.wall_time_estimate()),
        }
    }

    /// Returns cluster wall time from the last measurement, or this replica's clock if there is none.
    pub(crate) fn wall_time_estimate(&self) -> u64 {
        match self.liveness().wall_offset.load(Ordering::Relaxed) {
            0 => platform::wall_ms(),
            offset => offset + platform::boot_ms(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::median;

    #[test]
    fn minority_of_fast_clocks_does_not_advance_cluster_time() {
        assert_eq!(median(vec![900, 10, 11], 3), Some(11));
        assert_eq!(median(vec![1, 10, 11], 3), Some(10));
        assert_eq!(median(vec![900, 10], 3), Some(10));
        assert_eq!(median(vec![900, 901, 10], 5), Some(10));
        assert_eq!(median(vec![900], 3), None);
    }
}
