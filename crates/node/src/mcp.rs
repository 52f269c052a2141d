//! MCP servers as capabilities. Each `[[mcp]]` entry of a capability file is a program that the agent keeps running,
//! and each tool that the entry selects is the capability `SERVER.TOOL`.
//!
//! `Servers` holds the state of all servers and the capabilities that follow from it. One supervisor per server updates
//! it. The job runner and the registration read it. [`inspect()`] starts the servers without an agent.
//!
//! Invariant: only a job for one of its tools ever waits for a server.

mod call;
mod inspect;
mod lines;
mod peer;
mod process;
mod supervise;
#[cfg(test)]
mod tests;
mod tools;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::DataDir;
use crate::capability::{Capability, McpServer};
use crate::process::service::AgentStatus;
use peer::Peer;
use supervise::{STABLE, Supervisor, tools_file};
use tools::Tool;

pub(crate) use call::Call;
pub use inspect::{Inspected, inspect};

/// A server counts as failing after this many failures without a stable run between them.
const FAILING: u32 = 3;
const NO_TOOLS: &str = "no tool is offered, because `tools` is empty; list the tools to offer there";

/// The state of one server, as `palyra node status` and `system.health` show it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The server's name in the capability file.
    pub name: String,
    /// `starting`, `running`, or `down` while it waits for its next start.
    pub state: String,
    /// The number of tools that are offered.
    pub tools: usize,
    /// How often the server has failed since the agent started.
    pub failures: u64,
    /// The cause of the last failure. Empty if there was none.
    pub last_failure: String,
    /// Selected tools that are not offered, and schemas that were shortened.
    pub warnings: Vec<String>,
}

/// A server's configuration.
struct Server {
    /// The options that all of its tools have.
    template: Capability,
    config: McpServer,
    /// Limits the calls across all of its tools.
    permits: Arc<Semaphore>,
}

#[derive(Clone, Default)]
enum Link {
    #[default]
    Starting,
    Up(Arc<Peer>),
    Down,
}

/// The current state of a server.
#[derive(Default)]
struct Known {
    link: Link,
    /// The selected tools of the last list.
    tools: Vec<Tool>,
    /// Describes the entries of `tools` that match nothing.
    unmatched: Vec<String>,
    failures: u64,
    /// The failures since the server last ran for [`STABLE`].
    failures_in_a_row: u32,
    /// When the current process listed its tools for the first time.
    up_since: Option<Instant>,
    last_failure: String,
    offered: Vec<Arc<Capability>>,
    warnings: Vec<String>,
}

impl Known {
    fn is_stable(&self) -> bool {
        self.up_since.is_some_and(|since| since.elapsed() >= STABLE)
    }

    fn failed(&mut self, why: String) {
        let before = if self.is_stable() {
            0
        } else {
            self.failures_in_a_row
        };
        (self.failures_in_a_row, self.up_since) = (before.saturating_add(1), None);
        self.failures += 1;
        self.last_failure = why;
    }

    fn is_failing(&self) -> bool {
        self.failures_in_a_row >= FAILING && !self.is_stable()
    }
}

/// The node's MCP servers.
#[derive(Default)]
pub(crate) struct Servers {
    all: Vec<Server>,
    /// The names of the node's other capabilities.
    fixed: Vec<String>,
    /// One item for each of `all`.
    known: watch::Sender<Vec<Known>>,
}

/// The tasks that keep the servers running. Dropping it stops the servers without waiting for them.
#[derive(Default)]
pub(crate) struct Supervisors {
    stop: watch::Sender<()>,
    tasks: JoinSet<()>,
}

impl Supervisors {
    /// Stops the servers, and waits until their processes are gone.
    pub(crate) async fn stop(&mut self) {
        self.stop.send_replace(());
        while self.tasks.join_next().await.is_some() {}
    }
}

impl Servers {
    /// Takes the templates of the servers, and the node's other capabilities. Offers the tools that `data` remembers.
    pub(crate) fn new(templates: Vec<Capability>, others: &[Capability], data: &DataDir) -> Arc<Servers> {
        let server = |template: Capability| {
            Some(Server {
                config: template.mcp_server()?.clone(),
                permits: Arc::new(Semaphore::new(template.concurrency as usize)),
                template,
            })
        };
        let all: Vec<Server> = templates.into_iter().filter_map(server).collect();
        let remembered = |server: &Server| Known {
            // An unreadable file is replaced when the server has started.
            tools: data
                .read_json(&tools_file(server))
                .ok()
                .flatten()
                .unwrap_or_default(),
            ..Known::default()
        };
        let servers = Servers {
            known: watch::Sender::new(all.iter().map(remembered).collect()),
            fixed: others.iter().map(|other| other.name.clone()).collect(),
            all,
        };
        servers.known.send_modify(|known| servers.arrange(known));
        Arc::new(servers)
    }

