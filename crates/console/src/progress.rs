//! The view model of a rollout: its [`Progress`] and [`Wave`]s, the [`Grid`] of targets, and the [`Group`]s of results.

use palyra_proto::rollout::v1::{TargetCounts, WaveInfo};

use crate::charts::Bar;
use crate::list::Chip;
use crate::view::{Line, Span, quiet, text};
use crate::words::{count, grouped};

/// A headline, a bar and the waves. The preview of a rollout uses it too.
#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) figure: String,
    pub(crate) unit: String,
    pub(crate) aside: Line,
    pub(crate) bar: Bar,
    /// The colour class of `status`.
    pub(crate) tone: &'static str,
    /// The rollout's current activity, or the reason why it waits.
    pub(crate) status: Line,
    pub(crate) waves: Vec<Wave>,
}

#[derive(Debug)]
pub(crate) struct Wave {
    pub(crate) number: u32,
    pub(crate) size: String,
    /// The target state whose symbol marks the wave, or `paused`.
    pub(crate) symbol: &'static str,
    pub(crate) status: Line,
}

impl Wave {
    /// Describes the waves of a rollout in the given state. Returns nothing if all targets are in one wave.
    pub(crate) fn all(waves: &[WaveInfo], state: &str) -> Vec<Wave> {
        let wave = |wave: &WaveInfo| {
            let started = format!("{} started", grouped(wave.started.into()));
            let (symbol, status) = match wave.state.as_str() {
                "passed" => ("succeeded", vec![text("passed")]),
                "ended" => ("failed", vec![text("ended"), quiet(format!("· {started}"))]),
                "running" | "soaking" if state == "paused" => {
                    ("paused", vec![text("paused"), quiet(format!("· {started}"))])
                }
                "soaking" => ("running", vec![text("soak ends"), until(wave.soak_until_ms)]),
                "running" => ("running", vec![text(started)]),
                _ if ["failed", "cancelled", "stopping"].contains(&state) => {
                    ("skipped", vec![quiet("not reached")])
                }
                _ => ("pending", vec![quiet("waiting").when(!state.is_empty())]),
            };
            Wave {
                number: wave.number,
                size: count(wave.size.into(), "node"),
                symbol,
                status,
            }
        };
        waves.iter().filter(|_| waves.len() > 1).map(wave).collect()
    }
}

fn until(ms: u64) -> Span {
    Span::Countdown(ms).when(ms != 0)
}

/// One page of targets, drawn as squares, with a legend that filters them.
#[derive(Debug)]
pub(crate) struct Grid {
    /// Each entry has the state whose symbol it shows. The state is empty for the entry "all".
    pub(crate) legend: Vec<(&'static str, Chip)>,
    pub(crate) cells: Vec<Cell>,
    pub(crate) pages: Vec<Chip>,
}

#[derive(Debug)]
pub(crate) struct Cell {
    pub(crate) device_id: String,
    pub(crate) state: &'static str,
    /// The node's name, its state and the reason.
    pub(crate) label: String,
}

/// Targets with the same result.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) state: &'static str,
    pub(crate) heading: Line,
    pub(crate) output: String,
    pub(crate) nodes: Line,
}

/// The number of targets in each state that the console shows, in the order of the bar and the legend.
///
/// The API counts offline targets among the pending ones. Here they are separate, so the numbers add up to the total.
pub(crate) fn by_state(counts: &TargetCounts) -> [(&'static str, u64); 7] {
    [
        ("succeeded", counts.succeeded),
        ("failed", counts.failed),
        ("unknown", counts.unknown),
        ("skipped", counts.skipped),
        ("running", counts.running),
        ("pending", counts.pending.saturating_sub(counts.offline)),
        ("offline", counts.offline),
    ]
    .map(|(state, count)| (state, count.into()))
}

/// The entry of [`by_state`] under which a target is shown.
pub(crate) fn shown_state(state: &str, reason: &str) -> &'static str {
    if (state, reason) == ("pending", "offline") {
        return "offline";
    }
    let mut known = by_state(&TargetCounts::default())
        .into_iter()
        .map(|(state, _)| state);
    known.find(|known| *known == state).unwrap_or("unknown")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_shows_one_failure_among_100_000_targets_and_stays_full_length() {
        let counts = TargetCounts {
            succeeded: 59_999,
            failed: 1,
            pending: 40_000,
            offline: 10_000,
            ..TargetCounts::default()
        };
        let bar = Bar::in_order(&by_state(&counts));
        let states: Vec<&str> = bar.shares.iter().map(|share| share.0).collect();
        assert_eq!(states, ["succeeded", "failed", "pending", "offline"]);
        assert!(
            bar.shares[1].2 >= 3 && bar.shares[0].2.abs_diff(600) < 10,
            "{bar:?}"
        );
        assert_eq!(bar.shares[3].1 + bar.shares[3].2, 1_000);
        assert_eq!(
            bar.legend,
            "59,999 succeeded · 1 failed · 30,000 pending · 10,000 offline"
        );
    }
}
