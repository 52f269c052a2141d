//! Waits for a rollout, prints its results, and chooses the exit code.
//!
//! Invariants: the exit code is 0 only if every target succeeded; ending the wait never changes the rollout.

use std::time::Duration;

use palyra_client::{Class, Client, Error, wall_ms};
use palyra_proto::rollout::v1::{
    GetRolloutRequest, GroupRolloutResultsRequest, GroupRolloutResultsResponse, RolloutChange, RolloutInfo,
};
use tokio::time::Instant;

use super::fields::TableArgs;
use super::progress::Progress;
use super::{groups, view};
use crate::shared::failure::{Failure, PARTIAL, Result, UNKNOWN};
use crate::shared::global::Global;
use crate::shared::output::time::{Moment, millis};
use crate::shared::output::{Out, clock, note};
use crate::shared::wait::{ANSWER_GRACE, INTERRUPTED, interrupt};

/// The exit code when the rollout was paused or cancelled. A cancelled job has the same one.
const STOPPED: u8 = 7;
/// The longest long poll. A rollout's reason for waiting can change without a new revision.
const POLL: Duration = Duration::from_secs(10);
/// The longest delay between two polls.
const THROTTLE_MAX: Duration = Duration::from_millis(500);
/// How long running jobs may still report after a pause.
const PAUSE_GRACE: Duration = Duration::from_secs(2);
/// How long the short form waits when only offline targets remain. It covers an agent's reconnect.
const OFFLINE_GRACE: Duration = Duration::from_secs(10);
/// How long a call is retried while the cluster is unavailable, and the backoff between the tries.
const OUTAGE: Duration = Duration::from_secs(60);
const BACKOFF: Duration = Duration::from_millis(250);

/// How long to wait for a rollout that neither finishes nor pauses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Patience {
    Unlimited,
    /// Until only offline targets have remained for [`OFFLINE_GRACE`].
    OnlineNodes,
    Until(Instant),
}

impl Patience {
    /// Waits as long as `--timeout` allows.
    pub(super) fn until_timeout(global: &Global) -> Patience {
        let until = global.timeout.and_then(|limit| Instant::now().checked_add(limit));
        until.map_or(Patience::Unlimited, Patience::Until)
    }

    fn deadline(self) -> Option<Instant> {
        match self {
            Patience::Until(until) => Some(until),
            Patience::Unlimited | Patience::OnlineNodes => None,
        }
    }

    /// How long to keep waiting while the rollout stays as it is; `None` if there is no limit.
    fn grace(self, it: &RolloutInfo) -> Option<Duration> {
        match it.state.as_str() {
            _ if view::is_finished(it) => Some(Duration::ZERO),
            "paused" if it.targets.unwrap_or_default().running == 0 => Some(Duration::ZERO),
            "paused" => Some(PAUSE_GRACE),
            _ => (self == Patience::OnlineNodes && only_offline_remain(it)).then_some(OFFLINE_GRACE),
        }
    }
}

fn only_offline_remain(it: &RolloutInfo) -> bool {
    let counts = it.targets.unwrap_or_default();
    let is_idle = it.state == "running" && !it.retrying && counts.running == 0 && counts.silent == 0;
    is_idle && counts.offline > 0 && counts.offline == counts.pending
}

/// Like [`to_end`], for the rollout that a write returned. No later read shows the state before that write.
pub(super) async fn after_change(
    out: Out,
    client: &Client,
    change: RolloutChange,
    name: &str,
    patience: Patience,
    table: &TableArgs,
) -> Result {
    let client = client.clone().at_least(change.write.unwrap_or_default().index);
    to_end(
        out,
        &client,
        change.rollout.unwrap_or_default(),
        name,
        patience,
        table,
    )
    .await
}

/// Shows progress until the wait ends, then prints the results. `name` refers to the rollout in suggested commands.
pub(super) async fn to_end(
    out: Out,
    client: &Client,
    it: RolloutInfo,
    name: &str,
    patience: Patience,
    table: &TableArgs,
) -> Result {
    let answer = tokio::select! {
        answer = results(client, it, patience) => answer,
        () = interrupt() => {
            note(&format!("interrupted; the rollout continues\n{}", view::while_open(name)));
            return Err(Failure::Silent(INTERRUPTED));
        }
    };
    let answer = answer.inspect_err(|_| {
        note(&format!(
            "the rollout is not affected; to keep waiting: palyra rollout get {name} --wait"
        ));
    })?;
    let it = answer.rollout.clone().unwrap_or_default();
    let printed = match table.is_asked() {
        true => super::results::print_table(out, client, &it.id, table).await,
        false => groups::print(out, &answer, name),
    };
    note(&view::summary(&it));
    if only_offline_remain(&it) {
        let until = Moment(it.until_at_ms);
        note(&format!(
            "  offline nodes still get their turn if they connect before {} ({})",
            clock::to_text(until),
            until.to_text(wall_ms())
        ));
    }
    view::note_next_steps(&it, name);
    // A closed pipe counts as success, so it must not hide the rollout's outcome.
    match exit_code(&it) {
        0 => printed,
        code => Err(Failure::Silent(code)),
    }
}

fn exit_code(it: &RolloutInfo) -> u8 {
    match it.state.as_str() {
        "succeeded" => 0,
        "failed" => PARTIAL,
        "paused" | "cancelled" => STOPPED,
        _ => UNKNOWN,
    }
}

