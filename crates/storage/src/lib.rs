//! A replica's key-value storage: ordered, atomic batches over one write-ahead log.
//!
//! The [`Engine`] trait has two implementations. [`RocksEngine`] is for production and is the only user of `rocksdb`.
//! [`MemEngine`] is for tests and the simulation, and can simulate a power loss. Keys and values are opaque here.
//!
//! Both engines guarantee the following, and `tests/conformance.rs` runs the same scripts on both:
//! 1. A batch is atomic, across families and across crashes.
//! 2. A crash leaves a prefix of the written batches.
//! 3. That prefix includes everything written before the last successful [`Engine::sync`].
//! 4. A process crash loses no successful [`Engine::write`]; a power loss may.
//! 5. A failed write or sync poisons the engine, and all later calls fail. The disk's contents are unknown until a new
//!    process reads them, and a retried fsync that succeeds proves nothing.
//! 6. All data visible after opening is durable, so a replica may acknowledge it.

mod batch;
mod engine;
mod error;
mod memory;
#[cfg(feature = "rocks")]
mod rocks;

pub use batch::{Batch, MAX_BATCH_BYTES, Op};
pub use engine::{Engine, Family, Snapshot, Visit, prefix_end};
pub use error::{EngineError, Result};
pub use memory::{Disk, Fault, MemEngine};
#[cfg(feature = "rocks")]
pub use rocks::{Calls, FORMAT_VERSION, Monitor, Options, RereadCursor, RocksEngine};
