//! The calls of a drill, and the loop in which a replica cuts itself off. `palyra_state::cluster` has the rules.

use std::time::Duration;

use palyra_proto::cluster::v1 as wire;
use palyra_state::cluster::{self, BeginDrill, DRILL_DELAY, RecordDrill};
use palyra_state::{Code, Read, Reject, Reply};

use super::status::{is_dependable, is_voter};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::control::Control;

/// How often a replica looks for a new drill. It is well below [`DRILL_DELAY`].
const POLL: Duration = Duration::from_secs(1);
const UNDER_WAY: &str = "E1524";

impl Control {
    /// Begins a drill, if a majority of healthy voters remains.
    pub async fn begin_drill(
        &self,
        caller: &Caller,
        request: wire::BeginDrillRequest,
    ) -> Result<wire::BeginDrillResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let records = cluster::replicas(&self.replica().view());
        let replicas = self.replica_statuses(records).await;
        let voters: Vec<_> = replicas.iter().filter(is_voter).collect();
        let others = voters
            .iter()
            .filter(|voter| !request.replica_ids.contains(&voter.id));
        let left = others
            .filter(|voter| is_dependable(voter) && !voter.draining)
            .count();
        if left <= voters.len() / 2 {
            return Err(Reject::new(Code::DrillWithoutMajority, [&left, &voters.len()]).into());
        }
        let command = BeginDrill {
            replica_ids: request.replica_ids,
            duration: request.duration_ms,
        };
        let written = self.write(request_id, caller.actor(), command).await?;
        let drill = self.replica().look(cluster::drill);
        let drill = drill.ok_or_else(|| self.unexpected_reply("a drill"))?;
        Ok(wire::BeginDrillResponse {
            drill: drill.index,
            delay_ms: (drill.begun_at + DRILL_DELAY).saturating_sub(self.replica().log_ms()),
            write: Some(written.info),
        })
    }

    pub(crate) async fn record_drill(
        &self,
        caller: &Caller,
        request: wire::RecordDrillRequest,
    ) -> Result<wire::RecordDrillResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = RecordDrill {
            index: request.drill,
            sequence: request.sequence,
            result: request.result,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::Counted(lost) = written.reply else {
            return Err(self.unexpected_reply("a drill's write"));
        };
        Ok(wire::RecordDrillResponse {
            lost_writes: lost.count,
            write: Some(written.info),
        })
    }

    /// Cuts this replica off during each drill that names it, until the replica stops.
    ///
    /// A drill that was already in the log at the start is ignored. So if another voter fails during a drill, a restart
    /// brings this replica back at once.
    pub(crate) async fn follow_drills(self) {
        // Raft may not have published its last index yet. A drill that has cut this replica off is in its state.
        let at_start = self.replica().status();
        let mut seen = at_start.last_log.max(at_start.applied);
        while self.pause(POLL).await {
            let Some(drill) = self
                .replica()
                .look(cluster::drill)
                .filter(|drill| drill.index > seen)
            else {
                continue;
            };
            seen = drill.index;
            let delay = (drill.begun_at + DRILL_DELAY).saturating_sub(self.replica().log_ms());
            if !drill.replica_ids.contains(&self.replica_id())
                || !self.pause(Duration::from_millis(delay.min(DRILL_DELAY))).await
            {
                continue;
            }
            let left_ms = drill
                .ends_at()
                .saturating_sub(self.replica().log_ms())
                .min(drill.duration);
            if left_ms > 0 {
                tracing::warn!(left_ms, "a drill cuts this replica off; a restart ends that");
                self.replica().isolate_for(left_ms);
            }
        }
    }
}

/// The status warning during a drill.
pub(super) fn warning(view: &dyn Read, now: u64) -> Option<String> {
    let drill = cluster::drill(view).filter(|drill| now < drill.ends_at())?;
    let replicas = drill
        .replica_ids
        .iter()
        .filter_map(|id| cluster::replica(view, *id));
    let names: Vec<String> = replicas
        .filter(cluster::Replica::is_member)
        .map(|replica| replica.name)
        .collect();
    let seconds = (drill.ends_at() - now).div_ceil(1_000);
    (!names.is_empty()).then(|| {
        format!(
            "{UNDER_WAY}: a drill cuts off {} for another {seconds}s; to end it early, restart those replicas",
            names.join(", ")
        )
    })
}
