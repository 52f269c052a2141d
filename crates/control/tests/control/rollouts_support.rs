//! Fixtures for the tests of rollouts: connected nodes ([`Agent`]), and short forms of the rollout calls.

use std::cell::Cell;

use palyra_control::{Assignment, Completion, Control, Error, Inbound, Outbound, Outgoing, Registration};
use palyra_control::{ResultAnswer, Session};
use palyra_proto::rollout::v1 as wire;
use palyra_state::nodes::{Capability, Effect};

use crate::levels::upgrade;
use crate::requests::{VIEWER, request};
use crate::support::{Cluster, Machine, next, soon, succeeded};

/// A node with an open session.
pub(crate) struct Agent {
    pub(crate) machine: Machine,
    pub(crate) session: Session,
    pub(crate) outgoing: Outgoing,
    /// The next job, if it arrived before the answer to the last result.
    early: Cell<Option<Assignment>>,
}

impl Agent {
    pub(crate) async fn connect(control: &Control, machine: Machine) -> Agent {
        let session = machine.attach_at(control, &[]).await.unwrap();
        Agent {
            outgoing: session.outgoing(),
            early: Cell::new(None),
            machine,
            session,
        }
    }

    /// Waits for the next message, which must be a job.
    pub(crate) async fn job(&self) -> Assignment {
        if let Some(job) = self.early.take() {
            return job;
        }
        match next(&self.outgoing).await {
            Some(Outbound::Assignment(job)) => job,
            other => panic!("{} got {other:?} instead of a job", self.machine.name),
        }
    }

    /// Sends a result, and waits for the answer.
    pub(crate) async fn send(&self, result: Completion) -> ResultAnswer {
        let (peer, device) = (self.machine.peer(), self.machine.device_id.to_string());
        self.session
            .receive(peer, &device, Inbound::Result(result))
            .await
            .unwrap();
        loop {
            match next(&self.outgoing).await {
                Some(Outbound::Result(answer)) => return answer,
                Some(Outbound::Assignment(job)) => assert!(self.early.replace(Some(job)).is_none()),
                other => panic!("{} got {other:?} instead of an answer", self.machine.name),
            }
        }
    }

    pub(crate) async fn finish(&self, job: &Assignment, outcome: &str) {
        let result = Completion {
            outcome: outcome.to_owned(),
            ..succeeded(job.dispatch_id, job.epoch)
        };
        let answer = self.send(result).await;
        assert!(answer.accepted, "{answer:?}");
    }

    /// Waits for a job, and reports this outcome for it.
    pub(crate) async fn run(&self, outcome: &str) -> Assignment {
        let job = self.job().await;
        self.finish(&job, outcome).await;
        job
    }
}

/// Registers a node that runs one job at a time, offers `echo` and `pay`, and claims the label `site`.
pub(crate) async fn register(cluster: &Cluster, machine: &Machine, site: &str) {
    let capability =
        |(name, effect): (&str, Effect)| request!(Capability, name = name, effect = effect as i32);
    let registration = Registration {
        capabilities: [("echo", Effect::Idempotent), ("pay", Effect::Once)]
            .map(capability)
            .into(),
        labels: [("site".to_owned(), site.to_owned())].into(),
        platform: "linux/x86_64".to_owned(),
        agent_version: "test".to_owned(),
        max_concurrency: 1,
        queue_limit: 1,
        ..Registration::default()
    };
    let device = machine.device_id.to_string();
    let caller = cluster.control.admit_node_as(machine.peer(), &device).unwrap();
    cluster.control.register(&caller, registration).await.unwrap();
}

/// A cluster with one connected node for each site, named `n0`, `n1` and so on.
pub(crate) async fn fleet(sites: &[&str]) -> (Cluster, Vec<Agent>) {
    let cluster = Cluster::found().await;
    upgrade(&cluster).await;
    let mut agents = Vec::new();
    for (number, site) in sites.iter().enumerate() {
        let machine = cluster.node(&format!("n{number}")).await;
        register(&cluster, &machine, site).await;
        agents.push(Agent::connect(&cluster.control, machine).await);
    }
    (cluster, agents)
}

/// A spec that runs `echo` on all nodes.
pub(crate) fn all() -> wire::RolloutSpec {
    request!(wire::RolloutSpec, capability = "echo", all = true)
}

pub(crate) async fn start(
    cluster: &Cluster,
    name: &str,
    spec: wire::RolloutSpec,
) -> Result<wire::RolloutInfo, Error> {
    let request = request!(wire::StartRolloutRequest, name = name, spec = spec);
    let started = cluster.control.start_rollout(&cluster.operator(), request).await;
    started.map(|change| change.rollout.unwrap())
}

/// Waits, with the API's long poll, until the rollout satisfies `wanted`.
pub(crate) async fn wait(
    control: &Control,
    name: &str,
    wanted: impl Fn(&wire::RolloutInfo) -> bool,
) -> wire::RolloutInfo {
    let mut request = request!(wire::GetRolloutRequest, rollout = name, wait_ms = 30_000);
    loop {
        let it = soon(control.get_rollout(&VIEWER, request.clone()))
            .await
            .unwrap()
            .rollout
            .unwrap();
        if wanted(&it) {
            return it;
        }
        request.known_revision = it.revision;
    }
}

pub(crate) async fn wait_state(cluster: &Cluster, name: &str, state: &str) -> wire::RolloutInfo {
    wait(&cluster.control, name, |it| it.state == state).await
}

/// The rollout's groups of results, each as `STATE/REASON: NODES`.
pub(crate) async fn groups(cluster: &Cluster, name: &str) -> Vec<String> {
    let request = request!(wire::GroupRolloutResultsRequest, rollout = name);
    let groups = cluster
        .control
        .group_rollout_results(&VIEWER, request)
        .await
        .unwrap()
        .groups;
    let line = |it: &wire::ResultGroup| format!("{}/{}: {}", it.state, it.reason, it.nodes.join(" "));
    groups.iter().map(line).collect()
}
