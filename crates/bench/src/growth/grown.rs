//! Builds a three-replica cluster with many registered nodes ([`Grown`]).
//!
//! One replica bootstraps and pairs a few nodes over the network. `palyra-populate` adds the other nodes directly to
//! its data directory, with the same commands. Two more replicas then join and receive the state. A directory that
//! holds a complete cluster is reused.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use palyra_testkit::{Cluster, Identity, Network, Settings};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::Instant;

use crate::sim::pair::{identities, pair};
use crate::{Keep, say};

/// Number of nodes paired over the network. These nodes send the writes.
pub(crate) const WRITERS: usize = 64;
/// Timeout for a new replica to receive the state and become a voter.
const JOIN: Duration = Duration::from_secs(900);
/// File that marks the cluster's directory as complete and describes its state.
const TOLD: &str = "grown.json";

/// A running cluster with many registered nodes.
pub(crate) struct Grown {
    /// How many nodes are registered.
    pub(crate) nodes: u64,
    /// The replicas.
    pub(crate) cluster: Cluster,
    /// Identities of the nodes paired over the network.
    pub(crate) identities: Vec<Identity>,
    /// Device ids of a sample of the other nodes.
    pub(crate) sample: Arc<Vec<String>>,
    /// The report of `palyra-populate`, plus `join_seconds` of the last replica that joined.
    pub(crate) told: Value,
}

impl Grown {
    /// Starts the cluster of this size under `parent`, creating it if needed. Without `parent`, uses a temporary
    /// directory.
    pub(crate) async fn start(parent: Option<&Path>, nodes: u64, settings: &Settings) -> Result<Grown> {
        Grown::with_paired(parent, nodes, WRITERS, settings).await
    }

    /// Like [`Grown::start`], but pairs `paired` nodes over the network.
    pub(crate) async fn with_paired(
        parent: Option<&Path>,
        nodes: u64,
        paired: usize,
        settings: &Settings,
    ) -> Result<Grown> {
        let dir = parent.map(|parent| parent.join(nodes.to_string()));
        let known = dir
            .as_deref()
            .map(|dir| dir.join(TOLD))
            .filter(|told| told.exists());
        let (cluster, told) = match known {
            Some(told) => {
                let cluster =
                    Cluster::start(dir.as_deref(), Network::loopback()?, 3, settings.clone()).await?;
                (cluster, serde_json::from_slice(&std::fs::read(told)?)?)
            }
            None => make(dir.as_deref(), nodes, paired, settings).await?,
        };
        let identities = identities(&cluster, paired).await?;
        let sample = told["sample"].as_array().into_iter().flatten();
        Ok(Grown {
            nodes,
            identities,
            sample: Arc::new(sample.filter_map(|id| Some(id.as_str()?.to_owned())).collect()),
            cluster,
            told,
        })
    }

    /// Returns a number from the report of `palyra-populate`, or 0 if it is missing.
    pub(crate) fn told(&self, name: &str) -> f64 {
        self.told[name].as_f64().unwrap_or(0.0)
    }

    /// Stops the replicas, and keeps their directory if `keep` is set.
    pub(crate) async fn end(self, keep: Keep) -> Result<()> {
        keep.end(self.cluster).await
    }
}

async fn make(
    dir: Option<&Path>,
    nodes: u64,
    paired: usize,
    settings: &Settings,
) -> Result<(Cluster, Value)> {
    let started = dir.is_some_and(|dir| dir.join("r2").exists());
    ensure!(
        !started,
        "{} holds a cluster that did not get whole; remove the folder and run this again",
        dir.unwrap_or(Path::new(".")).display()
    );
    let mut cluster = Cluster::start(dir, Network::loopback()?, 1, settings.clone()).await?;
    pair(&cluster, paired).await?;
    cluster.terminate(1).await?;
    say(&format!(
        "registering {nodes} nodes in {}",
        cluster.dir().display()
    ));
    let mut told = populate(&cluster, nodes).await?;
    cluster.start_replica(1).await?;
    let mut took = Duration::ZERO;
    for _ in 0..2 {
        let began = Instant::now();
        let id = cluster.grow().await?;
        cluster.settled(JOIN).await?;
        took = began.elapsed();
        say(&format!("replica {id} has joined in {:.1} s", took.as_secs_f64()));
    }
    cluster.update_context().await?;
    told["join_seconds"] = took.as_secs_f64().into();
    std::fs::write(cluster.dir().join(TOLD), told.to_string())?;
    Ok((cluster, told))
}

async fn populate(cluster: &Cluster, nodes: u64) -> Result<Value> {
    let mut command = Command::new(cluster.programs.palyra.with_file_name("palyra-populate"));
    command.arg(cluster.replica(1).dir).arg(nodes.to_string());
    let output = palyra_testkit::process::run(&mut command).await?;
    serde_json::from_str(&output).context("palyra-populate printed no JSON")
}
