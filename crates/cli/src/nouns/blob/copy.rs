//! `palyra blob put` and `palyra blob get`. Repeating an interrupted command resumes its transfer.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use palyra_client::blob::{FileRef, Holder};
use palyra_client::{Class, Client};
use palyra_proto::blob::v1::{BlobInfo, GetBlobInfoRequest};
use serde_json::json;

use crate::shared::failure::{Failure, Result};
use crate::shared::files::open_input;
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::progress::{Bar, RateOption, size};
use crate::shared::wait::{INTERRUPTED, interrupt};

/// The code of a blob that does not exist, or that the caller may not read through one holder.
const NO_SUCH_BLOB: &str = "E2500";

/// The options of `palyra blob put`.
#[derive(Debug, Args)]
pub(crate) struct Put {
    /// The file to upload
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    rate: RateOption,
}

/// The options of `palyra blob get`.
#[derive(Debug, Args)]
pub(crate) struct Get {
    /// The blob's SHA-256, or a unique prefix of at least 6 characters
    digest: String,
    /// The file to write
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    rate: RateOption,
}

/// Runs `palyra blob put`.
pub(crate) async fn put(global: &Global, client: &Client, ask: Put) -> Result {
    let source = open_input(&ask.file).await?;
    let (transfers, own) = (ask.rate.transfers(client), Holder::default());
    let upload = async {
        let bar = Bar::new(&ask.file.file_name().unwrap_or_default().to_string_lossy());
        Ok(transfers
            .upload_from(&source, &own, &|progress| bar.show(progress))
            .await?)
    };
    let FileRef {
        name,
        digest,
        size: bytes,
    } = resumable(upload).await?;
    let out = global.out();
    if out.format.is_table() {
        let (shown, short) = (ask.file.display(), &digest[..12]);
        note(&format!(
            "stored {shown} ({}) until the upload expires; to download it: palyra blob get {short} --out FILE",
            size(bytes)
        ));
    }
    let result = json!({"name": name, "digest": digest, "size": bytes, "sent": transfers.moved()});
    out.plain(&result, &format!("{digest}\n"))
}

/// Runs `palyra blob get`.
pub(crate) async fn get(global: &Global, client: &Client, ask: Get) -> Result {
    let path = target(&ask.out, ask.overwrite)?;
    let request = GetBlobInfoRequest {
        digest: ask.digest,
        ..GetBlobInfoRequest::default()
    };
    let blob = client.get_blob_info(request).await?.blob.unwrap_or_default();
    let file = FileRef {
        name: ask.out.display().to_string(),
        digest: blob.digest.clone(),
        size: blob.size,
    };
    let transfers = ask.rate.transfers(client);
    let download = async {
        let bar = Bar::new(&path.file_name().unwrap_or_default().to_string_lossy());
        let mut outcome = Ok(());
        for holder in holders(&blob) {
            outcome = transfers
                .download(&file, &holder, &path, &|progress| bar.show(progress))
                .await;
            if !outcome.as_ref().is_err_and(|error| error.code == NO_SUCH_BLOB) {
                break;
            }
        }
        Ok(outcome?)
    };
    resumable(download).await?;
    let result =
        json!({"file": file.name, "digest": file.digest, "size": file.size, "received": transfers.moved()});
    global.out().plain(&result, &format!("{}\n", file.name))
}

/// Returns the holders through which the caller may be able to read a blob. An admin also sees those of others.
fn holders(blob: &BlobInfo) -> Vec<Holder> {
    let mut holders = Vec::new();
    for holder in blob.references.iter().filter_map(|it| it.holder.clone()) {
        let holder = if holder.kind == "upload" {
            Holder::default()
        } else {
            holder
        };
        if !holders.contains(&holder) {
            holders.push(holder);
        }
    }
    if holders.is_empty() {
        holders.push(Holder::default());
    }
    holders
}

/// Checks `--out`, and resolves symbolic links in it.
fn target(out: &Path, overwrite: bool) -> Result<PathBuf> {
    let path = palyra_host::files::behind_links(out).map_err(|error| Failure::file("write", out, &error))?;
    let found = fs::metadata(out).ok();
    let is_special = out == Path::new("-") || out.as_os_str().as_encoded_bytes().ends_with(b"/");
    if is_special || found.as_ref().is_some_and(|found| !found.is_file()) {
        let message = format!("--out {} is not a regular file", out.display());
        let next = "name a file; it appears only after its digest has been checked";
        return Err(Failure::usage(message, next));
    }
    if found.is_some() && !overwrite {
        let message = format!("{} already exists", out.display());
        let next = "choose another --out, or use --overwrite to replace the file";
        return Err(Failure::local(Class::Conflict, message, next));
    }
    Ok(path)
}

/// Awaits a transfer, and says how to continue if the user interrupts it.
async fn resumable<T>(transfer: impl Future<Output = Result<T>>) -> Result<T> {
    let done = tokio::select! {
        done = transfer => Some(done),
        () = interrupt() => None,
    };
    done.unwrap_or_else(|| {
        note("interrupted; repeat the command to resume the transfer");
        Err(Failure::Silent(INTERRUPTED))
    })
}
