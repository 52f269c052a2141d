//! The usage of each budget in its past windows, summed over all holders. Needs feature level 5.
//!
//! A holder's counts move here when a call opens that holder's next window, or when the budget is reset. All other
//! calls neither read nor write this table. Until then the counts stay in the [`Usage`], and [`history`] adds both.

use std::collections::BTreeMap;

use super::{Budget, Usage, usages};
use crate::read::Read;
use crate::tables::{BUDGET_HISTORY, Text};
use crate::txn::Txn;
use crate::{Feature, cluster, limits};

/// The total usage of a budget in one window.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct WindowUsage {
    /// When the window ends, in cluster wall time.
    #[prost(uint64, tag = "1")]
    pub until: u64,
    /// The tokens used by calls that finished in the window.
    #[prost(uint64, tag = "2")]
    pub spent: u64,
    /// Calls that began in the window.
    #[prost(uint64, tag = "3")]
    pub requests: u64,
}

impl WindowUsage {
    /// The counts of a stored usage, unless they are zero or a reset has already moved them to the history.
    pub(super) fn of(usage: &Usage) -> Option<WindowUsage> {
        (usage.until != 0 && (usage.spent != 0 || usage.requests != 0)).then_some(WindowUsage {
            until: usage.until,
            spent: usage.spent,
            requests: usage.requests,
        })
    }

    fn add(&mut self, other: WindowUsage) {
        self.spent += other.spent;
        self.requests += other.requests;
    }
}

/// Adds counts to their window, and deletes the oldest window if the budget then has too many.
pub(super) fn record(txn: &mut Txn<'_>, budget: &str, mut counts: WindowUsage) {
    if !cluster::has(txn, Feature::BudgetHistory) {
        return;
    }
    let key = |until: u64| (Text(budget), until);
    let known = BUDGET_HISTORY.get(txn, key(counts.until));
    counts.add(known.unwrap_or_default());
    txn.put(&BUDGET_HISTORY, key(counts.until), &counts);
    if known.is_none() {
        let all = BUDGET_HISTORY.list(txn, Text(budget), usize::MAX);
        if all.len() > limits::BUDGET_WINDOWS {
            txn.delete(&BUDGET_HISTORY, key(all[0].until));
        }
    }
}

pub(super) fn forget(txn: &mut Txn<'_>, budget: &str) {
    for window in BUDGET_HISTORY.list(txn, Text(budget), usize::MAX) {
        txn.delete(&BUDGET_HISTORY, (Text(budget), window.until));
    }
}

/// A budget's usage in consecutive windows, oldest first, up to the window that contains `wall_ms`. The list starts at
/// the first used window among the last [`limits::BUDGET_WINDOWS`]. It is empty below feature level 5.
#[must_use]
pub fn history(r: &dyn Read, budget: &Budget, wall_ms: u64) -> Vec<WindowUsage> {
    if !cluster::has(r, Feature::BudgetHistory) {
        return Vec::new();
    }
    let (name, window) = (budget.name.as_str(), budget.window());
    let mut sums = BTreeMap::<u64, WindowUsage>::new();
    let stored = BUDGET_HISTORY.list(r, Text(name), usize::MAX);
    for counts in usages(r, name).iter().filter_map(WindowUsage::of).chain(stored) {
        sums.entry(counts.until).or_default().add(counts);
    }
    let earlier = |until: &u64| Some(window.start_of(until - 1)).filter(|start| *start != 0);
    let mut all: Vec<_> = std::iter::successors(Some(window.end_after(wall_ms)), earlier)
        .take(limits::BUDGET_WINDOWS)
        .map(|until| WindowUsage {
            until,
            ..sums.get(&until).copied().unwrap_or_default()
        })
        .collect();
    let oldest = all.iter().rposition(|one| sums.contains_key(&one.until));
    all.truncate(oldest.unwrap_or(0) + 1);
    all.reverse();
    all
}
