//! The `failover` workload: sends open-loop writes at a fixed rate, to measure how long none succeeds.
//!
//! Each write, called a pulse, registers a simulated node at a random replica. An unresponsive replica delays only its
//! own pulses, so a total gap means the cluster was unavailable. Checks and bounds: `palyra_jepsen_check::failover`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use palyra_proto::node::v1::RegisterRequest;
use palyra_proto::node::v1::node_service_client::NodeServiceClient;
use serde_json::json;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::fleet::{self, Machine};
use super::operator::Asked;
use super::{Kind, Workload};
use crate::chance::Chance;
use crate::door::Door;
use crate::record::{End, Process};
use crate::run::Run;

pub(super) const KIND: Kind = Kind {
    name: "failover",
    does: "changes at a fixed rate, answered or not: for how long none succeeds, and whether the rate comes back",
    usual: &[
        "kill",
        "pause",
        "partition:leader",
        "transfer",
        "power",
        "disk:stall",
        "disk:slow-fsync",
        "cpu",
        "memory",
    ],
    make: || Box::new(Failover::named("pulse")),
};

/// Number of simulated nodes that send writes.
const MACHINES: u64 = 3;
/// Call timeout. A healthy replica responds within it.
const CALL: Duration = Duration::from_millis(2_500);

#[derive(Default)]
pub(super) struct Failover {
    /// The operation name under which the writes are recorded. It determines which checker reads them.
    f: &'static str,
    ready: OnceCell<Ready>,
    /// The sequence number of the last write.
    last: AtomicU64,
}

/// State shared by all writes of the workload.
struct Ready {
    machines: Vec<Machine>,
    /// Clients by replica and machine. Many writes share one connection.
    doors: Mutex<BTreeMap<(u64, usize), Door>>,
    /// History processes that have no write in flight and can be reused.
    idle: Mutex<Vec<Process>>,
}

/// One scheduled write.
struct Pulse {
    number: u64,
    at: u64,
    register: RegisterRequest,
    door: Door,
    process: Process,
}

impl Failover {
    pub(super) fn named(f: &'static str) -> Failover {
        Failover {
            f,
            ..Failover::default()
        }
    }
}

#[async_trait]
impl Workload for Failover {
    fn name(&self) -> &'static str {
        "failover"
    }

    fn floors(&self) -> &'static [&'static str] {
        &["pulse"]
    }

    async fn prepare(&self, run: &Arc<Run>) -> Result<()> {
        let mut machines = Vec::new();
        for number in 1..=MACHINES {
            machines.push(fleet::pair(&run.cluster, &format!("f{number}")).await?);
        }
        let ready = Ready {
            machines,
            doors: Mutex::default(),
            idle: Mutex::default(),
        };
        ensure!(self.ready.set(ready).is_ok(), "prepared twice");
        Ok(())
    }

    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        let ready = self.ready.get().context("the workload was not prepared")?;
        let mut chance = run.chance(&format!("failover {number}"));
        let each = 1_000_000 * run.settings.concurrency.max(1) / run.settings.rate.max(1);
        let mut due = interval(Duration::from_micros(each.max(1_000)));
        // If the harness falls behind, skip the missed writes.
        due.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut pulses = JoinSet::new();
        while run.is_loading() {
            tokio::select! {
                _ = due.tick() => {
                    let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
                    pulses.spawn(pulse(self.f, ready.next(run, &mut chance, number)));
                }
                Some(ended) = pulses.join_next(), if !pulses.is_empty() => {
                    lock(&ready.idle).push(ended.context("a pulse panicked")?);
                }
                () = run.load_ended() => break,
            }
        }
        while let Some(ended) = pulses.join_next().await {
            lock(&ready.idle).push(ended.context("a pulse panicked")?);
        }
        Ok(())
    }

    async fn finish(&self, _: &Arc<Run>) -> Result<()> {
        // This workload needs no final reads.
        Ok(())
    }
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Ready {
    /// Builds the next scheduled write, for a random replica.
    fn next(&self, run: &Arc<Run>, chance: &mut Chance, number: u64) -> Pulse {
        let at = run.pick(chance, None);
        let place = chance.place(self.machines.len());
        let machine = &self.machines[place];
        let door = lock(&self.doors)
            .entry((at, place))
            .or_insert_with(|| run.cluster.door(at, &machine.identity))
            .clone();
        let idle = lock(&self.idle).pop();
        Pulse {
            number,
            at,
            register: machine.identity.registration(Vec::new()),
            door,
            process: idle.unwrap_or_else(|| run.record.process()),
        }
    }
}

/// Sends one write without retries. Returns its history process for reuse.
async fn pulse(f: &str, mut pulse: Pulse) -> Process {
    let (mut register, number) = (pulse.register, pulse.number);
    register.labels.insert("pulse".to_owned(), number.to_string());
    let request = register.request_id.clone();
    let mut asked = Asked::change(f, json!({"number": number}), &request);
    asked.within = CALL;
    let send = |channel| async move { NodeServiceClient::new(channel).register(register).await };
    let recorded = asked.record(
        &mut pulse.process,
        (pulse.at, &pulse.door),
        send,
        |asked, done| End::ok(asked).at(done.write.as_ref().map_or(0, |write| write.index)),
    );
    drop(recorded.await);
    pulse.process
}
