//! Decides which rollouts need attention. This is computed on each read and never stored.

use palyra_state::Read;
use palyra_state::limits::HOUR;
use palyra_state::rollouts::{Rollout, State};

use super::{info, window};

/// How long a failed rollout is reported, and how long a rollout may make no progress before it is reported.
const PATIENCE: u64 = HOUR;

/// Why a rollout needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// It is paused, and continues only if a person resumes it.
    Paused,
    /// It has pending targets and room for them, but none can start.
    Stalled,
    /// It has recently finished with targets that did not succeed.
    Failed,
}

/// Returns the rollout's trouble and its cause, if it has any.
pub(crate) fn trouble(view: &dyn Read, it: &Rollout, now: u64, wall_ms: u64) -> Option<(Trouble, String)> {
    let counts = it.counts;
    match it.state() {
        // The report on deployments covers their rollouts, unless one cannot get through its waves.
        _ if it.standing.is_some() && (it.is_complete() || it.state() != State::Running) => None,
        State::Paused => Some((Trouble::Paused, it.reason.clone())),
        // The operator has seen the result of a one-off command, and some nodes of a schedule are always offline.
        State::Failed
            if it.schedule.is_empty()
                && it.pace.until_ms == palyra_state::limits::ONE_OFF_UNTIL
                && it.pace.waves.is_empty() =>
        {
            None
        }
        State::Failed
            if !it.schedule.is_empty() && counts.succeeded > 0 && counts.failed + counts.unknown == 0 =>
        {
            None
        }
        State::Failed if now < it.ended_at + PATIENCE => {
            let cause = match counts.total() {
                0 => it.reason.clone(),
                total => format!(
                    "{} of {} succeeded",
                    counts.succeeded,
                    info::count(total, "target")
                ),
            };
            Some((Trouble::Failed, cause))
        }
        State::Running if counts.pending > 0 && it.is_quiet() && !it.waits_for_soak() => {
            let is_closed = |hours| window::opens_in(hours, wall_ms).is_ok_and(|wait| wait > 0);
            let has_waited = now >= it.created_at.max(it.soak_until) + PATIENCE;
            let is_stalled = has_waited && !it.pace.hours.as_ref().is_some_and(is_closed);
            let cause = is_stalled.then(|| info::waits_for(view, it, now, wall_ms));
            let cause = cause.filter(|cause| !cause.is_empty())?;
            Some((Trouble::Stalled, format!("it waits for {cause}")))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use palyra_state::MemRead;
    use palyra_state::rollouts::{Hours, Pace};

    use super::*;

    #[test]
    fn rollout_is_stalled_after_an_hour_unless_its_window_is_closed() {
        let mut it = Rollout {
            state: State::Running.into(),
            pace: Pace::unlimited(),
            ..Rollout::default()
        };
        (it.counts.pending, it.counts.offline) = (2, 2);
        let at = |it: &Rollout, now| trouble(&MemRead::default(), it, now, now);
        assert_eq!(at(&it, HOUR - 1), None);
        let stalled = Some((
            Trouble::Stalled,
            "it waits for 2 offline nodes to connect".to_owned(),
        ));
        assert_eq!(at(&it, HOUR), stalled);
        it.pace.hours = Some(Hours {
            from: 120,
            to: 180,
            zone: "UTC".to_owned(),
        });
        assert_eq!([at(&it, HOUR), at(&it, 2 * HOUR)], [None, stalled]);
    }

    #[test]
    fn failed_rollout_is_reported_for_an_hour() {
        let it = Rollout {
            state: State::Failed.into(),
            ..Rollout::default()
        };
        let is_reported = |now| trouble(&MemRead::default(), &it, now, now).is_some();
        assert_eq!([HOUR - 1, HOUR].map(is_reported), [true, false]);
    }
}
