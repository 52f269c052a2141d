//! The test kits of the extra domains. A new domain adds its module here and its [`Extra`] to [`EXTRAS`].

pub mod blobs;
pub mod bundles;
pub mod config;
pub mod deployments;
pub mod health;
pub mod history;
pub mod keys;
pub mod memory;
pub mod models;
pub mod notify;
pub mod ports;
pub mod rights;
pub mod rollouts;
pub mod saved_data;
pub mod schedules;
pub mod tasks;
pub mod teams;

use palyra_state::Command;

use super::World;
use super::samples::Samples;

/// The domains that have a kit here, in the order in which random tests run their steps.
pub const EXTRAS: &[Extra] = &[
    schedules::EXTRA,
    models::EXTRA,
    tasks::EXTRA,
    rollouts::EXTRA,
    keys::EXTRA,
    memory::EXTRA,
    blobs::EXTRA,
    bundles::EXTRA,
    config::EXTRA,
    notify::EXTRA,
    history::EXTRA,
    health::EXTRA,
    ports::EXTRA,
    deployments::EXTRA,
    saved_data::EXTRA,
    teams::EXTRA,
    rights::EXTRA,
];

/// The `key=value` arguments of a script line.
type Arguments<'a> = &'a [(&'a str, &'a str)];

/// The hooks that the shared tests and benchmarks need from one extra domain.
pub struct Extra {
    /// The prefix of the domain's command names.
    pub name: &'static str,
    /// The prefix of the domain's error codes, and their heading in `docs/errors/README.md`.
    pub errors: (&'static str, &'static str),
    /// Builds the command of a script line from the command's name and arguments.
    pub command: fn(&mut World, &str, Arguments<'_>) -> Command,
    /// Selects the random histories that include this domain: those whose length modulo 8 equals this (0 or 4).
    pub histories: usize,
    /// Applies one step of a random history, chosen by a random number.
    pub step: fn(&mut World, u8),
    /// Adds the golden samples of the domain's records and commands.
    pub samples: fn(&mut Samples),
    /// One benchmark case for each command, in the format of `benches/commands.txt`.
    pub cases: &'static str,
    /// The domain's tables and commands, as lines in the format of `tests/rights.txt`.
    pub rights: &'static [&'static str],
}
