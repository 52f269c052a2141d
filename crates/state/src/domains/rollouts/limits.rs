//! The limits of rollouts. Apply enforces them, so changing one needs a new feature level.

use crate::limits::{DAY, MINUTE};

/// The most targets of one rollout: twice the largest fleet that has been measured.
pub const TARGETS: u32 = 200_000;
/// The most nodes that a rollout can name one by one. They travel in one log entry.
pub const NAMED_NODES: usize = 5_000;
/// The longest selector, in bytes.
pub const SELECTOR: usize = 4_096;
/// The most waves.
pub const WAVES: usize = 16;
/// The most running targets of one rollout, which is also the default.
pub const IN_FLIGHT: u32 = 10_000;

/// The most targets that one entry adds, sweeps or deletes.
pub const TARGET_BATCH: usize = 1_024;
/// The most targets that one entry starts, and the most results that it records.
pub const JOB_BATCH: usize = 256;
/// How many released batches are kept for delivery. A replica that lags further checks all its sessions instead.
pub const BATCHES_KEPT: u64 = 256;

/// How long targets may wait for their turn by default.
pub const UNTIL: u64 = 7 * DAY;
/// The longest time that targets may wait for their turn.
pub const UNTIL_MAX: u64 = 30 * DAY;
/// The longest soak time.
pub const SOAK_MAX: u64 = 7 * DAY;
/// How long a node that disconnected after its job has to return, by default. It covers an agent's restart.
pub const SILENCE: u64 = MINUTE;
/// How long after its job and soak time a node's disconnection is still blamed on the job.
pub const WATCH: u64 = MINUTE;

/// The bytes of input and distinct results that every rollout may store.
pub const RESULT_BYTES: u64 = 64 << 20;
/// The bytes that a rollout may store for each target, on top of [`RESULT_BYTES`].
pub const RESULT_BYTES_PER_TARGET: u64 = 1_024;
/// How much of a result is kept once the rollout has reached its limit, in bytes.
pub const RESULT_START: usize = 256;

/// An amount of stored rollouts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The number of rollouts.
    pub rollouts: u64,
    /// The number of their targets.
    pub targets: u64,
    /// The size of their input and results, in bytes.
    pub bytes: u64,
}

/// The limits on one operator's open rollouts. Reaching one refuses the next rollout.
pub const OPEN_PER_OPERATOR: Usage = Usage::new(100, 400_000, 512 << 20);
/// The limits on all open rollouts together. Each attach and detach reads one row for each.
pub const OPEN: Usage = Usage::new(400, 2_000_000, 2_048 << 20);
/// The limits on finished rollouts. Beyond them, the operator who holds the most loses their oldest rollout.
pub const KEPT: Usage = Usage::new(2_000, 2_000_000, 2_048 << 20);
/// How long a finished rollout is kept at most.
pub const KEPT_FOR: u64 = 90 * DAY;

impl Usage {
    const fn new(rollouts: u64, targets: u64, bytes: u64) -> Usage {
        Usage {
            rollouts,
            targets,
            bytes,
        }
    }

    /// The sum over these rollouts.
    pub fn of<'a>(rollouts: impl Iterator<Item = &'a super::Rollout>) -> Usage {
        rollouts.fold(Usage::default(), |sum, it| {
            let targets = sum.targets + u64::from(it.counts.total());
            Usage::new(sum.rollouts + 1, targets, sum.bytes + it.bytes)
        })
    }

    /// Each amount with its unit.
    #[must_use]
    pub fn parts(self) -> [(u64, &'static str); 3] {
        [
            (self.rollouts, "rollouts"),
            (self.targets, "targets"),
            (self.bytes, "bytes of results"),
        ]
    }
}
