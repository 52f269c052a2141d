//! Commits the results of rollouts' jobs in batches, at the replica that delivered them.
//!
//! A node gets its answer only after the commit. If the outcome is unknown, the node sends the result again, and apply
//! accepts it once. A result that does not fit into the queue is committed alone, like that of a single job.

use std::time::Duration;

use palyra_platform as platform;
use palyra_state::dispatch::{self, Complete, Outcome};
use palyra_state::rollouts::{self, NodeResult, Report};
use palyra_state::{Code, Id, Reject, Reply};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::components::outbox::Waiting;
use crate::components::rollouts::Sender;
use crate::control::Control;
use crate::domains::nodes::sessions::result_answer;

/// How long a batch waits for each result that is still expected. A few nodes therefore add almost no latency.
const LINGER_PER_RESULT: Duration = Duration::from_micros(500);
/// The longest time that a batch waits for more results.
const LINGER_MAX: Duration = Duration::from_millis(100);

impl Control {
    /// Queues a result for the next batch, if it belongs to a rollout's job that was delivered here. Returns false if
    /// the result must be committed alone.
    pub(crate) fn queue_result(
        &self,
        caller: &Caller,
        complete: &Complete,
        sender: impl FnOnce() -> Sender,
    ) -> bool {
        let Caller::Node { device_id, .. } = *caller else {
            return false;
        };
        // A batch writes no journal row for each job, so only this replica would learn that the job has finished.
        let is_batched = |job: dispatch::Dispatch| {
            job.rollout.is_some() && job.device_id == device_id && job.replica_id == self.replica_id()
        };
        let job = self
            .replica()
            .look(|state| dispatch::dispatch(state, complete.dispatch_id));
        job.is_some_and(is_batched) && {
            let complete = complete.clone();
            self.rollouts()
                .reports
                .put(NodeResult { device_id, complete }, sender())
        }
    }

    /// Commits batches of results until this replica stops.
    pub(crate) async fn report_results(self) {
        let (reports, mut stopping) = (&self.rollouts().reports, self.stopping());
        loop {
            while reports.is_empty() {
                tokio::select! {
                    biased;
                    _ = stopping.wait_for(|stop| *stop) => return,
                    () = reports.arrived.notified() => {}
                }
            }
            if reports.awaited() > 0 {
                let open = rollouts::open(&self.replica().view());
                reports.expect_at_most(open.iter().map(|it| it.counts.running).sum());
                let complete = async {
                    while reports.awaited() > 0 {
                        reports.arrived.notified().await;
                    }
                };
                let linger = LINGER_PER_RESULT
                    .saturating_mul(reports.awaited())
                    .min(LINGER_MAX);
                let _ = platform::timeout(linger, complete).await;
            }
            let (results, senders) = reports.take();
            self.commit_results(results, senders).await;
        }
    }

    async fn commit_results(&self, results: Vec<NodeResult>, senders: Vec<Sender>) {
        let summary = |it: &NodeResult| (it.device_id, it.complete.dispatch_id, it.complete.outcome());
        let jobs: Vec<(Id, Id, Outcome)> = results.iter().map(summary).collect();
        let written = self
            .write(self.fresh_id(), self.as_replica(), Report { results })
            .await;
        let answers = written.and_then(|written| match written.reply {
            Reply::Reported(reported) if reported.answers.len() == jobs.len() => Ok(reported.answers),
            _ => Err(self.unexpected_reply("rollouts.report")),
        });
        let view = self.replica().view();
        for (at, ((device_id, job, reported), sender)) in jobs.into_iter().zip(senders).enumerate() {
            let outcome = match answers.as_ref().map(|answers| &answers[at].reject) {
                Ok(None) => Ok(false),
                Ok(Some(reject)) if reject.kind() == Code::NoSuchDispatch => Err(already_recorded(job)),
                Ok(Some(reject)) => Err(reject.clone().into()),
                // The batch as a whole failed, which says nothing about this result. The node must keep it.
                Err(error) if error.is_retryable() => Err(error.clone()),
                Err(_) => Err(Error::Unavailable { leader_hint: None }),
            };
            // A failed job may have been queued for another attempt.
            let is_success = outcome.is_ok() && reported == Outcome::Succeeded;
            if is_success || dispatch::dispatch(&view, job).is_none() {
                self.forget_job(device_id, job);
            }
            match sender {
                Sender::Session { entry, .. } => {
                    self.answer(&entry, Waiting::Result(result_answer(job, &outcome)))
                }
                Sender::Call(call) => drop(call.send(outcome)),
            }
        }
    }

    /// Makes a node's sessions forget a job that has reported its result, and wakes the readers of the job's output.
    pub(crate) fn forget_job(&self, device_id: Id, job: Id) {
        for entry in self.registry().of_device(device_id) {
            entry.forget(job);
        }
        self.waiters().wake(job);
    }
}

/// The answer to a repeated result, whose job has been deleted. Agents of every release discard the result without a
/// warning only for this error code.
pub(crate) fn already_recorded(job: Id) -> Error {
    Reject::new(Code::ResultDuplicate, [&job, &"its rollout has recorded it"]).into()
}
