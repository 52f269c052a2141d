//! Builds an [`Agent`] without configuration files, for tests and simulated nodes.

use std::sync::{Arc, Mutex};

use palyra_capability::Capability;
use palyra_host::error::Result;
use palyra_proto::node::v1::RegisterRequest;
use tokio::sync::{mpsc, watch};

use super::{Agent, Shutdown};
use crate::agent::connection::link::Link;
use crate::agent::connection::registrar::Registrar;
use crate::agent::connection::route::Route;
use crate::agent::connection::transport::Transport;
use crate::base::status::AgentStatus;
use crate::data_dir::{DataDir, KnownReplica, NodeRecord};
use crate::facts::Reporter;
use crate::identity::credentials::Credentials;
use crate::jobs::Jobs;
use crate::jobs::executor::Executor;
use crate::jobs::ledger::Ledger;
use crate::mcp::Supervisors;
use crate::network::Ways;

impl Agent {
    /// Returns an agent that is not running yet, and the channel that stops it.
    pub(crate) fn bare(
        data: DataDir,
        device_id: String,
        replicas: &[KnownReplica],
        credentials: Box<dyn Credentials>,
        capabilities: Vec<Capability>,
    ) -> Result<(Agent, watch::Sender<bool>)> {
        let ledger = Arc::new(Mutex::new(Ledger::open(&data.ledger_dir())?.0));
        let (status, watched) = watch::channel(AgentStatus::default());
        let (sender, events) = mpsc::unbounded_channel();
        let executor_ledger = Arc::clone(&ledger);
        let dir = data.dir().to_path_buf();
        let servers = Arc::default();
        let prompts = Arc::default();
        let executor = Executor::new(
            capabilities,
            servers,
            executor_ledger,
            prompts,
            dir,
            watched,
            sender,
        );
        let (stop, stopped) = watch::channel(false);
        let agent = Agent {
            registration: RegisterRequest {
                device_id: device_id.clone(),
                ..RegisterRequest::default()
            },
            record: NodeRecord {
                device_id: device_id.clone(),
                name: "n".to_owned(),
                cluster_id: "C".to_owned(),
                replicas: replicas.to_vec(),
            },
            device_id,
            registered: false,
            facts: Reporter::new(Arc::clone(&executor.machine.facts)),
            registrar: Registrar::default(),
            supervisors: Supervisors::default(),
            jobs: Jobs::new(executor, ledger),
            events,
            credentials,
            route: Route::new(replicas.to_vec()),
            status,
            shutdown: Shutdown::new(stopped),
            data,
            superseded_at: None,
            refusals: 0,
            transport: Transport::default(),
            fallback: String::new(),
            ways: Ways::default(),
            why_no_quic: String::new(),
            link: Link::default(),
            manager: None,
        };
        Ok((agent, stop))
    }
}
