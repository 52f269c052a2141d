//! A cluster of three whose state holds many nodes.
//!
//! How it comes about: one replica is born and pairs a few nodes over the wire; `palyra-populate` gives its folder the
//! others by the same commands, without the wire; two more replicas join and are sent the state. Invariant: a folder
//! whose cluster is complete is taken as it is, so that a second run begins at once.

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

/// Nodes that are paired over the wire: those that write.
pub(crate) const WRITERS: usize = 64;
/// For a replica to be sent the state and to get its vote.
const JOIN: Duration = Duration::from_secs(900);
/// In the cluster's folder, when it is complete: what the state holds, and how it got there.
const TOLD: &str = "grown.json";

/// The cluster, running.
pub(crate) struct Grown {
    /// How many nodes are registered.
    pub(crate) nodes: u64,
    /// The replicas.
    pub(crate) cluster: Cluster,
    /// Of nodes that were paired over the wire.
    pub(crate) identities: Vec<Identity>,
    /// Device ids of others.
    pub(crate) sample: Arc<Vec<String>>,
    /// What `palyra-populate` said of the state, and `join_seconds` of the last replica that joined.
    pub(crate) told: Value,
}

impl Grown {
    /// Starts the cluster of that size that `parent` holds, or makes it there; without a folder it is made in one that
    /// goes when the run ends.
    pub(crate) async fn start(parent: Option<&Path>, nodes: u64, settings: &Settings) -> Result<Grown> {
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
            None => make(dir.as_deref(), nodes, settings).await?,
        };
        let identities = identities(&cluster, WRITERS).await?;
        let sample = told["sample"].as_array().into_iter().flatten();
        Ok(Grown {
            nodes,
            identities,
            sample: Arc::new(sample.filter_map(|id| Some(id.as_str()?.to_owned())).collect()),
            cluster,
            told,
        })
    }

    /// A number that was told of the state.
    pub(crate) fn told(&self, name: &str) -> f64 {
        self.told[name].as_f64().unwrap_or(0.0)
    }

    /// Ends the replicas as the user wants it.
    pub(crate) async fn end(self, keep: Keep) -> Result<()> {
        keep.end(self.cluster).await
    }
}

async fn make(dir: Option<&Path>, nodes: u64, settings: &Settings) -> Result<(Cluster, Value)> {
    let started = dir.is_some_and(|dir| dir.join("r2").exists());
    ensure!(
        !started,
        "{} holds a cluster that did not get whole; remove the folder and run this again",
        dir.unwrap_or(Path::new(".")).display()
    );
    let mut cluster = Cluster::start(dir, Network::loopback()?, 1, settings.clone()).await?;
    pair(&cluster, WRITERS).await?;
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
