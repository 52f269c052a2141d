//! The fault injection harness for real processes. Its binary is `jepsen`.
//!
//! `inside` enters namespaces, `cluster` starts replicas on a `net`work, and `conduct` runs a workload while nemeses
//! (fault injectors) follow a `plan`. `store` saves the history, and `judge` checks it with `palyra-jepsen-check`.
//!
//! The harness reaches replicas only through their sockets, and changes nothing outside its namespaces. Everything it
//! starts exits with it. A harness failure gives exit code 255, never a verdict.
//!
//! `existing` instead tests a cluster that the harness did not start, without namespaces.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod abilities;
mod backup;
pub mod chance;
pub mod cli;
pub mod clock;
pub mod cluster;
pub mod commands;
pub mod conduct;
pub mod daemon;
pub mod disk;
pub mod door;
pub mod effect;
pub mod equipment;
pub mod existing;
pub mod floors;
pub mod inside;
pub mod judge;
pub mod machines;
pub mod mutants;
pub mod nemesis;
pub mod net;
pub mod plan;
mod program;
pub mod record;
pub mod run;
pub mod scenario;
pub mod store;
pub mod target;
pub mod windows;
pub mod workloads;
