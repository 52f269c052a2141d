//! Finds the settings of a pace that would not protect the nodes, or would leave some of them out.

use std::collections::BTreeSet;

use palyra_state::rollouts::{self, Amount, Pace, Rollout, Start, State, Target, TargetState};
use palyra_state::{Id, Read, duration};

use super::changes::Change;
use super::{info, window};
use crate::base::error::Error;

/// Refuses soak times that use up the time limit before the last wave. Calls `total` only if the result depends on it.
pub(super) fn check_soaks(pace: &Pace, total: impl FnOnce() -> u32) -> Result<(), Error> {
    let listed = pace.waves.len() as u32;
    if u64::from(listed) * pace.soak_ms < pace.until_ms {
        return Ok(());
    }
    // An empty wave does not soak, and no wave follows the one that takes the last target.
    let total = total();
    let ends = (0..listed).map(|wave| pace.wave_end(wave, total));
    let soaks = ends.filter(|end| *end < total).collect::<BTreeSet<_>>().len() as u64;
    if soaks * pace.soak_ms < pace.until_ms {
        return Ok(());
    }
    let soak = duration(pace.soak_ms);
    let until = duration(pace.until_ms);
    let cause = format!(
        "the time limit of {until} would pass before the last wave, which follows {soaks} soak times of {soak}"
    );
    Err(Error::invalid(
        "soak_ms",
        cause,
        "shorten --soak, use fewer waves, or raise --until",
    ))
}

/// Warns if the next node can start before the cluster notices a lost one, which takes up to `notice_ms`.
pub(crate) fn short_soak_warning(pace: &Pace, notice_ms: u64) -> Option<String> {
    if !pace.check.is_empty() {
        // A check shows that the node is there, but not that it stays, as after a delayed restart.
        let risk = "the check runs at once, so a node that the job cuts off a moment later frees its place; add --soak";
        return (pace.soak_ms == 0 && pace.per_label.is_some()).then(|| risk.to_owned());
    }
    let risk = if !pace.waves.is_empty() || pace.soak_ms > 0 {
        "a wave can pass although its job cut a node off"
    } else if pace.per_label.is_some() {
        "a node that a job cut off can free its place"
    } else {
        return None;
    };
    (pace.soak_ms < notice_ms).then(|| {
        let notice = duration(notice_ms);
        format!("the cluster needs about {notice} to notice a lost node, so {risk}; use a longer --soak, or --check")
    })
}

/// Warns of the first open rollout whose losses, failures or limit concern the selected nodes. Each rollout counts only
/// its own targets, so starting a paused one again would try the change on one more machine.
pub(super) fn open_rollout_warning(view: &dyn Read, start: &Start, selected: &[Id]) -> Option<String> {
    let change = Change::of_start(start);
    rollouts::open(view).into_iter().find_map(|other| {
        let count = |is_wanted: fn(&Target) -> bool| {
            let targets = selected.iter().filter_map(|id| rollouts::target(view, other.id, *id));
            let found = targets.filter(is_wanted).count() as u32;
            (found > 0).then(|| info::count(found, "selected node"))
        };
        let shares_limit = other.state() == State::Running
            && other.pace.per_label.is_some()
            && start.pace.per_label.is_some()
            && change.overlap(view, &other).is_none();
        let finding = if other.counts.held > other.counts.settling
            && let Some(nodes) = count(|target| target.is_missing)
        {
            format!("has lost {nodes}, which this one's limits do not count")
        } else if other.new_failures() > 0
            && change.equals(view, &other)
            && let Some(nodes) = count(Target::is_failure)
        {
            let name = &other.name;
            format!("makes the same change, and has failed on {nodes}; to continue it: palyra rollout retry {name}")
        } else if shares_limit && let Some(nodes) = count(|target| target.state() <= TargetState::Running) {
            format!("has yet to finish on {nodes}, and each rollout counts --per-label for itself")
        } else {
            return None;
        };
        Some(format!("the open rollout {} {finding}", other.name))
    })
}

/// Warns if the soak times and the window together keep the last wave from starting within `limit_ms` of the wall time
/// `at`.
pub(crate) fn window_warning(pace: &Pace, at: u64, limit_ms: u64) -> Option<String> {
    let hours = pace.hours.as_ref()?;
    let opening = |at: u64| at + window::opens_in(hours, at).unwrap_or(0);
    let soaks = pace
        .waves
        .iter()
        .filter(|size| !size.is_percent || size.value < 100);
    let last = soaks.fold(opening(at), |start, _| opening(start + pace.soak_ms));
    (last - at >= limit_ms).then(|| {
        let soak = duration(pace.soak_ms);
        let window = window::describe(hours);
        let limit = duration(limit_ms);
        format!(
            "with soak times of {soak} and the window {window}, the last wave cannot start within the time limit of \
             {limit}; shorten --soak, or widen --window"
        )
    })
}

