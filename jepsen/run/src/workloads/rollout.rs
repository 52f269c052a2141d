//! The `rollout` workload: connects the operators of `palyra_jepsen_check::rollout` to real replicas. The checks are in
//! that module too, and [`node`] connects its nodes.

mod node;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use futures::future::try_join_all;
use palyra_client::new_ulid;
use palyra_jepsen_check::rollout::node::SITES;
use palyra_jepsen_check::rollout::operator::{Call, Change, Operator as Script, Request, Response};
use palyra_jepsen_check::rollout::{BEGAN, Dice, Spec, TARGETS, Target};
use palyra_proto::rollout::v1 as wire;
use palyra_proto::rollout::v1::rollout_service_client::RolloutServiceClient;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::transport::Channel;

use super::operator::{Asked, Operator, is_open, options};
use super::{Kind, Workload, dispatch, fleet};
use crate::chance::Chance;
use crate::run::Run;

pub(super) const KIND: Kind = Kind {
    name: "rollout",
    does: "rollouts on nodes that fail, hang and disconnect; pauses, resumes, retries and cancels",
    usual: &[
        "kill",
        "pause",
        "restart",
        "transfer",
        "reset",
        "partition:leader",
        "partition:halves",
    ],
    make: || Box::new(Rollouts::default()),
};

/// The number of operators. More would only queue on the nodes, so further clients stay idle.
const OPERATORS: u64 = 4;
/// Time allowed after the faults for the operators to finish their rollouts.
const SETTLE: Duration = Duration::from_secs(180);

#[derive(Default)]
struct Rollouts {
    /// The site of each node, by device id.
    fleet: Mutex<BTreeMap<String, String>>,
    nodes: Mutex<JoinSet<()>>,
    /// The operators whose load has ended, each perhaps in the middle of a rollout.
    unfinished: Mutex<Vec<(Operator, Script)>>,
    over: Arc<AtomicBool>,
}

impl Dice for Chance {
    fn below(&mut self, bound: u64) -> u64 {
        Chance::below(self, bound)
    }

    fn new_id(&mut self) -> String {
        new_ulid()
    }
}

#[async_trait]
impl Workload for Rollouts {
    fn name(&self) -> &'static str {
        "rollout"
    }

    fn clients(&self) -> u64 {
        OPERATORS
    }

    fn floors(&self) -> &'static [&'static str] {
        &[TARGETS, BEGAN]
    }

    async fn prepare(&self, run: &Arc<Run>) -> Result<()> {
        let mut sites = BTreeMap::new();
        for (number, site) in (1..).zip(SITES) {
            let machine = fleet::pair(&run.cluster, &format!("{site}-{number}")).await?;
            sites.insert(machine.device_id, site.to_owned());
            let node = node::live(
                Arc::clone(run),
                machine.identity,
                (number, site),
                Arc::clone(&self.over),
            );
            self.nodes.lock().await.spawn(node);
        }
        let devices: Vec<String> = sites.keys().cloned().collect();
        dispatch::online(&run.cluster.client_of_all(Duration::from_secs(20))?, &devices).await?;
        *self.fleet.lock().await = sites;
        Ok(())
    }

    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        if number < OPERATORS {
            let mut operator = Operator::new(run, &format!("rollout {number}"))?;
            let mut script = Script::new(number, self.fleet.lock().await.clone());
            while run.is_loading() && step(&mut operator, &mut script).await {}
            self.unfinished.lock().await.push((operator, script));
        }
        Ok(())
    }

    async fn finish(&self, run: &Arc<Run>) -> Result<()> {
        let until = Instant::now() + SETTLE;
        let unfinished = std::mem::take(&mut *self.unfinished.lock().await);
        // The checker reports a rollout that has not finished in time.
        let mut operators = Vec::new();
        for (mut operator, mut script) in unfinished {
            operators.push(tokio::spawn(async move {
                while Instant::now() < until && step(&mut operator, &mut script).await {}
            }));
        }
        try_join_all(operators).await.context("an operator panicked")?;
        self.over.store(true, Ordering::Relaxed);
        let mut nodes = self.nodes.lock().await;
        while let Some(ended) = nodes.join_next().await {
            ended.context("a node panicked")?;
        }
        Operator::new(run, "rollout, last reads")?.rows().await
    }
}

