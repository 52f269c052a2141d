//! Bootstraps a cluster and changes its membership: the first replica initialises it, and the others join by token.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use palyra_client::new_ulid;
use palyra_proto::cluster::v1::{RemoveReplicaRequest, StatusResponse};
use palyra_testkit::{process, retry};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::launch::prefixed;
use super::{Cluster, Member, Programs, State};
use crate::net::Seat;

/// Timeout for an operator's call to a healthy cluster.
const CALL: Duration = Duration::from_secs(20);
/// Timeout for a replica to join, including the program's own retries.
const JOIN: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(50);
/// Delay between attempts to remove a replica.
const AGAIN: Duration = Duration::from_millis(500);

impl Cluster {
    /// Creates a cluster of `count` voters. The first replica uses the programs `first`.
    ///
    /// # Errors
    /// When a step fails, with the program's output.
    pub async fn bootstrap(&self, count: u64, first: &Programs) -> Result<()> {
        self.enlist(1).await?;
        self.launch(1, |launch| launch.palyrad = Some(first.palyrad.clone()))?;
        self.replica(1).init(self.command(&first.palyra, &[])).await?;
        self.configure(1)?;
        self.start(1).await?;
        for id in 2..=count {
            self.join(id).await?;
        }
        self.settled(Duration::from_secs(60)).await?;
        Ok(())
    }

    /// Recovers a one-replica cluster from the survivor's data directory. No replica may be running. Returns the id of
    /// the new replica, which the caller starts, and the report of `palyra cluster recover`.
    pub(crate) async fn recover(&self, survivor: u64) -> Result<(u64, Value)> {
        let (former, id) = (self.replicas(), self.next_id());
        self.enlist(id).await?;
        for old in former {
            self.strike_out(old)?;
        }
        let (replica, mut command) = (self.replica(id), self.command(&self.programs.palyra, &[]));
        command.args(["cluster", "recover"]).arg(self.folder(survivor));
        command.args(["--yes", "-o", "json", "--advertise-host", &replica.host]);
        let report = process::run(replica.add_flags(&mut command)).await?;
        let given = self.given_id(id)?;
        ensure!(given == id, "the recovery gave r{id} the id {given}");
        self.configure(id)?;
        Ok((id, serde_json::from_str(&report)?))
    }

    /// Joins and starts a new replica. `id` must be the next id that the cluster assigns.
    ///
    /// # Errors
    /// When a step fails. A replica that joined but failed to start is still a member.
    pub async fn join(&self, id: u64) -> Result<()> {
        self.join_by(id, None).await
    }

    /// Like [`Cluster::join`], but uses `token`, if given, instead of creating a new join token.
    pub(crate) async fn join_by(&self, id: u64, token: Option<&str>) -> Result<()> {
        let replica = self.replica(id);
        let members: Vec<u64> = self.replicas();
        self.enlist(id).await?;
        let client = self.client(&members, CALL)?;
        let joined = async {
            let token = match token {
                Some(token) => token.to_owned(),
                None => replica.join_token(&client).await?,
            };
            let palyrad = self.command(&self.programs.palyrad, &replica.prefix);
            let output = replica.join(palyrad, &token).await?;
            ensure!(output.code == 0, "palyrad join failed: {}", output.err.trim());
            self.configure(id)?;
            let given = self.given_id(id)?;
            ensure!(given == id, "the cluster gave it the id {given}");
            Ok(())
        };
        let joined = timeout(JOIN, joined)
            .await
            .unwrap_or_else(|_| Err(anyhow!("not within {} s", JOIN.as_secs())));
        if joined.is_err() {
            match self.given_id(id) {
                Ok(given) if given > id => self.pass_over(id, given).await?,
                _ => self.give_up(id).await?,
            }
        }
        joined.with_context(|| format!("r{id} does not join"))?;
        self.start(id).await
    }

    /// Cleans up after a failed join. If the cluster admitted the replica anyway, its id is retired; otherwise the next
    /// join reuses it.
    async fn give_up(&self, id: u64) -> Result<()> {
        self.strike_out(id)?;
        if !self.dismiss(id).await? {
            self.with(id, |member| member.state = State::Vacant)?;
        }
        Ok(())
    }

    /// Removes a replica that will never start. Returns whether the cluster had admitted the replica, or true if no
    /// leader is available to ask.
    async fn dismiss(&self, id: u64) -> Result<bool> {
        let client = self.client_of_all(CALL)?;
        let until = Instant::now() + JOIN;
        while Instant::now() < until {
            match client.status().await {
                Ok(status) if status.leader_id != 0 => {
                    let admitted = status.replicas.iter().any(|replica| replica.id == id);
                    if admitted {
                        self.remove(id, JOIN).await?;
                    }
                    return Ok(admitted);
                }
                _ => sleep(POLL).await,
            }
        }
        Ok(true)
    }

