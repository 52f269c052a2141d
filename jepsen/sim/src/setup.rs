//! A run's configuration ([`Setup`]). Each seed draws its own and prints it in the trace.
//!
//! This is swarm testing: many runs that each stress something find more bugs than runs with a little of everything.
//! The timing of faults is in `faults`.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use palyra_replica::{Compaction, Timing};

use crate::case::Case;
use crate::chance::Stream;
use crate::faults::{Kind, Plan};
use crate::load::Workload;

/// The baseline network behaviour.
#[derive(Clone, Debug)]
pub(crate) struct Net {
    /// Maximum normal latency of a message, in virtual milliseconds.
    pub(crate) latency_ms: u64,
    /// Percentage of messages with up to 40 times the latency. Messages on other streams overtake them.
    pub(crate) late_percent: u64,
    /// Percentage of messages that are lost.
    pub(crate) loss_percent: u64,
    /// Percentage of calls that are duplicated.
    pub(crate) repeat_percent: u64,
}

/// The configuration of a run.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    /// Number of replicas at bootstrap.
    pub(crate) replicas: u64,
    pub(crate) timing: Timing,
    pub(crate) compaction: Compaction,
    pub(crate) net: Net,
    /// Maximum normal duration of a sync, in virtual milliseconds.
    pub(crate) sync_ms: u64,
    /// The seed that selects the failpoints that randomly delay or crash. `None` disables them.
    pub(crate) points: Option<u64>,
    /// Each replica's clock and timer drift, in parts per thousand. Positive is fast.
    pub(crate) drift: BTreeMap<u64, i64>,
    pub(crate) plan: Plan,
    /// How long a receiver of the workload `notify` is down.
    pub(crate) outage: Duration,
}

/// The highest replica id in a run.
pub(crate) const IDS: u64 = 15;

impl Setup {
    /// Draws the configuration for a case.
    pub(crate) fn draw(case: &Case) -> Setup {
        let plan = Plan::draw(case);
        let mut draw = Stream::new(case.seed, "setup");
        let replicas = *draw.pick(&[1, 3, 3, 3, 3, 3, 3, 3, 5, 5]).unwrap_or(&3);
        let election_min = draw.between(250, 600);
        let timing = Timing {
            // As in production, a few heartbeats can be lost before an election starts.
            heartbeat: Duration::from_millis(election_min / draw.between(3, 4)),
            election_min: Duration::from_millis(election_min),
            election_max: Duration::from_millis(election_min + draw.between(150, 500)),
            deadline: Duration::from_secs(4),
        };
        let compaction = Compaction {
            snapshot_every: draw.between(10, 200),
            keep: draw.between(0, 50),
            purge_batch: draw.between(1, 16),
            // A run's state is tens to hundreds of kilobytes, so a snapshot usually has several chunks.
            chunk_bytes: usize::try_from(draw.between(2_000, 60_000)).unwrap_or(0),
        };
        let mut net = Net {
            latency_ms: *draw.pick(&[1, 2, 4, 8, 12]).unwrap_or(&4),
            late_percent: draw.below(4),
            loss_percent: draw.between(1, 3),
            repeat_percent: draw.between(1, 5),
        };
        if !plan.uses(Kind::Loss) {
            net.loss_percent = 0;
        }
        if !plan.uses(Kind::Repeat) {
            net.repeat_percent = 0;
        }
        let sync_ms = draw.between(1, 8);
        let points = plan.uses(Kind::Points).then_some(case.seed);
        // Far more drift than real hardware has, because safety must not depend on clocks agreeing.
        let most = *draw.pick(&[1, 10, 50]).unwrap_or(&1);
        let mut drift = BTreeMap::new();
        for id in 1..=IDS {
            let parts = i64::try_from(draw.between(0, 2 * most)).unwrap_or(0) - most.cast_signed();
            if plan.uses(Kind::Drift) {
                drift.insert(id, parts);
            }
        }
        Setup {
            replicas,
            timing,
            compaction,
            net,
            sync_ms,
            points,
            drift,
            plan,
            outage: Duration::from_secs(if case.seed.is_multiple_of(20) { 3_600 } else { 60 }),
        }
        .suited_to(case.workload)
    }

    /// Gives three replicas to the workloads that change the leader. Schedules also need no drift, and a large state.
    fn suited_to(mut self, workload: Workload) -> Setup {
        if matches!(workload, Workload::Notify | Workload::Spare) {
            self.replicas = self.replicas.max(3);
        }
        if workload == Workload::Schedule {
            self.replicas = self.replicas.max(3);
            self.drift.clear();
            self.compaction.snapshot_every *= 10;
            self.compaction.chunk_bytes *= 100;
        }
        self
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (timing, net) = (&self.timing, &self.net);
        write!(
            f,
            "replicas {}, heartbeat {:?}, election {:?}..{:?}, snapshot every {} keeping {}, purged by {}, ",
            self.replicas,
            timing.heartbeat,
            timing.election_min,
            timing.election_max,
            self.compaction.snapshot_every,
            self.compaction.keep,
            self.compaction.purge_batch,
        )?;
        write!(
            f,
            "latency {} ms, late {} %, lost {} %, repeated {} %, sync {} ms, drift {:?}; {}",
            net.latency_ms,
            net.late_percent,
            net.loss_percent,
            net.repeat_percent,
            self.sync_ms,
            self.drift.values().take(5).collect::<Vec<_>>(),
            self.plan
        )
    }
}
