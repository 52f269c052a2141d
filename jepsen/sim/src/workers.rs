//! Simulated workers that attest, hold leases over real sessions with their own clocks, and write to a fenced resource.
//!
//! A worker holds a lease from its first confirmed renewal until its conservative expiry: the send time of the newest
//! confirmed renewal, plus the remaining TTL, minus the possible clock error. Sometimes the worker pauses and then
//! writes without checking the clock, which fencing tokens must catch. It records its operations for
//! `palyra_jepsen_check::lease`. `runs` starts the runs.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use palyra_control::{
    FromWorker, HeldLease, Inbound, LeaseName, LeaseRenewed, Offer, Outbound, Statement, ToWorker,
    WorkerAnswer,
};
use palyra_jepsen_check::Kind;
use palyra_jepsen_check::history::{Answer, Pending};
use palyra_pki::KeyPair;
use palyra_pki::attestation::{public_key, sign_statement};
use palyra_platform::{self as platform, Instant};
use palyra_state::Id;
use prost::Message as _;
use serde_json::{Value, json};

use crate::breaks::Break;
use crate::chance;
use crate::cluster::{Cluster, Phase};
use crate::commands;
use crate::lease::{Lease, Stage, answer, clean, refused, succeeded};
use crate::line::{Broken, Line};

/// A worker's maximum clock drift, in parts per million. The worker shortens each lease by twice this.
const RHO_PPM: u64 = 10_000;
const MILLION: u64 = 1_000_000;
const MS: u64 = 1_000_000;
/// How often a worker checks its leases.
const TICK: Duration = Duration::from_millis(40);
/// A message without a response is resent after this long.
const AGAIN: u64 = 900 * MS;
/// Number of slots per worker.
pub(crate) const SLOTS: u32 = 2;

/// A lease message that awaits its response.
struct Said {
    lease: Id,
    stage: Stage,
    pending: Pending,
}

/// A renewal that awaits its response.
struct Wish {
    sent: u64,
    pending: BTreeMap<Id, Pending>,
}

/// A worker's state, which persists across its sessions.
struct Worker {
    cluster: Rc<Cluster>,
    device: Id,
    key: KeyPair,
    /// The rate of the worker's clock, in parts per million of true time.
    rate: u64,
    line: Option<Line>,
    reported: bool,
    admitted: bool,
    leases: BTreeMap<Id, Lease>,
    /// Leases reported as cleaned up, including before a restart. Such a report may still be in flight.
    said_clean: BTreeSet<Id>,
    /// Leases from before a restart, each with its fencing token and the time at which to report its cleanup.
    unclean: BTreeMap<Id, (u64, u64)>,
    said: BTreeMap<Id, Said>,
    wishes: BTreeMap<u64, Wish>,
    sequence: u64,
    beats: u64,
    beats_at: Instant,
    /// This session's `report` operation, while it awaits a response.
    report: Option<Pending>,
}

/// Runs a worker until the simulation ends.
pub(crate) async fn worker(cluster: Rc<Cluster>, device: Id, key: KeyPair) {
    let mut worker = Worker {
        cluster,
        device,
        key,
        rate: MILLION - RHO_PPM + chance::below(2 * RHO_PPM + 1),
        line: None,
        reported: false,
        admitted: false,
        leases: BTreeMap::new(),
        said_clean: BTreeSet::new(),
        unclean: BTreeMap::new(),
        said: BTreeMap::new(),
        wishes: BTreeMap::new(),
        sequence: 0,
        beats: 0,
        beats_at: platform::now(),
        report: None,
    };
    while worker.cluster.phase.get() != Phase::Over {
        if worker.line.is_none() {
            worker.attach().await;
            platform::sleep(Duration::from_millis(chance::between(20, 150))).await;
        } else {
            worker.turn().await;
        }
        worker.look();
    }
    worker.leave();
}

impl Worker {
    fn now(&self) -> u64 {
        self.cluster.world.elapsed_ns()
    }

