//! A simulated node for the `dispatch` workload: records each delivery, waits, and reports a result.
//!
//! On attach it lists its running jobs and unconfirmed results. It resends a result with the same request id until it
//! gets a reply. Sometimes it forgets all jobs, like a machine whose disk was replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use palyra_client::new_ulid;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_proto::node::v1::server_message::Body as Heard;
use palyra_testkit::Identity;
use palyra_testkit::session::{End, Session, capability};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::super::session::{Reconnect, is_wanted};
use super::{AGAIN, ATTEMPTS, ONCE};
use crate::chance::Chance;
use crate::record::{self, Call, Process};
use crate::run::Run;

/// How often the node checks its jobs.
const TICK: Duration = Duration::from_millis(40);
/// Delay before resending a result that got no reply.
const REPEAT: Duration = Duration::from_millis(800);

/// A job held by the node.
struct Job {
    attempt: u32,
    epoch: u64,
    done_at: Instant,
    /// The job's outcome, or `None` while it runs.
    outcome: Option<&'static str>,
    fails: bool,
    request: String,
    said_at: Option<Instant>,
    process: Process,
    open: Option<Call>,
}

/// A simulated node's state, kept across sessions.
pub(super) struct Node {
    run: Arc<Run>,
    identity: Identity,
    chance: Chance,
    reconnect: Reconnect,
    jobs: BTreeMap<String, Job>,
}

impl Node {
    /// Creates a node with no jobs.
    pub(super) fn new(run: &Arc<Run>, identity: Identity, number: u64) -> Node {
        Node {
            run: Arc::clone(run),
            identity,
            chance: run.chance(&format!("node {number}")),
            reconnect: Reconnect::new(number, capabilities()),
            jobs: BTreeMap::new(),
        }
    }

