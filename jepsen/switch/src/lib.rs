//! A userspace network switch between the TAP devices of network namespaces, whose links fail on command.
//!
//! It needs no `netem` in the kernel. [`tap`] gives each namespace a device, [`engine`] applies each directed link's
//! [`rule::Rule`], and [`switch`] runs the single thread that moves frames. The engine is deterministic; I/O, clocks
//! and threads are only in `tap` and `switch`. Every delayed, duplicated, corrupted or dropped frame is counted, so the
//! harness can confirm that a fault really happened.
//!
//! The crate knows nothing about replicas, and runs only inside the harness's own namespaces.

pub mod engine;
pub mod frame;
pub mod rule;
pub mod switch;
pub mod tap;

pub use engine::{Counters, Engine, Port};
pub use rule::{Damage, Rule};
pub use switch::Switch;
pub use tap::Tap;