    async fn attach(&mut self) {
        let at = self.cluster.any_member();
        let peer = commands::node_peer(&self.cluster.papers, self.device, 0);
        let Some(line) = Line::open(&self.cluster, at, peer, self.device, &[]).await else {
            return;
        };
        self.line = Some(line);
        let held: Vec<HeldLease> = self.leases.iter().map(|(id, lease)| lease.told(*id)).collect();
        let told: Vec<Value> = held
            .iter()
            .map(|one| json!({"lease": one.lease.id, "fence": one.lease.fence, "state": one.state}))
            .collect();
        let value = json!({"device": self.device.to_string(), "held": told});
        self.report = Some(self.cluster.invoke("report", value, Some(at), None));
        self.says(commands::fresh(), Statement::Report { held });
    }

    /// Handles a lost connection: unanswered messages get unknown outcomes and are resent in the next session.
    fn leave(&mut self) {
        self.line = None;
        self.reported = false;
        self.admitted = false;
        // Forget the leases that await cleanup, because the cluster lists them again in the next session.
        self.unclean.clear();
        if let Some(report) = self.report.take() {
            self.cluster.complete(&report, Kind::Info, Answer::default());
        }
        for (_, said) in std::mem::take(&mut self.said) {
            self.unknown(&said.pending);
        }
        for (_, wish) in std::mem::take(&mut self.wishes) {
            for pending in wish.pending.values() {
                self.unknown(pending);
            }
        }
        for lease in self.leases.values_mut() {
            lease.said_at = None;
        }
    }

    /// Completes an operation with an unknown outcome.
    fn unknown(&self, pending: &Pending) {
        self.cluster.complete(pending, Kind::Info, Answer::default());
    }

    fn says(&mut self, request: Id, statement: Statement) {
        self.send(FromWorker::Says {
            request_id: request.to_string(),
            statement,
        });
    }

    fn send(&mut self, message: FromWorker) {
        let lost = self
            .line
            .as_ref()
            .is_some_and(|line| !line.say(Inbound::Worker(message)));
        if lost {
            self.leave();
        }
    }

    async fn turn(&mut self) {
        let Some(line) = &mut self.line else { return };
        match line.hear(TICK).await {
            Err(Broken) => return self.leave(),
            Ok(Some(Outbound::Worker(message))) => self.hear(*message),
            Ok(_) => {}
        }
        self.beat();
        self.speak();
        if chance::percent(1) {
            self.trouble().await;
        }
    }

    fn beat(&mut self) {
        let Some(line) = &self.line else { return };
        if platform::now() < self.beats_at {
            return;
        }
        self.beats_at = platform::now() + line.attached.heartbeat_interval;
        self.beats += 1;
        let sequence = self.beats;
        if !line.say(Inbound::Heartbeat { sequence }) {
            self.leave();
        }
    }

    async fn trouble(&mut self) {
        let pause = chance::between(100, 4_000);
        match chance::below(4) {
            0 => {
                if let Some(line) = &self.line {
                    line.hold(pause);
                }
            }
            1 => self.leave(),
            2 => self.die(),
            _ => {
                // Pause the process in the middle of its work.
                self.cluster.world.reach("worker-paused");
                platform::sleep(Duration::from_millis(pause)).await;
                let begun: Vec<Id> = self.leases.keys().copied().collect();
                for id in begun {
                    self.write(id);
                }
            }
        }
    }

