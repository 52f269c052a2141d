//! Adds the nodes that match a rollout's selector: all of them at first, and later ones if the rollout follows it.
//!
//! A following rollout examines only the nodes that changed. It reads the whole fleet again only after a leader change,
//! a gap in the journal, or more changes than the leader remembers.

use palyra_platform as platform;
use palyra_state::rollouts::{self, Enlist, Rollout, State, limits};
use palyra_state::{Id, Read, tables};

use crate::base::error::Error;
use crate::components::rollouts::Changed;
use crate::control::Control;
use crate::domains::work::rollouts::selection::{Matcher, fleet, trusted_name};

/// The most nodes that one step examines, which bounds how long other rollouts wait for their turn.
const EXAMINED: usize = 8 * limits::TARGET_BATCH;

/// The nodes that a following rollout has yet to examine.
#[derive(Default)]
pub(super) struct Following {
    changed: Changed,
    /// The last node that an unfinished pass over the fleet has examined.
    scanned_to: Option<Id>,
}

impl Following {
    pub(super) fn new(it: &Rollout) -> Following {
        let mut following = Following::default();
        // Nodes may have changed unnoticed, unless this leader sees the selection from its start.
        following.changed.is_any = it.state() != State::Selecting || it.selected_to.is_some();
        following
    }

    pub(super) fn note(&mut self, it: &Rollout, changed: &Changed) {
        if it.follows {
            self.changed.is_any |= changed.is_any;
            self.changed.add(changed.nodes.iter().copied());
        }
    }

    pub(super) fn has_work(&self, it: &Rollout) -> bool {
        let takes_nodes = it.follows && matches!(it.state(), State::Running | State::Paused);
        let has_nodes = !self.changed.is_empty() || self.scanned_to.is_some();
        takes_nodes && has_nodes && it.counts.total() < limits::TARGETS
    }
}

/// Returns a batch of the nodes after `after` that are `wanted`, and the last node examined unless none is left.
fn scan(view: &dyn Read, after: Option<Id>, wanted: impl Fn(Id) -> bool) -> (Vec<Id>, Option<Id>) {
    let (mut found, mut last) = (Vec::new(), after);
    for (examined, id) in fleet(view, after).enumerate() {
        if found.len() == limits::TARGET_BATCH || examined == EXAMINED {
            return (found, last);
        }
        found.extend(wanted(id).then_some(id));
        last = Some(id);
    }
    (found, None)
}

impl Control {
    /// Adds the next batch of nodes to a rollout that is selecting them.
    pub(super) async fn select_nodes(&self, it: &Rollout) -> Result<bool, Error> {
        let (view, rollout_id, after) = (self.replica().view(), it.id, it.selected_to);
        let scanned = platform::blocking(move || {
            let matcher = Matcher::of(&rollouts::selection(&view, rollout_id));
            scan(&view, after, |id| matcher.matches(&view, id))
        });
        let (nodes, selected_to) = scanned.await;
        let enlist = Enlist {
            rollout_id,
            nodes,
            selected_to,
        };
        self.as_system(enlist).await.map(|_| true)
    }

    /// Examines a batch of nodes for a rollout that follows its selector, and adds those that match now.
    pub(super) async fn follow_selector(
        &self,
        rollout_id: Id,
        following: &mut Following,
    ) -> Result<bool, Error> {
        let after = following.scanned_to;
        let is_scan = after.is_some() || std::mem::take(&mut following.changed.is_any);
        let changed = std::iter::from_fn(|| following.changed.nodes.pop_first());
        let changed: Vec<Id> = changed
            .take(if is_scan { 0 } else { limits::TARGET_BATCH })
            .collect();
        let view = self.replica().view();
        let examined = platform::blocking(move || {
            let matcher = Matcher::of(&rollouts::selection(&view, rollout_id));
            let is_new = |id: Id| {
                !tables::TARGETS.has(&view, (rollout_id, id))
                    && matcher.matches(&view, id)
                    && tables::NODES.has(&view, id)
                    && trusted_name(&view, id).is_some()
            };
            if is_scan {
                scan(&view, after, is_new)
            } else {
                (changed.into_iter().filter(|id| is_new(*id)).collect(), None)
            }
        });
        let nodes;
        (nodes, following.scanned_to) = examined.await;
        if nodes.is_empty() {
            return Ok(true);
        }
        let enlist = Enlist {
            rollout_id,
            nodes: nodes.clone(),
            selected_to: None,
        };
        let added = self.as_system(enlist).await;
        added.inspect_err(|_| following.changed.add(nodes)).map(|_| true)
    }
}
