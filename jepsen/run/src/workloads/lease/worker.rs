//! A simulated worker with a real identity and real sessions. Its runs only wait and write to the resource.
//!
//! It holds a lease from the first confirmed renewal. The local deadline is the renewal's send time plus the remaining
//! time in the reply, minus a margin. During a pause, like a stopped supervisor, it sends and receives nothing but
//! keeps writing with old fencing tokens, and reports the results afterwards. After a crash it has no state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use palyra_client::new_ulid;
use palyra_proto::node::v1::server_message::Body as Heard;
use palyra_proto::worker::v1 as work;
use palyra_proto::worker::v1::worker_message::Body as Say;
use palyra_proto::worker::v1::worker_order::Body as Order;
use palyra_testkit::Identity;
use palyra_testkit::session::{End, Session};
use palyra_testkit::worker::{Signer, Stage};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::super::operator::merge;
use super::super::session::{Reconnect, is_wanted};
use super::Resource;
use crate::chance::Chance;
use crate::record::{self, Call, Process};
use crate::run::Run;

/// Subtracted from every lease, to allow for clock error and the time to kill a process.
const MARGIN_NS: u64 = 250_000_000;
/// How often a worker checks its leases.
const TICK: Duration = Duration::from_millis(50);
/// How often a program writes.
const WRITE: Duration = Duration::from_millis(300);
/// Delay before resending a message that got no reply, or a reply with an unknown outcome.
const AGAIN: Duration = Duration::from_millis(800);

/// A lease held by a worker.
struct Lease {
    run: String,
    slot: String,
    fence: u64,
    stage: Stage,
    ttl: Duration,
    /// The local deadline on the run's clock, in nanoseconds; 0 until a renewal is confirmed.
    until: u64,
    done_at: Instant,
    renew_at: Instant,
    write_at: Instant,
    stopped: bool,
    request: String,
    said_at: Option<Instant>,
    /// The history process for the lease's accept, finish and clean operations.
    life: Process,
    open: Option<Call>,
    /// The history process for the lease's renewals.
    renewing: Process,
    renewal: Option<(u64, u64, Call)>,
    writer: Process,
}

/// A worker's state, kept across sessions.
pub(super) struct Worker {
    run: Arc<Run>,
    identity: Identity,
    signer: Signer,
    chance: Chance,
    reconnect: Reconnect,
    leases: BTreeMap<String, Lease>,
    sequence: u64,
    sleep_at: Instant,
    reports: Process,
}

impl Worker {
    /// Creates a worker with no leases.
    pub(super) fn new(run: &Arc<Run>, identity: Identity, signer: Signer, number: u64) -> Worker {
        Worker {
            run: Arc::clone(run),
            identity,
            signer,
            chance: run.chance(&format!("worker {number}")),
            reconnect: Reconnect::new(number, Vec::new()),
            leases: BTreeMap::new(),
            sequence: 0,
            sleep_at: Instant::now() + Duration::from_secs(12),
            reports: run.record.process(),
        }
    }

