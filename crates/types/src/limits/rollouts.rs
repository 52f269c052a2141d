//! The limits of one rollout.

use super::{DAY, MINUTE, SECOND};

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
/// How long a target keeps its place into the soak time. It covers the 7 seconds in which a lost node is noticed.
pub const SETTLE: u64 = 10 * SECOND;
/// The most rollouts that one command may name as overlapping: all that can be stored.
pub const OVERLAPPING: usize = 2_400;

/// The bytes of input and distinct results that every rollout may store.
pub const RESULT_BYTES: u64 = 64 << 20;
/// The bytes that a rollout may store for each target, on top of [`RESULT_BYTES`].
pub const RESULT_BYTES_PER_TARGET: u64 = 1_024;
/// How much of a result is kept once the rollout has reached its limit, in bytes.
pub const RESULT_START: usize = 256;
