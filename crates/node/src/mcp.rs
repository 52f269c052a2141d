//! MCP servers as capabilities. Each `[[mcp]]` entry of a capability file is a program that the agent keeps running,
//! and each tool that the entry selects is the capability `SERVER.TOOL`.
//!
//! `Servers` holds the state of all servers and the capabilities that follow from it. One supervisor per server updates
//! it. The executor and the registration read it. [`inspect()`] starts the servers without an agent.
//!
//! Invariants: only a job for one of its tools ever waits for a server; after a reload, a replaced server finishes its
//! calls and exits before its successor starts.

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

use palyra_capability::{Capability, McpServer};
use palyra_proto::node::v1 as wire;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::base::status::AgentStatus;
use crate::data_dir::DataDir;
use peer::Peer;
use supervise::{STABLE, Supervisor, tools_file};
use tools::Tool;

pub use crate::base::status::ServerStatus;

pub(crate) use call::Call;
pub use inspect::{Inspected, inspect};

/// A server counts as failing after this many failures without a stable run between them.
const FAILING: u32 = 3;
const NO_TOOLS: &str = "no tool is offered, because `tools` is empty; list the tools to offer there";

/// A server's configuration.
struct Server {
    /// The options that all of its tools have.
    template: Capability,
    config: McpServer,
    /// Limits the calls across all of its tools.
    permits: Arc<Semaphore>,
}

#[derive(Clone)]
enum Link {
    Starting,
    Up(Arc<Peer>),
    Down,
}

/// The current state of a server.
struct Known {
    server: Arc<Server>,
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
    /// A server that is yet to start, with the tools that `data` remembers. `None` if `template` is no server.
    fn new(template: Capability, data: &DataDir) -> Option<Known> {
        let server = Arc::new(Server {
            config: template.mcp_server()?.clone(),
            permits: Arc::new(Semaphore::new(template.concurrency as usize)),
            template,
        });
        // An unreadable file is replaced when the server has started.
        let tools = data.read_json(&tools_file(&server)).ok().flatten();
        Some(Known {
            server,
            link: Link::Starting,
            tools: tools.unwrap_or_default(),
            unmatched: Vec::new(),
            failures: 0,
            failures_in_a_row: 0,
            up_since: None,
            last_failure: String::new(),
            offered: Vec::new(),
            warnings: Vec::new(),
        })
    }

    fn name(&self) -> &String {
        &self.server.template.name
    }

    /// Whether this is the server with these permits. A name is not enough, because a reload may replace a server.
    fn has(&self, permits: &Arc<Semaphore>) -> bool {
        Arc::ptr_eq(&self.server.permits, permits)
    }

    fn status(&self) -> ServerStatus {
        ServerStatus {
            name: self.name().clone(),
            state: match self.link {
                Link::Starting => "starting",
                Link::Up(_) => "running",
                Link::Down => "down",
            }
            .to_owned(),
            tools: self.offered.len(),
            failures: self.failures,
            last_failure: self.last_failure.clone(),
            warnings: self.warnings.clone(),
        }
    }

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

/// All capabilities of the node, as it registers them.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Offered {
    /// The built-in capabilities and the owner's programs.
    pub(crate) fixed: Arc<Vec<wire::Capability>>,
    pub(crate) tools: Vec<Arc<Capability>>,
}

#[derive(Default)]
struct State {
    fixed: Arc<Vec<wire::Capability>>,
    known: Vec<Known>,
}