    fn hear(&mut self, message: ToWorker) {
        match message {
            ToWorker::Challenge(challenge) => {
                let statement = commands::statement(self.device, &challenge, SLOTS).encode_to_vec();
                let Ok(signature) = sign_statement(&self.key, &statement) else {
                    return self.cluster.problem("a worker cannot sign".into());
                };
                let attest = Statement::Attest {
                    signature: signature.into(),
                    public_key: public_key(&self.key).into(),
                    statement: statement.into(),
                };
                self.says(commands::fresh(), attest);
            }
            ToWorker::Attested(answer) => {
                self.admitted |= answer.admitted;
                if answer.admitted {
                    self.cluster.world.reach("worker-admitted");
                } else {
                    self.cluster.world.note(format_args!(
                        "{} is not admitted: {}",
                        self.device, answer.message
                    ));
                }
            }
            ToWorker::Offer(offer) => self.offered(&offer),
            ToWorker::Renewed { sequence, leases } => self.renewed(sequence, &leases),
            ToWorker::Answer(answer) => self.answered(&answer),
            ToWorker::End(end) => self.told_over(end.lease_id, end.fence, &end.reason),
            ToWorker::Reconciled { end, .. } => {
                self.reported = true;
                if let Some(report) = self.report.take() {
                    self.cluster.complete(&report, Kind::Ok, Answer::default());
                }
                for end in end {
                    self.told_over(end.lease_id, end.fence, &end.reason);
                }
            }
            ToWorker::Cleanup { .. } | ToWorker::Chunk(_) => {}
        }
    }

    fn offered(&mut self, offer: &Offer) {
        crate::lease::check_isolation(&self.cluster, self.device, offer);
        if let Some(id) = self.unclean.keys().next() {
            let (device, offered) = (self.device, offer.lease_id);
            let what = format!(
                "lease.clean-first: {device} was offered {offered} before it had said that nothing is left of {id}"
            );
            self.cluster.problem(what);
        }
        if self.leases.contains_key(&offer.lease_id) {
            return;
        }
        self.cluster.world.reach("lease-offered");
        let work_ms = chance::between(100, 2_500);
        let lease = Lease {
            run: offer.run_id,
            slot: format!("{}/{}", self.device, offer.slot),
            fence: offer.fence,
            stage: Stage::Offered,
            request: commands::fresh(),
            said_at: None,
            until: 0,
            stopped: false,
            ttl_ms: offer.ttl_ms,
            renew_at: 0,
            done_at: u64::MAX,
            work_ms,
        };
        self.leases.insert(offer.lease_id, lease);
    }

    /// Returns the conservative expiry for a renewal sent at `sent`, as measured by the worker's drifting clock.
    fn own_end(&self, sent: u64, remaining_ms: u64) -> u64 {
        let own = remaining_ms.saturating_mul(MS) / MILLION * (MILLION - 2 * RHO_PPM);
        sent.saturating_add(own / self.rate * MILLION)
    }

    fn renewed(&mut self, sequence: u64, answers: &[LeaseRenewed]) {
        let Some(mut wish) = self.wishes.remove(&sequence) else {
            return;
        };
        for one in answers {
            let Some(id) = Id::parse(&one.lease.id) else {
                continue;
            };
            let Some(pending) = wish.pending.remove(&id) else {
                continue;
            };
            let fence = one.lease.fence;
            if one.renewed {
                let until = self.own_end(wish.sent, one.remaining_ms);
                let value = json!({"lease": id.to_string(), "fence": fence, "until": until});
                self.cluster.complete(&pending, Kind::Ok, answer(value));
                self.cluster.world.reach("lease-renewed");
                let now = self.now();
                if let Some(lease) = self.leases.get_mut(&id)
                    && !lease.stopped
                {
                    lease.until = lease.until.max(until);
                    lease.done_at = lease.done_at.min(now + lease.work_ms * MS);
                }
            } else if one.retry {
                self.unknown(&pending);
            } else {
                self.cluster.complete(&pending, Kind::Fail, refused(&one.code));
                self.ends(id, fence);
            }
        }
        for pending in wish.pending.values() {
            self.unknown(pending);
        }
    }

    fn answered(&mut self, word: &WorkerAnswer) {
        let Some(said) = Id::parse(&word.request_id).and_then(|request| self.said.remove(&request)) else {
            return;
        };
        if word.retry {
            return self.unknown(&said.pending);
        }
        let kind = if word.accepted { Kind::Ok } else { Kind::Fail };
        let given = if word.accepted {
            Answer::default()
        } else {
            refused(&word.code)
        };
        self.cluster.complete(&said.pending, kind, given);
        let Some(lease) = self
            .leases
            .get_mut(&said.lease)
            .filter(|lease| lease.stage == said.stage)
        else {
            return;
        };
        match (said.stage, word.accepted) {
            (Stage::Offered, true) => {
                lease.next(Stage::Running);
                lease.renew_at = 0;
            }
            (Stage::Finishing, true) => lease.next(Stage::Cleaning),
            (Stage::Cleaning, _) => {
                self.leases.remove(&said.lease);
            }
            (Stage::Offered | Stage::Finishing, false) => {
                let fence = lease.fence;
                self.ends(said.lease, fence);
            }
            (Stage::Running, _) => {}
        }
    }

