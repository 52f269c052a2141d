//! Parses the benchmark cases of `benches/commands.txt`. Each [`Case`] is a state and one log entry to apply to it.
//!
//! Needs `crate::kit` and `crate::script`. A case never depends on the machine or the time at which it runs.

use palyra_state::{Applied, Envelope, MemRead, Position, apply, nodes, runs};

use crate::kit::{EXTRAS, World, id_at};
use crate::script::{self, duration, runs_script};

/// The lines of the core domains' cases, then those of the extras.
fn lines() -> impl Iterator<Item = &'static str> {
    let extras = EXTRAS.iter().flat_map(|extra| extra.cases.lines());
    include_str!("../../benches/commands.txt").lines().chain(extras)
}

/// A log entry, and the state to apply it to.
pub(crate) struct Case {
    pub(crate) state: MemRead,
    pub(crate) position: Position,
    pub(crate) at: u64,
    pub(crate) envelope: Envelope,
    pub(crate) bytes: Vec<u8>,
}

impl Case {
    pub(crate) fn apply(&self) -> Applied {
        apply(&self.state, self.position, self.at, &self.envelope, &self.bytes)
    }
}

/// The names of all cases.
#[allow(dead_code)]
pub(crate) fn names() -> Vec<&'static str> {
    lines().filter_map(|line| line.strip_prefix("== ")).collect()
}

/// Prepares the case `name` on a world from `kit::large::large`.
pub(crate) fn case(mut world: World, name: &str) -> Case {
    let lines = lines().skip_while(|line| *line != format!("== {name}"));
    let lines = lines.skip(1).take_while(|line| !line.starts_with("== "));
    let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
    let (last, before) = lines.split_last().unwrap_or_else(|| panic!("no case {name}"));
    for line in before {
        if *line == "given nothing" {
            world = World::new();
        } else if *line == "given a restore" {
            crate::kit::backup::restore(&mut world, true);
        } else if *line == "given a held restore" {
            crate::kit::backup::restore_held(&mut world);
        } else if let Some(made) = line.strip_prefix("given ") {
            runs_script::given(&mut world, made);
        } else if let Some(step) = line.strip_prefix('+') {
            world.advance(duration(step));
        } else {
            let line = looked_up(&mut world, line);
            let (actor, command, _) = script::parse(&mut world, &line);
            let applied = world.run(actor, command);
            assert!(applied.reply.is_ok(), "{name}: {line}: {:?}", applied.reply);
        }
    }
    let line = looked_up(&mut world, last);
    let (actor, command, _) = script::parse(&mut world, &line);
    assert_eq!(command.name(), name, "the case ends with another command");
    let envelope = Envelope::new(id_at(world.at, 1 << 41), actor, command);
    Case {
        position: Position {
            term: 1,
            index: world.index + 1,
        },
        at: world.at,
        bytes: envelope.encode(),
        envelope,
        state: world.state,
    }
}

/// Expands placeholders in a line: `@node` becomes its session epoch, and `@run/1` that lease's fencing token.
fn looked_up(world: &mut World, line: &str) -> String {
    if !line.contains("=@") {
        return line.to_owned();
    }
    runs_script::name_all(world);
    let words = line.split(' ').map(|word| match word.split_once("=@") {
        None => word.to_owned(),
        Some((key, name)) => {
            let id = world.id(name);
            let epoch = nodes::node(&world.state, id).map(|node| node.last_epoch);
            let fence = runs::lease(&world.state, id).map(|lease| lease.fence);
            let number = epoch.or(fence).unwrap_or_else(|| panic!("{line}"));
            format!("{key}={number}")
        }
    });
    words.collect::<Vec<_>>().join(" ")
}