/// Warns if the first wave or the threshold covers all nodes on which the rollout would change something now, or if the
/// threshold covers the first wave. A percentage also counts the nodes that are offline or will be skipped.
pub(super) fn coverage_warnings(rollout: &Rollout, changing: u32) -> impl Iterator<Item = String> {
    let covers = |number: &u32| changing > 1 && *number >= changing;
    let is_partial = |amount: &Amount| !amount.is_percent || amount.value < 100;
    let nodes = format!(
        "the {} that the rollout can change now",
        info::count(changing, "node")
    );
    let has_partial_wave = rollout.pace.waves.first().is_some_and(is_partial);
    let wave = has_partial_wave.then(|| rollout.wave_end()).filter(covers);
    let wave = wave.map(|size| format!("the first wave of {size} covers {nodes}; start with --waves 1,…"));
    let allowed = rollout
        .pace
        .max_failures
        .filter(is_partial)
        .and(rollout.failures_allowed());
    let exposed = |limit: u32| match rollout.wave_end() {
        _ if covers(&limit) => Some(nodes),
        size if limit >= size && size < changing => Some("the first wave".to_owned()),
        _ => None,
    };
    let allowed = allowed
        .and_then(exposed)
        .map(|nodes| format!("all of {nodes} can fail without pausing the rollout; lower --max-failures"));
    wave.into_iter().chain(allowed)
}

#[cfg(test)]
mod tests {
    use palyra_state::limits::{HOUR, MINUTE};

    use super::super::text::amount;
    use super::*;

    fn pace(waves: &[&str], soak_ms: u64) -> Pace {
        Pace {
            waves: waves.iter().map(|size| amount(size).unwrap()).collect(),
            soak_ms,
            until_ms: HOUR,
            ..Pace::unlimited()
        }
    }

    #[test]
    fn rollout_must_reach_its_last_wave_within_the_time_limit() {
        let fits = |waves: &[&str], total: u32| check_soaks(&pace(waves, 40 * MINUTE), || total).is_ok();
        assert!(!fits(&["1", "2", "3"], 3));
        assert!(fits(&["1", "2", "3"], 2));
        assert!(!fits(&["1", "10%", "100%"], 11));
        assert!(fits(&["1", "10%", "100%"], 10));
    }

    #[test]
    fn rollout_preview_warns_of_a_soak_that_cannot_notice_a_lost_node() {
        let warns = |pace: Pace| short_soak_warning(&pace, 7_000).is_some();
        assert!(warns(pace(&["1"], 0)) && warns(pace(&[], 4_000)));
        assert!(!warns(pace(&[], 0)) && !warns(pace(&["1"], 7_000)));
        let mut checked = pace(&["1"], 0);
        checked.check = "health".to_owned();
        assert!(!warns(checked.clone()));
        checked.per_label = Some(Default::default());
        assert!(warns(checked));
    }

    #[test]
    fn preview_warns_if_the_window_closes_during_a_soak() {
        let warns = |soak_ms| {
            let from = 22 * 60;
            let to = 23 * 60;
            let zone = "UTC".to_owned();
            let hours = Some(palyra_state::rollouts::Hours { from, to, zone });
            window_warning(
                &Pace {
                    hours,
                    ..pace(&["1", "100%"], soak_ms)
                },
                22 * HOUR,
                24 * HOUR,
            )
            .is_some()
        };
        assert_eq!([30 * MINUTE, 2 * HOUR].map(warns), [false, true]);
    }

    #[test]
    fn preview_warns_if_a_percentage_covers_every_node_that_can_run() {
        let mut rollout = Rollout {
            pace: pace(&["25%"], 0),
            ..Rollout::default()
        };
        rollout.counts.pending = 20;
        assert_eq!(
            [5, 6].map(|changing| coverage_warnings(&rollout, changing).count()),
            [1, 0]
        );
        rollout.pace.waves = Vec::new();
        rollout.pace.max_failures = amount("25%");
        assert_eq!(
            [5, 6].map(|changing| coverage_warnings(&rollout, changing).count()),
            [1, 0]
        );
        rollout.pace.waves = vec![amount("2").unwrap()];
        let warnings = ["1", "2"].map(|limit| {
            rollout.pace.max_failures = amount(limit);
            coverage_warnings(&rollout, 20).count()
        });
        assert_eq!(warnings, [0, 1]);
    }
}
