//! [`Registrar`]: keeps the tools of the node's MCP servers registered while they change.
//!
//! Invariants: a node without MCP servers registers once, before its first session; a cluster that refuses the tools
//! still gets the node's other capabilities; a failed registration never ends a session.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use palyra_client::error::Failure;
use palyra_client::{Class, Connection};
use palyra_proto::node::v1::RegisterRequest;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::capability::Capability;
use crate::config::setup::announce;
use crate::connection::session::CALL;
use crate::mcp::Servers;
use crate::process::service::AgentStatus;
use crate::schemas;

/// The first and the longest pause after a registration. Each one is a log entry, so a server whose tools keep changing
/// is slowed down.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

type Tools = Vec<Arc<Capability>>;

/// Owns the task that registers changed tools over the current session's connection.
#[derive(Default)]
pub(crate) struct Registrar {
    servers: Arc<Servers>,
    /// The tools that the cluster has. `None` if that is unknown, as after an interrupted registration.
    accepted: Arc<Mutex<Option<Tools>>>,
    /// Whether the cluster refused a first registration that had tools.
    was_refused: bool,
    task: JoinSet<()>,
}

fn with_tools(base: &RegisterRequest, tools: &Tools) -> RegisterRequest {
    let mut request = base.clone();
    request
        .capabilities
        .extend(tools.iter().map(|tool| announce(tool)));
    request
}

impl Registrar {
    pub(crate) fn new(servers: Arc<Servers>) -> Self {
        Self {
            servers,
            ..Self::default()
        }
    }

    pub(crate) fn servers(&self) -> Arc<Servers> {
        Arc::clone(&self.servers)
    }

    /// Builds the registration that precedes a session. The session starts only if the cluster accepts it.
    pub(crate) fn first(&mut self, base: &RegisterRequest) -> RegisterRequest {
        let tools = match self.was_refused {
            true => Vec::new(),
            false => self.servers.offered(),
        };
        let request = with_tools(base, &tools);
        self.accepted = Arc::new(Mutex::new(Some(tools)));
        request
    }

    /// Records that the registration from [`Registrar::first`] failed.
    pub(crate) fn failed(&mut self, failure: &Failure) {
        if let Failure::Answered(error) = failure {
            self.was_refused |= error.class == Class::Invalid;
        }
    }

    /// Starts following the servers' tools, and reporting the schemas of all capabilities. `stored` is the digest of
    /// the cluster's schemas. Returns false, and does nothing, if the node has no servers.
    pub(crate) fn start(
        &mut self,
        connection: &Connection,
        base: &RegisterRequest,
        stored: &[u8],
        status: &watch::Sender<AgentStatus>,
    ) -> bool {
        self.stop();
        if self.servers.is_empty() {
            return false;
        }
        let (servers, accepted) = (Arc::clone(&self.servers), Arc::clone(&self.accepted));
        let (connection, base, status) = (connection.clone(), base.clone(), status.clone());
        let stored = stored.to_vec();
        self.task.spawn(async move {
            let accepted = || accepted.lock().unwrap_or_else(PoisonError::into_inner);
            let mut reporter = schemas::Reporter::default();
            if let Some(tools) = accepted().as_ref() {
                reporter.start(&connection, &with_tools(&base, tools), &stored, &status);
            }
            // After a change, the cluster's digest is unknown. One that matches nothing has the schemas sent.
            let unknown = vec![0; stored.len().min(1)];
            let mut pause = PAUSE.0;
            loop {
                let idle_since = Instant::now();
                let is_new = |tools: &[Arc<Capability>]| accepted().as_deref() != Some(tools);
                let tools = servers.offered_when(is_new).await;
                if idle_since.elapsed() > PAUSE.1 {
                    pause = PAUSE.0;
                }
                *accepted() = None;
                let request = with_tools(&base, &tools);
                let why = match timeout(CALL, connection.register(schemas::light(request.clone()))).await {
                    Ok(Ok(_)) => None,
                    Ok(Err(Failure::Answered(error))) => Some(error.to_string()),
                    Ok(Err(Failure::Lost { cause, .. })) => Some(cause),
                    Err(_) => Some("no answer in time".to_owned()),
                };
                if why.is_none() {
                    *accepted() = Some(tools);
                    reporter.start(&connection, &request, &unknown, &status);
                }
                report(&status, why);
                sleep(pause).await;
                pause = (pause * 2).min(PAUSE.1);
            }
        });
        true
    }

    /// Stops following, and releases the connection.
    pub(crate) fn stop(&mut self) {
        self.task = JoinSet::new();
    }
}

/// Shows why a registration failed, or clears that error after a success.
fn report(status: &watch::Sender<AgentStatus>, why: Option<String>) {
    const PREFIX: &str = "the tools of the MCP servers are not registered";
    status.send_modify(|status| match why {
        Some(why) => {
            tracing::warn!("{PREFIX}: {why}");
            status.last_error = format!("{PREFIX}: {why}");
        }
        None if status.last_error.starts_with(PREFIX) => status.last_error.clear(),
        None => {}
    });
}