    /// Starts the servers, and keeps `status` up to date.
    pub(crate) fn start(self: &Arc<Self>, data: &DataDir, status: watch::Sender<AgentStatus>) -> Supervisors {
        let mut supervisors = Supervisors::default();
        for index in 0..self.all.len() {
            let supervisor = Supervisor {
                servers: Arc::clone(self),
                index,
                data: data.clone(),
            };
            supervisors
                .tasks
                .spawn(supervisor.run(supervisors.stop.subscribe()));
        }
        if !self.is_empty() {
            let (servers, mut stop) = (Arc::clone(self), supervisors.stop.subscribe());
            supervisors.tasks.spawn(async move {
                tokio::select! {
                    () = servers.publish(status) => {}
                    _ = stop.changed() => {}
                }
            });
        }
        supervisors
    }

    async fn publish(&self, status: watch::Sender<AgentStatus>) {
        let mut changes = self.known.subscribe();
        loop {
            let tools = self.offered().into_iter().map(|tool| tool.name.clone());
            let names = self.fixed.iter().cloned().chain(tools).collect();
            let mcp = self.statuses();
            status.send_modify(|status| (status.capabilities, status.mcp) = (names, mcp));
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    fn statuses(&self) -> Vec<ServerStatus> {
        let status = |(server, known): (&Server, &Known)| ServerStatus {
            name: server.template.name.clone(),
            state: match known.link {
                Link::Starting => "starting",
                Link::Up(_) => "running",
                Link::Down => "down",
            }
            .to_owned(),
            tools: known.offered.len(),
            failures: known.failures,
            last_failure: known.last_failure.clone(),
            warnings: known.warnings.clone(),
        };
        self.all.iter().zip(&*self.known.borrow()).map(status).collect()
    }

    /// The names of the servers that keep failing. A short run between two failures does not change the list.
    pub(crate) fn failing(&self) -> Vec<String> {
        let known = self.known.borrow();
        let failing = self
            .all
            .iter()
            .zip(&*known)
            .filter(|(_, known)| known.is_failing());
        failing.map(|(server, _)| server.template.name.clone()).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Changes what is known about one server.
    fn update(&self, index: usize, change: impl FnOnce(&mut Known)) {
        self.known.send_modify(|known| {
            change(&mut known[index]);
            self.arrange(known);
        });
    }

    /// Derives the capabilities from the tools. When the node is full, servers that come first in the files win.
    fn arrange(&self, known: &mut [Known]) {
        let mut taken: BTreeSet<String> = self.fixed.iter().cloned().collect();
        for (server, known) in self.all.iter().zip(known) {
            let offer = tools::offer(&server.template, &server.config.tools, &known.tools, &mut taken);
            let mut warnings = [known.unmatched.clone(), offer.problems, offer.warnings].concat();
            if server.config.tools.is_empty() {
                warnings.push(NO_TOOLS.to_owned());
            }
            for warning in warnings.iter().filter(|new| !known.warnings.contains(new)) {
                tracing::warn!(mcp = server.template.name, "{warning}");
            }
            known.offered = offer.capabilities.into_iter().map(Arc::new).collect();
            known.warnings = warnings;
        }
    }

    /// The capabilities of all servers.
    pub(crate) fn offered(&self) -> Vec<Arc<Capability>> {
        let known = self.known.borrow();
        known.iter().flat_map(|known| known.offered.clone()).collect()
    }

    /// Waits until `is_new` accepts the capabilities of all servers, and returns them.
    pub(crate) async fn offered_when(
        &self,
        is_new: impl Fn(&[Arc<Capability>]) -> bool,
    ) -> Vec<Arc<Capability>> {
        let mut changes = self.known.subscribe();
        loop {
            let offered = self.offered();
            if is_new(&offered) || changes.changed().await.is_err() {
                return offered;
            }
        }
    }

    /// Looks up a capability, with the permits of its server.
    pub(crate) fn find(&self, name: &str) -> Option<(Arc<Capability>, Arc<Semaphore>)> {
        let known = self.known.borrow();
        self.all.iter().zip(&*known).find_map(|(server, known)| {
            let capability = known.offered.iter().find(|offered| offered.name == name)?;
            Some((Arc::clone(capability), Arc::clone(&server.permits)))
        })
    }

    fn index(&self, server: &str) -> Option<usize> {
        self.all.iter().position(|one| one.template.name == server)
    }

    /// Waits until the server is up or down.
    async fn settled(&self, server: &str) -> Link {
        let Some(index) = self.index(server) else {
            return Link::Down;
        };
        let is_settled = |known: &Vec<Known>| match &known[index].link {
            Link::Starting => false,
            // The supervisor is about to report a closed peer.
            Link::Up(peer) => !peer.is_closed(),
            Link::Down => true,
        };
        let mut changes = self.known.subscribe();
        let known = changes.wait_for(is_settled).await;
        known.map_or(Link::Down, |known| known[index].link.clone())
    }

    fn last_failure(&self, server: &str) -> String {
        let known = self.known.borrow();
        let failure = self.index(server).map(|index| known[index].last_failure.clone());
        failure.unwrap_or_default()
    }
}
