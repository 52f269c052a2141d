//! The tests of the state machine. They are one program so that the test kit is compiled only once.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "kit/script/mod.rs"]
mod script;
#[path = "kit/times.rs"]
mod times;

mod kit;

mod allowlist;
mod attacks;
mod backup;
mod bans;
mod blobs;
mod bundles;
mod company;
mod config;
mod counted;
mod deployments;
mod errors;
mod exclusion;
mod failures;
mod fields;
mod golden;
mod grants;
mod history;
mod hold;
mod inventory;
mod isolation;
mod journal;
mod keys;
mod labelling;
mod labels;
mod limits;
mod memory;
mod models;
mod named_rights;
mod notify;
mod owners;
mod placement;
mod ports;
mod props;
mod public_address;
mod replacement;
mod replay;
mod requests;
mod rights;
mod rollouts;
mod routines;
mod run_blobs;
mod runs;
mod saved_data;
mod schedules;
mod schemas;
mod scripts;
mod secret_deliveries;
mod shares;
mod tasks;
mod teams;
mod time_jumps;
mod vault;
mod workers;

/// Asserts that a generated file is up to date. With `UPDATE_EXPECT=1`, rewrites it instead.
fn expect_file(path: &str, generated: &str) {
    if std::fs::read_to_string(path).unwrap() != generated {
        assert!(
            std::env::var("UPDATE_EXPECT").is_ok(),
            "{path} is out of date; UPDATE_EXPECT=1 rewrites it"
        );
        std::fs::write(path, generated).unwrap();
    }
}
