//! The feed loop: follows the journal and applies its effects on this replica, such as delivering jobs, waking waiters
//! and closing revoked connections.
//!
//! Each row is only a hint to read the state again, so duplicate or late rows are harmless. The enforced index advances
//! only after all effects up to it are done. After a gap in the feed, everything is checked again.

mod rollouts;

use std::sync::Arc;

use palyra_replica::FeedItem;
use palyra_state::dispatch::{self, State};
use palyra_state::{Cursor, Id, Read, Row, nodes};

use crate::components::outbox::{End, Waiting};
use crate::components::registry::Entry;
use crate::control::Control;
use crate::domains::identity::admit::end_of;
use crate::domains::work::rollouts::jobs::ended_unreported;
use crate::domains::work::workers::delivery::concerned;

impl Control {
    /// Follows the journal after entry `start` until this replica stops. `start` must be read before the first
    /// connection is accepted, so that each connection sees earlier changes in the state.
    pub(crate) async fn follow(self, start: u64) {
        let mut feed = self.replica().feed(Cursor {
            index: start,
            ordinal: u32::MAX,
        });
        let mut stopping = self.stopping();
        loop {
            let item = tokio::select! {
                biased;
                _ = stopping.wait_for(|stop| *stop) => return,
                item = feed.next() => item,
            };
            match item {
                Some(FeedItem::Rows(rows)) => self.carry_out(&rows),
                Some(FeedItem::Gap { .. }) => self.look_at_everything(),
                None => return,
            }
        }
    }

    fn carry_out(&self, rows: &[Arc<Row>]) {
        let Some(last) = rows.last() else { return };
        if rows.iter().any(|row| row.action.starts_with("cluster.replica_")) {
            self.forget_endpoints();
        }
        self.readers().publish(rows);
        self.enforced_times().note(last.index);
        let view = self.replica().view();
        self.on_workers(concerned(rows));
        self.rollouts().news.note(rows);
        if rows
            .iter()
            .any(|row| row.action.starts_with("node.") || row.action.starts_with("identity."))
        {
            self.wake_open_rollouts(&view);
        }
        for row in rows {
            self.work().note(row);
            let id = Id::parse(&row.subject);
            let (domain, _) = row.action.split_once('.').unwrap_or((row.action.as_str(), ""));
            match (domain, id) {
                ("dispatch", Some(id)) => self.on_dispatch(&view, id),
                ("rollout", Some(id)) => self.on_rollout(&view, id, row),
                ("pairing" | "approval" | "grant" | "run", Some(id)) => self.waiters().wake(id),
                ("lease", _) => self.wake_run(row),
                ("fleet", _) => self.on_fleet_policy(),
                ("secret", _) if !["secret.used", "secret.delivered"].contains(&row.action.as_str()) => {
                    self.registry()
                        .all()
                        .iter()
                        .for_each(|it| self.withdraw_secrets(it, &view));
                }
                ("node", Some(id))
                    if ["node.labelled", "node.facts_changed", "node.left_team"]
                        .contains(&row.action.as_str()) =>
                {
                    self.registry()
                        .of_device(id)
                        .iter()
                        .for_each(|it| self.withdraw_secrets(it, &view));
                }
                // Ignore `node.registered` rows, because a registration does not affect the node's session.
                ("node", Some(id)) if row.action != "node.registered" => self.on_node(&view, id),
                ("identity" | "access", id) if row.action != "access.denied" => {
                    self.on_identity(id, &row.subject);
                    if row.action == "identity.rotation_requested" {
                        self.on_rotation(&view, id);
                    }
                }
                ("cluster", _) => self.look_up_staleness(&view),
                _ => {}
            }
        }
        self.enforced()
            .send_modify(|index| *index = (*index).max(last.index));
    }

    fn look_at_everything(&self) {
        let view = self.replica().view();
        self.look_up_staleness(&view);
        for entry in self.registry().all() {
            self.on_node(&view, entry.device_id);
            if entry.epoch() != 0 && entry.outbox.end().is_none() {
                self.deliver_bound(&entry, &view);
                let delivered = entry.all_delivered();
                // Take a new view after listing the delivered jobs, so that a recent job is not mistaken for a finished
                // one.
                self.cancel_ended_on_node(&entry, &delivered, &self.replica().view());
            }
            self.tell_rotation(&entry, &view);
            self.withdraw_secrets(&entry, &view);
            self.deliver_work(&entry);
            self.look_after(&entry);
            if let Err(error) = self.may_stay(&entry.peer) {
                self.end_session(&entry, end_of(&error));
            }
        }
        self.recheck_connections(None);
        self.waiters().wake_all();
        self.rollouts().news.note_gap();
        self.readers().publish_gap(view.index());
        self.enforced()
            .send_modify(|index| *index = (*index).max(view.index()));
    }

