//! File, text encoding and duration helpers shared by `palyra`, the agent and `palyrad`, so that all three treat the
//! same input alike. This crate knows nothing about clusters or the layout of a data directory.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod duration;
pub mod files;
pub mod text;
