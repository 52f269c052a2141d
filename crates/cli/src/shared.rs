//! Machinery that all commands share: global options, sessions, output, failures, paging, search and watch.
//!
//! This is the lowest layer. It imports no command.

pub(crate) mod admins;
pub(crate) mod bearer;
pub(crate) mod bulk;
pub(crate) mod describe;
pub(crate) mod dry_run;
pub(crate) mod endings;
pub(crate) mod features;
pub(crate) mod files;
pub(crate) mod forward;
pub(crate) mod global;
pub(crate) mod input;
pub(crate) mod labels;
pub(crate) mod lookup;
pub(crate) mod output;
pub(crate) mod pace;
pub(crate) mod pages;
pub(crate) mod preflight;
pub(crate) mod progress;
pub(crate) mod registry;
pub(crate) mod reports;
pub(crate) mod rights;
pub(crate) mod s3;
pub(crate) mod search;
pub(crate) mod session;
pub(crate) mod signals;
pub(crate) mod stopped;
pub(crate) mod teams;
pub(crate) mod values;
pub(crate) mod wait;
pub(crate) mod watch;

pub(crate) use palyra_agent::ticket_text;
pub(crate) use palyra_output::{failure, hint};
