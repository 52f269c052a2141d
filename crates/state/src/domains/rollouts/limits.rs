//! The limits of rollouts, and the [`Usage`] that the stored ones may reach. Apply enforces them, so changing one
//! needs a new feature level.

pub use crate::limits::rollouts::*;

use crate::limits::DAY;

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
