//! A simulated worker with a real identity, mutual TLS and sessions. Its runs only wait and write to the resource.
//!
//! The worker computes a lease's deadline on its own clock, from the time it sent the last confirmed renewal, minus a
//! margin. During a pause it sends and receives nothing but keeps writing with its old fencing tokens, and it reports
//! the results afterwards. This imitates a process whose supervisor was suspended.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use palyra_client::new_ulid;
use palyra_proto::node::v1::server_message::Body as Heard;
use palyra_proto::worker::v1 as work;
use palyra_proto::worker::v1::worker_message::Body as Say;
use palyra_proto::worker::v1::worker_order::Body as Order;
use palyra_testkit::session::{End, Session};
use palyra_testkit::worker::{Signer, Stage};
use palyra_testkit::{Identity, Transport};
use tokio::time::{Instant, sleep};

use super::resource::{Held, Holder, Resource};
use super::tally::Tally;
use crate::sim::below;
use crate::sim::session::register;

/// Safety margin subtracted from each lease's TTL, to allow for clock error and the time to kill a process.
const MARGIN: Duration = Duration::from_millis(250);
/// How often a worker checks its leases.
const TICK: Duration = Duration::from_millis(50);
/// Delay before resending a message that got no reply, or a reply without a decision.
const AGAIN: Duration = Duration::from_millis(800);
const OUTGOING: usize = 256;

/// State shared by all workers.
pub(crate) struct Shared {
    /// The replicas' addresses for nodes.
    pub(crate) addresses: Vec<String>,
    /// The resource that the leases protect.
    pub(crate) resource: Resource,
    /// Event counters.
    pub(crate) tally: Tally,
    /// Whether worker pauses are enabled.
    pub(crate) pauses: AtomicBool,
    /// Workers that were admitted and are attached.
    pub(crate) ready: AtomicU64,
    /// The lease TTL. Pauses last longer than this.
    pub(crate) ttl: Duration,
}

/// A lease held by a worker.
struct Lease {
    holder: Holder,
    stage: Stage,
    /// When the cluster confirmed the acceptance. An offer alone runs nothing, and may arrive after its lease ended.
    from: Option<Instant>,
    deadline: Instant,
    done_at: Instant,
    ttl: Duration,
    renew_at: Instant,
    /// When the run stopped: it finished, reached its deadline, or was cancelled.
    stopped: Option<Instant>,
    request_id: String,
    said_at: Option<Instant>,
    /// Whether the result was reported after the local deadline, which a correct worker never does.
    stale: bool,
}

/// A worker's state, kept across sessions.
pub(crate) struct Worker {
    pub(crate) identity: Identity,
    pub(crate) signer: Signer,
    pub(crate) seat: usize,
    leases: BTreeMap<String, Lease>,
    /// Send time of each renewal, by sequence number.
    renewals: BTreeMap<u64, Instant>,
    sequence: u64,
    requests: BTreeMap<String, (String, Stage)>,
    pause_at: Instant,
    /// Whether the cluster has admitted the worker in its current session.
    admitted: bool,
}

impl Worker {
    /// Creates a worker with no leases.
    pub(crate) fn new(mut identity: Identity, signer: Signer, seat: usize) -> Worker {
        identity.profile.queue = OUTGOING;
        Worker {
            identity,
            signer,
            seat,
            leases: BTreeMap::new(),
            renewals: BTreeMap::new(),
            sequence: 0,
            requests: BTreeMap::new(),
            pause_at: Instant::now(),
            admitted: false,
        }
    }

    /// Runs the worker, reconnecting as needed, until it is aborted or revoked.
    pub(crate) async fn live(mut self, shared: Arc<Shared>) {
        let mut at = self.seat % shared.addresses.len();
        let mut registered = false;
        self.pause_at = Instant::now() + next_pause(shared.ttl);
        loop {
            let address = shared.addresses[at].clone();
            match self.attach(&address, &mut registered).await {
                Ok(mut session) => {
                    let Err(end) = self.serve(&mut session, &shared).await;
                    if std::mem::take(&mut self.admitted) {
                        shared.ready.fetch_sub(1, Ordering::Relaxed);
                    }
                    if end.is_denied() {
                        shared.tally.trouble("revoked");
                        return;
                    }
                }
                Err(end) if end.retry.is_some() => shared.tally.trouble("sent elsewhere"),
                Err(end) => shared.tally.trouble(&format!("{:.60}", end.reason)),
            }
            self.look(&shared);
            at = (at + 1) % shared.addresses.len();
            sleep(Duration::from_millis(50 + below(300))).await;
        }
    }

    async fn attach(&mut self, address: &str, registered: &mut bool) -> Result<Session, End> {
        let connection = self.identity.connect(address, Transport::Grpc).await?;
        if !*registered {
            register(&connection, &self.identity).await?;
            *registered = true;
        }
        self.identity.attach(&connection).await
    }