    /// Runs the worker, reconnecting as needed, until `over` is set.
    pub(super) async fn live(mut self, resource: Arc<Resource>, over: Arc<AtomicBool>) {
        while is_wanted(&self.run, &over) {
            let _ended = self.session(&resource, &over).await;
            self.look(&resource);
            let pause = self.chance.between(50, 350);
            sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn session(&mut self, resource: &Resource, over: &AtomicBool) -> Result<(), End> {
        let connection = self
            .reconnect
            .connect(&self.run, &self.identity, &mut self.chance)
            .await?;
        let mut session = self.identity.attach(&connection).await?;
        self.report(&session).await?;
        let mut admitted = false;
        while !over.load(Ordering::Relaxed) {
            if let Some(heard) = session.next(TICK).await? {
                self.take(&session, heard, &mut admitted).await?;
            }
            session.keep_alive().await?;
            self.look(resource);
            self.speak(&session).await?;
            if self.maybe_dies() {
                return Ok(());
            }
            self.maybe_sleeps(resource).await;
        }
        Ok(())
    }

    /// Reports the held leases at the start of a session.
    async fn report(&mut self, session: &Session) -> Result<(), End> {
        for lease in self.leases.values_mut() {
            lease.said_at = None;
        }
        let held: Vec<work::HeldLease> = self
            .leases
            .iter()
            .map(|(id, lease)| lease.stage.held(id, lease.fence))
            .collect();
        let told: Vec<Value> = held
            .iter()
            .map(|held| json!({"lease": held.lease_id, "fence": held.fence, "state": held.state}))
            .collect();
        let value = json!({"device": self.identity.device_id, "held": told});
        let call = self.reports.invoke("report", value.clone(), None, None);
        let report = work::Report {
            request_id: new_ulid(),
            held,
        };
        let said = session.send_worker(Say::Report(report)).await;
        self.reports.end(call, record::End::ok(value));
        said
    }

    async fn take(&mut self, session: &Session, heard: Heard, admitted: &mut bool) -> Result<(), End> {
        let Heard::Worker(work::WorkerOrder { body: Some(order) }) = heard else {
            return Ok(());
        };
        match &order {
            Order::Reconciled(reconciled) => {
                for end in &reconciled.end {
                    self.over(session, end).await?;
                }
            }
            Order::Attested(answer) => *admitted |= answer.admitted,
            Order::Offer(offer) => self.offered(offer.clone()),
            Order::Renewed(answer) => self.renewed(answer),
            Order::Answer(answer) => self.answered(answer),
            Order::End(end) => self.over(session, end).await?,
            _ => {}
        }
        self.signer.respond(session, &order, *admitted).await
    }

    fn offered(&mut self, offer: work::LeaseOffer) {
        if self.leases.contains_key(&offer.lease_id) {
            return;
        }
        let now = Instant::now();
        let params: Value = serde_json::from_slice(&offer.params).unwrap_or_default();
        let record = &self.run.record;
        let lease = Lease {
            run: offer.run_id,
            slot: format!("{}/{}", self.identity.device_id, offer.slot),
            fence: offer.fence,
            stage: Stage::Offered,
            ttl: Duration::from_millis(offer.ttl_ms),
            until: 0,
            done_at: now + Duration::from_millis(params["hold_ms"].as_u64().unwrap_or(500)),
            renew_at: now,
            write_at: now,
            stopped: false,
            request: new_ulid(),
            said_at: None,
            life: record.process(),
            open: None,
            renewing: record.process(),
            renewal: None,
            writer: record.process(),
        };
        self.leases.insert(offer.lease_id, lease);
    }

    fn renewed(&mut self, answer: &work::RenewAnswer) {
        for one in &answer.leases {
            let Some(lease) = self.leases.get_mut(&one.lease_id) else {
                continue;
            };
            let ours = lease
                .renewal
                .as_ref()
                .is_some_and(|(sequence, ..)| *sequence == answer.sequence);
            let Some((_, sent, call)) = lease.renewal.take_if(|_| ours) else {
                continue;
            };
            let value = json!({"lease": one.lease_id, "fence": lease.fence});
            let left = Duration::from_millis(one.remaining_ms).min(lease.ttl);
            let end = if one.renewed {
                let until = (sent + u64::try_from(left.as_nanos()).unwrap_or(0)).saturating_sub(MARGIN_NS);
                // A renewal does not revive a lease that has already stopped.
                if !lease.stopped {
                    lease.until = lease.until.max(until);
                }
                record::End::ok(merge(value, &json!({"until": until})))
            } else if one.retry {
                record::End::info(value, "not decided")
            } else {
                record::End::fail(value, format!("{} {}", one.code, one.message))
            };
            lease.renewing.end(call, end);
        }
    }

    fn answered(&mut self, answer: &work::Answer) {
        let found = self
            .leases
            .iter()
            .find(|(_, lease)| lease.request == answer.request_id);
        let Some(id) = found.map(|(id, _)| id.clone()) else {
            return;
        };
        let Some(lease) = self.leases.get_mut(&id) else {
            return;
        };
        if answer.retry {
            lease.said_at = Some(Instant::now());
            return;
        }
        let Some(call) = lease.open.take() else { return };
        let value = lease.value(&id);
        let end = match answer.accepted {
            true => record::End::ok(value),
            false => record::End::fail(value, format!("{} {}", answer.code, answer.message)),
        };
        lease.life.end(call, end);
        match (lease.stage, answer.accepted) {
            (Stage::Offered, true) => {
                lease.next(Stage::Running);
            }
            (Stage::Cleaning, _) => drop(self.leases.remove(&id)),
            (Stage::Running, true) => {}
            (_, true) => lease.next(Stage::Cleaning),
            (_, false) => {
                lease.stop(&id);
                lease.next(Stage::Cleaning);
            }
        }
    }

    /// Handles the end of a lease. An unknown lease is reported as clean at once, or the worker would get no new work.
    async fn over(&mut self, session: &Session, end: &work::LeaseEnd) -> Result<(), End> {
        if !self.leases.contains_key(&end.lease_id) {
            let cleaned = Stage::Cleaning.message(&new_ulid(), &end.lease_id, end.fence);
            return session.send_worker(cleaned).await;
        }
        self.end(end);
        Ok(())
    }

    fn end(&mut self, end: &work::LeaseEnd) {
        if let Some(lease) = self.leases.get_mut(&end.lease_id)
            && lease.fence == end.fence
            && lease.stage != Stage::Cleaning
        {
            lease.stop(&end.lease_id);
            lease.next(Stage::Cleaning);
        }
    }

    /// Writes to the resource for each running lease, and stops finished or expired runs.
    fn look(&mut self, resource: &Resource) {
        let (now, nanos) = (Instant::now(), self.run.record.clock().nanos());
        for (id, lease) in &mut self.leases {
            let over = lease.until != 0 && nanos >= lease.until;
            if lease.stage == Stage::Running && lease.until != 0 && !over {
                lease.write(resource, now);
                if now >= lease.done_at {
                    lease.stop(id);
                    lease.next(Stage::Finishing);
                }
            }
            if over && !lease.stopped {
                lease.stop(id);
                if lease.stage != Stage::Finishing {
                    lease.next(Stage::Cleaning);
                }
            }
        }
    }

    /// Sends the renewals and messages that are due.
    async fn speak(&mut self, session: &Session) -> Result<(), End> {
        let (now, nanos) = (Instant::now(), self.run.record.clock().nanos());
        let (mut renew, mut says) = (Vec::new(), Vec::new());
        self.sequence += 1;
        for (id, lease) in &mut self.leases {
            let live = matches!(lease.stage, Stage::Offered | Stage::Running) && !lease.stopped;
            if live && now >= lease.renew_at {
                lease.renew_at = now + lease.ttl / 6;
                // The previous renewal got no reply, so its outcome stays unknown.
                if lease.renewal.take().is_some() {
                    lease.renewing = lease.renewing.another();
                }
                let value = json!({"lease": id, "fence": lease.fence});
                let call = lease.renewing.invoke("renew", value, None, None);
                lease.renewal = Some((self.sequence, nanos, call));
                renew.push(work::LeaseRef {
                    lease_id: id.clone(),
                    fence: lease.fence,
                });
            }
            let due = lease.said_at.is_none_or(|at| at.elapsed() >= AGAIN);
            if due && lease.stage != Stage::Running {
                lease.said_at = Some(now);
                says.push(lease.speak(id));
            }
        }
        for body in says {
            session.send_worker(body).await?;
        }
        if !renew.is_empty() {
            let renew = work::LeaseRenew {
                sequence: self.sequence,
                leases: renew,
            };
            session.send_worker(Say::Renew(renew)).await?;
        }
        Ok(())
    }

    /// Occasionally pauses the worker for longer than the lease TTL. Its runs keep writing and later report stale
    /// results.
    async fn maybe_sleeps(&mut self, resource: &Resource) {
        if Instant::now() < self.sleep_at || !self.run.is_loading() {
            return;
        }
        self.sleep_at = Instant::now() + Duration::from_millis(self.chance.between(9_000, 18_000));
        let Some(ttl) = self.leases.values().map(|lease| lease.ttl).max() else {
            return;
        };
        let until = Instant::now() + ttl.mul_f64(1.2) + Duration::from_millis(self.chance.below(2_500));
        while Instant::now() < until {
            sleep(TICK).await;
            let (now, nanos) = (Instant::now(), self.run.record.clock().nanos());
            for (id, lease) in &mut self.leases {
                if lease.stage == Stage::Running && lease.until != 0 {
                    lease.write(resource, now);
                    if nanos >= lease.until {
                        lease.stop(id);
                    }
                }
            }
        }
        for lease in self
            .leases
            .values_mut()
            .filter(|lease| lease.stage == Stage::Running && lease.stopped)
        {
            lease.next(Stage::Finishing);
        }
    }

    /// Occasionally simulates a crash that stops all runs and loses all state. Returns whether it did.
    fn maybe_dies(&mut self) -> bool {
        // At twenty checks a second, this is about once in 90 seconds.
        let dies = self.run.is_loading() && !self.leases.is_empty() && self.chance.below(1_800) == 0;
        if dies {
            for (id, lease) in &mut self.leases {
                lease.stop(id);
            }
            self.leases.clear();
        }
        dies
    }
}

impl Lease {
    fn next(&mut self, stage: Stage) {
        self.stage = stage;
        self.request = new_ulid();
        self.said_at = None;
        // The outcome of an unanswered operation stays unknown.
        if self.open.take().is_some() {
            self.life = self.life.another();
        }
    }

    /// Records that the lease's run has stopped. Idempotent.
    fn stop(&mut self, id: &str) {
        if !std::mem::replace(&mut self.stopped, true) {
            let value = json!({"lease": id, "fence": self.fence});
            let mut process = self.writer.another();
            let call = process.invoke("stop", value.clone(), None, None);
            process.end(call, record::End::ok(value));
        }
    }

    fn write(&mut self, resource: &Resource, now: Instant) {
        if now < self.write_at {
            return;
        }
        self.write_at = now + WRITE;
        let value = json!({"run": self.run, "slot": self.slot, "fence": self.fence});
        let call = self.writer.invoke("touch", value.clone(), None, None);
        let end = match resource.write(&self.run, &self.slot, self.fence) {
            true => record::End::ok(value),
            false => record::End::fail(value, "behind a newer fence"),
        };
        self.writer.end(call, end);
    }

    fn value(&self, id: &str) -> Value {
        match self.stage {
            Stage::Offered => json!({"lease": id, "fence": self.fence, "run": self.run, "slot": self.slot}),
            Stage::Finishing => json!({"lease": id, "fence": self.fence, "outcome": "succeeded"}),
            Stage::Running | Stage::Cleaning => json!({"lease": id, "fence": self.fence}),
        }
    }

    /// Returns the message for the lease's current stage. The first call starts the history operation.
    fn speak(&mut self, id: &str) -> Say {
        let f = match self.stage {
            Stage::Offered | Stage::Running => "accept",
            Stage::Finishing => "finish",
            Stage::Cleaning => "clean",
        };
        if self.open.is_none() {
            self.open = Some(self.life.invoke(f, self.value(id), None, Some(&self.request)));
        }
        self.stage.message(&self.request, id, self.fence)
    }
}
