//! The agent's configuration: command-line options, merged with `node.toml` and validated.

pub(crate) mod lost_after;
pub(crate) mod options;
pub(crate) mod setup;
