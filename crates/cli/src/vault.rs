//! `palyra vault`: the key encryption key (KEK), its rotation, and its copy for the safe.

mod kek;

use std::time::{Duration, Instant};

use clap::Subcommand;
use palyra_client::{Client, wall_ms};
use palyra_proto::vault::v1 as wire;
use serde_json::json;

use crate::failure::{Failure, PROBLEMS, Result};
use crate::output::note;
use crate::output::time::Moment;
use crate::session::Global;

/// How long a step waits for the replicas, so that the next can follow it in a script.
const SETTLE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(200);

/// What can be done about the KEK.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Shows which key seals, and how far a rekey is
    #[command(after_help = "Example:\n  palyra vault status")]
    Status,
    /// Replaces the key encryption key while the cluster runs
    #[command(subcommand)]
    Rekey(Step),
    /// Makes and checks a copy of the key encryption key
    #[command(subcommand)]
    Kek(kek::Verb),
}

/// The steps of a rekey.
#[derive(Debug, Subcommand)]
pub(crate) enum Step {
    /// Draws a new key, which every replica stores beside the old one
    #[command(after_help = "Example:\n  palyra vault rekey begin --reason yearly")]
    Begin {
        /// Why; kept in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
    /// Seals everything under the new key, and retires the old one
    #[command(after_help = "Example:\n  palyra vault rekey advance")]
    Advance {
        /// Go on with a majority; the others fetch the key when they are back
        #[arg(long)]
        force: bool,
        /// Why; kept in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
    /// Gives up a new key that is not in use yet
    #[command(alias = "revert", after_help = "Example:\n  palyra vault rekey abort")]
    Abort {
        /// Why; kept in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
}

/// Runs one verb.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Status => {
            let status = client.get_vault(Default::default()).await?;
            tell(global, &status)?;
            if status.unreadable > 0 {
                return Err(Failure::Silent(PROBLEMS));
            }
        }
        Verb::Rekey(step) => {
            let wait = match step {
                Step::Advance { force: true, .. } => Duration::ZERO,
                _ => SETTLE,
            };
            take(client, global.request_id(), step).await?;
            match settled(client, wait).await {
                Ok(status) => tell(global, &status)?,
                Err(_) => note("the step was taken; see how far the replicas are: palyra vault status"),
            }
        }
        Verb::Kek(verb) => kek::run(global, client, verb).await?,
    }
    session.close().await;
    Ok(())
}

async fn take(client: &Client, request_id: String, step: Step) -> Result {
    match step {
        Step::Begin { reason } => {
            client
                .begin_rekey(wire::BeginRekeyRequest { request_id, reason })
                .await?;
        }
        Step::Advance { force, reason } => {
            client
                .advance_rekey(wire::AdvanceRekeyRequest {
                    request_id,
                    force,
                    reason,
                })
                .await?;
        }
        Step::Abort { reason } => {
            client
                .abort_rekey(wire::AbortRekeyRequest { request_id, reason })
                .await?;
        }
    }
    Ok(())
}

/// The status once the replicas have done their part, or after `wait`.
async fn settled(client: &Client, wait: Duration) -> Result<wire::GetVaultResponse> {
    let begun = Instant::now();
    loop {
        let status = client.get_vault(Default::default()).await?;
        if (status.phase != "reseal" && !is_missing(&status)) || begun.elapsed() >= wait {
            return Ok(status);
        }
        tokio::time::sleep(POLL).await;
    }
}

fn is_missing(status: &wire::GetVaultResponse) -> bool {
    status.replicas.iter().any(|one| one.status == "missing")
}

fn tell(global: &Global, status: &wire::GetVaultResponse) -> Result {
    let next = match status.phase.as_str() {
        "distribute" if !status.exported => {
            "palyra vault kek export --next --out FILE; palyra vault rekey advance"
        }
        _ if is_missing(status) => "start the replicas that miss the key, or read their logs",
        "distribute" => "palyra vault rekey advance",
        _ if !status.exported => "keep a copy: palyra vault kek export --out FILE",
        _ => "",
    };
    let count = |blobs: u64| {
        if blobs == 0 {
            String::new()
        } else {
            blobs.to_string()
        }
    };
    let (mut told, mut replicas) = (Vec::new(), Vec::new());
    for one in &status.replicas {
        told.push(format!("{} {}", one.name, one.status));
        replicas.push(json!({ "id": one.replica_id, "name": one.name, "status": one.status }));
    }
    let rekeyed_at = Moment(status.rekeyed_at_ms);
    let facts = [
        ("key", status.kek_id.clone()),
        ("new key", status.next_kek_id.clone()),
        ("phase", status.phase.clone()),
        ("rekeyed", rekeyed_at.told(wall_ms())),
        ("replicas", told.join(", ")),
        ("to reseal", count(status.to_reseal)),
        ("unreadable", count(status.unreadable)),
        ("next", next.to_owned()),
    ];
    let item = json!({
        "kek_id": status.kek_id,
        "next_kek_id": status.next_kek_id,
        "phase": status.phase,
        "rekeyed_at": rekeyed_at,
        "replicas": replicas,
        "to_reseal": status.to_reseal,
        "unreadable": status.unreadable,
        "exported": status.exported,
    });
    global.out().one(&item, status.read.into(), &facts)
}