    /// Asks the other replicas to remove `id`, retrying for up to `within`.
    ///
    /// # Errors
    /// The last error. The replica may have been removed anyway.
    pub async fn remove(&self, id: u64, within: Duration) -> Result<()> {
        let members = self.replicas();
        let others: Vec<u64> = members.into_iter().filter(|other| *other != id).collect();
        let client = self.client(&others, CALL)?;
        let request = RemoveReplicaRequest {
            replica_id: id,
            force: true,
            // All retries use the same request id.
            request_id: new_ulid(),
        };
        let remove = || async { Ok(client.remove_replica(request.clone()).await.map(drop)?) };
        let removed = retry(within, AGAIN, remove).await;
        removed.with_context(|| format!("r{id} can't be removed"))
    }

    /// Marks the ids `id..=given` as removed. A join gets a higher id than expected if an abandoned join succeeded.
    async fn pass_over(&self, id: u64, given: u64) -> Result<()> {
        for passed in id..=given {
            if passed != id {
                self.enlist(passed).await?;
            }
            self.strike_out(passed)?;
            self.dismiss(passed).await?;
        }
        Ok(())
    }

    /// Sets up a new replica's network, clocks and disk, but not its data directory.
    async fn enlist(&self, id: u64) -> Result<()> {
        if self.state(id) == State::Vacant {
            let folder = self.folder(id);
            if folder.exists() {
                std::fs::remove_dir_all(&folder)?;
            }
            return self.with(id, |member| member.state = State::Down);
        }
        ensure!(
            id < 200,
            "r{id}: a run has at most 199 replicas, removed ones included"
        );
        self.net.attach(Seat::Replica(id)).await?;
        let mut launch = super::Launch::default();
        self.clocks.equip(id, &mut launch)?;
        self.disks.make(id, &self.disk_folder(id))?;
        let member = Member {
            state: State::Down,
            child: None,
            starts: 0,
            refusals: 0,
            exit: None,
            launch,
            doubted: false,
            is_learner: false,
            excuses: Arc::default(),
        };
        self.members().insert(id, member);
        Ok(())
    }

    /// Marks a replica as removed. Its process must have exited.
    ///
    /// # Errors
    /// When there is no such replica.
    pub fn strike_out(&self, id: u64) -> Result<()> {
        self.with(id, |member| member.state = State::Removed)
    }

    /// Undoes [`Cluster::strike_out`].
    ///
    /// # Errors
    /// When there is no such replica.
    pub fn reinstate(&self, id: u64) -> Result<()> {
        self.with(id, |member| member.state = State::Down)
    }

    /// Records that a replica's removal was requested and its outcome is unknown.
    ///
    /// # Errors
    /// When there is no such replica.
    pub fn doubt(&self, id: u64) -> Result<()> {
        self.with(id, |member| member.doubted = true)
    }

    /// Marks a replica as removed if its removal had an unknown outcome and the cluster status does not list it.
    async fn end_doubts(&self, status: &StatusResponse) -> Result<()> {
        for id in unnamed(status, &self.replicas()) {
            if self.with(id, |member| member.doubted)? {
                // The replica may have exited already.
                drop(self.kill(id).await);
                self.strike_out(id)?;
            }
        }
        Ok(())
    }

    /// Reads the replica id from a replica's configuration file.
    fn given_id(&self, id: u64) -> Result<u64> {
        Ok(u64::try_from(self.replica(id).config_number("replica", "id")?)?)
    }

    /// Puts this run's settings into a replica's configuration.
    fn configure(&self, id: u64) -> Result<()> {
        let replica = self.replica(id);
        let mut config = replica.config_with(&self.settings)?;
        // The harness fetches metrics from outside the replica's namespace.
        let listen = config
            .entry("listen")
            .or_insert_with(|| toml::Table::new().into());
        if let Some(listen) = listen.as_table_mut() {
            listen.insert("metrics".to_owned(), replica.address(5).into());
        }
        // The harness wrote this file, so the harness must sync it. The product syncs the rest.
        crate::disk::write_durably(&replica.config_file(), &config.to_string())
    }

    /// Waits until there is a leader and all members are reachable and have caught up with the index applied at
    /// the start of this call. The [`Cluster::learners`] must have no vote, and all others must have one.
    ///
    /// # Errors
    /// On timeout, with the unmet condition.
    pub async fn settled(&self, within: Duration) -> Result<StatusResponse> {
        let client = self.client_of_all(Duration::from_secs(3))?;
        let until = Instant::now() + within;
        let mut wanted = None;
        loop {
            let last = match client.status().await {
                Ok(status) => {
                    self.end_doubts(&status).await?;
                    let wanted = *wanted.get_or_insert(palyra_testkit::applied(&status));
                    match unsettled(&status, &self.replicas(), &self.learners(), wanted) {
                        None => return Ok(status),
                        Some(why) => why,
                    }
                }
                Err(error) => error.to_string(),
            };
            ensure!(
                Instant::now() < until,
                "the cluster is not whole within {} s: {last}",
                within.as_secs()
            );
            sleep(POLL).await;
        }
    }