    /// Wakes the waiters of the run whose lease has changed.
    fn wake_run(&self, row: &Row) {
        if let Some(run) = row.detail.get("run").and_then(|id| Id::parse(id)) {
            self.waiters().wake(run);
        }
    }

    /// Closes a device's local sessions other than the one that the state records.
    fn on_node(&self, view: &dyn Read, device_id: Id) {
        let here = self.registry().of_device(device_id);
        if here.is_empty() {
            return;
        }
        let current = nodes::node(view, device_id)
            .and_then(|node| node.session)
            .map(|session| session.epoch);
        for entry in here {
            // Skip sessions that are still opening (they check this themselves) or that are newer than this view.
            let epoch = entry.epoch();
            if epoch == 0 || Some(epoch) == current || epoch > view_index(view) {
                continue;
            }
            let newer = current.is_some_and(|current| current > epoch);
            if newer {
                self.end_session(&entry, End::Superseded);
            } else if !entry.is_leaving() {
                self.end_session(&entry, End::Lost);
            }
        }
    }

    /// Handles a change of a device's or operator's credentials, by closing sessions and connections that lost access.
    fn on_identity(&self, device_id: Option<Id>, subject: &str) {
        let sessions = device_id
            .map(|id| self.registry().of_device(id))
            .unwrap_or_default();
        for entry in sessions {
            if let Err(error) = self.may_stay(&entry.peer) {
                self.end_session(&entry, end_of(&error));
            }
        }
        self.recheck_connections(Some(subject));
        self.readers().wake(subject);
    }

    /// Passes an operator's certificate rotation request to the device's sessions.
    fn on_rotation(&self, view: &dyn Read, device_id: Option<Id>) {
        let sessions = device_id
            .map(|id| self.registry().of_device(id))
            .unwrap_or_default();
        for entry in sessions {
            self.tell_rotation(&entry, view);
        }
    }

    fn on_dispatch(&self, view: &dyn Read, id: Id) {
        self.waiters().wake(id);
        let Some(record) = dispatch::dispatch(view, id) else {
            return;
        };
        if record.state().is_terminal() {
            for entry in self.registry().of_device(record.device_id) {
                self.cancel_on_node(&entry, &record);
            }
        } else if record.replica_id == self.replica_id()
            && let Some(entry) = self.registry().live(record.device_id, record.epoch)
        {
            self.pass_on(&entry, &record);
        }
    }

    /// Queues the assignment or cancellation of an open dispatch. Returns false if a full outbox closed the session.
    pub(crate) fn pass_on(&self, entry: &Arc<Entry>, record: &dispatch::Dispatch) -> bool {
        let fits = if record.state() == State::Cancelling {
            // Send the cancellation even if the job was never delivered, because only the node's reply ends the job.
            entry.outbox.put(Waiting::Cancel {
                dispatch_id: record.id,
                reason: record.reason.clone(),
                confirm: Some((record.epoch, record.attempt)),
            })
        } else {
            if record.rollout.is_some() {
                self.rollouts().reports.expect();
            }
            entry.deliver(record.id, record.attempt)
        };
        if !fits {
            self.end_session(entry, End::SlowReader);
        }
        fits
    }

    /// For each job in `ids`: tells the node to stop it if it has ended, or stops tracking it if it was deleted.
    pub(crate) fn cancel_ended_on_node(&self, entry: &Arc<Entry>, ids: &[Id], view: &dyn Read) {
        for id in ids {
            match dispatch::dispatch(view, *id) {
                Some(record) if record.device_id != entry.device_id => {
                    entry.forget(*id);
                }
                Some(record) if record.state().is_terminal() => self.cancel_on_node(entry, &record),
                Some(_) => {}
                None if ended_unreported(view, entry.device_id, *id) => self.stop_deleted_job(entry, *id),
                None => {
                    entry.forget(*id);
                }
            }
        }
    }

    /// Tells a node to stop a delivered job that the cluster has ended.
    fn cancel_on_node(&self, entry: &Arc<Entry>, record: &dispatch::Dispatch) {
        if !entry.forget(record.id) {
            return;
        }
        let reason = match record.state() {
            State::Cancelled if !record.reason.is_empty() => record.reason.clone(),
            State::Cancelled | State::TimedOut | State::SessionLost => record.state().as_str().to_owned(),
            _ => return,
        };
        if !entry.outbox.put(Waiting::Cancel {
            dispatch_id: record.id,
            reason,
            confirm: None,
        }) {
            self.end_session(entry, End::SlowReader);
        }
    }
}

/// Returns the last log index applied in `view`.
fn view_index(view: &dyn Read) -> u64 {
    palyra_state::meta(view).index
}
