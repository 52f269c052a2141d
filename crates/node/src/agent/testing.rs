//! An agent for tests.

use palyra_capability::Capability;
use tokio::sync::watch;

use crate::agent::Agent;
use crate::base::status::AgentStatus;
use crate::data_dir::{DataDir, KnownReplica};
use crate::identity::fake;

/// Builds a test agent without TLS and does not start it. Also returns its stop channel and its status channel.
pub(crate) fn agent(
    data: DataDir,
    replicas: &[KnownReplica],
    capabilities: Vec<Capability>,
) -> (Agent, watch::Sender<bool>, watch::Receiver<AgentStatus>) {
    let (agent, stop) = Agent::bare(
        data,
        "DEVICE".to_owned(),
        replicas,
        Box::new(fake::Plain),
        capabilities,
    )
    .unwrap();
    let status = agent.status.subscribe();
    (agent, stop, status)
}
