//! The agent as a process: running it, starting it in the background or under systemd, and its control socket.

pub(crate) mod boot;
mod control;
#[cfg(target_os = "linux")]
pub mod manage;
pub mod mediation;
pub(crate) mod reload;
pub(crate) mod restart;
pub mod run;
pub mod service;
pub(crate) mod socket;
#[cfg(target_os = "linux")]
pub(crate) mod systemd;
#[cfg(target_os = "linux")]
pub(crate) mod unit;
#[cfg(all(test, windows))]
mod windows_tests;
