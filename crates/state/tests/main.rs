//! The tests of the state machine, as one program: by themselves, each would compile the kit anew.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "kit/script.rs"]
mod script;
#[path = "kit/times.rs"]
mod times;

mod kit;

mod allowlist;
mod attacks;
mod backup;
mod bans;
mod company;
mod counted;
mod errors;
mod exclusion;
mod fields;
mod golden;
mod grants;
mod journal;
mod labels;
mod leases;
mod limits;
mod models;
mod props;
mod requests;
mod rights;
mod schedules;
mod scripts;
mod shares;
mod tasks;
mod vault;
mod workers;
