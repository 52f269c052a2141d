//! `palyra cluster`: bootstrap, status and membership.

mod drill;
pub(crate) mod fleet;
pub(crate) mod init;
mod join_tokens;
mod open;
pub(crate) mod quorum;
mod replace;
mod settings;
mod status;
pub(crate) mod upgrade;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client};
use palyra_proto::cluster::v1::{
    MintJoinTokenRequest, MintJoinTokenResponse, RemoveReplicaRequest, ReplicaSettings,
};
use serde::Serialize;

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Source, note};
use crate::shared::session::Session;
use crate::shared::values::parse_host;

/// The subcommands of `palyra cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a new cluster on this machine: its root CA, first replica and first admin. Does not start the replica
    #[command(
        after_help = "Example:\n  palyra cluster init --data-dir /var/lib/palyra/r1 --name r1\n  \
                            palyra cluster init --data-dir r1 --name r1 --listen-host 0.0.0.0 \
                            --advertise-host r1.example --context prod"
    )]
    Init(Init),
    /// Create a new cluster from the surviving data directories of a cluster that has lost its quorum
    #[command(
        after_help = "Example:\n  palyra cluster recover r1\n  palyra cluster recover r1 --data-dir r1-new"
    )]
    Recover(Box<crate::nouns::backup::recover::Recover>),
    /// End the hold of a restored cluster. With an audit export, first repeat the revocations made after the backup
    #[command(
        after_help = "Example:\n  palyra cluster open --audit-export audit --dry-run\n  \
                      palyra cluster open --audit-export audit\n\n\
                      Exits with 12, and leaves the cluster held, if a revocation fails, the export is incomplete, or \
                      it has changes that you must review."
    )]
    Open(open::Args),
    /// List replicas
    #[command(visible_alias = "list", after_help = "Example:\n  palyra cluster ls -o wide")]
    Ls,
    /// Show the cluster and its replicas
    #[command(
        visible_aliases = ["describe", "get"],
        after_help = "Example:\n  palyra cluster status -o wide\n  palyra cluster status --watch"
    )]
    Status {
        /// Print the status again on every change, until interrupted
        #[arg(short, long)]
        watch: bool,
    },
    /// Create a token that lets one new replica join the cluster, or list or revoke such tokens
    #[command(
        subcommand_negates_reqs = true,
        after_help = "Example:\n  palyra cluster join-token --name r2\n  palyra cluster join-token ls\n  \
                      palyra cluster join-token revoke r2"
    )]
    JoinToken {
        #[command(subcommand)]
        verb: Option<join_tokens::Verb>,
        /// The new replica's name. The token is valid only for this name
        #[arg(long, required = true)]
        name: Option<String>,
        /// How long the token is valid, from 30s to 24h. Default: 1h
        #[arg(long, value_parser = parse_limit, value_name = "DURATION")]
        ttl: Option<Duration>,
        #[command(flatten)]
        settings: settings::Options,
    },
    /// Set a replica's availability zone, kind, or preference for leadership
    #[command(after_help = "Example:\n  palyra cluster set r1 --az a --prefer-leader\n  \
                      palyra cluster set r4 --az b --kind standby")]
    Set(settings::Set),
    /// Cut replicas off for a limited time, and measure the effect on writes and nodes
    #[command(after_help = "Example:\n  palyra cluster drill --az a --for 60s\n  \
                      palyra cluster drill --replica r2 --for 20s\n\n\
                      Exits with 14 if a write was lost, or if writes, nodes or replicas did not return in time.")]
    Drill(drill::Args),
    /// Transfer the Raft leadership to another replica
    #[command(
        after_help = "Example:\n  palyra cluster transfer-leader --to r2\n  palyra cluster transfer-leader"
    )]
    TransferLeader {
        /// The name or id of the new leader. Default: the most up-to-date follower
        #[arg(long, value_name = "REPLICA")]
        to: Option<String>,
    },
    /// Permanently remove a replica from the cluster
    #[command(after_help = "Example:\n  palyra cluster remove-replica r3")]
    RemoveReplica {
        /// The name or id of the replica to remove
        replica: String,
        /// Remove the replica even if the cluster then cannot tolerate another failure
        #[arg(long)]
        force: bool,
    },
    /// Remove a dead replica and print the commands that start its replacement. Safe to repeat if interrupted
    #[command(after_help = "Example:\n  palyra cluster replace r2\n  \
                      palyra cluster replace r2 --name r4 --advertise-host r4.example --yes")]
    Replace(replace::Args),
    /// Get step-by-step guidance for a rolling upgrade
    #[command(subcommand)]
    Upgrade(upgrade::Verb),
    /// Make one replica take a Raft snapshot now. Choose the replica with --endpoint
    #[command(after_help = "Example:\n  palyra cluster snapshot --endpoint 127.0.0.1:7441")]
    Snapshot,
}

