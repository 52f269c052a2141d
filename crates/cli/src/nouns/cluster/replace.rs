//! `palyra cluster replace`: removes a dead replica, and creates the join token and commands for its successor.
//!
//! The next step is derived only from the cluster's status. So repeating the command resumes after any interruption,
//! and never removes the successor.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use palyra_client::{Class, Client, Error, new_ulid, wall_ms};
use palyra_pki::{Address, layout};
use palyra_proto::cluster::v1::{RemoveReplicaRequest, RemovedReplica, ReplicaStatus, StatusResponse};
use palyra_types::limits::{JOIN_TOKEN_TTL_MAX, JOIN_TOKEN_TTL_MIN};
use serde::Serialize;

use super::quorum::{advice, majority, present};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::hint::quoted;
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Source, confirm, note};
use crate::shared::values::parse_host;

/// The options of `palyra cluster replace`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Args {
    /// Name or id of the dead replica
    replica: String,
    /// The new replica's name. Default: the old replica's name
    #[arg(long)]
    name: Option<String>,
    /// The host that others use to reach the new machine. Default: the old replica's host
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    advertise_host: Option<String>,
    /// The data directory on the new machine. Default: /var/lib/palyra/NAME
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// How long the join token is valid, from 30s to 24h. Default: 1h
    #[arg(long, value_parser = parse_limit, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// Remove the old replica without asking for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// The next step of a replacement.
#[derive(Debug, PartialEq)]
enum Step {
    Remove,
    Mint,
    /// The replacement replica has joined. Holds its id and status.
    Joined(u64, String),
}

#[derive(Debug, Default, Serialize)]
struct Replaced {
    name: String,
    removed_id: u64,
    successor_id: Option<u64>,
    token: Option<String>,
    expires_at: Option<Moment>,
    commands: Vec<String>,
}

fn refusal(code: &str, class: Class, message: String, next: String) -> Failure {
    let code = code.to_owned();
    Error {
        code,
        ..Error::local(class, message, next)
    }
    .into()
}

/// Finds the replica to replace, and the next step of its replacement.
fn plan(status: &StatusResponse, args: &Args) -> Result<(RemovedReplica, Step)> {
    let asked = args.replica.trim().to_lowercase();
    let is_selected = |id: u64, name: &str| asked.parse().map_or(name == asked, |asked: u64| asked == id);
    let member = status
        .replicas
        .iter()
        .find(|member| is_selected(member.id, &member.name));
    let removed = status.removed.iter().find(|old| is_selected(old.id, &old.name));
    // A member with the name of a removed replica is its replacement, unless it has started before and is now down.
    let is_successor =
        |member: &ReplicaStatus| removed.is_some() && (member.feature_level == 0 || runs(member));
    if let Some(member) = member.filter(|member| !is_successor(member)) {
        check_removal(status, member)?;
        let old = RemovedReplica {
            id: member.id,
            name: member.name.clone(),
            node_addr: member.node_addr.clone(),
            settings: super::settings::of(member),
        };
        return Ok((old, Step::Remove));
    }
    let Some(old) = removed else {
        let names: Vec<&str> = status
            .replicas
            .iter()
            .map(|member| member.name.as_str())
            .collect();
        let message = format!(
            "replica {asked:?} not found; the replicas are {}",
            names.join(", ")
        );
        let next = "if it is removed already: palyra cluster join-token --name NAME";
        return Err(Failure::local(Class::NotFound, message, next));
    };
    let name = args.name.as_ref().unwrap_or(&old.name);
    let successor = member.or_else(|| {
        status
            .replicas
            .iter()
            .find(|new| new.name == *name && new.id > old.id)
    });
    // The status `allocated` means that an unfinished join only reserved the name. The next join reuses it.
    let joined = successor.filter(|new| new.status != "allocated");
    Ok((
        old.clone(),
        joined.map_or(Step::Mint, |new| Step::Joined(new.id, new.status.clone())),
    ))
}

/// Whether the replica is running. Checks `role`, because first-release replicas drop newer fields when forwarding.
fn runs(replica: &ReplicaStatus) -> bool {
    replica.reachable && replica.role != "diverged"
}

