//! Finds the settings of a pace that would not protect the nodes, or would leave some of them out.

use std::collections::BTreeSet;

use palyra_state::rollouts::{self, Amount, Pace, Rollout};
use palyra_state::{Id, Read, duration};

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
    let (soak, until) = (duration(pace.soak_ms), duration(pace.until_ms));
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
pub(super) fn short_soak_warning(pace: &Pace, notice_ms: u64) -> Option<String> {
    let risk = match !pace.waves.is_empty() || pace.soak_ms > 0 {
        true => "a wave can pass although its job cut a node off",
        false => pace
            .per_label
            .as_ref()
            .map(|_| "a node that a job cut off can free its place")?,
    };
    (pace.check.is_empty() && pace.soak_ms < notice_ms).then(|| {
        let notice = duration(notice_ms);
        format!("the cluster needs about {notice} to notice a lost node, so {risk}; use a longer --soak, or --check")
    })
}

/// Warns of selected nodes that another open rollout has lost. Each rollout counts only its own missing nodes, so
/// starting a paused one again would take down one more machine.
pub(super) fn missing_warning(view: &dyn Read, selected: &[Id]) -> Option<String> {
    let mut open = rollouts::open(view)
        .into_iter()
        .filter(|it| it.counts.held > it.counts.settling);
    open.find_map(|other| {
        let targets = selected
            .iter()
            .filter_map(|id| rollouts::target(view, other.id, *id));
        let missing = targets.filter(|it| it.is_missing).count() as u32;
        let (name, nodes) = (other.name, info::count(missing, "selected node"));
        (missing > 0).then(|| {
            format!("the open rollout {name} has lost {nodes}, which this one's limits do not count")
        })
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
        let (soak, window, limit) = (duration(pace.soak_ms), window::describe(hours), duration(limit_ms));
        format!(
            "with soak times of {soak} and the window {window}, the last wave cannot start within the time limit of \
             {limit}; shorten --soak, or widen --window"
        )
    })
}

/// Warns if the first wave or the threshold covers all nodes on which the rollout would change something now. A
/// percentage also counts the nodes that are offline or will be skipped.
pub(super) fn coverage_warnings(it: &Rollout, changing: u32) -> impl Iterator<Item = String> {
    let covers = |number: &u32| changing > 1 && *number >= changing;
    let is_partial = |amount: &Amount| !amount.is_percent || amount.value < 100;
    let nodes = format!(
        "the {} that the rollout can change now",
        info::count(changing, "node")
    );
    let wave = it
        .pace
        .waves
        .first()
        .copied()
        .filter(is_partial)
        .map(|_| it.wave_end())
        .filter(covers);
    let wave = wave.map(|size| format!("the first wave of {size} covers {nodes}; start with --waves 1,…"));
    let allowed = it
        .pace
        .max_failures
        .filter(is_partial)
        .and(it.failures_allowed())
        .filter(covers);
    let allowed = allowed.map(|limit| {
        format!("{limit} failures are tolerated, so all of {nodes} can fail; lower --max-failures")
    });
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
        let check = "health".to_owned();
        assert!(!warns(Pace {
            check,
            ..pace(&["1"], 0)
        }));
    }

    #[test]
    fn preview_warns_if_the_window_closes_during_a_soak() {
        let warns = |soak_ms| {
            let (from, to, zone) = (22 * 60, 23 * 60, "UTC".to_owned());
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
        let mut it = Rollout {
            pace: pace(&["25%"], 0),
            ..Rollout::default()
        };
        it.counts.pending = 20;
        assert_eq!(
            [5, 6].map(|changing| coverage_warnings(&it, changing).count()),
            [1, 0]
        );
        (it.pace.waves, it.pace.max_failures) = (Vec::new(), amount("25%"));
        assert_eq!(
            [5, 6].map(|changing| coverage_warnings(&it, changing).count()),
            [1, 0]
        );
    }
}
