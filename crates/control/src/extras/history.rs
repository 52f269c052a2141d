//! The day of history: the call that reads it, and the leader's loop that records a sample in each period.

use std::time::Duration;

use palyra_proto::history::v1 as wire;
use palyra_state::dispatch::Outcomes;
use palyra_state::history::{self, PERIOD, Record, Sample};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::control::background::log_failure;
use crate::control::handle::Handle;

const INTERVAL: Duration = Duration::from_secs(5);
/// The number of intervals that a new leader waits before it takes a sample. Right after an outage, the state still
/// lists the sessions from before it.
const SETTLE: u32 = 6;

/// Runs until this replica stops.
pub(crate) async fn run(handle: Handle) {
    let is_due = || {
        let view = handle.view();
        history::is_due(&view, handle.now_ms(&view))
    };
    let mut led: u32 = 0;
    while handle.pause(INTERVAL).await {
        led = if handle.acts_as_leader() {
            led.saturating_add(1)
        } else {
            0
        };
        if led > SETTLE && is_due() {
            log_failure("history", handle.as_system(Record {}).await);
        }
    }
}

pub(crate) async fn get_history(
    handle: &Handle,
    _caller: &Caller,
    request: wire::GetHistoryRequest,
) -> Result<wire::GetHistoryResponse, Error> {
    let (view, read) = handle.read(request.read).await?;
    let now = handle.now_ms(&view);
    let period = |(sample, jobs): (Sample, Outcomes)| wire::Period {
        start_ms: sample.at - sample.at % PERIOD,
        sampled_at_ms: sample.at,
        nodes: sample.nodes,
        online: sample.online,
        jobs_succeeded: jobs.succeeded,
        jobs_failed: jobs.failed,
        jobs_cancelled: jobs.cancelled,
    };
    Ok(wire::GetHistoryResponse {
        periods: history::day(&view, now).into_iter().map(period).collect(),
        period_ms: PERIOD,
        since_ms: history::since(now),
        until_ms: now - now % PERIOD + PERIOD,
        read: Some(read),
    })
}