fn check_removal(status: &StatusResponse, old: &ReplicaStatus) -> Result {
    let (name, voters, present) = (&old.name, status.voters, present(status));
    let numbers = format!(
        "{present} of {voters} voters are active, and a majority is {}",
        majority(voters)
    );
    if present < majority(voters) {
        let message = format!("{name} cannot be replaced: {numbers}");
        let next = "bring another voter back; if they are permanently lost: palyra cluster recover --help";
        return Err(refusal("E1502", Class::Unavailable, message, next.to_owned()));
    }
    if runs(old) {
        let message = format!("{name} (replica {}) is still running; {numbers}", old.id);
        let next = format!(
            "stop it first; or let a new one join (palyra cluster join-token --name NAME), then: palyra cluster \
             remove-replica {name}"
        );
        return Err(refusal("E1501", Class::Precondition, message, next));
    }
    Ok(())
}

/// The commands that join and start the successor, with the ports of the old replica.
fn commands(args: &Args, name: &str, old: &Address, token: &str) -> Vec<String> {
    let host = args
        .advertise_host
        .as_deref()
        .unwrap_or(old.host())
        .trim_matches(['[', ']']);
    let listen = match host.parse::<IpAddr>() {
        Ok(address) if address.is_loopback() => host,
        Ok(IpAddr::V6(_)) => "::",
        Err(_) if host == "localhost" => "127.0.0.1",
        _ => "0.0.0.0",
    };
    // The advertised port may be a proxy's (such as 443), so use the default if it is outside a replica's port range.
    let port = match old.port().saturating_sub(layout::NODE_PORT) {
        port @ 1024..=65530 => port,
        _ => layout::BASE_PORT,
    };
    let dir = args
        .data_dir
        .clone()
        .unwrap_or_else(|| PathBuf::from("/var/lib/palyra").join(name));
    vec![
        // The shell's built-in `echo` keeps the token out of the process list.
        format!(
            "echo {token} | palyrad join --token-file - --data-dir {} --name {name} --base-port {port} \
             --listen-host {listen} --advertise-host {host}",
            quoted(&dir)
        ),
        format!("palyrad run --config {}", quoted(&dir.join("palyrad.toml"))),
    ]
}

async fn remove(client: &Client, old: &RemovedReplica) -> Result {
    // Force the removal: a dead replica adds no fault tolerance. The cluster still checks that a quorum remains.
    let request = RemoveReplicaRequest {
        request_id: new_ulid(),
        replica_id: old.id,
        force: true,
    };
    let again = |_: &str| "run the same command again".to_owned();
    client
        .remove_replica(request)
        .await
        .map_err(|error| Failure::from(error).with_recheck(again))?;
    Ok(())
}

/// Asks for confirmation, then checks that the replica is still down: it may have come back in the meantime.
async fn make_sure(client: &Client, args: &Args, old: &RemovedReplica) -> Result {
    if !args.yes {
        let mut what = format!("{} (replica {}) will be removed permanently", old.name, old.id);
        if let Some(level) = super::upgrade::level_without(&client.status().await?, old.id) {
            what += &format!(
                ". The feature level then rises to {level} and no rollback is possible, unless you first pin it on \
                 another replica"
            );
        }
        confirm(&what, &format!("palyra cluster replace {} --yes", old.name))?;
    }
    let status = client.status().await?;
    let member = status.replicas.iter().find(|member| member.id == old.id);
    member.map_or(Ok(()), |member| check_removal(&status, member))
}

