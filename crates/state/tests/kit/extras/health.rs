//! Test kit for health checks and silences.

use palyra_state::Id;
use palyra_state::health::{Scope, Silence, SilenceRecord, Unsilence};
use palyra_state::limits::HOUR;
use palyra_state::nodes::Facts;

use super::Extra;
use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, operator};

pub const EXTRA: Extra = Extra {
    name: "health",
    errors: ("E29", "Health checks"),
    command: |world, name, _| match name {
        "health.silence" => silence(world.id("it"), "disk").into(),
        _ => Unsilence { scope: scope("disk") }.into(),
    },
    histories: 4,
    step,
    samples,
    cases: include_str!("health.txt"),
    rights: &["silence: silences health.silence", "setting: health.unsilence"],
};

fn scope(check: &str) -> Scope {
    Scope {
        check: check.to_owned(),
        selector: "site=brno".to_owned(),
        device_id: None,
    }
}

pub fn silence(id: Id, check: &str) -> Silence {
    Silence {
        id,
        scope: scope(check),
        duration_ms: 48 * HOUR,
        reason: "repair".to_owned(),
    }
}

fn step(world: &mut World, chance: u8) {
    let id = world.id(&format!("silence{chance}"));
    let by = operator("root");
    match chance % 16 {
        3 => drop(world.run(by, silence(id, ["disk", "memory"][usize::from(chance / 128)]))),
        4 => drop(world.run(by, Unsilence { scope: scope("disk") })),
        _ => {}
    }
}

fn samples(all: &mut Samples) {
    let id = Id::from_bytes([7; 16]);
    let scope = Scope {
        device_id: Some(id),
        ..scope("disk")
    };
    add_command(all, Unsilence { scope: scope.clone() }.into());
    add_command(all, silence(id, "disk").into());
    let by = "operator/ann".to_owned();
    let reason = "repair".to_owned();
    add(
        all,
        "silence",
        &SilenceRecord {
            id,
            scope,
            by,
            reason,
            at: 1,
            until: 2,
            teams: None,
        },
    );
    add(
        all,
        "facts.with_checks",
        &Facts {
            checks_refilled_at: 3,
            ..Facts::default()
        },
    );
}
