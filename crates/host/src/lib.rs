//! Helpers for files, text encodings, durations, JSON and schemas, shared by `palyra`, the agent and `palyrad`, so that
//! all three treat the same input alike. This crate knows nothing about clusters or a data directory's layout.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod count;
pub mod duration;
pub mod error;
pub mod files;
pub mod ids;
pub mod json;
pub mod log_filter;
pub mod proxy;
pub mod reserve;
pub mod schema;
pub mod size;
pub mod sys;
pub mod systemd;
pub mod text;
pub mod unit;
pub mod unit_log;
pub mod url;