/// Runs the remaining steps of a replacement.
pub(super) async fn run(global: &Global, client: &Client, args: &Args) -> Result {
    let bounds = JOIN_TOKEN_TTL_MIN..=JOIN_TOKEN_TTL_MAX;
    if args.ttl.is_some_and(|ttl| !bounds.contains(&millis(ttl))) {
        return Err(Failure::usage("--ttl is out of range", "give 30s to 24h"));
    }
    let status = client.status().await?;
    let (old, step) = plan(&status, args)?;
    let name = args.name.clone().unwrap_or_else(|| old.name.clone());
    let mut replaced = Replaced {
        name: name.clone(),
        removed_id: old.id,
        ..Replaced::default()
    };
    let mut facts = vec![("removed", format!("{} (replica {})", old.name, old.id))];
    if let Step::Joined(id, standing) = step {
        replaced.successor_id = Some(id);
        let is_reserve = status.replicas.iter().any(|new| new.id == id && new.is_reserve());
        let hint = match standing.as_str() {
            "voter" => "nothing is left to do; to replace the successor",
            _ if is_reserve => "it catches up once its palyrad runs; to abandon it",
            _ => "it becomes a voter once its palyrad runs; to abandon it",
        };
        let next = format!("{hint}: palyra cluster replace {id}");
        facts.extend([("successor", format!("replica {id}, {standing}")), ("next", next)]);
        return global.out().one(&replaced, Source::from(status.read), &facts);
    }
    let address = Address::read(&old.node_addr, layout::BASE_PORT + layout::NODE_PORT)
        .map_err(|error| Failure::local(Class::Internal, error.told(), "palyra cluster status -o wide"))?;
    let mut minted = None;
    if step == Step::Remove {
        make_sure(client, args, &old).await?;
        // Create the token first, so that a rejected name removes nothing. The old name is free only after removal.
        // wait.
        if name != old.name {
            minted = Some(super::mint(global, client, &name, args.ttl, old.settings.clone()).await?);
        }
        remove(client, &old).await?;
    }
    let minted = match minted {
        Some(minted) => minted,
        None => super::mint(global, client, &name, args.ttl, old.settings.clone())
            .await
            .inspect_err(|_| {
                if global.output.is_table() {
                    note("the replica has been removed; repeat the command to continue")
                }
            })?,
    };
    let stays = |member: &ReplicaStatus| u32::from(member.status == "voter" && member.id != old.id);
    let left: u32 = status.replicas.iter().map(stays).sum();
    let expires_at = Moment(minted.expires_at_ms);
    replaced.commands = commands(args, &name, &address, &minted.token);
    facts.extend([
        (
            "voters",
            format!(
                "{left}, of which {} must run, until {name} has joined",
                majority(left)
            ),
        ),
        ("advice", advice(left + 1)),
        ("expires", expires_at.new_expiry_text(wall_ms())),
        (
            "next",
            format!("on the new machine:\n{}", replaced.commands.join("\n")),
        ),
    ]);
    (replaced.token, replaced.expires_at) = (Some(minted.token), Some(expires_at));
    global.out().one(&replaced, minted.write.into(), &facts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nouns::cluster::quorum::example;

    fn planned(status: &StatusResponse, replica: &str) -> Result<(RemovedReplica, Step)> {
        plan(
            status,
            &Args {
                replica: replica.to_owned(),
                ..Args::default()
            },
        )
    }

    #[test]
    fn replica_replacement_errors_report_the_number_of_active_voters() {
        let mut status = example(&[4, 4, 4]);
        let words =
            |status: &StatusResponse, replica| planned(status, replica).unwrap_err().words().to_owned();
        assert!(words(&status, "r2").contains("is still running; 3 of 3 voters"));
        assert!(words(&status, "r9").contains("the replicas are r1, r2, r3"));
        status.replicas[1].reachable = false;
        status.replicas[2].reachable = false;
        assert!(words(&status, "r2").ends_with("1 of 3 voters are active, and a majority is 2"));
    }

    #[test]
    fn repeating_cluster_replace_resumes_without_removing_the_new_replica() {
        let mut status = example(&[4, 4, 4]);
        status.replicas[2].reachable = false;
        let (old, first) = planned(&status, " R3").unwrap();
        assert_eq!((old.id, first), (3, Step::Remove));
        let step = |status: &StatusResponse, replica| planned(status, replica).unwrap().1;
        let mut new = status.replicas.pop().unwrap();
        status.removed.push(old);
        assert_eq!(step(&status, "r3"), Step::Mint);
        (new.id, new.feature_level, new.status) = (4, 0, "allocated".to_owned());
        status.replicas.push(new);
        assert_eq!(step(&status, "r3"), Step::Mint);
        status.replicas[2].status = "learner".to_owned();
        for replica in ["r3", "3"] {
            assert_eq!(step(&status, replica), Step::Joined(4, "learner".to_owned()));
        }
        assert_eq!(step(&status, "4"), Step::Remove, "it is given up by its id");
        status.replicas[2].feature_level = 4;
        assert_eq!(step(&status, "r3"), Step::Remove, "it has run, and died as well");
    }

    #[test]
    fn join_command_for_a_replacement_replica_reuses_the_old_address() {
        let args = Args {
            data_dir: Some("/my data".into()),
            ..Args::default()
        };
        for (old, end) in [
            (
                "a.example:443",
                "7440 --listen-host 0.0.0.0 --advertise-host a.example",
            ),
            (
                "[2001:db8::7]:8001",
                "8000 --listen-host :: --advertise-host 2001:db8::7",
            ),
        ] {
            let commands = commands(&args, "r2", &Address::read(old, 1).unwrap(), "T");
            assert!(commands[0].ends_with(end), "{commands:?}");
            assert_eq!(commands[1], "palyrad run --config '/my data/palyrad.toml'");
        }
    }
}
