//! The `rollout` workload: connects the operators and nodes of `palyra_jepsen_check::rollout` to the real control
//! plane, under the seed's faults. The checks are in that module too.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use palyra_control::{Completion, Control, Error, Inbound, Outbound};
use palyra_jepsen_check::Kind;
use palyra_jepsen_check::history::Answer as Told;
use palyra_jepsen_check::rollout::node::{self, Host, Node};
use palyra_jepsen_check::rollout::operator::{Call, Change, Operator, Request, Response};
use palyra_jepsen_check::rollout::{self as shared, Dice, Spec, Target};
use palyra_pki::PeerIdentity;
use palyra_platform as platform;
use palyra_proto::rollout::v1 as wire;
use palyra_state::nodes::{Capability, Effect, Register};
use palyra_state::rights::permissions;
use palyra_state::{Actor, Id, cluster::RaiseFeatureLevel, limits};
use serde_json::Value;
use tokio::task::spawn_local;

use crate::cluster::{Cluster, Phase};
use crate::line::{Broken, Line};
use crate::{chance, commands, judge, nemesis, oracle, run};

const OPERATORS: u64 = 3;
/// Time allowed after the faults for the operators to finish their rollouts.
const SETTLE: Duration = Duration::from_secs(180);
/// How often a node checks its jobs.
const TICK: Duration = Duration::from_millis(25);

/// The simulation's clock, random choices and history.
struct Simulated(Rc<Cluster>);

impl Dice for Simulated {
    fn below(&mut self, bound: u64) -> u64 {
        chance::below(bound)
    }

    fn new_id(&mut self) -> String {
        commands::fresh().to_string()
    }
}

impl Host for Simulated {
    fn now_ms(&self) -> u64 {
        self.0.world.elapsed_ms()
    }

    fn record(&mut self, f: &str, value: Value) {
        self.0.happened(f, value);
    }
}

/// Runs the workload and its checks on a bootstrapped cluster.
pub(crate) async fn live(cluster: &Rc<Cluster>, devices: &[Id]) {
    let fleet = prepare(cluster, devices).await;
    let nodes = devices
        .iter()
        .map(|id| spawn_local(run_node(cluster.clone(), *id)));
    let nodes: Vec<_> = nodes.collect();
    let operators = (1..=OPERATORS).map(|number| Operator::new(number, fleet.clone()));
    let operators: Vec<_> = operators
        .map(|it| spawn_local(operate(cluster.clone(), it)))
        .collect();
    nemesis::strike(cluster).await;

    cluster.phase.set(Phase::Drain);
    cluster.relieve(true);
    let keeper = spawn_local(run::keep_up(cluster.clone()));
    // The checker reports a rollout that has not finished by then.
    let _ = platform::timeout(SETTLE, join_all(operators)).await;
    run::finish_change(cluster).await;
    cluster.phase.set(Phase::Over);
    join_all(nodes).await;
    let states = run::final_states(cluster).await;
    keeper.abort();

    let mut problems = oracle::agreement(&states);
    if !states.is_empty() {
        cluster.close_journal(&states[..1], false);
        let checks = shared::check(cluster.tape.borrow().history());
        problems.extend(judge::violations(cluster, &checks));
    }
    let panics = cluster.world.panics();
    problems.extend(panics.iter().map(|panic| format!("panic: {panic}")));
    for problem in problems {
        cluster.problem(problem);
    }
}

/// Counts the operations that succeeded, failed, and have an unknown outcome.
pub(crate) fn tally(cluster: &Cluster) -> (usize, usize, usize) {
    let tape = cluster.tape.borrow();
    let count = |kind| tape.history().events.iter().filter(|it| it.kind == kind).count();
    (count(Kind::Ok), count(Kind::Fail), count(Kind::Info))
}

