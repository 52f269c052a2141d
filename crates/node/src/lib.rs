//! The agent that runs on each node, as a library for the `palyra node` commands.
//!
//! [`pair()`] gives the machine an identity in its [`DataDir`]. [`run()`] connects to a replica and executes the jobs
//! that each [`capability`] allows. [`service`] runs the agent in the background. A node can also act as a [`worker`]
//! or an [`egress`] proxy. Argument parsing, terminal output and logging setup belong to the CLI.
//!
//! Invariants: the private key is generated locally and never leaves the data directory; a server is trusted only after
//! its proof or certificate is verified; a `once` job never starts twice, even after a power loss; a result is kept
//! until the control plane accepts it or rejects it for good.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod bundles;
pub mod capability;
pub mod data_dir;
pub mod egress;
pub mod mcp;
pub mod root;
#[doc(hidden)]
pub mod simulated;
pub mod worker;

mod agent;
mod checks;
mod config;
mod connection;
mod facts;
mod identity;
mod jobs;
mod process;
mod schemas;
mod streams;
mod sys;
#[cfg(test)]
mod testing;
mod transfers;
mod upgrade;

pub use config::lost_after::parse_lost_after;
pub use config::options::{Options, remember_too, remembered};
pub use config::setup::check;
pub use connection::link::LinkStatus;
pub use connection::seeds::replicas_at;
pub use connection::transport::Choice;
pub use connection::{network, survey};
pub use data_dir::DataDir;
pub use identity::pair::{self, PairConfig, PairEvent, PairMethod, PairUi, Paired, pair};
pub use jobs::mediation;
pub use palyra_worker::{Error, Kind, Result};
pub use process::run::{self, RunConfig, RunEnd, run};
pub use process::service;
pub use sys::reaper;
