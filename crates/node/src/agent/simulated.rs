//! The agent without a machine, so that a load generator can run thousands in one process.
//!
//! A simulated node connects, beats, backs off, moves, renews and keeps its ledger with the agent's own code. It offers
//! only built-in capabilities, reads the machine's facts once, and never tries a WebSocket. The nodes of one process
//! share [`palyra_client::link`]'s measurements.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use palyra_capability::{self as capability, Builtin};
use palyra_host::error::Result;
use palyra_pki::Credential;
use palyra_types::{facts, names};
use tokio::sync::{Semaphore, watch};

use crate::agent::Agent;
use crate::agent::connection::transport::Transport;
use crate::agent::setup::announce;
use crate::base::status::AgentStatus;
use crate::bundles::stand_in::StandIn;
use crate::config::transport::Choice;
use crate::data_dir::{DataDir, KnownReplica};
use crate::identity::credentials::TlsCredentials;

/// The dials that one process makes at once. With more, they would time out for lack of a core, which a machine has.
static DIALS: Semaphore = Semaphore::const_new(200);

/// The settings that the nodes of a fleet share.
#[derive(Debug)]
pub struct Fleet {
    /// The cluster's replicas.
    pub replicas: Vec<KnownReplica>,
    /// The transport that the nodes are configured with.
    pub transport: Choice,
    /// Whether the nodes offer `bundle.install`. It fetches no files, and reports the facts that an agent would.
    pub installs: bool,
}

/// The machine's facts that release 0.4 stores. A node would keep resending the others to a replica of that release,
/// which would distort a comparison.
fn released_facts() -> BTreeMap<String, String> {
    let mut found = crate::facts::machine::read();
    found.retain(|name, _| !facts::ADDED_NAMES.contains(&name.as_str()));
    found
}

impl Fleet {
    /// Prepares node `number` in the new directory `dir`. The numbers spread the nodes over the replicas.
    ///
    /// Returns the node's status, and a future that runs the node until it is revoked or replaced.
    ///
    /// Errors: the credential is unusable, or the directory cannot be written.
    pub fn node(
        &self,
        number: usize,
        dir: &Path,
        credential: &Credential,
    ) -> Result<(
        watch::Receiver<AgentStatus>,
        impl Future<Output = Result<()>> + use<>,
    )> {
        static FACTS: LazyLock<BTreeMap<String, String>> = LazyLock::new(released_facts);
        let data = DataDir::create(dir)?;
        data.remove("node.toml")?;
        data.set_credential(credential, false)?;
        let credentials = TlsCredentials::open(&data)?;
        let device_id = credentials.device_id().to_owned();
        let mut offered = capability::builtins();
        let install = || capability::long(names::INSTALL, "", "", Builtin::BundleInstall);
        offered.extend(self.installs.then(install));
        let announced = offered.iter().map(announce).collect();
        let (mut agent, _) = Agent::bare(
            data.clone(),
            device_id,
            &self.replicas,
            Box::new(credentials),
            offered,
        )?;
        agent.registrar.servers().set(Vec::new(), announced, &data);
        agent.registration.platform = "bench/simulated".to_owned();
        agent.transport = Transport::new(self.transport);
        agent.ways.has_no_alternatives = true;
        agent.link.dials = Some(&DIALS);
        agent.facts.machine = || FACTS.clone();
        agent.jobs.executor.stand_in.get_or_init(StandIn::default);
        if let Some(first) = number.checked_rem(self.replicas.len()) {
            agent.route.prefer(&self.replicas[first]);
        }
        Ok((agent.status.subscribe(), agent.run()))
    }
}