    /// Runs one session: reports the held leases, responds to the attestation challenge, then handles work.
    async fn serve(&mut self, session: &mut Session, shared: &Shared) -> Result<Infallible, End> {
        self.requests.clear();
        for lease in self.leases.values_mut() {
            lease.said_at = None;
        }
        let report = work::Report {
            request_id: new_ulid(),
            held: self
                .leases
                .iter()
                .map(|(id, lease)| lease.stage.held(id, lease.holder.fence))
                .collect(),
        };
        session.send_worker(Say::Report(report)).await?;
        loop {
            if let Some(Heard::Worker(work::WorkerOrder { body: Some(order) })) = session.next(TICK).await? {
                self.signer.respond(session, &order, self.admitted).await?;
                self.take(shared, order);
            }
            session.keep_alive().await?;
            self.look(shared);
            self.speak(session, shared).await?;
            self.maybe_pause(shared).await;
        }
    }

    fn take(&mut self, shared: &Shared, order: Order) {
        match order {
            Order::Reconciled(reconciled) => reconciled.end.iter().for_each(|end| self.end(shared, end)),
            Order::Attested(answer) if !answer.admitted => shared
                .tally
                .trouble(&format!("attestation refused: {}", answer.code)),
            Order::Attested(_) if !self.admitted => {
                self.admitted = true;
                shared.ready.fetch_add(1, Ordering::Relaxed);
            }
            Order::Offer(offer) => self.offered(shared, offer),
            Order::Renewed(answer) => self.renewed(shared, &answer),
            Order::Answer(answer) => self.answered(shared, &answer),
            Order::End(end) => self.end(shared, &end),
            _ => {}
        }
    }

    fn offered(&mut self, shared: &Shared, offer: work::LeaseOffer) {
        if self.leases.contains_key(&offer.lease_id) {
            return;
        }
        shared.tally.offers.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        let ttl = Duration::from_millis(offer.ttl_ms);
        let params: serde_json::Value = serde_json::from_slice(&offer.params).unwrap_or_default();
        let hold = Duration::from_millis(params["hold_ms"].as_u64().unwrap_or(500));
        let lease = Lease {
            holder: Holder {
                worker: self.identity.device_id.clone(),
                slot: offer.slot,
                run: offer.run_id,
                fence: offer.fence,
            },
            stage: Stage::Offered,
            from: None,
            deadline: now + Duration::from_millis(offer.remaining_ms).saturating_sub(MARGIN),
            done_at: now + hold,
            ttl,
            renew_at: now + ttl / 3,
            stopped: None,
            request_id: new_ulid(),
            said_at: None,
            stale: false,
        };
        self.leases.insert(offer.lease_id, lease);
    }

    fn renewed(&mut self, shared: &Shared, answer: &work::RenewAnswer) {
        let Some(sent) = self.renewals.remove(&answer.sequence) else {
            return;
        };
        for one in &answer.leases {
            let Some(lease) = self.leases.get_mut(&one.lease_id) else {
                continue;
            };
            if one.renewed {
                shared.tally.renewals.fetch_add(1, Ordering::Relaxed);
                // A renewal does not revive a lease that has already stopped.
                if lease.stopped.is_none() {
                    lease.deadline = lease.deadline.max(sent + lease.ttl.saturating_sub(MARGIN));
                }
            } else if !one.code.is_empty() {
                shared.tally.refused("renew", &one.code);
            }
        }
    }

    fn answered(&mut self, shared: &Shared, answer: &work::Answer) {
        let Some((lease_id, stage)) = self.requests.remove(&answer.request_id) else {
            return;
        };
        let Some(lease) = self.leases.get_mut(&lease_id) else {
            return;
        };
        if answer.retry {
            shared.tally.retries.fetch_add(1, Ordering::Relaxed);
            lease.said_at = Some(Instant::now());
            return;
        }
        if lease.stage != stage {
            return;
        }
        let stopped = lease.stopped.is_some();
        match (stage, answer.accepted) {
            (Stage::Offered, true) => {
                lease.from = Some(Instant::now());
                lease.next(Stage::Running);
            }
            (Stage::Finishing, true) => {
                shared.tally.finished(&lease_id, lease.stale);
                lease.next(Stage::Cleaning);
            }
            (Stage::Cleaning, _) => {
                if !answer.accepted {
                    shared.tally.refused("cleaned", &answer.code);
                }
                lease.stop(shared, Instant::now());
                self.leases.remove(&lease_id);
            }
            (_, false) => {
                let what = match (stage, lease.stale || stopped) {
                    (Stage::Offered, _) => "accept",
                    (_, true) => "finish under a lease that was over",
                    (_, false) => "finish",
                };
                shared.tally.refused(what, &answer.code);
                lease.stop(shared, Instant::now());
                lease.next(Stage::Cleaning);
            }
            (Stage::Running, true) => {}
        }
    }

