//! `palyra notify`: manages receivers, to which the cluster sends events or journal rows.

mod create;
mod view;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::notify::v1 as wire;

use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::global::Global;
use crate::shared::output::time::{millis, span};
use crate::shared::output::{Source, note};

/// The subcommands of `palyra notify`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a receiver: an address that gets a message when something needs attention
    #[command(visible_alias = "add", after_help = create::HELP)]
    Create(Box<create::Create>),
    /// List receivers, with their state and unsent messages
    #[command(visible_alias = "list", after_help = "Example:\n  palyra notify ls -o wide")]
    Ls,
    /// Show a receiver's settings and its oldest unsent messages
    #[command(visible_aliases = ["describe", "show"], after_help = "Example:\n  palyra notify get ops")]
    Get {
        /// The receiver's name
        name: String,
    },
    /// Send a test message now, and show the receiver's answer. Exits with 14 if it was not delivered
    #[command(after_help = "Example:\n  palyra notify test ops")]
    Test {
        /// The receiver's name
        name: String,
    },
    /// Stop sending to a receiver. It keeps its place in the journal and its unsent messages
    #[command(after_help = "Example:\n  palyra notify pause ops --reason maintenance")]
    Pause(Named),
    /// Resume a paused or suspended receiver where it stopped. You become the owner of a suspended one
    #[command(after_help = "Example:\n  palyra notify resume ops")]
    Resume(Named),
    /// Replace the signing secret. For a time, each message has a signature of the old and of the new one
    #[command(
        visible_alias = "rotate-secret",
        after_help = "Example:\n  palyra notify rotate ops --overlap 1h"
    )]
    Rotate {
        /// The receiver's name
        name: String,
        /// A file with the new secret, or - for standard input. Default: generate one, and show it once
        #[arg(long, value_name = "FILE")]
        secret_file: Option<PathBuf>,
        /// How long the old secret also signs, up to 30d. Use 0s after a leak. Default: 24h
        #[arg(long, value_name = "DURATION", value_parser = create::parse_time)]
        overlap: Option<Duration>,
    },
    /// Delete a receiver and its unsent messages. The cluster tries once to tell it so
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra notify rm ops")]
    Rm(Named),
}

/// A receiver's name, and the reason for the action.
#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The receiver's name
    name: String,
    /// The reason, recorded in the journal
    #[arg(long)]
    reason: Option<String>,
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let done = ask(global, &session.client, verb).await;
    session.close().await;
    done
}

async fn ask(global: &Global, client: &Client, verb: Verb) -> Result {
    let request = |it: Named| wire::ReceiverRequest {
        request_id: global.request_id(),
        name: it.name,
        reason: it.reason.unwrap_or_default(),
    };
    let change = match verb {
        Verb::Ls => {
            let answer = client.list_receivers(Default::default()).await?;
            return view::list(global, &answer.receivers, answer.read.into());
        }
        Verb::Get { name } => {
            let request = wire::GetReceiverRequest { read: None, name };
            return view::describe(global, &client.get_receiver(request).await?);
        }
        Verb::Test { name } => return test(global, client, request(Named { name, reason: None })).await,
        Verb::Rm(named) => {
            let name = named.name.clone();
            let change = client.remove_receiver(request(named)).await?;
            let shown = serde_json::json!({ "name": name, "notes": change.notes });
            (global.out()).one(&shown, change.write.into(), &[("removed", name)])?;
            change.notes.iter().for_each(|text| note(text));
            return Ok(());
        }
        Verb::Create(options) => return options.run(global, client).await,
        Verb::Pause(named) => client.pause_receiver(request(named)).await?,
        Verb::Resume(named) => client.resume_receiver(request(named)).await?,
        Verb::Rotate {
            name,
            secret_file,
            overlap,
        } => {
            let request = wire::RotateReceiverSecretRequest {
                request_id: global.request_id(),
                name,
                secret: create::read_secret(secret_file.as_deref())?,
                overlap_ms: overlap.map(millis),
            };
            client.rotate_receiver_secret(request).await?
        }
    };
    view::change(global, &change)
}

async fn test(global: &Global, client: &Client, request: wire::ReceiverRequest) -> Result {
    let name = request.name.clone();
    let answer = client.test_receiver(request).await?;
    let status = Some(answer.status).filter(|status| *status != 0);
    let facts = [
        (if answer.delivered { "delivered" } else { "failed" }, name),
        ("status", status.map(|it| it.to_string()).unwrap_or_default()),
        ("answer", answer.answer.clone()),
        ("took", span(answer.took_ms)),
        ("message", answer.message_id.clone()),
    ];
    global.out().message(&answer, Source::default(), &facts)?;
    if answer.answer.contains("`allow_private`") {
        note("next: create the receiver again, with --replace and --allow-private ADDRESS");
    }
    if answer.delivered {
        Ok(())
    } else {
        Err(Failure::Silent(PROBLEMS))
    }
}
