//! `palyra vault kek`: the copy for the safe.
//!
//! Invariants: an export replaces no file, which may be the only key of older backups; a check sends no key.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use palyra_client::{Class, Client};
use palyra_host::files::{self, Folder, Mode};
use palyra_pki::{Kek, Keyring};
use palyra_proto::vault::v1::ExportKekRequest;
use serde_json::json;
use zeroize::Zeroizing;

use crate::failure::{Failure, PROBLEMS, Result};
use crate::session::Global;

/// Bytes of a key file that are read; a key takes 79.
const FILE_MAX: u64 = 16 * 1024;

/// What can be done with a copy of the key.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Writes the key to a new file; the journal records it
    #[command(after_help = "Example:\n  palyra vault kek export --out kek.key")]
    Export {
        /// The file to make, with mode 0600; - for standard output
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// The new key of a rekey that has begun
        #[arg(long)]
        next: bool,
    },
    /// Tells whether a file holds the cluster's key; exits with 14 if not
    #[command(after_help = "Example:\n  palyra vault kek check kek.key")]
    Check {
        /// The copy; - for standard input
        file: PathBuf,
    },
}

pub(super) async fn run(global: &Global, client: &Client, verb: Verb) -> Result {
    crate::secret::forbid_core_dumps();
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
            format!("{} exists, and may hold the key of older backups", path.display()),
            "name another file",
        ),
        _ => Failure::file("write", path, &error),
    };
    // The file comes first, so that the cluster records no copy that could not be made.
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
        ("next", "keep it apart from the backups of replicas".to_owned()),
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
    let (matches, told) = match (ring.get(&status.kek_id), ring.get(&status.next_kek_id)) {
        (Some(_), Some(_)) => ("both", "the current key and the new one"),
        (Some(_), None) => ("current", "the current key"),
        (None, Some(_)) => ("next", "the new key, which is not in use yet"),
        (None, None) => ("none", "nothing: it is a replaced key, or another cluster's"),
    };
    let ids: Vec<String> = ring.keys().iter().map(Kek::id).collect();
    let item = json!({ "file_kek_ids": ids, "kek_id": status.kek_id, "matches": matches });
    let facts = [
        ("file", ids.join(", ")),
        ("cluster", status.kek_id),
        ("matches", told.to_owned()),
    ];
    global.out().one(&item, status.read.into(), &facts)?;
    match matches {
        "none" => Err(Failure::Silent(PROBLEMS)),
        _ => Ok(()),
    }
}