/// The options of `palyra cluster init`.
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// The first replica's data directory. It must be missing or empty
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// The first replica's name
    #[arg(long, default_value = "r1")]
    pub(crate) name: String,
    /// The address for the replica to listen on
    #[arg(long, value_name = "HOST", default_value = "127.0.0.1", value_parser = parse_host)]
    pub(crate) listen_host: String,
    /// The host that nodes, operators and other replicas connect to. Default: the value of --listen-host
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    pub(crate) advertise_host: Option<String>,
    /// The first of six ports. +0: HTTP API and console, +1: nodes and operators, +2: enrolment, +3: QUIC (UDP), +4:
    /// replicas, +5: metrics
    #[arg(long, value_name = "PORT", default_value_t = palyra_pki::layout::BASE_PORT)]
    pub(crate) base_port: u16,
    /// The name of the first operator, an admin
    #[arg(long, value_name = "NAME", default_value = "admin")]
    pub(crate) operator: String,
    /// The trust domain in all certificates. Default: palyra.<start of the cluster id>.internal
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) trust_domain: Option<String>,
    /// A command line that prints the key encryption key to use. It becomes kek.command, runs in the data directory,
    /// and the key is not written to disk. docs/guides/vault.md shows how to generate a key. Default: a new key in
    /// kek.key
    #[arg(long, value_name = "COMMAND")]
    pub(crate) kek_command: Option<String>,
}

/// Runs a subcommand of `palyra cluster`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    if let Verb::Recover(recover) = verb {
        return crate::nouns::backup::recover::run(global, &recover);
    }
    if let Verb::Init(init) = verb {
        return init::run(global, &init);
    }
    let session = global.open()?;
    match verb {
        Verb::Ls => status::list(global, &session).await?,
        Verb::Status { watch: true } => status::watch(global, &session).await?,
        Verb::Init(_) | Verb::Recover(_) | Verb::Status { .. } => status::once(global, &session).await?,
        Verb::JoinToken {
            verb,
            name,
            ttl,
            settings,
        } => match verb {
            None => join_token(global, &session, name.unwrap_or_default(), ttl, &settings).await?,
            Some(verb) if name.is_none() && ttl.is_none() && settings.to_wire().is_none() => {
                join_tokens::run(global, &session.client, verb).await?
            }
            Some(_) => {
                let message = "--name, --ttl and a replica's settings create a new token, and \
                               cannot be used with ls or revoke";
                return Err(Failure::usage(message, "palyra cluster join-token --help"));
            }
        },
        Verb::TransferLeader { to } => transfer_leader(global, &session.client, to.as_deref()).await?,
        Verb::RemoveReplica { replica, force } => {
            remove_replica(global, &session.client, &replica, force).await?
        }
        Verb::Set(args) => settings::set(global, &session.client, &args).await?,
        Verb::Drill(args) => drill::run(global, &session.client, &args).await?,
        Verb::Open(args) => open::run(global, &session.client, &args).await?,
        Verb::Replace(args) => replace::run(global, &session.client, &args).await?,
        Verb::Upgrade(upgrade::Verb::Status) => upgrade::status(global, &session).await?,
        Verb::Snapshot => {
            let answer = session.client.trigger_snapshot().await?;
            let made = Snapshot { index: answer.index };
            global
                .out()
                .plain(&made, &format!("snapshot at index {}\n", made.index))?;
        }
    }
    session.close().await;
    Ok(())
}

