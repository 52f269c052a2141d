//! Connects a node of `palyra_jepsen_check::rollout` to real replicas, over gRPC or QUIC.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use palyra_jepsen_check::rollout::Dice;
use palyra_jepsen_check::rollout::node::{self as shared, Host, Node};
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_proto::node::v1::server_message::Body as Heard;
use palyra_testkit::Identity;
use palyra_testkit::session::{End, capability};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::super::session::{Reconnect, is_wanted};
use crate::chance::Chance;
use crate::record::{self, Process};
use crate::run::Run;

/// How often a node checks its jobs.
const TICK: Duration = Duration::from_millis(25);

/// A node's connection to the run.
struct Machine {
    run: Arc<Run>,
    identity: Identity,
    reconnect: Reconnect,
    chance: Chance,
    process: Process,
}

impl Dice for Machine {
    fn below(&mut self, bound: u64) -> u64 {
        self.chance.below(bound)
    }

    fn new_id(&mut self) -> String {
        self.chance.new_id()
    }
}

impl Host for Machine {
    fn now_ms(&self) -> u64 {
        self.run.record.clock().nanos() / 1_000_000
    }

    fn record(&mut self, f: &str, value: Value) {
        let call = self.process.invoke(f, value.clone(), None, None);
        self.process.end(call, record::End::ok(value));
    }
}

/// Runs a node, one session after another, until `over` is set.
pub(super) async fn live(
    run: Arc<Run>,
    identity: Identity,
    (number, site): (u64, &str),
    over: Arc<AtomicBool>,
) {
    let device = identity.device_id.clone();
    let machine = Machine {
        identity,
        reconnect: Reconnect::new(number, capabilities()).with_label(shared::SITE, site),
        chance: run.chance(&format!("rollout node {number}")),
        process: run.record.process(),
        run: Arc::clone(&run),
    };
    let mut node = Node::new(machine, device);
    while is_wanted(&run, &over) {
        let away_ms = session(&mut node, &over).await.unwrap_or(0);
        sleep(Duration::from_millis(away_ms + node.host.between(50, 350))).await;
    }
}

/// Serves one session. If the node ends it, returns how long the node stays away, in milliseconds.
async fn session(node: &mut Node<Machine>, over: &AtomicBool) -> Result<u64, End> {
    let (held, held_attempts) = node.reconnect().into_iter().unzip();
    let attach = wire::Attach {
        held,
        held_attempts,
        ..Default::default()
    };
    let host = &mut node.host;
    let connection = host
        .reconnect
        .connect(&host.run, &host.identity, &mut host.chance)
        .await?;
    let mut session = host.identity.attach_with(&connection, attach).await?;
    let leaves_at = Instant::now() + Duration::from_millis(host.between(5_000, 40_000));
    while is_wanted(&node.host.run, over) {
        match session.next(TICK).await? {
            Some(Heard::Assignment(job)) => {
                node.assign(&job.dispatch_id, job.attempt, &job.payload);
                session.acknowledge(&job).await?;
            }
            Some(Heard::Result(answer)) if !answer.retry => node.settle(&answer.dispatch_id),
            Some(Heard::Cancel(it)) => node.cancel(&it.dispatch_id, (it.epoch != 0).then_some(it.attempt)),
            _ => {}
        }
        if let Some(away_ms) = node.leaves() {
            return Ok(away_ms);
        }
        for report in node.reports() {
            let result = wire::Result {
                request_id: report.request_id,
                dispatch_id: report.job,
                epoch: session.epoch,
                outcome: report.outcome.to_owned(),
                payload: "{}".into(),
                error_code: report.error_code.to_owned(),
                attempt: report.attempt,
                ..Default::default()
            };
            session.send(Body::Result(result)).await?;
        }
        session.keep_alive().await?;
        if node.host.run.is_loading() && Instant::now() >= leaves_at {
            return Ok(node.host.below(2_500));
        }
    }
    Ok(0)
}

/// Each capability has one slot, so that the jobs of different rollouts queue on a node.
fn capabilities() -> Vec<wire::Capability> {
    let idempotent = |name| wire::Capability {
        max_attempts: 3,
        backoff_ms: 100,
        retry_on: shared::RETRY_ON.map(str::to_owned).to_vec(),
        ..capability(name, "idempotent", 20_000, 1)
    };
    let once = capability(shared::ONCE, "once", 20_000, 1);
    vec![once, idempotent(shared::IDEMPOTENT), idempotent(shared::CHECK)]
}