impl State {
    /// Derives the capabilities from the tools. When the node is full, servers that come first in the files win.
    fn arrange(&mut self) {
        let mut taken: BTreeSet<String> = self.fixed.iter().map(|it| it.name.clone()).collect();
        for known in &mut self.known {
            let server = &known.server;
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

    fn offered(&self) -> Offered {
        Offered {
            fixed: Arc::clone(&self.fixed),
            tools: self
                .known
                .iter()
                .flat_map(|known| known.offered.clone())
                .collect(),
        }
    }

    fn server(&self, permits: &Arc<Semaphore>) -> Option<&Known> {
        self.known.iter().find(|known| known.has(permits))
    }
}

/// The node's MCP servers, and its other capabilities, which take precedence over their tools.
#[derive(Default)]
pub(crate) struct Servers(watch::Sender<State>);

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
    /// Sets the templates of the servers, and the node's other capabilities. An unchanged server keeps running.
    pub(crate) fn set(&self, templates: Vec<Capability>, fixed: Vec<wire::Capability>, data: &DataDir) {
        self.0.send_modify(|state| {
            let mut before = std::mem::take(&mut state.known);
            let keep_or_add = |template: Capability| match before
                .iter()
                .position(|known| known.server.template == template)
            {
                Some(at) => Some(before.swap_remove(at)),
                None => Known::new(template, data),
            };
            state.known = templates.into_iter().filter_map(keep_or_add).collect();
            state.fixed = Arc::new(fixed);
            state.arrange();
        });
    }

    /// Starts the current and all future servers, and keeps `status` up to date.
    pub(crate) fn start(self: &Arc<Self>, data: &DataDir, status: watch::Sender<AgentStatus>) -> Supervisors {
        let mut supervisors = Supervisors::default();
        let stop = supervisors.stop.subscribe();
        supervisors
            .tasks
            .spawn(Arc::clone(self).manage(data.clone(), status, stop));
        supervisors
    }

    /// Runs at most one supervisor for each name, until `stop` changes or its sender is dropped.
    async fn manage(
        self: Arc<Self>,
        data: DataDir,
        status: watch::Sender<AgentStatus>,
        mut stop: watch::Receiver<()>,
    ) {
        let (mut changes, mut tasks, mut supervised) = (self.0.subscribe(), JoinSet::new(), BTreeSet::new());
        loop {
            for known in &changes.borrow_and_update().known {
                let name = known.name().clone();
                if supervised.insert(name.clone()) {
                    let supervisor = Supervisor {
                        servers: Arc::clone(&self),
                        server: Arc::clone(&known.server),
                        data: data.clone(),
                    };
                    let run = supervisor.run(stop.clone());
                    tasks.spawn(async move {
                        run.await;
                        name
                    });
                }
            }
            self.publish(&status);
            tokio::select! {
                biased;
                _ = stop.changed() => break,
                Some(Ok(name)) = tasks.join_next() => { supervised.remove(&name); }
                _ = changes.changed() => {}
            }
        }
        while tasks.join_next().await.is_some() {}
    }

    /// Copies the names of all capabilities, and the state of the servers, into `status`.
    pub(crate) fn publish(&self, status: &watch::Sender<AgentStatus>) {
        let Offered { fixed, tools } = self.offered();
        let tools = tools.iter().map(|tool| tool.name.clone());
        let names = fixed.iter().map(|it| it.name.clone()).chain(tools).collect();
        let mcp = self.0.borrow().known.iter().map(Known::status).collect();
        status.send_modify(|status| (status.capabilities, status.mcp) = (names, mcp));
    }

    /// The names of the servers that keep failing. A short run between two failures does not change the list.
    pub(crate) fn failing(&self) -> Vec<String> {
        let state = self.0.borrow();
        let failing = state.known.iter().filter(|known| known.is_failing());
        failing.map(|known| known.name().clone()).collect()
    }

    /// Changes what is known about one server, unless a reload has removed it.
    fn update(&self, server: &Server, change: impl FnOnce(&mut Known)) {
        self.0.send_modify(|state| {
            if let Some(known) = state.known.iter_mut().find(|known| known.has(&server.permits)) {
                change(known);
                state.arrange();
            }
        });
    }

    pub(crate) fn offered(&self) -> Offered {
        self.0.borrow().offered()
    }

    /// Waits until `is_new` accepts the node's capabilities, and returns them.
    pub(crate) async fn offered_when(&self, is_new: impl Fn(&Offered) -> bool) -> Offered {
        self.until(|state| is_new(&state.offered())).await;
        self.offered()
    }

    /// Waits until no server is starting.
    pub(crate) async fn started(&self) {
        let is_starting = |known: &Known| matches!(known.link, Link::Starting);
        self.until(|state| !state.known.iter().any(is_starting)).await;
    }

    async fn until(&self, is_reached: impl FnMut(&State) -> bool) {
        // This cannot fail, because `self` holds the sender.
        drop(self.0.subscribe().wait_for(is_reached).await);
    }

    /// Looks up a capability, with the permits of its server.
    pub(crate) fn find(&self, name: &str) -> Option<(Arc<Capability>, Arc<Semaphore>)> {
        self.0.borrow().known.iter().find_map(|known| {
            let capability = known.offered.iter().find(|offered| offered.name == name)?;
            Some((Arc::clone(capability), Arc::clone(&known.server.permits)))
        })
    }

    /// Waits until the server with these permits is up, down or removed. The error is its last failure.
    async fn settled(&self, permits: &Arc<Semaphore>) -> Result<Arc<Peer>, String> {
        let mut outcome = None;
        self.until(|state| {
            outcome = match state.server(permits).map(|known| (&known.link, known)) {
                Some((Link::Starting, _)) => None,
                // The supervisor is about to report a closed peer.
                Some((Link::Up(peer), _)) => (!peer.is_closed()).then(|| Ok(Arc::clone(peer))),
                Some((Link::Down, known)) => Some(Err(known.last_failure.clone())),
                None => Some(Err("a reload removed it".to_owned())),
            };
            outcome.is_some()
        })
        .await;
        outcome.unwrap_or_else(|| Err(String::new()))
    }

    /// Waits until a reload has removed or replaced the server, and its calls have finished.
    async fn retired(&self, server: &Server) {
        self.until(|state| state.server(&server.permits).is_none()).await;
        drop(server.permits.acquire_many(server.template.concurrency).await);
    }
}
