//! Support code for the end-to-end tests in `tests/e2e` and `tests/released`: clusters of real processes, and the runner that shares them.
//!
//! The product never depends on this crate.
#![allow(clippy::unwrap_used)]

pub mod browser;
pub mod cluster;
pub mod hands;
pub mod lab;
pub mod node;
pub mod released;
pub mod runner;
pub mod worker;
