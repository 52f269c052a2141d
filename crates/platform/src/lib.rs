//! Wraps all sources of nondeterminism: time, tasks, threads, randomness and process aborts.
//!
//! Production uses Tokio and the operating system. A simulation calls [`install`] once per process, and then controls
//! every task (to kill a replica), clock (to skew it), random byte (to replay it) and [`io_point`] (to crash there).
//! `storage`, `replica` and `control` must use only these wrappers. Their `.clippy.toml` files ban the originals,
//! because one direct call makes a failing run impossible to replay.
//!
//! This crate knows nothing about replicas, logs or nodes. A *tag* is a number that a task inherits from its parent,
//! and only the simulation gives it a meaning.
//!
//! Invariants: a task spawned inside [`scope`] has that tag, as do all its descendants; without hooks, every function
//! behaves like its Tokio or operating system equivalent.

mod clock;
mod hooks;
mod random;
mod task;
pub mod trace;

pub use clock::{
    Elapsed, Instant, Interval, Sleep, Stopwatch, Timeout, boot_ms, interval, now, sleep, sleep_until,
    timeout, timeout_at, wall_ms,
};
pub use hooks::{Hooks, IoOutcome, abort, install, io_point, scope, scope_sync, simulated, tag};
pub use random::{fill_random, new_ulid_bytes, random_below, random_u64, ulid_bytes_at};
pub use task::{AbortHandle, IoHandle, Task, TaskEnded, blocking, spawn, spawn_io, vital};
