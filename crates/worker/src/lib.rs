//! The worker role of a node: runs tools in sandboxes, under leases from the control plane.
//!
//! ```text
//! control plane ── session ── LeaseManager ── one task per lease ── warden ── sandbox ── tool
//! ```
//!
//! [`open`] returns the [`LeaseManager`]. The agent in `palyra-node` owns the session and passes the worker's messages
//! in and out. The [`warden`] is a watchdog process that enforces one lease's deadline. The agent also uses this
//! crate's [`files`] and [`output`].
//!
//! Invariants: a tool starts only after the control plane has confirmed a renewal sent after the offer; the files that
//! run are the attested ones, byte for byte; a lease's processes are dead before the lease can be reassigned, even if
//! this process crashes; a lease is reported clean only after that was verified.
//!
//! The sandbox needs Linux. On other systems, and with the feature `jobs-only`, `absent` takes the place of the
//! modules that need it.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod files;
pub mod output;

pub use palyra_host::error::{Error, Kind, Result};

#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
pub mod builtin;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
pub mod config;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
pub mod egress;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
pub mod port;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
pub mod tools;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
pub mod warden;

#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod attestation;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod isolation;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod lease;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod manager;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod netns;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod open;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod sandbox;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod wasm;

#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
pub use {
    attestation::Signer,
    lease::Runner,
    manager::LeaseManager,
    open::{Wardens, open},
    sandbox::machine::may_become,
    sandbox::resources::Resources,
};

#[cfg(any(not(target_os = "linux"), feature = "jobs-only"))]
mod absent;
#[cfg(any(not(target_os = "linux"), feature = "jobs-only"))]
pub use absent::*;