#[derive(Serialize)]
struct Snapshot {
    index: u64,
}

#[derive(Serialize)]
struct Token<'a> {
    token: &'a str,
    token_id: &'a str,
    name: &'a str,
    expires_at: Moment,
}

async fn mint(
    global: &Global,
    client: &Client,
    name: &str,
    ttl: Option<Duration>,
    settings: Option<ReplicaSettings>,
) -> Result<MintJoinTokenResponse> {
    if settings.is_some() {
        settings::require_support(client).await?;
    }
    let request = MintJoinTokenRequest {
        request_id: global.request_id(),
        name: name.to_owned(),
        ttl_ms: ttl.map_or(0, millis),
        settings,
    };
    let answer = client.mint_join_token(request).await?;
    if answer.token.is_empty() {
        let message =
            "the token was created, but the response that contained it was lost; it cannot be shown again";
        return Err(Failure::local(
            Class::Unknown,
            message,
            format!("palyra cluster join-token revoke {name}, and create another"),
        ));
    }
    Ok(answer)
}

async fn join_token(
    global: &Global,
    session: &Session,
    name: String,
    ttl: Option<Duration>,
    settings: &settings::Options,
) -> Result {
    let answer = mint(global, &session.client, &name, ttl, settings.to_wire()).await?;
    let expires_at = Moment(answer.expires_at_ms);
    let token = Token {
        token: &answer.token,
        token_id: &answer.token_id,
        name: &name,
        expires_at,
    };
    let facts = [
        ("token", answer.token.clone()),
        ("for", name.clone()),
        ("expires", expires_at.new_expiry_text(palyra_client::wall_ms())),
        (
            "next",
            format!("on the new machine: palyrad join --token TOKEN --data-dir DIR --name {name}"),
        ),
        ("then", "palyrad run --config DIR/palyrad.toml".to_owned()),
    ];
    global.out().one(&token, answer.write.into(), &facts)
}

#[derive(Serialize)]
struct Leader {
    leader_id: u64,
}

async fn transfer_leader(global: &Global, client: &Client, to: Option<&str>) -> Result {
    let to = match to {
        Some(replica) => replica_id(client, replica).await?,
        None => 0,
    };
    let look = |_: &str| "palyra cluster status".to_owned();
    let answer = client
        .transfer_leader(to)
        .await
        .map_err(|error| Failure::from(error).with_recheck(look))?;
    let leader = Leader {
        leader_id: answer.leader_id,
    };
    if to != 0 && to != leader.leader_id {
        note(&format!(
            "warning: replica {to} did not take over. See whether it is up: palyra cluster status"
        ));
    }
    global
        .out()
        .plain(&leader, &format!("leader: replica {}\n", leader.leader_id))
}

#[derive(Serialize)]
struct RemovedReplica {
    replica_id: u64,
}

async fn remove_replica(global: &Global, client: &Client, replica: &str, force: bool) -> Result {
    let replica_id = replica_id(client, replica).await?;
    let request = RemoveReplicaRequest {
        request_id: global.request_id(),
        replica_id,
        force,
    };
    let answer = client.remove_replica(request).await?;
    let facts = [
        ("removed", format!("replica {replica_id}")),
        (
            "next",
            "stop its palyrad and delete its data directory; it cannot rejoin".to_owned(),
        ),
    ];
    global
        .out()
        .one(&RemovedReplica { replica_id }, Source::from(answer.write), &facts)
}

/// Resolves a replica's name or id to its id.
pub(crate) async fn replica_id(client: &Client, replica: &str) -> Result<u64> {
    if let Ok(id) = replica.parse() {
        return Ok(id);
    }
    let replicas = client.status().await?.replicas;
    let found = replicas
        .iter()
        .find(|known| known.name.eq_ignore_ascii_case(replica.trim()) && known.status != "removed");
    found.map(|known| known.id).ok_or_else(|| {
        let names: Vec<&str> = replicas.iter().map(|known| known.name.as_str()).collect();
        let message = format!(
            "replica {replica:?} not found; the replicas are {}",
            names.join(", ")
        );
        Failure::local(Class::NotFound, message, "palyra cluster status")
    })
}