    /// Handles the cluster's notice that a lease has ended.
    fn told_over(&mut self, id: Id, fence: u64, reason: &str) {
        if self.leases.contains_key(&id) {
            return self.ends(id, fence);
        }
        if reason == "unclean" && self.said_clean.contains(&id) {
            self.says_clean(id, fence);
        } else if reason == "unclean" {
            // Delay the cleanup report. The cluster must assign this worker nothing until then.
            let say_at = self.now() + chance::between(0, 3_000) * MS;
            self.unclean.entry(id).or_insert((fence, say_at));
        }
    }

    /// Stops the lease's work unconditionally and starts its cleanup.
    fn ends(&mut self, id: Id, fence: u64) {
        self.stop(id);
        if let Some(lease) = self.leases.get_mut(&id)
            && lease.fence == fence
            && lease.stage != Stage::Cleaning
        {
            lease.next(Stage::Cleaning);
        }
    }

    fn stop(&mut self, id: Id) {
        let Some(lease) = self.leases.get_mut(&id) else {
            return;
        };
        if std::mem::replace(&mut lease.stopped, true) {
            return;
        }
        let value = json!({"lease": id.to_string(), "fence": lease.fence});
        let stop = self.cluster.invoke("stop", value, None, None);
        self.cluster.complete(&stop, Kind::Ok, Answer::default());
    }

    /// Writes to the fenced resource under a lease, without checking the lease's expiry.
    fn write(&mut self, id: Id) {
        let Some(lease) = self
            .leases
            .get(&id)
            .filter(|lease| lease.until > 0 && !lease.stopped)
        else {
            return;
        };
        let places = [format!("run {}", lease.run), format!("slot {}", lease.slot)];
        let value = json!({"run": lease.run.to_string(), "slot": lease.slot, "fence": lease.fence});
        let write = self.cluster.invoke("touch", value, None, None);
        let looks = self.cluster.world.broken() != Some(Break::IgnoreFence);
        let taken = self.cluster.resource.write(&places, lease.fence, looks);
        if !taken {
            self.cluster.world.reach("write-behind-fence");
        }
        let kind = if taken { Kind::Ok } else { Kind::Fail };
        self.cluster.complete(&write, kind, Answer::default());
    }

    /// Advances each running lease: does work, finishes it, or stops it if it has expired by the worker's clock.
    fn look(&mut self) {
        let now = self.now();
        let ids: Vec<Id> = self.leases.keys().copied().collect();
        for id in ids {
            let Some(lease) = self.leases.get(&id) else {
                continue;
            };
            if lease.stopped || lease.stage != Stage::Running || lease.until == 0 {
                continue;
            }
            let (fence, over, done) = (lease.fence, now >= lease.until, now >= lease.done_at);
            if over {
                self.cluster.world.reach("lease-over-by-own-clock");
                if chance::percent(25) {
                    self.wakes_late(id, now);
                } else {
                    self.ends(id, fence);
                }
            } else if done {
                self.stop(id);
                if let Some(lease) = self.leases.get_mut(&id) {
                    lease.next(Stage::Finishing);
                }
            } else if chance::percent(30) {
                self.write(id);
            }
        }
    }

