//! Cluster wall time: the median of the voters' wall clocks. Log time may differ from it by hours.
//!
//! A minority of clocks that run ahead cannot move it forward.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use palyra_platform as platform;

use crate::base::error::Error;
use crate::components::peer_messages::{Answer, AskStatus, Call};
use crate::control::Control;

/// The timeout for reading a voter's clock. It exceeds the election timeout, so any working network is fast enough.
const PATIENCE: Duration = Duration::from_secs(1);

/// Returns the median of the voters' clocks. For an even count it takes the earlier value, so schedules never fire
/// early.
fn median(mut clocks: Vec<u64>, voters: usize) -> Option<u64> {
    clocks.sort_unstable();
    // A majority of all voters must have reached the result, so voters that did not respond count as behind.
    clocks.len().checked_sub(voters / 2 + 1).map(|at| clocks[at])
}

impl Control {
    /// Measures cluster wall time by asking the voters for their clocks.
    pub(crate) async fn measure_wall_time(&self) -> Result<u64, Error> {
        let voters = self.replica().status().members.voters;
        // Store each clock as an offset from the local boot clock, so that readings taken at different times are
        // comparable.
        let offset_of = async |id| {
            let wall_ms = if id == self.replica_id() || palyra_fault::planted("slot-by-own-clock") {
                platform::wall_ms()
            } else {
                match platform::timeout(PATIENCE, self.call_peer(id, Call::Status(AskStatus {}), PATIENCE))
                    .await
                {
                    Ok(Ok(Answer::Status(status))) => status.wall_ms,
                    _ => return None,
                }
            };
            Some(wall_ms.saturating_sub(platform::boot_ms()))
        };
        let asked: Vec<_> = voters.iter().map(|id| offset_of(*id)).collect();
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