    /// Runs a `palyra` command as the first operator, from the clients' namespace. Returns its output.
    ///
    /// # Errors
    /// When the command fails, with its error output.
    pub async fn palyra(&self, arguments: &[&str]) -> Result<String> {
        process::run(self.command(&self.programs.palyra, &[]).args(arguments)).await
    }

    /// Builds a command that runs `program` through `prefix`, as the first operator.
    pub(crate) fn command(&self, program: &Path, prefix: &[String]) -> Command {
        let mut command = prefixed(program, prefix);
        command.env("PALYRA_HOME", self.operator_home());
        command
    }
}

/// Returns the `members` that the status does not list. Returns none if there is no leader.
fn unnamed(status: &StatusResponse, members: &[u64]) -> Vec<u64> {
    let named = |id: &u64| status.leader_id == 0 || status.replicas.iter().any(|replica| replica.id == *id);
    members.iter().copied().filter(|id| !named(id)).collect()
}

/// Returns why the cluster has not settled, or `None` if it has.
fn unsettled(status: &StatusResponse, members: &[u64], learners: &[u64], wanted: u64) -> Option<String> {
    if status.leader_id == 0 {
        return Some("there is no leader".to_owned());
    }
    for id in members {
        let Some(replica) = status.replicas.iter().find(|replica| replica.id == *id) else {
            return Some(format!("r{id} is no member"));
        };
        if !replica.reachable {
            return Some(format!("r{id} can't be reached"));
        }
        let expected = if learners.contains(id) { "learner" } else { "voter" };
        if replica.status != expected {
            return Some(format!("r{id} is {}", replica.status));
        }
        if replica.applied_index < wanted {
            return Some(format!("r{id} has applied {} of {wanted}", replica.applied_index));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use palyra_proto::cluster::v1::ReplicaStatus;

    #[tokio::test]
    async fn refused_start_is_known_before_the_supervisor_sees_the_exit() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = Cluster::new(crate::cluster::Parts {
            data: folder.path().to_owned(),
            logs: folder.path().to_owned(),
            programs: Programs {
                palyrad: "palyrad".into(),
                palyra: "palyra".into(),
            },
            settings: toml::Table::new(),
            net: crate::net::Net::new(None),
            clocks: crate::clock::Clocks::default(),
            disks: crate::disk::Disks::new(crate::disk::Medium::Dir, 1),
        })
        .unwrap();
        cluster.enlist(1).await.unwrap();
        for (script, accepted) in [("exit 7", 0), ("kill -KILL $$", 1)] {
            let wrap = ["sh", "-c", script].map(str::to_owned).to_vec();
            cluster.launch(1, |launch| launch.wrap = wrap).unwrap();
            cluster.start(1).await.unwrap_err();
            assert_eq!(cluster.accepted_starts(1), accepted, "{script}");
            assert!(!cluster.halt(1).await.unwrap());
            assert_eq!(cluster.state(1), State::Down);
        }
    }

    #[test]
    fn status_check_explains_why_the_cluster_is_not_ready() {
        let replica = |id, status: &str, applied_index| ReplicaStatus {
            id,
            status: status.to_owned(),
            reachable: true,
            applied_index,
            ..Default::default()
        };
        let mut status = StatusResponse {
            leader_id: 1,
            replicas: vec![replica(1, "voter", 9), replica(2, "voter", 8)],
            ..Default::default()
        };
        let says =
            |status: &StatusResponse, members: &[u64]| unsettled(status, members, &[], 9).unwrap_or_default();
        assert_eq!(says(&status, &[1, 2]), "r2 has applied 8 of 9");
        assert_eq!(says(&status, &[1]), "");
        assert_eq!(says(&status, &[3]), "r3 is no member");
        assert_eq!(unnamed(&status, &[1, 2, 3]), [3]);
        let nobody_leads = StatusResponse {
            leader_id: 0,
            ..status.clone()
        };
        assert!(unnamed(&nobody_leads, &[1, 2, 3]).is_empty());
        status.replicas[1] = replica(2, "learner", 9);
        assert_eq!(says(&status, &[2]), "r2 is learner");
        assert_eq!(unsettled(&status, &[1, 2], &[2], 9), None);
        assert_eq!(unsettled(&status, &[1], &[1], 9).unwrap(), "r1 is voter");
        status.leader_id = 0;
        assert_eq!(says(&status, &[1]), "there is no leader");
    }
}
