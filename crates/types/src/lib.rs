//! Values that the control plane and its clients share: identifiers, limits, roles, selectors and feature gates.
//!
//! Node programs, the CLI and the console take them from here instead of from the state machine. `palyra-state`
//! re-exports them and uses them during apply, so they must be deterministic too: no clock, no randomness and no I/O.

pub mod allowlist;
mod condition;
mod duration;
pub mod egress;
pub mod facts;
mod feature;
pub mod files;
mod ids;
pub mod inventory;
mod isolation;
pub mod journal;
pub mod json;
pub mod labels;
pub mod limits;
mod named;
pub mod names;
mod quote;
mod rate;
mod report;
pub mod rights;
mod role;
pub mod schemas;
mod version;

pub use condition::Condition;
pub use duration::duration;
pub use feature::Feature;
pub use ids::{Checksum, Digest, Fingerprint, Id};
pub use isolation::Isolation;
pub use quote::{quote, quote_list, quote_map};
pub use rate::Rate;
pub use report::Report;
pub use role::Role;
pub use version::Version;