    /// Runs the node, reconnecting as needed, until `over` is set.
    pub(super) async fn live(mut self, over: Arc<AtomicBool>) {
        while is_wanted(&self.run, &over) {
            let _ended = self.session(&over).await;
            let pause = self.chance.between(50, 350);
            sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn session(&mut self, over: &AtomicBool) -> Result<(), End> {
        let connection = self
            .reconnect
            .connect(&self.run, &self.identity, &mut self.chance)
            .await?;
        for job in self.jobs.values_mut() {
            job.said_at = None;
        }
        let attach = wire::Attach {
            held: self.jobs.keys().cloned().collect(),
            held_attempts: self.jobs.values().map(|job| job.attempt).collect(),
            ..Default::default()
        };
        let mut session = self.identity.attach_with(&connection, attach).await?;
        for job in self.jobs.values_mut() {
            job.epoch = session.epoch;
        }
        let leave_at = Instant::now() + Duration::from_millis(self.chance.between(3_000, 12_000));
        while !over.load(Ordering::Relaxed) {
            if let Some(heard) = session.next(TICK).await? {
                self.take(&session, heard).await?;
            }
            session.keep_alive().await?;
            self.speak(&session).await?;
            if self.run.is_loading() && Instant::now() >= leave_at {
                // Drop the connection, and sometimes simulate a crash that loses all jobs.
                if self.chance.percent(8) {
                    self.jobs.clear();
                }
                return Ok(());
            }
        }
        Ok(())
    }

    async fn take(&mut self, session: &Session, heard: Heard) -> Result<(), End> {
        match heard {
            Heard::Assignment(assignment) => {
                self.assigned(&assignment);
                session.acknowledge(&assignment).await
            }
            Heard::Result(answer) => {
                self.answered(&answer);
                Ok(())
            }
            Heard::Cancel(cancel) => self.cancelled(session, &cancel).await,
            _ => Ok(()),
        }
    }

    fn assigned(&mut self, assignment: &wire::Assignment) {
        let payload: Value = serde_json::from_slice(&assignment.payload).unwrap_or_default();
        let value = json!({
            "job": assignment.dispatch_id,
            "attempt": assignment.attempt,
            "epoch": assignment.epoch,
            "device": self.identity.device_id,
        });
        let mut process = self.run.record.process();
        let call = process.invoke("deliver", value.clone(), None, None);
        process.end(call, record::End::ok(value));
        let hold = Duration::from_millis(payload["hold_ms"].as_u64().unwrap_or(100));
        let job = Job {
            attempt: assignment.attempt,
            epoch: assignment.epoch,
            done_at: Instant::now() + hold,
            outcome: None,
            fails: payload["fails"] == true,
            request: new_ulid(),
            said_at: None,
            process,
            open: None,
        };
        self.jobs.insert(assignment.dispatch_id.clone(), job);
    }

    fn answered(&mut self, answer: &wire::ResultAnswer) {
        let Some(job) = self.jobs.get_mut(&answer.dispatch_id) else {
            return;
        };
        if answer.retry {
            job.said_at = Some(Instant::now());
            return;
        }
        let Some(call) = job.open.take() else { return };
        let value = job.value(&answer.dispatch_id, &self.identity.device_id);
        let end = if answer.accepted && !answer.late {
            record::End::ok(value)
        } else if answer.late {
            record::End::fail(value, "late")
        } else {
            record::End::fail(value, format!("{} {}", answer.error_code, answer.error_message))
        };
        job.process.end(call, end);
        self.jobs.remove(&answer.dispatch_id);
    }

    async fn cancelled(&mut self, session: &Session, cancel: &wire::CancelDispatch) -> Result<(), End> {
        if let Some(job) = self.jobs.get_mut(&cancel.dispatch_id) {
            job.outcome.get_or_insert("cancelled");
            return Ok(());
        }
        if cancel.epoch == 0 {
            return Ok(());
        }
        // The node must confirm the cancellation even if it does not hold the job.
        let value = json!({
            "job": cancel.dispatch_id,
            "attempt": cancel.attempt,
            "epoch": cancel.epoch,
            "device": self.identity.device_id,
            "outcome": "cancelled",
        });
        let mut process = self.run.record.process();
        let request = new_ulid();
        let open = process.invoke("complete", value, None, Some(&request));
        let job = Job {
            attempt: cancel.attempt,
            epoch: cancel.epoch,
            done_at: Instant::now(),
            outcome: Some("cancelled"),
            fails: false,
            request: request.clone(),
            said_at: Some(Instant::now()),
            process,
            open: Some(open),
        };
        let result = job.result(&cancel.dispatch_id);
        self.jobs.insert(cancel.dispatch_id.clone(), job);
        session.send(Body::Result(result)).await
    }

    async fn speak(&mut self, session: &Session) -> Result<(), End> {
        let mut says = Vec::new();
        for (id, job) in &mut self.jobs {
            if job.outcome.is_none() && Instant::now() >= job.done_at {
                job.outcome = Some(if job.fails { "failed" } else { "succeeded" });
            }
            let due = job.said_at.is_none_or(|at| at.elapsed() >= REPEAT);
            if job.outcome.is_some() && due {
                job.said_at = Some(Instant::now());
                if job.open.is_none() {
                    let value = job.value(id, &self.identity.device_id);
                    job.open = Some(job.process.invoke("complete", value, None, Some(&job.request)));
                }
                says.push(job.result(id));
            }
        }
        for result in says {
            session.send(Body::Result(result)).await?;
        }
        Ok(())
    }
}

impl Job {
    fn value(&self, id: &str, device: &str) -> Value {
        json!({
            "job": id,
            "attempt": self.attempt,
            "epoch": self.epoch,
            "device": device,
            "outcome": self.outcome.unwrap_or(""),
        })
    }

    fn result(&self, id: &str) -> wire::Result {
        let outcome = self.outcome.unwrap_or("succeeded");
        wire::Result {
            request_id: self.request.clone(),
            dispatch_id: id.to_owned(),
            epoch: self.epoch,
            outcome: outcome.to_owned(),
            payload: if outcome == "succeeded" {
                b"{}".to_vec().into()
            } else {
                Vec::new().into()
            },
            error_code: if outcome == "failed" {
                "program_failed".to_owned()
            } else {
                String::new()
            },
            attempt: self.attempt,
            ..Default::default()
        }
    }
}

fn capabilities() -> Vec<wire::Capability> {
    let mut again = capability(AGAIN, "idempotent", 20_000, 4);
    again.max_attempts = ATTEMPTS;
    again.backoff_ms = 200;
    again.retry_on = vec!["failed".to_owned(), "session_lost".to_owned()];
    vec![capability(ONCE, "once", 20_000, 4), again]
}
