//! Selects the notable rows of the journal: changes that a person wants to see, without routine work.
//!
//! A busy journal has hundreds of thousands of routine rows between two notable ones. [`Newest`] remembers where the
//! newest notable rows are, so that a page that refreshes reads each routine row only once.

use std::collections::VecDeque;

use palyra_state::journal::Class;
use palyra_state::names::QUERIES;
use palyra_state::{Cursor, Id, Read, Row, meta, rollouts, tables};

use super::directory::go_on;

/// The number of rows that are remembered.
const KEPT: usize = 256;

/// Audit actions that are automatic, or are steps towards a change that has its own row.
const STEPS: &str = "access.session_opened access.sign_in_created backup.exported backup.saved backup.verified \
    blob.released blob.stored ca.authority_certified ca.authority_retired ca.crl_published ca.replica_ready \
    cluster.replica_allocated cluster.replica_certificate cluster.replica_level cluster.replica_staleness \
    identity.operator_certificate_renewed pairing.code_expired pairing.code_minted pairing.completed \
    pairing.proved rollout.begun vault.kek_stored vault.kek_switched vault.resealed";

pub(super) fn is_notable(action: &str) -> bool {
    match Class::of(action) {
        Class::Audit => !STEPS.split(' ').any(|step| step == action),
        _ => matches!(action, "task.accepted" | "task.finished" | "worker.failed"),
    }
}

/// Whether the row is about a rollout that only reads, such as `service.status` on all machines. It has the actions of
/// any rollout, but is no change.
pub(super) fn is_about_query(view: &dyn Read, row: &Row) -> bool {
    if !row.action.starts_with("rollout.") {
        return false;
    }
    let Some(rollout) = Id::parse(&row.subject).and_then(|id| rollouts::rollout(view, id)) else {
        return false;
    };
    let check = rollout.pace.check.as_str();
    QUERIES.contains(&rollout.capability.as_str()) && (check.is_empty() || QUERIES.contains(&check))
}

/// The fields of a row that decide whether it can be notable. Decoding only these skips its details.
#[derive(prost::Message)]
struct Head {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint32, tag = "2")]
    ordinal: u32,
    #[prost(string, tag = "5")]
    action: String,
}

/// The positions of the newest notable rows.
#[derive(Default)]
pub(crate) struct Newest {
    /// The rows up to this cursor were examined.
    examined: Cursor,
    /// Newest first.
    cursors: VecDeque<Cursor>,
}

impl Newest {
    /// Examines the new rows. Returns the newest notable rows, and whether the journal may have older ones.
    pub(super) fn refresh(&mut self, view: &dyn Read) -> (Vec<Cursor>, bool) {
        let last = meta(view).journal_last;
        if last > self.examined {
            let table = tables::JOURNAL.parts::<Head>();
            let from = [table.key((self.examined.index, self.examined.ordinal)), vec![0]].concat();
            let mut found = VecDeque::new();
            view.scan_rev(&from, &table.key(u64::MAX), &mut |_, value| {
                let Head {
                    index,
                    ordinal,
                    action,
                } = table.decode(value);
                found.extend(is_notable(&action).then_some(Cursor { index, ordinal }));
                go_on(found.len() < KEPT)
            });
            found.append(&mut self.cursors);
            found.truncate(KEPT);
            (self.examined, self.cursors) = (last, found);
        }
        (self.cursors.iter().copied().collect(), self.cursors.len() == KEPT)
    }
}
