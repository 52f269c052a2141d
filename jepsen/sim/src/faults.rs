//! The fault kinds ([`Kind`]) and a run's [`Plan`] of which faults are injected when. `nemesis` executes the plan.
//!
//! The plan uses its own random streams, and each fault has a stream for its details. So removing one kind or
//! shortening the run leaves the other faults at the same times.

use std::fmt;

use clap::ValueEnum;

use crate::case::Case;
use crate::chance::Stream;
use crate::load::Workload;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Kind {
    // Faults injected at a point in time.
    /// A process is killed, as by SIGKILL
    Kill,
    /// A machine loses power, and only a prefix of its unsynced writes survives
    Power,
    /// All machines lose power at once
    PowerAll,
    /// A process crashes at its n-th disk operation from now
    CrashSoon,
    /// A process crashes at a named failpoint
    CrashAt,
    /// A replica is cut off, in one direction or both
    Isolate,
    /// One direction of one link is cut
    CutLink,
    /// The leader is cut off from the other replicas, but clients still reach it
    IsolateLeader,
    /// The cluster is partitioned into two halves
    Halves,
    /// The cluster is partitioned into two parts that only one replica connects
    Bridge,
    /// Each replica reaches only its two neighbours
    Ring,
    /// Several replicas are cut off one by one, then reconnected in another order
    Swizzle,
    /// For a while, many messages are lost
    Storm,
    /// For a while, messages are delayed and reordered
    Slow,
    /// For a while, calls take effect but their responses are lost
    LoseAnswers,
    /// A wall clock jumps
    Skew,
    /// A replica takes a snapshot and purges its log
    Snapshot,
    /// One disk operation fails or reports corruption
    BreakDisk,
    /// A disk is full for a while
    FillDisk,
    /// A disk stops responding for a while
    StallDisk,
    /// A disk fails permanently, and its replica is replaced
    RuinDisk,
    /// The leader transfers leadership
    HandOver,
    /// A replica is replaced by a new one
    Replace,
    /// A replica falls behind until it needs a snapshot, and crashes while installing it
    CatchUp,
    // Continuous faults, at a rate that the seed chooses.
    /// Messages are lost
    Loss,
    /// Raft messages are duplicated
    Repeat,
    /// Failpoints in the code delay or crash the process at random
    Points,
    /// The replicas' clocks and timers run at different rates
    Drift,
}

impl Kind {
    /// Returns the name used on the command line and in traces.
    pub(crate) fn name(self) -> String {
        self.to_possible_value()
            .map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Whether this kind is injected at planned times, as opposed to continuously.
    pub(crate) fn strikes(self) -> bool {
        self < Kind::Loss
    }
}

/// One planned fault.
#[derive(Clone, Debug)]
pub(crate) struct Strike {
    /// Virtual milliseconds since the load started.
    pub(crate) at_ms: u64,
    /// The kind of fault. `None` heals everything and restarts dead replicas.
    pub(crate) kind: Option<Kind>,
    /// The random stream that chooses the fault's target and details.
    pub(crate) draw: Stream,
}

/// All planned faults of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Plan {
    /// Kinds that the seed uses.
    pub(crate) kinds: Vec<Kind>,
    /// The faults in time order.
    pub(crate) strikes: Vec<Strike>,
    /// When load and faults end.
    pub(crate) end_ms: u64,
}

/// Minimum and maximum length of the fault phase, in virtual milliseconds. The seed picks a value between them.
const LENGTH_MS: (u64, u64) = (2_000, 7_000);

impl Plan {
    /// Draws the plan for a case.
    pub(crate) fn draw(case: &Case) -> Plan {
        let mut draw = Stream::new(case.seed, "plan");
        let used = drawn_kinds(&mut draw);
        let all: Vec<Kind> = used.iter().copied().filter(|kind| kind.strikes()).collect();
        let kinds = used.into_iter().filter(|kind| case.allows(*kind)).collect();
        let mut length = draw.between(LENGTH_MS.0, LENGTH_MS.1);
        // One retry of the archive, or one replacement of a voter, takes seconds.
        if matches!(case.workload, Workload::Archive | Workload::Spare) {
            length *= 5;
        }
        let end_ms = case.horizon.map_or(length, |horizon| {
            u64::try_from(horizon.as_millis()).unwrap_or(u64::MAX)
        });
        let mut strikes = Vec::new();
        let mut at_ms = 0;
        loop {
            at_ms += draw.between(80, 700);
            // Every plan includes steps that clear all faults, because otherwise the cluster would make little
            // progress.
            let heals = all.is_empty() || draw.percent(25);
            let kind = if heals { None } else { draw.pick(&all).copied() };
            let strike = Strike {
                at_ms,
                kind,
                draw: Stream::new(draw.next(), "strike"),
            };
            if heals && draw.percent(25) {
                at_ms += draw.between(800, 2_000);
            }
            if strike.at_ms >= end_ms {
                break;
            }
            if strike.kind.is_none_or(|kind| case.allows(kind)) {
                strikes.push(strike);
            }
        }
        Plan {
            kinds,
            strikes,
            end_ms,
        }
    }

    /// Whether the seed uses this kind.
    pub(crate) fn uses(&self, kind: Kind) -> bool {
        self.kinds.contains(&kind)
    }
}

/// Draws the fault kinds for a seed. Some seeds get very few kinds, and others nearly all.
fn drawn_kinds(draw: &mut Stream) -> Vec<Kind> {
    let percent = *draw.pick(&[15, 40, 60, 85]).unwrap_or(&60);
    let kinds = Kind::value_variants().iter().copied();
    kinds.filter(|_| draw.percent(percent)).collect()
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.kinds.iter().map(|kind| kind.name()).collect();
        write!(
            f,
            "{} strikes in {} ms of {}",
            self.strikes.len(),
            self.end_ms,
            if names.is_empty() {
                "nothing".to_owned()
            } else {
                names.join(",")
            }
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::case;

    fn moments(case: &Case) -> Vec<(u64, Option<Kind>)> {
        let plan = Plan::draw(case);
        plan.strikes
            .iter()
            .map(|strike| (strike.at_ms, strike.kind))
            .collect()
    }

    #[test]
    fn removing_a_fault_kind_from_a_plan_keeps_the_times_of_other_faults() {
        for seed in 1..50 {
            let whole = Case {
                seed,
                ..Case::default()
            };
            let without = Case {
                only: Some(case::kinds("power,halves,skew").unwrap()),
                ..whole.clone()
            };
            let mut kept = moments(&whole);
            kept.retain(|(_, kind)| kind.is_none_or(|kind| without.allows(kind)));
            assert_eq!(moments(&without), kept);
            let short = Case {
                horizon: Some(Duration::from_millis(1_500)),
                ..whole.clone()
            };
            let mut begin = moments(&whole);
            begin.retain(|(at, _)| *at < 1_500);
            assert_eq!(moments(&short), begin);
        }
    }

    #[test]
    fn every_fault_kind_is_used_by_some_seed() {
        let mut used = std::collections::BTreeSet::new();
        let mut sizes = std::collections::BTreeSet::new();
        for seed in 1..200 {
            let case = Case {
                seed,
                ..Case::default()
            };
            let plan = Plan::draw(&case);
            sizes.insert(plan.kinds.len());
            used.extend(plan.kinds);
        }
        assert_eq!(used.len(), Kind::value_variants().len());
        assert!(sizes.len() > 8, "{sizes:?}");
    }
}
