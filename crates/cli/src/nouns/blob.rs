//! `palyra blob`: uploads, downloads, lists and removes the files that the cluster stores, and sets their quota.

mod copy;

use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::{Client, wall_ms};
use palyra_proto::blob::v1::{self as wire, BlobInfo};
use palyra_proto::common::v1::Page;
use palyra_state::blobs::{BATCH, size_text};

use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text};
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Format, Source, confirm, note};
use crate::shared::pages::Limit;
use crate::shared::values::parse_size;

/// The number of characters of a digest that a table shows.
const SHORT_DIGEST: usize = 12;
/// The number of holders that a row of a table names.
const HOLDERS_SHOWN: usize = 3;

/// The subcommands of `palyra blob`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Upload a file and print its digest. By default it is kept for a day. Repeat the command to resume it
    #[command(
        visible_alias = "upload",
        after_help = "Example:\n  palyra blob put report.tar\n  palyra blob put report.tar --transfer-rate 2MB/s"
    )]
    Put(copy::Put),
    /// Download a blob and check its digest. Repeat the command to resume it
    #[command(
        visible_alias = "download",
        after_help = "Example:\n  palyra blob get 9f86d081884c --out report.tar"
    )]
    Get(copy::Get),
    /// List blobs with their holders, and the replicas that have them
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra blob ls\n  palyra blob ls --missing"
    )]
    Ls(Ls),
    /// Show a blob with each of its references
    #[command(
        visible_alias = "describe",
        after_help = "Example:\n  palyra blob show 9f86d081884c"
    )]
    Show {
        /// The blob's digest, or its first characters
        digest: String,
    },
    /// Remove your upload of a blob. The replicas delete the bytes when no holder is left
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra blob rm 9f86d081884c")]
    Rm(Rm),
    /// Show or set the cluster's quota for blobs. `palyra limit` shows and sets each operator's share of it
    #[command(after_help = "Example:\n  palyra blob quota\n  palyra blob quota --bytes 200GiB")]
    Quota(Quota),
}

/// The options of `palyra blob ls`.
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// List only digests that start with these characters
    prefix: Option<String>,
    /// List only blobs whose bytes no responding replica has
    #[arg(long)]
    missing: bool,
    /// List only blobs whose bytes a responding replica lacks
    #[arg(long)]
    degraded: bool,
    #[command(flatten)]
    limit: Limit,
}

/// The options of `palyra blob rm`.
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// The blob's digest, or its first characters
    digest: String,
    /// For admins: also remove the uploads of others, and the references of finished jobs, rollouts and runs
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// The options of `palyra blob quota`. An omitted option keeps its value.
#[derive(Debug, Args)]
pub(crate) struct Quota {
    /// The total size of blobs, such as 200GiB. Each replica needs this much disk space
    #[arg(long, visible_alias = "size", value_name = "SIZE", value_parser = parse_quota)]
    bytes: Option<u64>,
    /// The total number of references to blobs
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    references: Option<u64>,
    /// How long later uploads of operators last, from 1s to 30d
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    upload_ttl: Option<Duration>,
    #[command(flatten)]
    dry_run: DryRun,
}

fn parse_quota(typed: &str) -> std::result::Result<u64, &'static str> {
    let size = parse_size(typed).filter(|size| *size > 0);
    size.ok_or("write a whole number above 0 with a unit, such as 500MB or 200GiB")
}

fn holders(it: &BlobInfo) -> String {
    let names: Vec<&str> = it
        .references
        .iter()
        .take(HOLDERS_SHOWN)
        .map(|it| it.name.as_str())
        .collect();
    match (it.references.len() - names.len()) as u64 + it.more_references {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// The replicas that have the blob. A question mark follows the name of one that did not respond.
fn replicas(it: &BlobInfo) -> String {
    let unknown = it.unknown_replicas.iter().map(|name| format!("{name}?"));
    let names: Vec<String> = it.replicas.iter().cloned().chain(unknown).collect();
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(",")
    }
}

const BLOBS: &[Field<BlobInfo>] = &[
    column("DIGEST").cell(|it, _| it.digest.clone()),
    column("SIZE").cell(|it, _| size_text(it.size)),
    column("STATE").cell(|it, _| it.state.clone()),
    column("REPLICAS").cell(|it, _| replicas(it)),
    column("EXPIRES").cell(|it, now| Moment(it.expires_at_ms).to_text(now)),
    text("HELD BY").cell(|it, _| holders(it)),
];

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Put(options) => copy::put(global, client, options).await?,
        Verb::Get(options) => copy::get(global, client, options).await?,
        Verb::Ls(options) => list(global, client, options).await?,
        Verb::Show { digest } => show(global, client, digest).await?,
        Verb::Rm(options) => remove(global, client, options).await?,
        Verb::Quota(options) => quota(global, client, options).await?,
    }
    session.close().await;
    Ok(())
}

