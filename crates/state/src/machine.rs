//! The machinery that every domain uses: commands, [`apply`](apply::apply), transactions, tables, replies and refusals.

pub(crate) mod actor;
pub(crate) mod admit;
pub(crate) mod apply;
pub(crate) mod check;
pub(crate) mod command;
pub(crate) mod commands;
pub(crate) mod dedup;
pub(crate) mod index;
pub(crate) mod meta;
pub(crate) mod read;
pub(crate) mod reject;
pub mod reply;
pub mod tables;
pub(crate) mod txn;