/// Raises the feature level and registers the nodes. Returns the site of each node, by device id.
async fn prepare(cluster: &Cluster, devices: &[Id]) -> BTreeMap<String, String> {
    for id in cluster.members() {
        let _ = cluster.insist(commands::announce_level(id)).await;
    }
    let level = limits::FEATURE_LEVEL;
    let raise = commands::envelope(Actor::System, RaiseFeatureLevel { level });
    let _ = cluster.insist(raise).await;
    let capability = |name: &str| Capability {
        name: name.to_owned(),
        effect: Effect::Once.into(),
        // One slot, so that the jobs of different rollouts queue on a node.
        max_concurrency: 1,
        ..Capability::default()
    };
    let idempotent = |name| Capability {
        effect: Effect::Idempotent.into(),
        max_attempts: 3,
        backoff_ms: 100,
        retry_on: node::RETRY_ON.map(str::to_owned).to_vec(),
        ..capability(name)
    };
    let capabilities = [
        capability(node::ONCE),
        idempotent(node::IDEMPOTENT),
        idempotent(node::CHECK),
    ];
    let mut fleet = BTreeMap::new();
    for (device_id, site) in devices.iter().copied().zip(node::SITES) {
        let register = Register {
            device_id,
            platform: "sim/x".into(),
            agent_version: "1".into(),
            capabilities: capabilities.to_vec(),
            labels: BTreeMap::from([(node::SITE.to_owned(), site.to_owned())]),
            ..Register::default()
        };
        let register = commands::envelope(commands::node(device_id, 0), register);
        let _ = cluster.insist(register).await;
        // Each node first shares a schema with the earlier nodes, and then releases it for one of its own.
        for once in ["{}".to_owned(), format!(r#"{{"title":"{device_id}"}}"#)] {
            let check = if fleet.is_empty() { "{}" } else { "" }.to_owned();
            let schemas = [(node::ONCE.to_owned(), once), (node::CHECK.to_owned(), check)].into();
            let report = palyra_state::nodes::ReportSchemas { device_id, schemas };
            let _ = cluster
                .insist(commands::envelope(commands::node(device_id, 0), report))
                .await;
        }
        fleet.insert(device_id.to_string(), site.to_owned());
    }
    fleet
}

async fn operate(cluster: Rc<Cluster>, mut operator: Operator) {
    let mut dice = Simulated(cluster.clone());
    while cluster.phase.get() != Phase::Over
        && let Some(call) = operator.next(&mut dice, cluster.phase.get() == Phase::Faults)
    {
        let (at, request) = (cluster.any_member(), call.id.as_deref().and_then(Id::parse));
        let pending = cluster.invoke(call.f(), call.value(None), Some(at), request);
        let (peer, sent) = (commands::operator_peer(&cluster.papers), call.clone());
        let answer = cluster.call(at, |control| send(control, peer, sent)).await;
        // Without an answer, the replica is down or has died during the call.
        let answer = answer.filter(|_| !cluster.bus.loses_answer());
        let unknown = if request.is_some() { Kind::Info } else { Kind::Fail };
        let (kind, error, response) = match answer {
            Some(Ok(response)) => (Kind::Ok, None, response),
            None => (unknown, None, Response::Again),
            Some(Err(error)) if error.is_unknown() => (unknown, Some(error), Response::Again),
            Some(Err(error)) if error.is_retryable() => (Kind::Fail, Some(error), Response::Again),
            Some(Err(error)) => (Kind::Fail, Some(error), Response::Refused),
        };
        let told = Told {
            value: call.value(Some(&response)),
            error: error.map(|error| error.for_log()),
            ..Told::default()
        };
        cluster.complete(&pending, kind, told);
        if kind == Kind::Ok {
            cluster.world.reach(call.f());
        }
        if let Response::Targets(targets) = &response {
            let explained = targets.iter().filter(|target| !target.reason.is_empty());
            explained.for_each(|it| cluster.world.reach(&format!("target-{}-{}", it.state, it.reason)));
        }
        platform::sleep(Duration::from_millis(operator.observe(&mut dice, response))).await;
    }
}

async fn send(control: Control, peer: PeerIdentity, call: Call) -> Result<Response, Error> {
    let caller = control.admit_operator(&peer, permissions::JOBS)?;
    let (rollout, request_id) = (call.rollout, call.id.unwrap_or_default());
    match call.request {
        Request::Start(spec) => {
            let request = wire::StartRolloutRequest {
                request_id,
                name: rollout,
                spec: Some(to_wire(*spec)),
                ..Default::default()
            };
            control.start_rollout(&caller, request).await?;
            Ok(Response::Done)
        }
        Request::Change(change) => {
            let request = wire::RolloutRequest {
                request_id,
                rollout,
                ..Default::default()
            };
            match change {
                Change::Pause => control.pause_rollout(&caller, request).await?,
                Change::Resume => control.resume_rollout(&caller, request).await?,
                Change::Retry => control.retry_rollout(&caller, request).await?,
                Change::Cancel => control.cancel_rollout(&caller, request).await?,
            };
            Ok(Response::Done)
        }
        Request::Get => {
            let request = wire::GetRolloutRequest {
                rollout,
                ..Default::default()
            };
            let found = control.get_rollout(&caller, request).await?.rollout;
            Ok(Response::State(found.unwrap_or_default().state))
        }
        Request::Targets => {
            let request = wire::ListRolloutTargetsRequest {
                rollout,
                omit_results: true,
                ..Default::default()
            };
            let found = control.list_rollout_targets(&caller, request).await?.targets;
            Ok(Response::Targets(found.into_iter().map(from_wire).collect()))
        }
    }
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

/// Runs a node, one session after another, until the simulation ends.
async fn run_node(cluster: Rc<Cluster>, device: Id) {
    let mut node = Node::new(Simulated(cluster.clone()), device.to_string());
    while cluster.phase.get() != Phase::Over {
        let held = node.reconnect().into_iter();
        let held: Vec<_> = held
            .filter_map(|(id, attempt)| Some((Id::parse(&id)?, attempt)))
            .collect();
        let peer = commands::node_peer(&cluster.papers, device, 0);
        let away_ms = match Line::open(&cluster, cluster.any_member(), peer, device, &held).await {
            Some(line) => session(&cluster, &mut node, line).await.unwrap_or(0),
            None => 0,
        };
        platform::sleep(Duration::from_millis(away_ms + chance::between(20, 150))).await;
    }
}

/// Serves one session. If the node ends it, returns how long the node stays away, in milliseconds.
async fn session(cluster: &Cluster, node: &mut Node<Simulated>, mut line: Line) -> Result<u64, Broken> {
    let (mut sequence, mut beats_at) = (0, platform::now());
    while cluster.phase.get() != Phase::Over {
        match line.hear(TICK).await? {
            Some(Outbound::Assignment(job)) => {
                node.assign(&job.dispatch_id.to_string(), job.attempt, &job.payload);
            }
            Some(Outbound::Result(answer)) if !answer.retry => node.settle(&answer.dispatch_id.to_string()),
            Some(Outbound::Cancel {
                dispatch_id, confirm, ..
            }) => node.cancel(&dispatch_id.to_string(), confirm.map(|(_, attempt)| attempt)),
            _ => {}
        }
        if let Some(away_ms) = node.leaves() {
            return Ok(away_ms);
        }
        // A failed send needs no handling, because the next `hear` fails too.
        for report in node.reports() {
            line.say(Inbound::Result(Completion {
                request_id: report.request_id,
                dispatch_id: report.job,
                epoch: line.epoch(),
                outcome: report.outcome.to_owned(),
                payload: "{}".into(),
                error_code: report.error_code.to_owned(),
                error_message: String::new(),
                log_tail: bytes::Bytes::new(),
                attempt: report.attempt,
                files: None,
            }));
        }
        if platform::now() >= beats_at {
            (sequence, beats_at) = (sequence + 1, platform::now() + line.attached.heartbeat_interval);
            line.say(Inbound::Heartbeat { sequence });
        }
        match chance::below(1_000) {
            _ if cluster.phase.get() != Phase::Faults => {}
            0 | 1 => line.hold(chance::between(100, 3_000)),
            2 => return Ok(chance::below(2_500)),
            _ => {}
        }
    }
    Ok(0)
}
