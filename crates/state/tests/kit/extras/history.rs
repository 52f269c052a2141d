//! Test kit for the day of history.

use palyra_state::Actor;
use palyra_state::dispatch::{Outcomes, Totals};
use palyra_state::history::{Record, Sample};

use super::Extra;
use crate::kit::World;
use crate::kit::samples::{Samples, add, add_command};

pub const EXTRA: Extra = Extra {
    name: "history",
    // The domain has no error codes, and no code has this prefix.
    errors: ("history", ""),
    command: |_, _, _| Record {}.into(),
    histories: 4,
    step,
    samples,
    cases: include_str!("history.txt"),
    rights: &["data: history", "system: history.record"],
};

fn step(world: &mut World, chance: u8) {
    if chance % 16 == 9 {
        world.run(Actor::System, Record {});
    }
}

fn samples(all: &mut Samples) {
    let finished_before = Outcomes {
        succeeded: 4,
        failed: 5,
        cancelled: 6,
    };
    let sample = Sample {
        at: 1,
        nodes: 3,
        online: 2,
        finished_before,
    };
    add(all, "history_sample", &sample);
    let totals = Totals {
        outcomes: Some(finished_before),
        ..Totals::default()
    };
    add(all, "record.dispatch_totals.with_outcomes", &totals);
    add_command(all, Record {}.into());
}
