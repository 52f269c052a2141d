//! Tests of the control plane on real replicas, with in-memory storage and no sockets.
//!
//! Tests wait for events instead of sleeping. Every wait has a timeout, which turns a hang into a failure.
#![allow(clippy::unwrap_used, missing_docs)]

mod approvals;
mod authorisation;
mod authorities;
mod balance;
mod beginning;
mod certificates;
mod checks;
mod config;
mod config_support;
mod deployment_health;
mod deployments;
mod depth;
mod dispatching;
mod events;
mod formats;
mod hands;
mod hostile;
mod inventory;
mod journal;
#[allow(clippy::disallowed_types)]
#[path = "../../../state/tests/kit/mod.rs"]
mod kit;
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
mod patching;
mod policy;
mod recall;
mod redaction;
mod requests;
mod revocation;
mod rights;
mod rollouts;
mod rollouts_support;
mod schedules;
mod secret_holders;
mod service_output;
mod sessions;
mod shares;
mod streams;
mod streams_support;
mod support;
mod tasks;
mod tokens;
mod viewers;
mod watcher;
mod watcher_support;
mod workers;
