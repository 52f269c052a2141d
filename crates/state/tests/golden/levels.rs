//! Tests which commands are allowed at which feature level.
//!
//! `level-N.txt` lists the command samples that level N added, and never changes once that level is released. A replica
//! halts at a command that it does not know, so a cluster at a released level must never get any other command.

use std::collections::BTreeSet;

use palyra_state::{Command, cluster, decode, limits};

use super::samples;
use crate::kit::World;

/// The name and the command of each sample that is a log entry.
fn commands() -> Vec<(String, Command)> {
    let entries = samples()
        .into_iter()
        .filter(|(name, _)| name.starts_with("command."));
    entries
        .map(|(name, bytes)| (name, decode(&bytes).unwrap().command))
        .collect()
}

/// The names of the samples that the release of this level understands.
fn understood_at(level: u32) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for level in limits::FIRST_FEATURE_LEVEL..=level {
        let path = format!("tests/golden/level-{level}.txt");
        let list = std::fs::read_to_string(&path).unwrap_or_else(|_| {
            let added = commands()
                .into_iter()
                .filter(|(_, command)| command.feature_level() == level);
            let lines: String = added.map(|(name, _)| name + "\n").collect();
            panic!("level {level} is released, so create {path} with these lines:\n{lines}")
        });
        names.extend(list.lines().map(str::to_owned));
    }
    names
}

/// The commands of the release of this level, as `command.NAME`, without the samples of single fields.
pub(crate) fn released_commands(level: u32) -> BTreeSet<String> {
    let names = Command::ALL.iter().map(|name| format!("command.{name}"));
    let understood = understood_at(level);
    names.filter(|name| understood.contains(name)).collect()
}

#[test]
fn released_feature_level_allows_only_the_commands_of_its_release() {
    let commands = commands();
    for level in limits::FIRST_FEATURE_LEVEL..=limits::RELEASED_FEATURE_LEVEL {
        let understood = understood_at(level);
        let mut world = World::born();
        world.raise_level(level);
        for (name, command) in &commands {
            assert_eq!(
                cluster::check_level(&world.state, command).is_ok(),
                understood.contains(name),
                "{name} needs level {}, but level {level} is released and its commands cannot change",
                command.feature_level()
            );
        }
    }
}

/// A sample may set a field of a newer level, which would hide the command's own level from the test above.
#[test]
fn new_command_has_a_level_that_is_not_released() {
    let released = understood_at(limits::RELEASED_FEATURE_LEVEL);
    for (name, command) in commands() {
        assert!(
            command.feature_level() <= limits::FEATURE_LEVEL,
            "{name}: raise FEATURE_LEVEL"
        );
        assert_eq!(
            command.introduced_in() <= limits::RELEASED_FEATURE_LEVEL,
            released.contains(&format!("command.{}", command.name())),
            "{name}: a new command needs a level above RELEASED_FEATURE_LEVEL"
        );
    }
}
