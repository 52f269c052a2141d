//! Reads of the state at the consistency that a caller asks for, and the age of this replica's state.

use std::time::Duration;

use palyra_proto::common::v1::{Consistency, ReadInfo, ReadOptions};
use palyra_replica::View;

use super::Control;
use crate::base::convert::millis;
use crate::base::error::Error;

impl Control {
    /// Waits until this replica has applied `index`.
    pub(crate) async fn arrived(&self, index: u64) -> Result<(), Error> {
        let limit = self.timings().call_timeout;
        if self.replica().wait_applied(index, limit).await {
            return Ok(());
        }
        Err(self.stale())
    }

    /// Returns a view of the state with the requested consistency. Default: linearizable.
    ///
    /// Fails with [`Error::Unavailable`] if a linearizable read finds no leader, and with [`Error::Stale`] if
    /// `min_index` is not applied in time.
    pub async fn read(&self, options: Option<ReadOptions>) -> Result<(View, ReadInfo), Error> {
        let options = options.unwrap_or_default();
        if options.consistency() != Consistency::Local {
            self.barrier().await?;
        }
        if options.min_index > 0 {
            self.arrived(options.min_index).await?;
        }
        let view = self.replica().view();
        let info = self.read_info(view.index());
        Ok((view, info))
    }

    pub(crate) fn read_info(&self, index: u64) -> ReadInfo {
        ReadInfo {
            index,
            served_by: self.replica_id(),
            age_ms: millis(self.quorum_age()),
        }
    }

    /// A read barrier: afterwards, a local view includes everything that was committed before this call.
    pub(crate) async fn barrier(&self) -> Result<(), Error> {
        let confirmed = self
            .replica()
            .read_barrier_within(self.timings().call_timeout)
            .await;
        confirmed.map(drop).map_err(|_| Error::Unavailable {
            leader_hint: self.replica().leader(),
        })
    }

    fn stale(&self) -> Error {
        Error::Stale {
            age_ms: millis(self.quorum_age()),
        }
    }

    /// Returns the time since a quorum last confirmed this replica's state, or `Duration::MAX` if none ever did.
    pub(crate) fn quorum_age(&self) -> Duration {
        self.replica().quorum_age().unwrap_or(Duration::MAX)
    }
}