    fn end(&mut self, shared: &Shared, end: &work::LeaseEnd) {
        shared.tally.ended(&end.reason);
        if let Some(lease) = self.leases.get_mut(&end.lease_id)
            && lease.holder.fence == end.fence
        {
            lease.stop(shared, Instant::now());
            if lease.stage != Stage::Cleaning {
                lease.next(Stage::Cleaning);
            }
        }
    }

    /// Writes to the resource for each running lease, and stops finished or expired runs.
    fn look(&mut self, shared: &Shared) {
        let now = Instant::now();
        for lease in self.leases.values_mut() {
            if lease.stage == Stage::Running {
                shared.resource.write(&lease.holder, lease.stopped.is_some());
            }
            if lease.stopped.is_none() && now >= lease.deadline {
                lease.stop(shared, lease.deadline);
                if lease.stage != Stage::Finishing {
                    lease.next(Stage::Cleaning);
                }
            }
            if lease.stage == Stage::Running && now >= lease.done_at {
                lease.stop(shared, now);
                lease.next(Stage::Finishing);
            }
        }
        self.renewals
            .retain(|_, sent| sent.elapsed() < Duration::from_secs(60));
    }

    /// Sends the renewals and messages that are due.
    async fn speak(&mut self, session: &Session, shared: &Shared) -> Result<(), End> {
        let now = Instant::now();
        let mut renew = Vec::new();
        let mut says = Vec::new();
        for (id, lease) in &mut self.leases {
            let live = matches!(lease.stage, Stage::Offered | Stage::Running);
            if live && lease.stopped.is_none() && now >= lease.renew_at {
                lease.renew_at = now + lease.ttl / 3;
                renew.push(work::LeaseRef {
                    lease_id: id.clone(),
                    fence: lease.holder.fence,
                });
            }
            let due = lease.said_at.is_none_or(|at| at.elapsed() >= AGAIN);
            if due && lease.stage != Stage::Running {
                lease.said_at = Some(now);
                self.requests
                    .insert(lease.request_id.clone(), (id.clone(), lease.stage));
                says.push(lease.stage.message(&lease.request_id, id, lease.holder.fence));
            }
        }
        for say in says {
            session.send_worker(say).await?;
        }
        if !renew.is_empty() {
            self.sequence += 1;
            self.renewals.insert(self.sequence, Instant::now());
            shared
                .tally
                .wishes
                .fetch_add(renew.len() as u64, Ordering::Relaxed);
            let renew = work::LeaseRenew {
                sequence: self.sequence,
                leases: renew,
            };
            session.send_worker(Say::Renew(renew)).await?;
        }
        Ok(())
    }

    /// If a pause is due, sleeps past the lease TTL while the runs keep writing, then reports stale results.
    async fn maybe_pause(&mut self, shared: &Shared) {
        if Instant::now() < self.pause_at {
            return;
        }
        self.pause_at = Instant::now() + next_pause(shared.ttl);
        if !shared.pauses.load(Ordering::Relaxed) || self.leases.is_empty() {
            return;
        }
        shared.tally.pauses.fetch_add(1, Ordering::Relaxed);
        let until = Instant::now() + shared.ttl.mul_f64(1.2) + Duration::from_millis(below(3_000));
        while Instant::now() < until {
            sleep(TICK).await;
            let now = Instant::now();
            for lease in self
                .leases
                .values_mut()
                .filter(|lease| lease.stage == Stage::Running)
            {
                if lease.stopped.is_none() && now >= lease.deadline {
                    lease.stop(shared, lease.deadline);
                }
                shared.resource.write(&lease.holder, lease.stopped.is_some());
            }
        }
        for lease in self.leases.values_mut() {
            if lease.stage == Stage::Running && lease.stopped.is_some() {
                lease.stale = true;
                shared.tally.stale.fetch_add(1, Ordering::Relaxed);
                lease.next(Stage::Finishing);
            }
        }
    }
}

impl Lease {
    fn next(&mut self, stage: Stage) {
        self.stage = stage;
        self.request_id = new_ulid();
        self.said_at = None;
    }

    /// Records that the lease is not held after `at`. Idempotent.
    fn stop(&mut self, shared: &Shared, at: Instant) {
        if self.stopped.is_some() {
            return;
        }
        let to = at.min(self.deadline);
        self.stopped = Some(to);
        if let Some(from) = self.from.filter(|from| *from < to) {
            shared.resource.held(Held {
                holder: self.holder.clone(),
                from,
                to,
            });
        }
    }
}

/// Returns a random delay until a worker's next pause: two to five lease TTLs.
fn next_pause(ttl: Duration) -> Duration {
    ttl * 2 + ttl.mul_f64(0.001 * f64::from(u16::try_from(below(3_000)).unwrap_or(0)))
}
