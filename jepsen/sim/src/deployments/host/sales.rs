//! The application's [`Data`], and the [`Ledger`] of everything that was written to them, for
//! `deployment.data-restored`.

use std::collections::{BTreeMap, BTreeSet};

use palyra_bundle::{State, Unpacked};

use super::is_same;

/// The state directory of one service.
#[derive(Clone, Default)]
pub(super) struct Data {
    /// The lowest version that can read the data.
    pub(super) schema: u64,
    /// The installation whose trial has raised the schema.
    pub(super) migrated_in: Option<usize>,
    /// Indexes into [`Ledger::sales`].
    pub(super) sales: Vec<usize>,
}

/// One attempt to install a version.
#[derive(Clone)]
pub(super) struct Installation {
    pub(super) copy: Unpacked,
    /// Whether the data must go back if its trial fails.
    pub(super) must_restore: bool,
    /// `None` until the agent has stored a verdict.
    pub(super) is_accepted: Option<bool>,
}

/// The history of a host's data. Only the checks read it.
#[derive(Default)]
pub(super) struct Ledger {
    pub(super) installations: Vec<Installation>,
    /// For each sale, the installation whose trial started the service that made it.
    pub(super) sales: Vec<Option<usize>>,
    /// Each version and configuration that the root runner has had as its current one.
    pub(super) earlier: Vec<Unpacked>,
    /// Whether the owner has destroyed the only record of a trial or of its verdict.
    pub(super) is_record_lost: bool,
}

impl Ledger {
    /// Takes a state that the agent has saved without an error, or finds at its start.
    pub(super) fn on_stored(&mut self, state: &State) {
        if let Some(last) = self.installations.last_mut()
            && state.tried().is_none()
        {
            let is_current = state
                .current()
                .is_some_and(|current| is_same(&last.copy, current));
            last.is_accepted.get_or_insert(is_current);
        }
    }

    /// The trial has failed, and the agent could not store that. After a restart it may try the version again.
    pub(super) fn on_unrecorded_undo(&mut self) {
        if let Some(last) = self.installations.last_mut() {
            let repetition = last.clone();
            last.is_accepted.get_or_insert(false);
            self.installations.push(repetition);
        }
    }

    fn failed(&self, trial: Option<usize>) -> Option<&Installation> {
        Some(&self.installations[trial?]).filter(|installation| installation.is_accepted != Some(true))
    }

    /// Checks the data of a host that has no change in progress.
    pub(super) fn check(&self, data: &BTreeMap<String, Data>) -> Option<String> {
        if self.is_record_lost {
            return None;
        }
        let present: BTreeSet<usize> = data.values().flat_map(|data| data.sales.clone()).collect();
        for (sale, trial) in self.sales.iter().enumerate() {
            if self.failed(*trial).is_none() && !present.contains(&sale) {
                return Some(format!("a sale outside any failed trial is lost: number {sale}"));
            }
        }
        let migrations = data.values().map(|data| data.migrated_in);
        let writes = migrations.chain(present.iter().map(|sale| self.sales[*sale]));
        let failed = writes
            .filter_map(|trial| self.failed(trial))
            .find(|failed| failed.must_restore)?;
        Some(format!(
            "the data have changes from the failed trial of version {}",
            failed.copy.release.version
        ))
    }
}
