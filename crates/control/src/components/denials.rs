//! [`Denials`]: counts denied calls for the metric, and groups them by caller and error code for the journal.
//!
//! At most [`DENIAL_ROWS`] groups are queued, and at most as many are released in one [`WINDOW`], however many calls
//! are denied. Every denied call is counted in exactly one group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use palyra_state::journal::Denial;
use palyra_state::limits::DENIAL_ROWS;

use crate::base::sync::Mutex;

/// A caller gets at most one journal row per error code in this time.
pub(crate) const WINDOW: Duration = Duration::from_secs(60);
/// The maximum number of call names in one row. More would not fit into a detail value.
const CALLS: usize = 12;
/// The caller name of the overflow group, used when the queue is full. No operator can have this name.
const OTHERS: &str = "(others)";
/// The values of the `reason` label in the metric for denied calls.
const REASONS: [&str; 4] = ["credential", "other", "policy", "role"];

/// A caller and an error code.
type Key = (String, String);

/// The denied calls of one replica.
#[derive(Debug, Default)]
pub(crate) struct Denials(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    totals: BTreeMap<&'static str, u64>,
    waiting: BTreeMap<Key, Denial>,
    /// The (caller, error code) pairs that already have a journal row in the current time window.
    recorded: BTreeSet<Key>,
}

impl Denials {
    /// Counts a denied call; `reason` is one of [`REASONS`].
    pub(crate) fn note(&self, reason: &'static str, denial: Denial) {
        *self.0.lock().totals.entry(reason).or_default() += 1;
        self.queue(denial);
    }

    /// Adds a denial to the group of its caller and error code.
    pub(crate) fn queue(&self, mut denial: Denial) {
        let mut inside = self.0.lock();
        let mut key = (denial.caller.clone(), denial.code.clone());
        if inside.waiting.len() >= DENIAL_ROWS - 1 && !inside.waiting.contains_key(&key) {
            key = (OTHERS.to_owned(), String::new());
            denial = Denial {
                caller: OTHERS.to_owned(),
                calls: denial.calls,
                count: denial.count,
                ..Denial::default()
            };
        }
        let Some(group) = inside.waiting.get_mut(&key) else {
            inside.waiting.insert(key, denial);
            return;
        };
        group.count += denial.count;
        for call in denial.calls {
            if group.calls.len() < CALLS && !group.calls.contains(&call) {
                group.calls.push(call);
            }
        }
    }

    /// Removes and returns the grouped denials that may be written to the journal now.
    pub(crate) fn take(&self, is_new_window: bool) -> Vec<Denial> {
        let Counts {
            waiting, recorded, ..
        } = &mut *self.0.lock();
        if is_new_window {
            recorded.clear();
        }
        let due = waiting.extract_if(.., |key, _| {
            recorded.len() < DENIAL_ROWS && recorded.insert(key.clone())
        });
        due.map(|(_, denial)| denial).collect()
    }

    /// The number of denied calls since the start, by reason.
    pub(crate) fn totals(&self) -> [(&'static str, u64); 4] {
        let inside = self.0.lock();
        REASONS.map(|reason| (reason, inside.totals.get(reason).copied().unwrap_or(0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_denied_calls_are_all_counted_in_few_journal_rows() {
        let (denials, mut rows) = (Denials::default(), Vec::new());
        for number in 0..5_000 {
            let caller = format!("caller-{}", number % 100);
            denials.note(
                "role",
                Denial {
                    caller,
                    calls: vec![number.to_string()],
                    count: 1,
                    ..Denial::default()
                },
            );
            rows.extend(denials.take(false));
        }
        assert_eq!(rows.len(), DENIAL_ROWS);
        rows.extend(denials.take(true));
        assert_eq!(rows.len(), 2 * DENIAL_ROWS);
        assert_eq!(rows.iter().map(|row| row.count).sum::<u64>(), 5_000);
        assert!(rows.iter().all(|row| row.calls.len() <= CALLS));
        assert!(denials.totals().contains(&("role", 5_000)));
    }
}
