//! The agent as a process: running it, starting it in the background or under systemd, and its control socket.

pub(crate) mod lock;
pub mod reaper;
mod restart;
pub mod run;
pub mod service;
pub(crate) mod socket;
mod unit;
