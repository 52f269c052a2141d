//! The control plane over a real replica: one voter, an engine in memory, no sockets.
//!
//! Nothing here sleeps to let something happen: every wait is for an event, and a bound on it turns a hang
//! into a failure.
#![allow(clippy::unwrap_used, missing_docs)]

mod approvals;
mod authorities;
mod beginning;
mod certificates;
mod depth;
mod dispatching;
mod events;
mod hands;
mod hostile;
mod journal;
mod levels;
mod liveness;
mod members;
mod messages;
mod models;
mod models_errors;
mod models_support;
mod names;
mod operators;
mod pairing;
mod policy;
mod requests;
mod revocation;
mod rights;
mod schedules;
mod sessions;
mod shares;
mod support;
mod tasks;
mod tokens;
mod viewers;
mod workers;
