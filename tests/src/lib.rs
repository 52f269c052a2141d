//! Support code for the tests in `tests/e2e` and `tests/released`: clusters of real processes, and their clients.
//!
//! The product never depends on this crate.
#![allow(clippy::unwrap_used)]

pub mod browser;
pub mod clock;
pub mod cluster;
pub mod hands;
pub mod lab;
pub mod node;
pub mod released;
pub mod shifted;
mod skip;
pub mod worker;

pub use skip::skip;