async fn list(global: &Global, client: &Client, options: Ls) -> Result {
    let fetch = async |page| {
        let request = wire::ListBlobsRequest {
            read: None,
            page: Some(page),
            missing: options.missing,
            degraded: options.degraded,
            prefix: options.prefix.clone().unwrap_or_default(),
        };
        let answer = client.list_blobs(request).await?;
        Ok((answer.blobs, answer.page, answer.read.into()))
    };
    let (mut items, source) = options.limit.all::<BlobInfo, _>(fetch).await?;
    if global.output == Format::Table {
        items.iter_mut().for_each(|it| it.digest.truncate(SHORT_DIGEST));
    }
    global.out().messages(&items, BLOBS, source)?;
    if global.output.is_table() && items.iter().any(|it| it.state == "missing") {
        note(
            "to repair a missing blob, upload its file again with `palyra blob put FILE`, or copy it into a replica's \
             blob directory",
        );
    }
    Ok(())
}

async fn show(global: &Global, client: &Client, digest: String) -> Result {
    let answer = client
        .get_blob_info(wire::GetBlobInfoRequest { read: None, digest })
        .await?;
    let it = answer.blob.unwrap_or_default();
    let line = |it: &wire::BlobReference| match it.expires_at_ms {
        0 => it.name.clone(),
        at => format!("{}, expires {}", it.name, Moment(at).to_text(wall_ms())),
    };
    let more = (it.more_references > 0).then(|| format!("and {} more", it.more_references));
    let lines: Vec<String> = it.references.iter().map(line).chain(more).collect();
    let facts = [
        ("digest", it.digest.clone()),
        ("size", size_text(it.size)),
        ("state", it.state.clone()),
        ("replicas", replicas(&it)),
        ("held by", lines.join("\n")),
    ];
    global.out().message(&it, answer.read.into(), &facts)
}

async fn remove(global: &Global, client: &Client, options: Rm) -> Result {
    let find = async |digest: &str| {
        let digest = digest.to_owned();
        client
            .get_blob_info(wire::GetBlobInfoRequest { read: None, digest })
            .await
    };
    // Expand a prefix first, because a retry could not resolve it once the blob is gone.
    let it = find(&options.digest).await?.blob.unwrap_or_default();
    if options.force && !options.yes {
        let what = format!(
            "This permanently deletes the blob, which is held by the {}",
            holders(&it)
        );
        confirm(&what, &format!("palyra blob rm {} --force --yes", it.digest))?;
    }
    let request = |request_id| wire::RemoveBlobRequest {
        request_id,
        digest: it.digest.clone(),
        force: options.force,
    };
    let total = it.references.len() as u64 + it.more_references;
    let mut change = client.remove_blob(request(global.request_id())).await?;
    // One request removes at most a batch of references.
    while options.force && change.removed < total && change.removed.is_multiple_of(BATCH as u64) {
        change.removed += client.remove_blob(request(String::new())).await?.removed;
    }
    let left = match change.removed < total {
        true => find(&it.digest).await.ok().and_then(|found| found.blob),
        false => None,
    };
    let noun = if change.removed == 1 {
        "reference"
    } else {
        "references"
    };
    let facts = [
        ("blob", it.digest.clone()),
        ("removed", format!("{} {noun}", change.removed)),
        ("still held by", left.as_ref().map(holders).unwrap_or_default()),
    ];
    global.out().message(&change, change.write.into(), &facts)
}

async fn quota(global: &Global, client: &Client, options: Quota) -> Result {
    let ttl = options.upload_ttl.map(|ttl| millis(ttl).max(1));
    let mut unchanged = false;
    if options.bytes.or(options.references).or(ttl).is_some() {
        let request = wire::SetBlobQuotaRequest {
            request_id: global.request_id(),
            bytes: options.bytes.unwrap_or(0),
            references: options.references.unwrap_or(0),
            upload_ttl_ms: ttl.unwrap_or(0),
        };
        if options.dry_run.is_on {
            return dry_run::show(global, client, Change::BlobQuota(request)).await;
        }
        let write = client.set_blob_quota(request).await?.write;
        unchanged = write.is_some_and(|write| write.unchanged);
    }
    let page = Page {
        after: String::new(),
        limit: 1,
    };
    let request = wire::ListBlobsRequest {
        page: Some(page),
        ..wire::ListBlobsRequest::default()
    };
    let answer = client.list_blobs(request).await?;
    let it = answer.usage.unwrap_or_default();
    let facts = [
        (
            "bytes",
            format!("{} of {}", size_text(it.bytes), size_text(it.quota_bytes)),
        ),
        (
            "references",
            format!("{} of {}", it.references, it.quota_references),
        ),
        ("upload ttl", palyra_types::duration(it.upload_ttl_ms)),
    ];
    global
        .out()
        .message(&it, Source::from(answer.read).unchanged_if(unchanged), &facts)
}
