//! [`Cluster`]: real `palyrad` processes, each with its own data directory and ports, and their first operator.
//!
//! The processes never outlive this one, even if it is killed. A temporary directory is deleted with the cluster; a
//! directory that the caller names is kept, and a later run can start the same cluster from it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use palyra_client::Client;
use palyra_pki::Credential;
use palyra_proto::cluster::v1::StatusResponse;
use tokio::process::Command;
use tokio::time::Instant;

use crate::process::{self, Process, Programs, Watchdog};
use crate::replica::{self, Network, Replica, Settings};
use crate::session::Transport;

/// Timeout for a replica to become ready. It may have to replay a large log first.
const READY: Duration = Duration::from_secs(120);
/// Timeout for a replica to exit after SIGTERM.
const STOP: Duration = Duration::from_secs(30);
/// Number of log entries that a replica may lag under load and still count as caught up.
const MAX_LAG: u64 = 200;
/// Marker file, written when bootstrap has finished.
const COMPLETE: &str = "complete";

/// A running cluster. Dropping it kills the replicas.
pub struct Cluster {
    /// The processes of the replicas that were started and not stopped, by replica id.
    pub running: BTreeMap<u64, Process>,
    /// The binaries that the cluster runs.
    pub programs: Programs,
    dir: PathBuf,
    network: Network,
    size: u64,
    settings: Settings,
    _watchdog: Watchdog,
    temporary: Option<tempfile::TempDir>,
}

impl Cluster {
    /// Bootstraps three replicas on loopback in a temporary directory.
    pub async fn temporary(settings: Settings) -> Result<Cluster> {
        Cluster::start(None, Network::loopback()?, 3, settings).await
    }

    /// Starts `size` replicas in `dir`, or in a temporary directory, and waits until the cluster has settled.
    /// Bootstraps a new cluster unless the directory already holds one.
    pub async fn start(
        dir: Option<&Path>,
        network: Network,
        size: u64,
        settings: Settings,
    ) -> Result<Cluster> {
        Cluster::start_with(Programs::find(None)?, dir, network, size, settings).await
    }

