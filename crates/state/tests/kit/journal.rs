//! Builders of journal commands for tests.

use palyra_state::journal::{
    CloseStream, Denial, OpenStream, RecordDenials, Retention, SetRetention, Stream, Trim,
};
use palyra_state::{Actor, Command, Id, limits};

use super::{World, operator};

pub const NAMES: [&str; 5] = [
    "journal.set_retention",
    "journal.trim",
    "journal.record_denials",
    "journal.open_stream",
    "journal.close_stream",
];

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

fn stream() -> Stream {
    Stream {
        id: Id::from_bytes([1; 16]),
        device_id: Id::from_bytes([2; 16]),
        run_id: Some(Id::from_bytes([3; 16])),
        ..Stream::default()
    }
}

pub fn command(name: &str) -> Command {
    match name {
        "journal.set_retention" => set(500, 300_000, 600_000).into(),
        "journal.trim" => Trim {}.into(),
        "journal.record_denials" => denials(1).into(),
        "journal.open_stream" => Command::from(OpenStream {
            stream: stream(),
            replica_id: 1,
            source: "192.0.2.7:4000".to_owned(),
        }),
        "journal.close_stream" => Command::from(CloseStream {
            stream: stream(),
            operator: "root".to_owned(),
            bytes_to_node: 1_000,
            bytes_from_node: 2_000,
            duration_ms: 3_000,
            reason: "closed".to_owned(),
        }),
        _ => panic!("no such command: {name}"),
    }
}

/// Runs each command once.
pub fn run_all(world: &mut World) {
    let (root, system) = (|| operator("root"), || Actor::System);
    for (actor, name) in [root(), system(), system(), root(), system()]
        .into_iter()
        .zip(NAMES)
    {
        world.run(actor, command(name));
    }
}