/// Makes and records the script's next call. Returns false if the script has ended.
async fn step(operator: &mut Operator, script: &mut Script) -> bool {
    let Some(call) = script.next(&mut operator.chance, operator.run.is_loading()) else {
        return false;
    };
    let asked = Asked {
        request: call.id.as_deref(),
        ..Asked::read(call.f(), call.value(None))
    };
    let answer = operator.ask(
        asked,
        |channel| async { send(channel, call.clone()).await.map(tonic::Response::new) },
        |(response, index): &(Response, u64)| (call.value(Some(response)), *index),
    );
    let response = match answer.await {
        Ok((response, _)) => response,
        Err(miss) if is_open(&miss) => Response::Again,
        Err(_) => Response::Refused,
    };
    operator.roam(matches!(response, Response::Again));
    sleep(Duration::from_millis(
        script.observe(&mut operator.chance, response),
    ))
    .await;
    true
}

/// Returns the response and its log index.
async fn send(channel: Channel, call: Call) -> Result<(Response, u64), Status> {
    let mut client = RolloutServiceClient::new(channel);
    let (rollout, request_id) = (call.rollout, call.id.unwrap_or_default());
    let changed = match call.request {
        Request::Start(spec) => {
            let request = wire::StartRolloutRequest {
                request_id,
                name: rollout,
                spec: Some(to_wire(*spec)),
                ..Default::default()
            };
            client.start_rollout(request).await?
        }
        Request::Change(change) => {
            let request = wire::RolloutRequest {
                request_id,
                rollout,
                ..Default::default()
            };
            match change {
                Change::Pause => client.pause_rollout(request).await?,
                Change::Resume => client.resume_rollout(request).await?,
                Change::Retry => client.retry_rollout(request).await?,
                Change::Cancel => client.cancel_rollout(request).await?,
            }
        }
        Request::Get => {
            let request = wire::GetRolloutRequest {
                read: Some(options(false)),
                rollout,
                ..Default::default()
            };
            let found = client.get_rollout(request).await?.into_inner();
            let state = found.rollout.unwrap_or_default().state;
            return Ok((Response::State(state), found.read.map_or(0, |read| read.index)));
        }
        Request::Targets => {
            let request = wire::ListRolloutTargetsRequest {
                read: Some(options(false)),
                rollout,
                omit_results: true,
                ..Default::default()
            };
            let found = client.list_rollout_targets(request).await?.into_inner();
            let targets = found.targets.into_iter().map(from_wire).collect();
            return Ok((
                Response::Targets(targets),
                found.read.map_or(0, |read| read.index),
            ));
        }
    };
    Ok((
        Response::Done,
        changed.into_inner().write.map_or(0, |write| write.index),
    ))
}

fn to_wire(spec: Spec) -> wire::RolloutSpec {
    wire::RolloutSpec {
        nodes: spec.named_nodes(),
        capability: spec.capability,
        input: spec.input.into(),
        selector: spec.selector,
        waves: spec.waves,
        soak_ms: spec.soak_ms,
        check: spec.check,
        max_in_flight: spec.max_in_flight,
        per_label: spec.per_label,
        max_failures: spec.max_failures,
        until_ms: spec.until_ms,
        timeout_ms: spec.timeout_ms,
        silence_ms: spec.silence_ms,
        ..Default::default()
    }
}

fn from_wire(target: wire::TargetInfo) -> Target {
    Target {
        device_id: target.device_id,
        state: target.state,
        reason: target.reason,
        wave: target.wave,
        tries: target.tries,
        job_id: target.job_id,
        started_at_ms: target.started_at_ms,
        ended_at_ms: target.ended_at_ms,
    }
}
