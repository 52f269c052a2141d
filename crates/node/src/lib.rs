//! The agent that runs on each node, as a library for the `palyra node` commands.
//!
//! [`pair()`] gives the machine an identity in its [`DataDir`]. [`run()`] connects to a replica and executes the jobs
//! that each [`capability`] allows. [`service`] runs the agent in the background. A node can also act as a [`worker`]
//! or an [`egress`] proxy. Argument parsing, terminal output and logging setup belong to the CLI.
//!
//! The modules are layers that import only downwards. docs/ARCHITECTURE.md lists their order.
//!
//! Invariants: the private key is generated locally and never leaves the data directory; a server is trusted only after
//! its proof or certificate is verified; a `once` job never starts twice, even after a power loss; a result is kept
//! until the control plane accepts it or rejects it for good.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod agent;
mod base;
pub mod bundles;
mod checks;
mod config;
pub mod data_dir;
mod facts;
mod identity;
mod jobs;
pub mod mcp;
pub mod network;
mod process;
mod roles;
mod runner_client;
pub mod survey;
mod upgrade;

pub use agent::setup::check;
#[doc(hidden)]
pub use agent::simulated;
pub use base::status::LinkStatus;
#[cfg(unix)]
pub use base::sys::reaper;
pub use config::lost_after::parse_lost_after;
pub use config::options::{Options, remember_too, remembered};
pub use config::role::SavedRole;
pub use config::transport::Choice;
pub use data_dir::DataDir;
pub use facts::name::{check_name_template, fill_name};
pub use identity::pair::{self, PairConfig, PairEvent, PairMethod, PairUi, Paired, pair};
pub use network::seeds::replicas_at;
pub use palyra_host::error::{Error, Kind, Result};
#[cfg(target_os = "linux")]
pub use process::manage;
pub use process::run::{self, RunConfig, RunEnd, run};
pub use process::{mediation, service};
pub use roles::{egress, worker};

/// The definitions of capabilities, with the agent's checks of them.
pub mod capability {
    pub use palyra_capability::*;

    pub use crate::jobs::files::{FILE_MODE, name_with_mode};
    pub use crate::jobs::review::review;
}

/// The entry point for the service manager.
#[cfg(windows)]
pub mod reaper {
    pub use crate::process::boot::run_if_asked;
}
