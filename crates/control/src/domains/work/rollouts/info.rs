//! Converts a rollout to its wire message, and explains what an open rollout is waiting for.

use palyra_proto::rollout::v1 as wire;
use palyra_state::limits::{HOUR, MINUTE, SECOND};
use palyra_state::rollouts::{self, Rollout, Start, State, Turn};
use palyra_state::{Feature, Read, cluster, duration};

use super::changes::Change;
use super::{spec, window};
use crate::control::Control;

/// The most named nodes that a rollout's spec lists. Beyond it, only the list of targets has them all.
const NODES_SHOWN: usize = 100;

/// Formats a number with its noun, as in `1 node` or `2 nodes`.
pub(crate) fn count(number: u32, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats the time that remains, rounded up so that the text does not change with every call.
fn remaining(ms: u64) -> String {
    let unit = if ms > 10 * MINUTE { MINUTE } else { SECOND };
    let ms = ms.max(1).next_multiple_of(unit);
    match (ms / HOUR, ms % HOUR / MINUTE) {
        (0, _) | (_, 0) => duration(ms),
        (hours, minutes) => format!("{hours}h {minutes}m"),
    }
}

/// The stored reason. A pause by a person is followed by the failures that would have paused the rollout since.
fn reason(it: &Rollout) -> String {
    let is_hidden = it.state() == State::Paused && it.reason.starts_with("paused by");
    match it
        .failures_allowed()
        .filter(|allowed| is_hidden && it.new_failures() > *allowed)
    {
        Some(allowed) => {
            let failures = count(it.new_failures(), "failure");
            format!("{}; since then {failures}, and the limit is {allowed}", it.reason)
        }
        None => it.reason.clone(),
    }
}

impl Control {
    /// Builds the wire form of a rollout. The input, which may be large, is included only if `has_input` is true.
    pub(crate) fn rollout_info(&self, view: &dyn Read, it: &Rollout, has_input: bool) -> wire::RolloutInfo {
        let start = Start {
            capability: it.capability.clone(),
            input: has_input
                .then(|| rollouts::input(view, it.id))
                .flatten()
                .unwrap_or_default(),
            selection: rollouts::selection(view, it.id),
            follows: it.follows,
            pace: it.pace.clone(),
            files: it.files.clone(),
            ..Start::default()
        };
        let mut spec = spec::spec_of(&start);
        if start.selection.is_named {
            let targets = rollouts::targets(view, it.id, None, NODES_SHOWN);
            spec.nodes = targets.into_iter().map(|target| target.name).collect();
            spec.nodes.sort();
        }
        let counts = it.counts;
        wire::RolloutInfo {
            id: it.id.to_string(),
            name: it.name.clone(),
            state: it.state().as_str().to_owned(),
            reason: reason(it),
            waits_for: waits_for(view, it, self.now_ms(view), self.wall_time_estimate()),
            spec: Some(spec),
            targets: Some(wire::TargetCounts {
                total: counts.total(),
                pending: counts.pending,
                running: counts.running,
                succeeded: counts.succeeded,
                failed: counts.failed,
                unknown: counts.unknown,
                skipped: counts.skipped,
                offline: counts.offline,
                silent: counts.silent,
                // A rollout that never began cannot be retried.
                retriable: if it.has_begun { counts.retriable } else { 0 },
                held: counts.held,
            }),
            waves: waves(it),
            owner: it.owner.to_string(),
            created_at_ms: it.created_at,
            until_at_ms: if it.until_at == rollouts::NEVER {
                0
            } else {
                it.until_at
            },
            deployment: it.standing.iter().map(|of| of.deployment.as_str()).collect(),
            ended_at_ms: it.ended_at,
            revision: it.revision,
            approval_id: it.approval_id.map(|id| id.to_string()).unwrap_or_default(),
            schedule: it.schedule.clone(),
            retrying: it.sweep.is_some_and(|sweep| !sweep.only_accepts) && it.state() != State::Stopping,
        }
    }
}

/// The rollout's waves. The implied last wave is left out if it has no targets, unless it is the only one.
pub(super) fn waves(it: &Rollout) -> Vec<wire::WaveInfo> {
    let (total, last) = (it.counts.total(), it.pace.waves.len() as u32);
    let mut waves = Vec::new();
    let mut begin = 0;
    for wave in 0..=last {
        let size = it.pace.wave_end(wave, total) - begin;
        let started = it.counts.started.saturating_sub(begin).min(size);
        begin += size;
        let state = match it.state() {
            State::Succeeded => "passed",
            _ if wave < it.wave => "passed",
            _ if wave > it.wave || !it.has_begun => "waiting",
            State::Failed | State::Cancelled => "ended",
            _ if it.waits_for_soak() => "soaking",
            _ => "running",
        };
        if size > 0 || wave < last || wave == 0 {
            waves.push(wire::WaveInfo {
                number: wave + 1,
                size,
                state: state.to_owned(),
                started,
                soak_until_ms: if state == "soaking" { it.soak_until } else { 0 },
            });
        }
    }
    waves
}

/// Explains why an open rollout starts no target now. Empty if it has finished, or is starting targets.
pub(crate) fn waits_for(view: &dyn Read, it: &Rollout, now: u64, wall_ms: u64) -> String {
    let counts = it.counts;
    let running = || count(counts.running, "running target");
    let silent = || format!("{} to reconnect after the job", count(counts.silent, "node"));
    let settling = || {
        format!(
            "{} to stay connected after the job",
            count(counts.settling, "node")
        )
    };
    let is_wave_started = counts.started >= it.wave_end();
    match it.state() {
        State::Succeeded | State::Failed | State::Cancelled => String::new(),
        State::Selecting => "the selection of its nodes".to_owned(),
        State::AwaitingApproval => "a second person's approval".to_owned(),
        State::Paused if it.awaits_nodes => {
            "those nodes to return, or a resume that gives them up".to_owned()
        }
        State::Paused => "its owner or an admin to resume it".to_owned(),
        State::Stopping if it.sweep.is_some() => "its pending targets to be skipped".to_owned(),
        _ if it.sweep.is_some() => "the retry to make its targets pending".to_owned(),
        _ if it.waits_for_soak() => {
            format!(
                "the soak time, which ends in {}",
                remaining(it.soak_until.saturating_sub(now))
            )
        }
        _ if counts.pending == 0 || is_wave_started => match (counts.running, counts.silent) {
            (0, 0) if counts.settling > 0 => settling(),
            (0, 0) => "new nodes that match its selector".to_owned(),
            (0, _) => silent(),
            _ if counts.pending == 0 => format!("{} to finish", running()),
            _ => format!("{} of wave {} to finish", running(), it.wave + 1),
        },
        _ if counts.offline == counts.pending => {
            format!("{} to connect", count(counts.offline, "offline node"))
        }
        _ if it.awaits_retries() => "its retried targets to succeed".to_owned(),
        _ if counts.held > 0 && counts.running == 0 && it.room().min(counts.queued()) == 0 => {
            if counts.silent > 0 { silent() } else { settling() }
        }
        _ => waits_for_turn(view, it, wall_ms),
    }
}

/// Explains what holds back the pending targets on connected nodes, in a wave that has room for them.
fn waits_for_turn(view: &dyn Read, it: &Rollout, wall_ms: u64) -> String {
    if let Some(hours) = &it.pace.hours {
        match window::opens_in(hours, wall_ms) {
            Ok(0) => {}
            Ok(wait) => {
                return format!(
                    "the window {}, which opens in {}",
                    window::describe(hours),
                    remaining(wait)
                );
            }
            Err(_) => return format!("a release that knows the time zone {}", hours.zone),
        }
    }
    if it.room() == 0 {
        return format!(
            "a running target to finish; the limit is {} at a time",
            it.pace.max_in_flight
        );
    }
    if let Some(limit) = it.pace.per_label.as_ref().filter(|_| it.counts.queued() == 0) {
        return format!(
            "a running target to finish; the limit is {} for each {}",
            limit.limit, limit.key
        );
    }
    // A sample is enough, because the leader starts the targets on other nodes within moments.
    let sample = rollouts::queued(view, it.id, None, 8);
    let earlier = |view: &dyn Read| {
        let overlapping = Change::of(view, it).overlapping(view, rollouts::open(view));
        let overlapping = Vec::from_iter(overlapping.into_iter().map(|(overlap, _)| overlap));
        sample
            .iter()
            .find_map(|id| match rollouts::turn(view, it, &overlapping, *id) {
                Turn::After(work) if cluster::has(view, Feature::OrderedChanges) => Some(work),
                _ => None,
            })
    };
    let hidden = || view.teams().and_then(|_| earlier(view.whole()));
    if let Some(work) = earlier(view).or_else(|| hidden().map(|_| "work outside your teams".to_owned())) {
        return format!("{work}, which changes the same thing and comes first");
    }
    let is_busy = |id| {
        let node = palyra_state::nodes::node(view, id);
        node.is_some_and(|node| rollouts::readiness(view, it, &node, true) == rollouts::Readiness::Busy)
    };
    if sample.into_iter().all(is_busy) {
        return "nodes that are busy with other jobs".to_owned();
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollout_shows_a_long_wait_in_hours_and_minutes() {
        let waits = [1, 59 * MINUTE, 2 * HOUR - 1, 934 * MINUTE];
        assert_eq!(waits.map(remaining), ["1s", "59m", "2h", "15h 34m"]);
    }
}
