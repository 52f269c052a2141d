//! How a cluster is born: the first replica makes it, the others join by token, each is started with this run's
//! settings.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use palyra_client::new_ulid;
use palyra_proto::cluster::v1::{RemoveReplicaRequest, StatusResponse};
use palyra_testkit::{process, retry};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::launch::prefixed;
use super::{Cluster, Member, State};
use crate::net::Seat;

/// For a call of the operator while the cluster is well.
const CALL: Duration = Duration::from_secs(20);
/// For a replica to be admitted; its program tries several times.
const JOIN: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(50);
/// Between two requests to remove a replica.
const AGAIN: Duration = Duration::from_millis(500);

impl Cluster {
    /// Makes a cluster of `count` voters.
    ///
    /// # Errors
    /// When a step fails, with what its program said.
    pub async fn bootstrap(&self, count: u64) -> Result<()> {
        self.enlist(1).await?;
        self.replica(1)
            .init(self.command(&self.programs.palyra, &[]))
            .await?;
        self.configure(1)?;
        self.start(1).await?;
        for id in 2..=count {
            self.join(id).await?;
        }
        self.settled(Duration::from_secs(60)).await?;
        Ok(())
    }

    /// Makes a cluster of one new replica from the survivor's folder, and starts it. No replica may run.
    pub(crate) async fn recover(&self, survivor: u64) -> Result<()> {
        let (former, id) = (self.replicas(), self.next_id());
        self.enlist(id).await?;
        for old in former {
            self.strike_out(old)?;
        }
        let (replica, mut command) = (self.replica(id), self.command(&self.programs.palyra, &[]));
        command.args(["cluster", "recover"]).arg(self.folder(survivor));
        command.args(["--yes", "--advertise-host", &replica.host]);
        process::run(replica.add_flags(&mut command)).await?;
        let given = self.given_id(id)?;
        ensure!(given == id, "the recovery gave r{id} the id {given}");
        self.configure(id)?;
        self.start(id).await
    }

    /// Has a replica join that was never a member, and starts it. Its id must be the one that the cluster gives next.
    ///
    /// # Errors
    /// When a step fails. One that joined and does not start is a member all the same.
    pub async fn join(&self, id: u64) -> Result<()> {
        self.join_by(id, None).await
    }

    /// [`Cluster::join`], with the given token in place of a new one.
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

    /// After a join that nobody heard succeed: the cluster may have given the id away all the same, and then never
    /// gives it again; otherwise the next to join has it.
    async fn give_up(&self, id: u64) -> Result<()> {
        self.strike_out(id)?;
        if !self.dismiss(id).await? {
            self.with(id, |member| member.state = State::Vacant)?;
        }
        Ok(())
    }

    /// Has the cluster remove a replica that nobody will ever start, as its operator would. Answers whether the cluster
    /// may have admitted it: without a leader nobody knows.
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

    /// Asks the others to remove a replica until they answer, for so long at most.
    ///
    /// # Errors
    /// The last refusal. It may have been removed all the same.
    pub async fn remove(&self, id: u64, within: Duration) -> Result<()> {
        let members = self.replicas();
        let others: Vec<u64> = members.into_iter().filter(|other| *other != id).collect();
        let client = self.client(&others, CALL)?;
        let request = RemoveReplicaRequest {
            replica_id: id,
            force: true,
            // One request, asked for until it is answered.
            request_id: new_ulid(),
        };
        let remove = || async { Ok(client.remove_replica(request.clone()).await.map(drop)?) };
        let removed = retry(within, AGAIN, remove).await;
        removed.with_context(|| format!("r{id} can't be removed"))
    }

    /// After a join that got another id than it has a seat for: an earlier one that was given up went through after
    /// all. None of these ids is ever given again.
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

    /// Gives a replica its seat, without a folder yet.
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
            launch,
            doubted: false,
            excuses: Arc::default(),
        };
        self.members().insert(id, member);
        Ok(())
    }

    /// Marks a replica as removed; its process must have been ended.
    ///
    /// # Errors
    /// When there is no such replica.
    pub fn strike_out(&self, id: u64) -> Result<()> {
        self.with(id, |member| member.state = State::Removed)
    }

    /// Takes [`Cluster::strike_out`] back.
    ///
    /// # Errors
    /// When there is no such replica.
    pub fn reinstate(&self, id: u64) -> Result<()> {
        self.with(id, |member| member.state = State::Down)
    }

    /// Says that a removal was asked for and nobody knows whether it was done.
    ///
    /// # Errors
    /// When there is no such replica.
    pub fn doubt(&self, id: u64) -> Result<()> {
        self.with(id, |member| member.doubted = true)
    }

    /// Strikes out those whose removal was in doubt and that the cluster does not name any more.
    async fn end_doubts(&self, status: &StatusResponse) -> Result<()> {
        for id in unnamed(status, &self.replicas()) {
            if self.with(id, |member| member.doubted)? {
                // It may have stopped by itself.
                drop(self.kill(id).await);
                self.strike_out(id)?;
            }
        }
        Ok(())
    }

    /// The id that a replica's configuration has.
    fn given_id(&self, id: u64) -> Result<u64> {
        Ok(u64::try_from(self.replica(id).config_number("replica", "id")?)?)
    }

    /// Puts this run's settings into a replica's configuration.
    fn configure(&self, id: u64) -> Result<()> {
        let replica = self.replica(id);
        let mut config = replica.config_with(&self.settings)?;
        // The harness looks at it from its own seat.
        let listen = config
            .entry("listen")
            .or_insert_with(|| toml::Table::new().into());
        if let Some(listen) = listen.as_table_mut() {
            listen.insert("metrics".to_owned(), replica.address(5).into());
        }
        // The rest of the folder is the product's to make durable; this is the harness's.
        crate::disk::write_durably(&replica.config_file(), &config.to_string())
    }

    /// Waits until all replicas that run are voters, can be reached, agree on a leader and have applied what was
    /// applied anywhere when this began.
    ///
    /// # Errors
    /// When that is not so within that time, with what is missing.
    pub async fn settled(&self, within: Duration) -> Result<StatusResponse> {
        let client = self.client_of_all(Duration::from_secs(3))?;
        let until = Instant::now() + within;
        let mut wanted = None;
        loop {
            let last = match client.status().await {
                Ok(status) => {
                    self.end_doubts(&status).await?;
                    let wanted = *wanted.get_or_insert(palyra_testkit::applied(&status));
                    match unsettled(&status, &self.replicas(), wanted) {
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

    /// Runs a command of `palyra` as the first operator, from the clients' seat. Answers what it printed.
    ///
    /// # Errors
    /// When it fails, with what it said.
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

/// Those that the cluster does not name; nobody while it does not know who leads.
fn unnamed(status: &StatusResponse, members: &[u64]) -> Vec<u64> {
    let named = |id: &u64| status.leader_id == 0 || status.replicas.iter().any(|replica| replica.id == *id);
    members.iter().copied().filter(|id| !named(id)).collect()
}

/// What is missing.
fn unsettled(status: &StatusResponse, members: &[u64], wanted: u64) -> Option<String> {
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
        if replica.status != "voter" {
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

    #[test]
    fn what_is_missing_is_named() {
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
            |status: &StatusResponse, members: &[u64]| unsettled(status, members, 9).unwrap_or_default();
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
        status.leader_id = 0;
        assert_eq!(says(&status, &[1]), "there is no leader");
    }
}
