//! Keeps one server running: starts it, follows its list of tools, and restarts it with backoff.
//!
//! Invariants: a server's old process tree is gone before the next one starts; the last list of tools is kept on disk,
//! so that the node's capabilities stay registered while the agent or the server restarts.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::process::Process;
use super::tools::{Tool, is_selected, unmatched};
use super::{Link, Server, Servers};
use crate::data_dir::DataDir;

/// The first and the longest delay before a restart.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
/// Jobs wait for the restart of a server that has worked if the delay is at most this. Otherwise they fail at once.
const WORTH_WAITING: Duration = Duration::from_secs(4);
/// The backoff starts over after a server has run for this long.
pub(super) const STABLE: Duration = Duration::from_secs(60);
/// The minimum time between two listings of a server's tools.
const LIST_PAUSE: Duration = Duration::from_secs(1);

/// The file with a server's selected tools, relative to the data directory.
pub(super) fn tools_file(server: &Server) -> String {
    format!("mcp/{}.json", server.template.name)
}

/// The task that supervises one server.
pub(super) struct Supervisor {
    pub(super) servers: Arc<Servers>,
    pub(super) server: Arc<Server>,
    pub(super) data: DataDir,
}

impl Supervisor {
    fn server(&self) -> &Server {
        &self.server
    }

    /// Runs the server until `stop` changes, its sender is dropped, or a reload has retired the server.
    pub(super) async fn run(self, mut stop: watch::Receiver<()>) {
        let Server { template, config, .. } = self.server();
        let home = self.data.dir().join("mcp").join(&template.name);
        let mut backoff = BACKOFF.0;
        let mut end = std::pin::pin!(async {
            tokio::select! {
                _ = stop.changed() => {}
                () = self.servers.retired(self.server()) => {}
            }
        });
        loop {
            let process = Process::start(template, config, &home);
            let (why, ran) = match &process {
                Err(why) => (why.clone(), None),
                Ok(running) => tokio::select! {
                    ended = self.serve(running) => ended,
                    () = &mut end => break stop_process(process).await,
                },
            };
            if ran.is_some_and(|ran| ran >= STABLE) {
                backoff = BACKOFF.0;
            }
            tracing::warn!(mcp = template.name, restart_in = ?backoff, "the MCP server is down: {why}");
            self.servers.update(self.server(), |known| {
                let is_soon = ran.is_some() && backoff <= WORTH_WAITING;
                known.link = if is_soon { Link::Starting } else { Link::Down };
                known.failed(why);
            });
            stop_process(process).await;
            tokio::select! {
                () = sleep(backoff) => backoff = (backoff * 2).min(BACKOFF.1),
                () = &mut end => break,
            }
            self.servers
                .update(self.server(), |known| known.link = Link::Starting);
        }
    }

    /// Serves until the process fails. Returns the reason, and for how long the server worked if it did.
    async fn serve(&self, process: &Process) -> (String, Option<Duration>) {
        let (peer, limit) = (&process.peer, self.server().config.start_timeout);
        match process.ready(limit).await {
            Ok(tools) => self.listed(process, tools).await,
            Err(why) => return (why, None),
        }
        let name = &self.server().template.name;
        tracing::info!(mcp = name, "the MCP server runs");
        let since = Instant::now();
        let follow = async {
            loop {
                peer.tools_changed.notified().await;
                let listed = timeout(limit, peer.tools()).await;
                match listed.unwrap_or_else(|_| Err("tools/list timed out".to_owned())) {
                    Ok(tools) => self.listed(process, tools).await,
                    // The server may be busy with a long call, so this is no reason to restart it.
                    Err(why) => tracing::warn!(mcp = name, "the previous list of tools is kept: {why}"),
                }
                sleep(LIST_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            why = peer.closed() => (why, Some(since.elapsed())),
            never = follow => never,
        }
    }

    /// Offers a new list of tools, and stores it.
    async fn listed(&self, process: &Process, mut tools: Vec<Tool>) {
        let patterns = &self.server().config.tools;
        let missing = unmatched(patterns, &tools);
        tools.retain(|tool| is_selected(patterns, tool));
        let mut has_changed = false;
        self.servers.update(self.server(), |known| {
            has_changed = known.tools != tools;
            known.link = Link::Up(Arc::clone(&process.peer));
            known.up_since.get_or_insert_with(Instant::now);
            (known.tools, known.unmatched) = (tools.clone(), missing);
        });
        if !has_changed {
            return;
        }
        let (data, file) = (self.data.clone(), tools_file(self.server()));
        let stored = tokio::task::spawn_blocking(move || {
            palyra_worker::files::make_dir(&data.dir().join("mcp"))?;
            data.write_json(&file, &tools, 0o600)
        });
        if let Ok(Err(error)) = stored.await {
            tracing::warn!(%error, "the list of tools could not be stored");
        }
    }
}

async fn stop_process(process: Result<Process, String>) {
    if let Ok(process) = process {
        process.stop().await;
    }
}
