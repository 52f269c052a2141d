//! Golden samples of the journal's retention and commands.

use std::collections::BTreeMap;

use palyra_state::journal::{Class, Cursor, Ledger};
use palyra_state::{Actor, Digest, Envelope};

use super::records::{add, id};
use crate::kit::journal::{NAMES, command, set};

pub(super) fn samples(all: &mut BTreeMap<String, Vec<u8>>) {
    let ledger = Ledger {
        rows: 1,
        start: Digest::of(b"start"),
        head: Digest::of(b"head"),
        oldest: Cursor { index: 2, ordinal: 3 },
        oldest_at: 4,
        unfinished: true,
        trimmed: Cursor { index: 5, ordinal: 6 },
        displaced_at: 7,
    };
    add(all, "journal_ledger", &ledger);
    add(all, "journal_retention", &set(1, 2, 3).retention);
    let classes = Class::ALL.map(|class| format!("{}={} ", class.as_str(), class as u32));
    all.insert(
        "enum.journal_class".to_owned(),
        classes[..6].concat().into_bytes(),
    );
    all.insert(
        "enum.journal_class.rollout".to_owned(),
        classes[6].clone().into_bytes(),
    );
    all.insert(
        "enum.journal_class.stream".to_owned(),
        classes[7..].concat().into_bytes(),
    );
    for name in NAMES {
        all.insert(
            format!("command.{name}"),
            Envelope::new(id(9), Actor::System, command(name)).encode(),
        );
    }
}
