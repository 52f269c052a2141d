//! `palyra data`: saves the data of a deployment's services, and lists, downloads and restores the copies.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_bundle::saved::cipher::Decryptor;
use palyra_client::blob::{QUIET, Transfers};
use palyra_client::{Class, Client, wall_ms};
use palyra_proto::blob::v1::Holder;
use palyra_proto::data::v1::{self as wire, SaveSchedule, SavedCopy, SavedData};
use palyra_state::blobs::size_text;
use palyra_types::{Feature, duration};

use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text};
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Source, confirm, note};
use crate::shared::pages::Limit;
use crate::shared::values::parse_size;

/// The subcommands of `palyra data`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Save the data that a deployment's bundle names, on each of its machines and on a schedule
    #[command(
        after_help = "Example:\n  palyra data save till --every 1h --keep 3 --max-size 50MB\n\n\
        What you leave out keeps its value."
    )]
    Save(Save),
    /// List the machines that have saved data or should have some, with the age of the newest copy
    #[command(visible_alias = "list", after_help = "Example:\n  palyra data ls till")]
    Ls {
        /// List only the data of this bundle
        bundle: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show each copy of one machine
    #[command(after_help = "Example:\n  palyra data describe till till-1")]
    Describe(Named),
    /// Download and decrypt a copy, as a .tar.gz file
    #[command(after_help = "Example:\n  palyra data download till till-1 --out till-1.tar.gz")]
    Download {
        #[command(flatten)]
        which: Chosen,
        /// The file to create
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
    /// Have a machine replace its data with one of its copies. Its services are restarted
    #[command(after_help = "Example:\n  palyra data restore till till-1 --copy 9f86d081884c")]
    Restore {
        #[command(flatten)]
        which: Chosen,
        /// End the restore that waits instead. The machine keeps the data that it has, and saves them again
        #[arg(long, conflicts_with = "copy")]
        cancel: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Delete all copies of one machine, and end a restore that waits
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra data rm till till-1")]
    Rm {
        #[command(flatten)]
        which: Named,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

/// The options of `palyra data save`.
#[derive(Debug, Args)]
pub(crate) struct Save {
    /// The deployment's name
    deployment: String,
    /// The time between two copies, from 10s to 30d
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    every: Option<Duration>,
    /// How many copies of each machine are kept, up to 30. Default: 3
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// The size of the largest copy, after compression. Default: 100MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_max_size)]
    max_size: Option<u64>,
    /// Stop saving. The copies stay
    #[arg(long, conflicts_with_all = ["every", "keep", "max_size"])]
    off: bool,
}

/// The data of one bundle on one machine.
#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The bundle's name
    bundle: String,
    /// The machine, by name, id or id prefix. It may be revoked or removed
    node: String,
}

/// One copy.
#[derive(Debug, Args)]
pub(crate) struct Chosen {
    #[command(flatten)]
    of: Named,
    /// The start of the copy's digest, from `palyra data describe`. Default: the newest copy
    #[arg(long, value_name = "DIGEST")]
    copy: Option<String>,
}

fn parse_max_size(typed: &str) -> std::result::Result<u64, &'static str> {
    let size = parse_size(typed).filter(|size| *size > 0);
    size.ok_or("write a whole number above 0 with a unit, such as 50MB or 1GiB")
}

fn newest(item: &SavedData) -> SavedCopy {
    item.copies.first().cloned().unwrap_or_default()
}

const ITEMS: &[Field<SavedData>] = &[
    column("NODE").cell(|item, _| item.node.clone()),
    column("BUNDLE").cell(|item, _| item.bundle.clone()),
    column("STATE").cell(|item, _| item.state.clone()),
    column("SAVED").cell(|item, now| Moment(newest(item).saved_at_ms).to_text(now)),
    column("SIZE").cell(|item, _| size_text(newest(item).size)),
    column("COPIES").cell(|item, _| item.copies.len().to_string()),
    text("CAUSE").cell(|item, _| item.cause.clone()),
];

fn schedule_text(schedule: Option<&SaveSchedule>) -> String {
    let Some(schedule) = schedule.filter(|schedule| schedule.every_ms > 0) else {
        return "none".to_owned();
    };
    // A team does not get the name of a deployment that it cannot see.
    let deployment = match schedule.deployment.as_str() {
        "" => "a deployment of the cluster",
        name => name,
    };
    format!(
        "{deployment} saves every {}, and keeps {} of up to {}",
        duration(schedule.every_ms),
        schedule.keep,
        size_text(schedule.max_bytes)
    )
}

/// Runs a subcommand of `palyra data`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let done = Box::pin(dispatch(global, &session.client, verb)).await;
    session.close().await;
    done
}

async fn dispatch(global: &Global, client: &Client, verb: Verb) -> Result {
    features::require(client, Feature::SavedData, "saved data").await?;
    let out = global.out();
    match verb {
        Verb::Save(options) => save(global, client, options).await,
        Verb::Ls { bundle, limit } => {
            let fetch = async |page| {
                let request = wire::ListSavedDataRequest {
                    page: Some(page),
                    bundle: bundle.clone().unwrap_or_default(),
                    ..Default::default()
                };
                let answer = client.list_saved_data(request).await?;
                Ok((answer.items, answer.page, answer.read.into()))
            };
            let (mut items, source) = limit.all::<SavedData, _>(fetch).await?;
            items.sort_by(|a, b| (&a.bundle, &a.node).cmp(&(&b.bundle, &b.node)));
            out.messages(&items, ITEMS, source)
        }
        Verb::Describe(which) => describe(global, client, which).await,
        Verb::Download { which, out } => download(global, client, which, &out).await,
        Verb::Restore { which, cancel, yes } => restore(global, client, which, cancel, yes).await,
        Verb::Rm { which, yes } => {
            let Named { bundle, node } = which;
            let removed = format!("the copies of {bundle} from {node}");
            if !yes {
                confirm(&format!("This deletes {removed}"), "the same command")?;
            }
            let request = wire::RemoveSavedDataRequest {
                request_id: global.request_id(),
                bundle,
                node,
            };
            let answer = client.remove_saved_data(request).await?;
            out.message(&answer, answer.write.into(), &[("removed", removed)])
        }
    }
}

async fn save(global: &Global, client: &Client, options: Save) -> Result {
    let request = wire::SetSaveScheduleRequest {
        request_id: global.request_id(),
        deployment: options.deployment,
        every_ms: options.every.map_or(0, millis),
        keep: options.keep.unwrap_or(0),
        max_bytes: options.max_size.unwrap_or(0),
        off: options.off,
    };
    let answer = client.set_save_schedule(request).await?;
    for warning in &answer.warnings {
        note(&format!("warning: {warning}"));
    }
    let lines = [("schedule", schedule_text(answer.schedule.as_ref()))];
    global.out().message(&answer, answer.write.into(), &lines)
}

async fn restore(global: &Global, client: &Client, which: Chosen, cancel: bool, yes: bool) -> Result {
    let Named { bundle, node } = &which.of;
    let (effect, done) = if cancel {
        (
            format!(
                "{node} will keep the data of {bundle} that it has, and new copies will displace the old ones"
            ),
            (
                "cancelled",
                format!("{node} will not restore {bundle}, unless it has begun already"),
            ),
        )
    } else {
        (
            format!("{node} will replace its present data of {bundle}, and restart its services"),
            (
                "requested",
                format!("{node} restores the copy when it next asks; see `palyra data ls {bundle}`"),
            ),
        )
    };
    if !yes {
        confirm(&effect, "the same command")?;
    }
    let request = wire::RestoreSavedCopyRequest {
        request_id: global.request_id(),
        bundle: bundle.clone(),
        node: node.clone(),
        digest: which.copy.unwrap_or_default(),
        cancel,
    };
    let answer = client.restore_saved_copy(request).await?;
    global.out().message(&answer, answer.write.into(), &[done])
}

async fn describe(global: &Global, client: &Client, which: Named) -> Result {
    let missing = format!(
        "{} has no saved data of {}, and no schedule",
        which.node, which.bundle
    );
    let request = wire::ListSavedDataRequest {
        bundle: which.bundle,
        node: which.node,
        ..Default::default()
    };
    let mut answer = client.list_saved_data(request).await?;
    let item = answer.items.pop();
    let item = item.ok_or_else(|| Failure::local(Class::NotFound, missing, "palyra data ls"))?;
    let copies = item.copies.iter().map(|copy| {
        format!(
            "{:.12}  {}, {}, by version {} on {}",
            copy.digest,
            Moment(copy.saved_at_ms).to_text(wall_ms()),
            size_text(copy.size),
            copy.version,
            copy.saved_by
        )
    });
    let lines = [
        ("node", item.node.clone()),
        ("bundle", item.bundle.clone()),
        ("state", item.state.clone()),
        ("cause", item.cause.clone()),
        ("schedule", schedule_text(item.schedule.as_ref())),
        ("copies", Vec::from_iter(copies).join("\n")),
    ];
    global.out().message(&item, answer.read.into(), &lines)
}

async fn download(global: &Global, client: &Client, which: Chosen, to: &Path) -> Result {
    if to.exists() {
        let message = format!("{} exists", to.display());
        return Err(Failure::local(
            Class::Conflict,
            message,
            "remove it, or choose another --out",
        ));
    }
    let request = wire::OpenSavedCopyRequest {
        bundle: which.of.bundle,
        node: which.of.node,
        digest: which.copy.unwrap_or_default(),
    };
    let opened = client.open_saved_copy(request).await?;
    let file = opened.file.unwrap_or_default();
    let holder = Holder {
        kind: "saved".to_owned(),
        id: opened.bundle,
    };
    let encrypted = to.with_added_extension("palyra-download");
    Transfers::new(client)
        .download(&file, &holder, &encrypted, QUIET)
        .await?;
    let decrypted = decrypt(&encrypted, &opened.key, to);
    let _ = std::fs::remove_file(&encrypted);
    decrypted.map_err(|error| {
        let message = format!("the copy was not written to {}: {error}", to.display());
        Failure::local(
            Class::Internal,
            message,
            "check the disk, or choose another copy with --copy",
        )
    })?;
    let lines = [("written", to.display().to_string())];
    global.out().message(&file, Source::default(), &lines)
}

/// Creates `to` for its owner alone, and leaves no part of it after a failure.
fn decrypt(from: &Path, key: &[u8], to: &Path) -> io::Result<()> {
    let key = key.try_into().map_err(io::Error::other)?;
    let mut archive = Decryptor::new(File::open(from)?, key)?;
    let mut options = File::options();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(to)?;
    let written = io::copy(&mut archive, &mut file).and_then(|_| file.sync_all());
    if written.is_err() {
        let _ = std::fs::remove_file(to);
    }
    written
}
