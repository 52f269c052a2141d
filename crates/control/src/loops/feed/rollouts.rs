//! The effects of rollouts' journal rows on this replica: delivering their jobs, and stopping those that have ended.
//!
//! A rollout's job has no `dispatch.*` rows, and its record is deleted when it finishes.

use std::sync::Arc;

use palyra_state::{Id, Read, Row, dispatch, rollouts};

use crate::components::outbox::{End, Waiting};
use crate::components::registry::Entry;
use crate::control::Control;
use crate::domains::work::rollouts::jobs::ended_unreported;

impl Control {
    /// Handles a row about the rollout `id`.
    pub(super) fn on_rollout(&self, view: &dyn Read, id: Id, row: &Row) {
        self.waiters().wake(id);
        match row.action.as_str() {
            "rollout.released" => {
                if let Ok(number) = row.detail("batch").parse() {
                    self.deliver_batch(view, number);
                }
            }
            "rollout.job" => self.on_rollout_job(view, row),
            _ => {}
        }
    }

    /// Wakes the callers that wait for open rollouts. A node that connects or disconnects changes its targets without a
    /// row about their rollouts.
    pub(super) fn wake_open_rollouts(&self, view: &dyn Read) {
        for id in rollouts::totals(view).open {
            self.waiters().wake(id);
        }
    }

    fn deliver_batch(&self, view: &dyn Read, number: u64) {
        let Some(batch) = rollouts::batch(view, number) else {
            // Later batches have replaced it, so check every session for undelivered jobs.
            for entry in self.registry().all() {
                if entry.epoch() != 0 && entry.outbox.end().is_none() {
                    self.deliver_bound(&entry, view);
                }
            }
            return;
        };
        for job in batch.jobs {
            if !self.registry().of_device(job.device_id).is_empty() {
                self.on_dispatch(view, job.dispatch_id);
            }
        }
    }

    fn on_rollout_job(&self, view: &dyn Read, row: &Row) {
        let Some((job, device_id)) = Id::parse(row.detail("job")).zip(Id::parse(row.detail("device"))) else {
            return;
        };
        if row.detail("event") != "finished" || dispatch::dispatch(view, job).is_some() {
            self.on_dispatch(view, job);
        } else if row.actor.starts_with("node/") && !ended_unreported(view, device_id, job) {
            self.forget_job(device_id, job);
        } else {
            self.waiters().wake(job);
            for entry in self.registry().of_device(device_id) {
                self.stop_deleted_job(&entry, job);
            }
        }
    }

    /// Tells a node to stop a rollout's job that the cluster has ended, if the job was delivered to this session.
    pub(super) fn stop_deleted_job(&self, entry: &Arc<Entry>, dispatch_id: Id) {
        let cancel = Waiting::Cancel {
            dispatch_id,
            reason: "the job timed out or was cancelled".to_owned(),
            confirm: None,
        };
        if entry.forget(dispatch_id) && !entry.outbox.put(cancel) {
            self.end_session(entry, End::SlowReader);
        }
    }
}
