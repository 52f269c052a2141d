//! Tests which commands are allowed at which feature level.
//!
//! `level-3.txt` lists the command samples that the first release understands, and never changes. A cluster that may
//! include a replica of that release must never get any other command or field.

use std::collections::BTreeSet;

use palyra_state::{cluster, decode, limits};

use super::samples;
use crate::kit::World;

#[test]
fn initial_feature_level_allows_only_commands_from_the_first_release() {
    let first: BTreeSet<&str> = include_str!("level-3.txt").lines().collect();
    let at_first = World::born().state;
    let samples = samples();
    let commands = samples.iter().filter(|(name, _)| name.starts_with("command."));
    for (name, bytes) in commands {
        let command = decode(bytes).unwrap().command;
        assert_eq!(
            cluster::check_level(&at_first, &command).is_ok(),
            first.contains(name.as_str()),
            "{name} needs the level {}",
            command.feature_level()
        );
        assert!(command.feature_level() <= limits::FEATURE_LEVEL, "{name}");
    }
}
