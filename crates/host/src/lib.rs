//! Files, text encodings and durations, shared by `palyra`, the agent and `palyrad` so that the same input has the
//! same result in each of them.
//!
//! What never lives here: the layout of a data folder, or anything about a cluster.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod duration;
pub mod files;
pub mod text;
