//! A FUSE file system that loses, rejects, delays and corrupts data on command. The harness puts replicas' data on it.
//!
//! It lives in the memory of the mounting process and keeps two images: the visible state, and the durable state that
//! survives a power loss. A [`Handle`] injects [`Fault`]s, limits free space, and simulates a [`PowerLoss`].
//!
//! | modules | responsibility |
//! |---|---|
//! | `content`, `image` | file contents and directory entries at one moment |
//! | `store` | which changes are durable and which await a sync |
//! | `loss` | which unsynced changes survive a power loss |
//! | `fault`, `room` | matching requests to faults, and delaying them |
//! | `shared`, `driver`, `answer`, `mount` | kernel requests and harness commands |
//!
//! The disk model is deliberately harsh, and does not imitate any particular file system:
//! 1. A sync makes durable the file's contents as of the call, and no other file's. Directory entries become durable
//!    with any sync or, in a strict power loss, only with a sync of their directory.
//! 2. Nothing becomes durable without a sync, except the oldest changes once too many are pending ([`Limits`]).
//! 3. As on Linux, a failed sync loses the data it should have written, and the next sync succeeds.
//! 4. Modes and owners are durable at once. A node has a single timestamp. There are no extended attributes, devices or
//!    user quotas. Preallocation beyond the end checks for space but reserves none.
//! 5. During a sync, the kernel blocks writes to that file only.
//! 6. As with a real disk, a process blocked on a stalled request cannot be killed. A stall ends by command, by its
//!    watchdog, by a power loss, or on unmount.

mod answer;
mod content;
mod driver;
mod fault;
mod image;
mod loss;
mod mount;
mod room;
mod shared;
mod store;

pub use fault::{DELAY_MAX, Fault, FaultId, Operation, STALL_MAX};
pub use loss::{Keep, Lost, PowerLoss};
pub use mount::{FaultFs, MountError, probe};
pub use shared::{Counters, Handle, Settings};
pub use store::Limits;