    /// Like [`Cluster::start`], with the given binaries.
    pub async fn start_with(
        programs: Programs,
        dir: Option<&Path>,
        network: Network,
        size: u64,
        settings: Settings,
    ) -> Result<Cluster> {
        let (dir, temporary) = match dir {
            Some(dir) => (std::path::absolute(dir)?, None),
            None => {
                let temporary = tempfile::Builder::new().prefix("palyra-test-").tempdir()?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        let logs = dir.join("logs");
        std::fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
        let mut cluster = Cluster {
            running: BTreeMap::new(),
            programs,
            _watchdog: Watchdog::start(&dir, temporary.is_some())?,
            dir,
            network,
            size,
            settings,
            temporary,
        };
        let complete = cluster.dir.join(COMPLETE);
        if complete.exists() {
            cluster.resume().await?;
        } else {
            cluster.bootstrap().await?;
        }
        cluster.settled(Duration::from_secs(60)).await?;
        std::fs::write(complete, "")?;
        Ok(cluster)
    }

    async fn bootstrap(&mut self) -> Result<()> {
        ensure!(
            !self.replica(1).dir.exists(),
            "{} holds a cluster whose bootstrap did not finish; remove the directory and run this again",
            self.dir.display()
        );
        self.replica(1).init(self.palyra()).await?;
        self.configure_and_start(1).await?;
        for id in 2..=self.size {
            self.join(id).await?;
        }
        self.update_context().await
    }

    /// Starts an existing cluster on the ports that it was bootstrapped with.
    async fn resume(&mut self) -> Result<()> {
        if let Network::Loopback(_) = self.network {
            let port = self.replica(1).config_number("listen", "base_port")?;
            self.network = Network::Loopback(u16::try_from(port)?);
        }
        for id in self.ids() {
            self.configure_and_start(id).await?;
        }
        Ok(())
    }

    /// Adds a replica and returns its id once it is ready. [`Cluster::settled`] waits until it is a voter.
    pub async fn grow(&mut self) -> Result<u64> {
        self.size += 1;
        self.join(self.size).await?;
        Ok(self.size)
    }

    async fn join(&mut self, id: u64) -> Result<()> {
        let replica = self.replica(id);
        let token = replica.join_token(&self.client_of(&[1])?).await?;
        let joined = replica.join(self.palyrad(id), &token).await?;
        ensure!(joined.code == 0, "r{id} cannot join: {}", joined.err.trim());
        self.configure_and_start(id).await
    }

    /// Points the operator's CLI context at all replicas.
    pub async fn update_context(&self) -> Result<()> {
        let all = self.addresses(Transport::Grpc).join(",");
        let arguments = ["context", "add", "local", "--endpoints", &all];
        process::run(self.palyra().args(arguments)).await.map(drop)
    }

    async fn configure_and_start(&mut self, id: u64) -> Result<()> {
        if !self.settings.is_empty() {
            let replica = self.replica(id);
            let config = replica.config_with(&self.settings)?;
            std::fs::write(replica.config_file(), config.to_string())?;
        }
        self.start_replica(id).await
    }

    /// Starts a replica and waits until it is ready.
    pub async fn start_replica(&mut self, id: u64) -> Result<()> {
        self.start_together(&[id]).await
    }

    /// Starts these replicas at the same time, and waits until they are ready.
    pub async fn start_together(&mut self, ids: &[u64]) -> Result<()> {
        let mut starting = Vec::new();
        for id in ids.iter().copied() {
            let (replica, log) = (self.replica(id), self.log_file(id));
            let stdout = log.with_extension("out");
            let (process, ready) =
                Process::spawn_replica(&mut self.palyrad(id), &replica.dir, &log, Some(&stdout))?;
            process.write_pid(&self.dir, &replica.name)?;
            starting.push((id, process, ready));
        }
        for (id, process, ready) in starting {
            ready.wait(READY).await?;
            self.running.insert(id, process);
        }
        Ok(())
    }

    /// Starts an agent or another helper process, with its output in `logs/NAME.log`.
    pub fn spawn(&self, name: &str, command: &mut Command) -> Result<Process> {
        let process = Process::spawn(command, &self.dir.join(format!("logs/{name}.log")))?;
        process.write_pid(&self.dir, name)?;
        Ok(process)
    }

    fn take(&mut self, id: u64) -> Result<Process> {
        let process = self.running.remove(&id);
        process.with_context(|| format!("replica {id} is not running"))
    }

    /// Kills a replica with SIGKILL. Returns the time at which the signal was sent.
    pub async fn kill(&mut self, id: u64) -> Result<Instant> {
        self.take(id)?.kill().await
    }

    /// Stops a replica with SIGTERM and checks that it exits with code 0.
    pub async fn terminate(&mut self, id: u64) -> Result<()> {
        self.take(id)?.terminate(STOP).await
    }

    /// Stops all running replicas with SIGTERM.
    pub async fn stop(&mut self) -> Result<()> {
        while let Some((_, mut process)) = self.running.pop_first() {
            process.terminate(STOP).await?;
        }
        Ok(())
    }

    /// Like [`Cluster::stop`], but signals all replicas at the same time.
    pub async fn stop_together(&mut self) -> Result<()> {
        let running = std::mem::take(&mut self.running).into_values();
        let stops = running.map(|mut process| async move { process.terminate(STOP).await });
        tokio::task::JoinSet::from_iter(stops)
            .join_all()
            .await
            .into_iter()
            .collect()
    }

    /// Stops all replicas and starts them again, so that their caches are empty.
    pub async fn restart_all(&mut self) -> Result<()> {
        self.stop().await?;
        for id in self.ids() {
            self.start_replica(id).await?;
        }
        self.settled(Duration::from_secs(120)).await.map(drop)
    }

    /// Waits until there is a leader and every running replica is a reachable voter that has caught up.
    pub async fn settled(&self, within: Duration) -> Result<StatusResponse> {
        let client = self.client()?.with_timeout(Duration::from_secs(5));
        let settled = crate::retry(within, Duration::from_millis(50), || async {
            let status = client.status().await?;
            ensure!(is_settled(&status, self.running.len()), describe(&status));
            Ok(status)
        });
        let (seconds, dir) = (within.as_secs(), self.dir.display());
        let late = || format!("the cluster did not settle within {seconds} s (see {dir}/logs)");
        settled.await.with_context(late)
    }

    /// Builds a `palyra` command that runs as the first operator, in the network of replica 1.
    #[must_use]
    pub fn palyra(&self) -> Command {
        let mut command = process::command(&self.programs.palyra, &self.replica(1).prefix);
        command.env("PALYRA_HOME", self.operator_home());
        command
    }

    /// Builds a `palyrad` command that runs in the network of replica `id`.
    #[must_use]
    pub fn palyrad(&self, id: u64) -> Command {
        process::command(&self.programs.palyrad, &self.replica(id).prefix)
    }

    /// Creates a client of all replicas, authenticated as the first operator.
    pub fn client(&self) -> Result<Client> {
        self.client_of(&self.ids())
    }

    /// Creates a client of the given replicas, authenticated as the first operator.
    pub fn client_of(&self, ids: &[u64]) -> Result<Client> {
        replica::client(&self.operator()?, ids.iter().map(|id| self.node_address(*id)))
    }

    /// Loads the first operator's credential.
    pub fn operator(&self) -> Result<Credential> {
        replica::operator(&self.operator_home())
    }

    /// Returns the first operator's `PALYRA_HOME`.
    #[must_use]
    pub fn operator_home(&self) -> PathBuf {
        self.dir.join("operator")
    }

    /// Returns the ids of all replicas, running or not.
    #[must_use]
    pub fn ids(&self) -> Vec<u64> {
        (1..=self.size).collect()
    }

    /// Returns the replica id and process id of each running replica.
    #[must_use]
    pub fn pids(&self) -> Vec<(u64, u32)> {
        let pid = |(id, process): (&u64, &Process)| Some((*id, process.child.id()?));
        self.running.iter().filter_map(pid).collect()
    }

    /// Returns the location of replica `id`, which need not have joined yet.
    #[must_use]
    pub fn replica(&self, id: u64) -> Replica {
        self.network.replica(id, self.dir.join(format!("r{id}")))
    }

    /// Returns the file that receives a replica's standard error.
    #[must_use]
    pub fn log_file(&self, id: u64) -> PathBuf {
        self.dir.join(format!("logs/r{id}.err"))
    }

    /// Returns a replica's gRPC address for nodes and operators.
    #[must_use]
    pub fn node_address(&self, id: u64) -> String {
        self.replica(id).address(1)
    }

    /// Returns the addresses at which nodes reach all replicas over `transport`.
    #[must_use]
    pub fn addresses(&self, transport: Transport) -> Vec<String> {
        let address = |id| self.replica(id).node_address(transport);
        (1..=self.size).map(address).collect()
    }

    /// Returns a replica's enrolment address.
    #[must_use]
    pub fn enrol_address(&self, id: u64) -> String {
        self.replica(id).address(2)
    }

    /// Returns a replica's QUIC address for nodes.
    #[must_use]
    pub fn quic_address(&self, id: u64) -> String {
        self.replica(id).address(3)
    }

    /// Returns the directory that holds the cluster's data directories and logs.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Prevents deletion of a temporary directory, and returns its path.
    pub fn keep(&mut self) -> PathBuf {
        let temporary = self.temporary.take();
        temporary.map_or_else(|| self.dir.clone(), tempfile::TempDir::keep)
    }
}

/// Returns the highest log index that any replica has applied.
#[must_use]
pub fn applied(status: &StatusResponse) -> u64 {
    let indexes = status.replicas.iter().map(|replica| replica.applied_index);
    indexes.max().unwrap_or(0)
}

fn is_settled(status: &StatusResponse, running: usize) -> bool {
    let reachable = || status.replicas.iter().filter(|replica| replica.reachable);
    let newest = reachable().map(|replica| replica.applied_index).max();
    status.leader_id != 0
        && usize::try_from(status.voters).is_ok_and(|voters| voters >= running)
        && reachable().count() == running
        && reachable().all(|replica| replica.status == "voter")
        && reachable().all(|replica| Some(replica.applied_index + MAX_LAG) >= newest)
}

fn describe(status: &StatusResponse) -> String {
    let replicas: Vec<String> = status
        .replicas
        .iter()
        .map(|replica| format!("{} {} at {}", replica.name, replica.role, replica.applied_index))
        .collect();
    format!("leader {}, {}", status.leader_id, replicas.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use palyra_proto::cluster::v1::ReplicaStatus;

    #[test]
    fn cluster_is_settled_when_all_running_replicas_are_voters_and_up_to_date() {
        let replica = |applied_index| ReplicaStatus {
            status: "voter".to_owned(),
            applied_index,
            reachable: applied_index > 0,
            ..Default::default()
        };
        let status = |leader_id, applied: [u64; 3]| StatusResponse {
            leader_id,
            voters: 3,
            replicas: applied.map(replica).into(),
            ..Default::default()
        };
        assert!(is_settled(&status(1, [900, 1000, 990]), 3));
        assert!(!is_settled(&status(1, [1000, 700, 990]), 3));
        assert!(!is_settled(&status(1, [1000, 0, 990]), 3));
        assert!(is_settled(&status(1, [1000, 0, 990]), 2));
        assert!(!is_settled(&status(0, [900, 1000, 990]), 3));
    }
}
