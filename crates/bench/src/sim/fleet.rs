//! [`Fleet`]: simulated nodes that run the agent's own code, in as many [`super::host`] processes as they need.

use std::borrow::Borrow;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use palyra_node::data_dir::KnownReplica;
use palyra_pki::Credential;
use palyra_testkit::Cluster;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::task::JoinSet;

use super::board::Board;
use crate::usage::Usage;

/// The most nodes of one process. Each has two open files, and a process may have only 20,000 on some machines.
pub(super) const PER_HOST: usize = 8_500;

/// How the nodes of a fleet are configured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Kind {
    /// `auto`, `quic` or `grpc`.
    pub(crate) transport: &'static str,
    /// Whether the nodes offer `bundle.install`.
    pub(crate) installs: bool,
    /// The number of nodes that have a process of their own, so that they do not wait behind the others.
    pub(crate) favoured: usize,
    /// Whether the other nodes run below the replicas' priority. Real nodes do not take the replicas' cores. But while
    /// the replicas keep all cores busy, such nodes fall silent.
    pub(crate) yields: bool,
}

impl Kind {
    /// Nodes with this transport that offer only the built-in capabilities.
    pub(crate) const fn over(transport: &'static str) -> Kind {
        Kind {
            transport,
            installs: false,
            favoured: 0,
            yields: false,
        }
    }
}

/// A set of running simulated nodes. Dropping it stops them.
pub(crate) struct Fleet {
    /// The nodes' device ids, by node index.
    pub(crate) device_ids: Vec<String>,
    board: Arc<Board>,
    hosts: Vec<Child>,
    _readers: JoinSet<()>,
}

impl Fleet {
    /// Starts a fleet, spread over the replicas, and waits until all are attached.
    pub(crate) async fn start(
        cluster: &Cluster,
        identities: &[impl Borrow<Credential>],
        kind: Kind,
        within: Duration,
    ) -> Result<Fleet> {
        let replicas = cluster.ids().into_iter().map(|id| KnownReplica {
            replica_id: id,
            node_addr: cluster.node_address(id),
            enrol_addr: cluster.enrol_address(id),
            quic_addr: cluster.quic_address(id),
            public_addr: String::new(),
            passive: false,
        });
        let replicas = serde_json::to_string(&Vec::from_iter(replicas))?;
        let count = identities.len();
        let board = Arc::new(Board::new(identities.len()));
        let (favoured, others) = identities.split_at(kind.favoured);
        let each = others.len().div_ceil(others.len().div_ceil(PER_HOST).max(1));
        let shares = [favoured].into_iter().chain(others.chunks(each.max(1)));
        let mut hosts = Vec::new();
        let mut readers = JoinSet::new();
        let mut device_ids = Vec::new();
        for share in shares.filter(|share| !share.is_empty()) {
            let first = device_ids.len();
            let mut command = Command::new("nice");
            let niceness = if kind.yields && first >= kind.favoured {
                "10"
            } else {
                "0"
            };
            command.args(["-n", niceness]).arg(std::env::current_exe()?);
            command.args(["host", &replicas, kind.transport, &first.to_string()]);
            command.args(kind.installs.then_some("--installs"));
            // A host must outlive an interrupt, because it removes its files when its input closes.
            let command = command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .process_group(0);
            let mut host = command.spawn().context("cannot start a process for the nodes")?;
            readers.spawn(read(host.stdout.take().context("no output")?, Arc::clone(&board)));
            let mut lines = String::new();
            for credential in share.iter().map(Borrow::borrow) {
                lines += &(serde_json::to_string(credential)? + "\n");
                device_ids.push(Credential::identity(credential)?.id.id().to_owned());
            }
            let input = host.stdin.as_mut().context("no input")?;
            input.write_all((lines + "\n").as_bytes()).await?;
            hosts.push(host);
        }
        board.await_attached(count, within).await?;
        Ok(Fleet {
            device_ids,
            board,
            hosts,
            _readers: readers,
        })
    }

    /// Returns the nodes' attach state.
    pub(crate) fn board(&self) -> &Board {
        &self.board
    }

    /// Returns what the nodes' processes have used together.
    pub(crate) fn usage(&self) -> Result<Usage> {
        Usage::of_all(self.hosts.iter().filter_map(Child::id))
    }
}

async fn read(output: ChildStdout, board: Arc<Board>) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let mut words = line.splitn(3, ' ');
        let node = words.next().and_then(|word| word.parse().ok());
        match (node, words.next().and_then(|word| word.parse().ok())) {
            (Some(node), Some(0)) => {
                board.ended(node);
                board.trouble(words.next().unwrap_or_default());
            }
            (Some(node), Some(replica)) => board.attached(node, replica),
            _ => board.trouble(&line),
        }
    }
}
