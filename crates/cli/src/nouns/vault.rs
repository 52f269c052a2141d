//! `palyra vault`: shows, rotates and exports the key encryption key (KEK).

mod kek;

use std::time::{Duration, Instant};

use clap::Subcommand;
use palyra_client::{Client, wall_ms};
use palyra_proto::vault::v1 as wire;
use serde_json::json;

use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::time::Moment;

/// How long a rekey step waits for the replicas, so that a script can run the next step right after it.
const SETTLE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(200);

/// The subcommands of `palyra vault`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show the current key encryption key and the progress of any key rotation
    #[command(after_help = "Example:\n  palyra vault status")]
    Status,
    /// Rotate the key encryption key without downtime
    #[command(subcommand)]
    Rekey(Step),
    /// Export the key encryption key for safekeeping, or check such a copy
    #[command(subcommand)]
    Kek(kek::Verb),
}

/// The steps of a rekey (a rotation of the key encryption key).
#[derive(Debug, Subcommand)]
pub(crate) enum Step {
    /// Generate a new key encryption key, which every replica stores next to the old one
    #[command(after_help = "Example:\n  palyra vault rekey begin --reason yearly")]
    Begin {
        /// The reason, recorded in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
    /// Re-encrypt everything with the new key, and retire the old key
    #[command(after_help = "Example:\n  palyra vault rekey advance")]
    Advance {
        /// Continue once a majority of replicas has the new key. The others fetch it when they return
        #[arg(long)]
        force: bool,
        /// The reason, recorded in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
    /// Cancel the key rotation and discard the new key. Possible only before `advance`
    #[command(alias = "revert", after_help = "Example:\n  palyra vault rekey abort")]
    Abort {
        /// The reason, recorded in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
}

/// Runs a subcommand of `palyra vault`.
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
                Err(_) => note("the step was accepted; to check the replicas' progress: palyra vault status"),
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

/// Returns the status once the replicas have finished the step, or after `wait`.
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
        _ if is_missing(status) => {
            "check the logs of the replicas that lack the key, and start any that is down"
        }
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
    let (mut rendered, mut replicas) = (Vec::new(), Vec::new());
    for one in &status.replicas {
        rendered.push(format!("{} {}", one.name, one.status));
        replicas.push(json!({ "id": one.replica_id, "name": one.name, "status": one.status }));
    }
    let rekeyed_at = Moment(status.rekeyed_at_ms);
    let facts = [
        ("key", status.kek_id.clone()),
        ("new key", status.next_kek_id.clone()),
        ("phase", status.phase.clone()),
        ("rekeyed", rekeyed_at.to_text(wall_ms())),
        ("replicas", rendered.join(", ")),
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