    /// Simulates a worker that pauses with a finished result and reports it late, whatever happened to the lease.
    fn wakes_late(&mut self, id: Id, now: u64) {
        self.stop(id);
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.next(Stage::Finishing);
            lease.said_at = Some(now + chance::between(0, 4_000) * MS);
        }
    }

    /// Sends the renewals and other lease messages that are due.
    fn speak(&mut self) {
        if !self.reported || self.line.is_none() {
            return;
        }
        let now = self.now();
        self.clean_up(now);
        let ids: Vec<Id> = self.leases.keys().copied().collect();
        let mut wanted = Vec::new();
        for id in ids {
            let Some(lease) = self.leases.get_mut(&id) else {
                continue;
            };
            if lease.stage == Stage::Running && !lease.stopped {
                if now >= lease.renew_at {
                    lease.renew_at = now + lease.ttl_ms * MS / 4;
                    wanted.push((id, lease.fence));
                }
            } else if lease.said_at.is_none_or(|at| now >= at + AGAIN) && lease.stage != Stage::Running {
                lease.said_at = Some(now);
                self.say_stage(id);
            }
        }
        if !wanted.is_empty() {
            self.renew(&wanted);
        }
    }

    /// Sends the due cleanup reports for leases from before a restart.
    fn clean_up(&mut self, now: u64) {
        let due = |(_, (_, at)): &(&Id, &(u64, u64))| *at <= now;
        let due: Vec<Id> = self.unclean.iter().filter(due).map(|(id, _)| *id).collect();
        for id in due {
            let Some((fence, _)) = self.unclean.remove(&id) else {
                continue;
            };
            self.cluster.world.reach("worker-cleaned-unknown");
            self.says_clean(id, fence);
        }
    }

    fn says_clean(&mut self, id: Id, fence: u64) {
        self.said_clean.insert(id);
        let named = LeaseName {
            id: id.to_string(),
            fence,
        };
        self.says(commands::fresh(), Statement::Cleaned(named, clean()));
    }

    /// Crashes the worker: its runs stop, and it restarts without its leases.
    fn die(&mut self) {
        self.cluster.world.reach("worker-died");
        self.leave();
        let begun: Vec<Id> = self.leases.keys().copied().collect();
        for id in begun {
            self.stop(id);
        }
        self.leases.clear();
    }

    fn renew(&mut self, wanted: &[(Id, u64)]) {
        self.sequence += 1;
        let at = self.line.as_ref().map(|line| line.at);
        let mut pending = BTreeMap::new();
        let mut leases = Vec::new();
        for (id, fence) in wanted {
            let value = json!({"lease": id.to_string(), "fence": fence});
            pending.insert(*id, self.cluster.invoke("renew", value, at, None));
            leases.push(LeaseName {
                id: id.to_string(),
                fence: *fence,
            });
        }
        let sent = self.now();
        self.wishes.insert(self.sequence, Wish { sent, pending });
        let sequence = self.sequence;
        self.send(FromWorker::Renew { sequence, leases });
    }

    /// Sends or resends the message for the lease's current stage.
    fn say_stage(&mut self, id: Id) {
        let Some(lease) = self.leases.get(&id) else { return };
        let (stage, request) = (lease.stage, lease.request);
        let named = LeaseName {
            id: id.to_string(),
            fence: lease.fence,
        };
        let mut value = json!({"lease": named.id, "fence": named.fence});
        let (f, statement) = match stage {
            Stage::Offered | Stage::Running => {
                value["run"] = lease.run.to_string().into();
                value["slot"] = lease.slot.clone().into();
                ("accept", Statement::Accept(named))
            }
            Stage::Finishing => {
                value["outcome"] = "succeeded".into();
                ("finish", Statement::Finish(named, Box::new(succeeded())))
            }
            Stage::Cleaning => {
                self.said_clean.insert(id);
                ("clean", Statement::Cleaned(named, clean()))
            }
        };
        if let Some(before) = self.said.remove(&request) {
            // The previous attempt got no response, so its outcome is unknown.
            self.unknown(&before.pending);
        }
        let at = self.line.as_ref().map(|line| line.at);
        let pending = self.cluster.invoke(f, value, at, Some(request));
        let lease = id;
        self.said.insert(
            request,
            Said {
                lease,
                stage,
                pending,
            },
        );
        self.says(request, statement);
    }
}
