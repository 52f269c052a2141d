//! [`Registrar`]: keeps the node's capabilities registered while reloads and MCP servers change them.
//!
//! Invariants: unchanged capabilities are registered once, before the first session; a cluster that refuses the tools
//! of MCP servers still gets the node's other capabilities; a failed registration never ends a session.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use palyra_client::error::Failure;
use palyra_client::{Class, Connection};
use palyra_proto::node::v1::RegisterRequest;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::agent::schemas;
use crate::agent::setup::announce;
use crate::base::CALL;
use crate::base::status::AgentStatus;
use crate::mcp::{Offered, Servers};

/// The first and the longest pause after a registration. Each one is a log entry, so a server whose tools keep changing
/// is slowed down.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Owns the task that registers changed capabilities over the current session's connection.
#[derive(Default)]
pub(crate) struct Registrar {
    servers: Arc<Servers>,
    /// The capabilities that the cluster has. `None` if that is unknown, as after an interrupted registration.
    accepted: watch::Sender<Option<Offered>>,
    /// Whether the cluster refused a first registration that had tools.
    was_refused: bool,
    /// Whether the cluster ignored the capabilities' files at the last registration, as it does during an upgrade.
    pub(crate) ignores_files: Arc<AtomicBool>,
    task: JoinSet<()>,
}

fn offering(base: &RegisterRequest, offered: &Offered) -> RegisterRequest {
    let tools = offered.tools.iter().map(|tool| announce(tool));
    RegisterRequest {
        capabilities: offered.fixed.iter().cloned().chain(tools).collect(),
        ..base.clone()
    }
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

    /// Follows the capabilities that the cluster has.
    pub(crate) fn accepted(&self) -> watch::Receiver<Option<Offered>> {
        self.accepted.subscribe()
    }

    /// Builds the registration that precedes a session. The session starts only if the cluster accepts it.
    pub(crate) fn first(&mut self, base: &RegisterRequest) -> RegisterRequest {
        let mut offered = self.servers.offered();
        if self.was_refused {
            offered.tools.clear();
        }
        let request = offering(base, &offered);
        self.accepted.send_replace(Some(offered));
        request
    }

    /// Records that the registration from [`Registrar::first`] failed.
    pub(crate) fn failed(&mut self, failure: &Failure) {
        if let Failure::Answered(error) = failure {
            self.was_refused |= error.class == Class::Invalid;
        }
    }

    /// Starts following the capabilities, and reporting their schemas. `stored` is the digest of the cluster's schemas.
    pub(crate) fn start(
        &mut self,
        connection: &Connection,
        base: &RegisterRequest,
        stored: &[u8],
        status: &watch::Sender<AgentStatus>,
    ) {
        self.stop();
        let (servers, accepted) = (Arc::clone(&self.servers), self.accepted.clone());
        let (connection, base, status) = (connection.clone(), base.clone(), status.clone());
        let (stored, ignores_files) = (stored.to_vec(), Arc::clone(&self.ignores_files));
        self.task.spawn(async move {
            let mut reporter = schemas::Reporter::default();
            if let Some(offered) = accepted.borrow().as_ref() {
                reporter.start(&connection, &offering(&base, offered), &stored, &status);
            }
            // After a change, the cluster's digest is unknown. One that matches nothing has the schemas sent.
            let unknown = vec![0; stored.len().min(1)];
            let mut pause = PAUSE.0;
            loop {
                let idle_since = Instant::now();
                let is_new = |offered: &Offered| accepted.borrow().as_ref() != Some(offered);
                let has_files = servers.offered().fixed.iter().any(|it| it.files.is_some());
                let offered = tokio::select! {
                    offered = servers.offered_when(is_new) => offered,
                    () = sleep(PAUSE.0), if has_files && ignores_files.load(Ordering::Relaxed) => servers.offered(),
                };
                if idle_since.elapsed() > PAUSE.1 {
                    pause = PAUSE.0;
                }
                accepted.send_replace(None);
                let request = offering(&base, &offered);
                let why = match timeout(
                    palyra_client::link::stretch(CALL),
                    connection.register(schemas::light(request.clone())),
                )
                .await
                {
                    Ok(Ok(answer)) => {
                        ignores_files.store(!answer.stores_files, Ordering::Relaxed);
                        None
                    }
                    Ok(Err(Failure::Answered(error))) => Some(error.to_string()),
                    Ok(Err(Failure::Lost { cause, .. })) => Some(cause),
                    Err(_) => Some("no answer in time".to_owned()),
                };
                if why.is_none() {
                    accepted.send_replace(Some(offered.clone()));
                    reporter.start(&connection, &request, &unknown, &status);
                }
                report(&status, why);
                let is_reloaded = |now: &Offered| !Arc::ptr_eq(&now.fixed, &offered.fixed);
                pause = match timeout(pause, servers.offered_when(is_reloaded)).await {
                    Ok(_) => PAUSE.0,
                    Err(_) => (pause * 2).min(PAUSE.1),
                };
            }
        });
    }

    /// Stops following, and releases the connection.
    pub(crate) fn stop(&mut self) {
        self.task = JoinSet::new();
    }
}

/// Shows why a registration failed, or clears that error after a success.
fn report(status: &watch::Sender<AgentStatus>, why: Option<String>) {
    const PREFIX: &str = "the changed capabilities are not registered";
    status.send_modify(|status| match why {
        Some(why) => {
            tracing::warn!("{PREFIX}: {why}");
            status.last_error = format!("{PREFIX}: {why}");
        }
        None if status.last_error.starts_with(PREFIX) => status.last_error.clear(),
        None => {}
    });
}
