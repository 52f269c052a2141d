//! `palyra vault kek`: exports and checks an offline copy of the key encryption key.
//!
//! An export never overwrites a file, because it may hold the only key for older backups. A check never sends the key.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use palyra_client::{Class, Client};
use palyra_host::files::{self, Folder, Mode};
use palyra_pki::{Kek, Keyring};
use palyra_proto::vault::v1::ExportKekRequest;
use serde_json::json;
use zeroize::Zeroizing;

use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::global::Global;

/// The most bytes read from a key file. One key is 79 bytes.
const FILE_MAX: u64 = 16 * 1024;

/// The subcommands of `palyra vault kek`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Write the key encryption key to a new file. The export is recorded in the journal
    #[command(after_help = "Example:\n  palyra vault kek export --out kek.key")]
    Export {
        /// The file to create (mode 0600), or - for standard output
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// Export the new key of the key rotation in progress, instead of the current key
        #[arg(long)]
        next: bool,
    },
    /// Check that a file contains the cluster's key encryption key. Exits with code 14 if not
    #[command(after_help = "Example:\n  palyra vault kek check kek.key")]
    Check {
        /// The key file to check, or - for standard input
        file: PathBuf,
    },
}

pub(super) async fn run(global: &Global, client: &Client, verb: Verb) -> Result {
    crate::shared::preflight::forbid_core_dumps();
    match verb {
        Verb::Export { out, next } => export(global, client, &out, next).await,
        Verb::Check { file } => check(global, client, &file).await,
    }
}

async fn export(global: &Global, client: &Client, path: &Path, next: bool) -> Result {
    let request = ExportKekRequest { next };
    if path == Path::new("-") {
        return global
            .out()
            .write(&Zeroizing::new(client.export_kek(request).await?.text));
    }
    let failed = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => Failure::local(
            Class::Conflict,
            format!(
                "{} exists, and may contain the key of older backups",
                path.display()
            ),
            "choose another file",
        ),
        _ => Failure::file("write", path, &error),
    };
    // Create the file first, so that the cluster does not record an export that could not be written.
    let mut file = files::create_new(path, Mode::Secret, Folder::Any).map_err(failed)?;
    let answer = client
        .export_kek(request)
        .await
        .inspect_err(|_| drop(std::fs::remove_file(path)))?;
    file.write_all(Zeroizing::new(answer.text).as_bytes())
        .and_then(|()| file.sync_all())
        .and_then(|()| files::sync_parent(path))
        .map_err(failed)?;
    let name = path.display().to_string();
    let item = json!({ "kek_id": answer.kek_id, "file": name });
    let facts = [
        ("key", answer.kek_id),
        ("file", name),
        ("next", "store it separately from the backups".to_owned()),
    ];
    global.out().one(&item, answer.write.into(), &facts)
}

async fn check(global: &Global, client: &Client, path: &Path) -> Result {
    let text = palyra_host::text::read_argument(path, FILE_MAX)
        .map_err(|error| Failure::file("read", path, &error))?;
    let ring = Keyring::from_text(&Zeroizing::new(text)).map_err(|error| {
        Failure::usage(
            format!("{} is {error}", path.display()),
            "make a copy: palyra vault kek export --out FILE",
        )
    })?;
    let status = client.get_vault(Default::default()).await?;
    let (matches, rendered) = match (ring.get(&status.kek_id), ring.get(&status.next_kek_id)) {
        (Some(_), Some(_)) => ("both", "the current key and the new one"),
        (Some(_), None) => ("current", "the current key"),
        (None, Some(_)) => ("next", "the new key, which is not in use yet"),
        (None, None) => ("none", "nothing: it is a retired key, or another cluster's"),
    };
    let ids: Vec<String> = ring.keys().iter().map(Kek::id).collect();
    let item = json!({ "file_kek_ids": ids, "kek_id": status.kek_id, "matches": matches });
    let facts = [
        ("file", ids.join(", ")),
        ("cluster", status.kek_id),
        ("matches", rendered.to_owned()),
    ];
    global.out().one(&item, status.read.into(), &facts)?;
    match matches {
        "none" => Err(Failure::Silent(PROBLEMS)),
        _ => Ok(()),
    }
}
