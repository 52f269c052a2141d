//! Builders of journal commands for tests.

use palyra_state::journal::{Denial, RecordDenials, Retention, SetRetention, Trim};
use palyra_state::{Actor, Command, limits};

use super::{World, operator};

pub const NAMES: [&str; 3] = ["journal.set_retention", "journal.trim", "journal.record_denials"];

pub fn set(days: u64, routine_rows: u64, automatic_rows: u64) -> SetRetention {
    let max_age_ms = days * limits::DAY;
    SetRetention {
        retention: Retention {
            max_age_ms,
            routine_rows,
            automatic_rows,
        },
    }
}

pub fn denials(rows: usize) -> RecordDenials {
    let denial = Denial {
        caller: "vera".to_owned(),
        code: "E0206".to_owned(),
        message: "operator/vera is viewer, and this needs admin".to_owned(),
        calls: vec!["VaultService/ExportKek".to_owned()],
        count: 3,
        source: "192.0.2.7".to_owned(),
    };
    RecordDenials {
        denials: vec![denial; rows],
    }
}

pub fn command(name: &str) -> Command {
    match name {
        "journal.set_retention" => set(500, 300_000, 600_000).into(),
        "journal.trim" => Trim {}.into(),
        "journal.record_denials" => denials(1).into(),
        _ => panic!("no such command: {name}"),
    }
}

/// Runs each command once.
pub fn run_all(world: &mut World) {
    for (actor, name) in [operator("root"), Actor::System, Actor::System]
        .into_iter()
        .zip(NAMES)
    {
        world.run(actor, command(name));
    }
}