/// Waits, and returns the grouped results.
async fn results(
    client: &Client,
    it: RolloutInfo,
    patience: Patience,
) -> Result<GroupRolloutResultsResponse> {
    let request = GroupRolloutResultsRequest {
        rollout: it.id.clone(),
        ..Default::default()
    };
    wait(client, it, patience).await?;
    let ask = async || client.group_rollout_results(request.clone()).await;
    retried(ask, patience, &mut Progress::new()).await
}

async fn wait(client: &Client, mut it: RolloutInfo, patience: Patience) -> Result {
    let (began, mut progress) = (Instant::now(), Progress::new());
    let mut current: Option<(Duration, Instant)> = None;
    loop {
        let now = Instant::now();
        current = patience.grace(&it).map(|grace| {
            let same = current.filter(|(earlier, _)| *earlier == grace);
            same.unwrap_or((grace, now + grace))
        });
        let ends = current.map(|(_, end)| end).into_iter().chain(patience.deadline());
        let left = ends.min().map_or(POLL, |end| end.saturating_duration_since(now));
        if left.is_zero() {
            return Ok(());
        }
        let redraw = progress.show(&it).unwrap_or(POLL);
        let request = GetRolloutRequest {
            read: None,
            rollout: it.id.clone(),
            wait_ms: u32::try_from(millis(left.min(redraw).min(POLL)) + 1).unwrap_or(u32::MAX),
            known_revision: it.revision,
        };
        let ask = async || client.get_rollout(request.clone()).await;
        let answer = retried(ask, patience, &mut progress);
        // An unresponsive cluster must not block the command beyond its timeout.
        let limit = patience.deadline().map(|until| until + ANSWER_GRACE);
        let answer = match limit {
            Some(limit) => match tokio::time::timeout_at(limit, answer).await {
                Ok(answer) => answer,
                Err(_) => return Ok(()),
            },
            None => answer.await,
        };
        it = answer?.rollout.unwrap_or(it);
        let delay = throttle(began.elapsed(), it.targets.unwrap_or_default().total);
        if !delay.is_zero() && patience.grace(&it) != Some(Duration::ZERO) {
            tokio::time::sleep_until(now + delay).await;
        }
    }
}

/// The least time between two polls. A busy rollout changes with every log entry, but a short one must not be delayed:
/// so this is 10 ms for each 200 ms of waiting, or for each 200 targets.
fn throttle(waited: Duration, targets: u32) -> Duration {
    let steps = (millis(waited) / 200).max(u64::from(targets) / 200);
    Duration::from_millis(steps * 10).min(THROTTLE_MAX)
}

/// Repeats a read while the cluster is unavailable, because the client gives up sooner than an election or a restart
/// may take.
async fn retried<T>(
    ask: impl AsyncFn() -> std::result::Result<T, Error>,
    patience: Patience,
    progress: &mut Progress,
) -> Result<T> {
    let mut give_up = patience.deadline();
    loop {
        let error = match ask().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let is_outage = matches!(
            error.class,
            Class::Unreachable | Class::Unavailable | Class::Stale | Class::Unknown
        );
        let now = Instant::now();
        if !(is_outage || error.retryable) || now >= *give_up.get_or_insert(now + OUTAGE) {
            return Err(error.into());
        }
        progress.show_outage();
        tokio::time::sleep(BACKOFF).await;
    }
}

#[cfg(test)]
mod tests {
    use palyra_proto::rollout::v1::TargetCounts;

    use super::*;

    fn rollout(state: &str, pending: u32, offline: u32, running: u32) -> RolloutInfo {
        let targets = TargetCounts {
            pending,
            offline,
            running,
            ..TargetCounts::default()
        };
        RolloutInfo {
            state: state.to_owned(),
            targets: Some(targets),
            ..RolloutInfo::default()
        }
    }

    #[test]
    fn only_the_short_form_stops_waiting_for_offline_nodes() {
        let short = |it| Patience::OnlineNodes.grace(&it);
        assert_eq!(short(rollout("running", 2, 2, 0)), Some(OFFLINE_GRACE));
        assert_eq!(short(rollout("running", 3, 2, 0)), None);
        assert_eq!(short(rollout("running", 2, 2, 1)), None);
        assert_eq!(short(rollout("awaiting_approval", 2, 2, 0)), None);
        assert_eq!(Patience::Unlimited.grace(&rollout("running", 2, 2, 0)), None);
    }

    #[test]
    fn pause_ends_the_wait_once_running_jobs_had_time_to_report() {
        let grace = |it| Patience::Unlimited.grace(&it);
        assert_eq!(grace(rollout("paused", 5, 0, 1)), Some(PAUSE_GRACE));
        assert_eq!(grace(rollout("paused", 5, 0, 0)), Some(Duration::ZERO));
    }

    #[test]
    fn only_a_succeeded_rollout_exits_with_zero() {
        for state in super::super::STATES {
            assert_eq!(exit_code(&rollout(state, 0, 0, 0)) == 0, *state == "succeeded");
        }
    }

    #[test]
    fn only_large_or_long_rollouts_are_throttled() {
        assert_eq!(throttle(Duration::from_millis(150), 25), Duration::ZERO);
        assert_eq!(throttle(Duration::ZERO, 100_000), THROTTLE_MAX);
        assert_eq!(throttle(Duration::from_secs(60), 25), THROTTLE_MAX);
    }
}
