//! The worker role of a node: runs tools in sandboxes, under leases from the control plane.
//!
//! ```text
//! control plane ── session ── LeaseManager ── one task per lease ── warden ── sandbox ── tool
//! ```
//!
//! [`open`] returns the [`LeaseManager`]. The agent in `palyra-node` owns the session and passes the worker's messages
//! in and out. The [`warden`] is a watchdog process that enforces one lease's deadline. The agent also uses this
//! crate's [`Error`], [`files`] and [`output`].
//!
//! Invariants: a tool starts only after the control plane has confirmed a renewal sent after the offer; the files that
//! run are the attested ones, byte for byte; a lease's processes are dead before the lease can be reassigned, even if
//! this process crashes; a lease is reported clean only after that was verified.
//!
//! The sandbox needs Linux. On other systems, `absent` takes the place of the modules that need it.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod files;
pub mod output;

mod error;

pub use error::{Error, Kind, Result};

#[cfg(target_os = "linux")]
pub mod builtin;
#[cfg(target_os = "linux")]
pub mod config;
#[cfg(target_os = "linux")]
pub mod egress;
#[cfg(target_os = "linux")]
pub mod port;
#[cfg(target_os = "linux")]
pub mod tools;
#[cfg(target_os = "linux")]
pub mod warden;

#[cfg(target_os = "linux")]
mod attestation;
#[cfg(target_os = "linux")]
mod isolation;
#[cfg(target_os = "linux")]
mod lease;
#[cfg(target_os = "linux")]
mod manager;
#[cfg(target_os = "linux")]
mod netns;
#[cfg(target_os = "linux")]
mod open;
#[cfg(target_os = "linux")]
mod sandbox;
#[cfg(target_os = "linux")]
mod wasm;

#[cfg(target_os = "linux")]
pub use {
    attestation::Signer,
    lease::Runner,
    manager::LeaseManager,
    open::{Wardens, open},
    sandbox::machine::may_become,
    sandbox::resources::Resources,
};

#[cfg(not(target_os = "linux"))]
mod absent;
#[cfg(not(target_os = "linux"))]
pub use absent::*;
