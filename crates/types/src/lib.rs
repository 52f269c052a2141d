//! Values that the control plane and the nodes share: identifiers, limits and the egress allowlist.
//!
//! Node programs use this crate so that they need not depend on the state machine. `palyra-state` re-exports all of it
//! and uses it during apply, so it must be deterministic too: no clock, no randomness and no I/O.

pub mod allowlist;
pub mod egress;
pub mod facts;
pub mod files;
mod ids;
pub mod limits;
pub mod schemas;

pub use ids::{Checksum, Digest, Fingerprint, Id};
