//! `palyra node cp`: copies a file to or from nodes, as jobs of the capabilities `file.put` and `file.get`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use palyra_client::Client;
use palyra_node::capability::{COPIED, FILE_GET, FILE_PUT, name_with_mode};
use palyra_types::labels::Selector;
use serde_json::json;

use super::invoke::{self, Invoke};
use crate::shared::failure::{Failure, Result};
use crate::shared::files::{Carry, open_input};
use crate::shared::global::Global;
use crate::shared::output::time::parse_limit;
use crate::shared::progress::RateOption;

const FORMS: &str = "write FILE NODE:PATH or NODE:PATH FILE. With -l or --all, write :PATH without a node";

/// The options of `palyra node cp`.
#[derive(Debug, Args)]
pub(crate) struct Cp {
    /// A file on this machine, or NODE:PATH. Write ./NAME for a local name that has a colon
    source: String,
    /// NODE:PATH, or a file on this machine. A directory gets the file under its own name
    destination: String,
    /// Copy to or from all nodes with these labels or facts, as a rollout. Downloads go to DESTINATION/NODE
    #[arg(short, long = "label", visible_alias = "selector", value_name = "SELECTOR")]
    #[arg(value_parser = Selector::parse_any_name)]
    labels: Vec<Selector>,
    /// Copy to or from all nodes, as a rollout
    #[arg(long, conflicts_with = "labels")]
    all: bool,
    /// With -l or --all: copy nothing and exit with 2 if there is a warning, such as an exclusion without effect
    #[arg(long)]
    strict: bool,
    /// How long to wait for an offline node, as for `palyra node invoke`
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    until: Option<Duration>,
    /// The mode of a new file, less the umask: 0644 or 0600. Default: 0644 if everyone can read the source, else 0600
    #[arg(long, env = "PALYRA_CP_MODE", value_name = "MODE", value_parser = parse_mode)]
    mode: Option<u32>,
    #[command(flatten)]
    rate: RateOption,
}

/// Parses one of the two modes that agents can give a new file.
fn parse_mode(typed: &str) -> std::result::Result<u32, &'static str> {
    match typed.trim().trim_start_matches(['0', 'o']) {
        "644" => Ok(0o644),
        "600" => Ok(0o600),
        _ => Err("write 0644 or 0600"),
    }
}

/// Splits `NODE:PATH` as scp does: the colon must come before any slash. On Windows, `C:` is a drive.
fn remote(typed: &str) -> Option<(&str, &str)> {
    let is_node = |node: &str| !(node.contains(std::path::is_separator) || cfg!(windows) && node.len() == 1);
    typed.split_once(':').filter(|(node, _)| is_node(node))
}

/// Where to save the file that is at `path` on a node: a directory, and a name in it.
fn saved_as(path: &str, local: &Path, is_many: bool) -> Result<(PathBuf, std::ffi::OsString)> {
    if local == Path::new("-") || local.metadata().is_ok_and(|it| !it.is_file() && !it.is_dir()) {
        let message = format!("{} is not a regular file or a directory", local.display());
        let next = "name a file; it appears only after its digest has been checked";
        return Err(Failure::usage(message, next));
    }
    let is_directory =
        is_many || local.is_dir() || local.to_string_lossy().ends_with(std::path::is_separator);
    // The node may run another system, so both separators count.
    let own_name = Path::new(path.rsplit(['/', '\\']).next().unwrap_or_default()).file_name();
    let found = match is_directory {
        true => own_name.map(|name| (local, name)),
        false => (local.file_name()).map(|name| (palyra_host::files::folder_of(local), name)),
    };
    let next = "name one file; to copy a directory, pack it into an archive";
    let (dir, name) = found.ok_or_else(|| Failure::usage(format!("{path:?} does not name a file"), next))?;
    Ok((dir.to_owned(), name.to_owned()))
}

pub(super) async fn run(global: &Global, client: &Client, cp: Cp) -> Result {
    let is_many = cp.all || !cp.labels.is_empty();
    let mut carry = Carry {
        rate: cp.rate,
        mode: cp.mode,
        ..Carry::default()
    };
    let (capability, node, input) = match (remote(&cp.source), remote(&cp.destination)) {
        (Some((node, _)), None) | (None, Some((node, _))) if node.is_empty() != is_many => {
            let cause = if is_many {
                "a node is named as well as a selection"
            } else {
                "no node is named"
            };
            return Err(Failure::usage(cause, FORMS));
        }
        (None, Some((node, path))) => {
            let local = Path::new(&cp.source);
            carry.inputs.push((COPIED.to_owned(), open_input(local).await?));
            carry.copied = local.file_name().map(ToOwned::to_owned);
            let name = local.file_name().unwrap_or_default().to_string_lossy();
            let mode = std::fs::File::open(local).and_then(|file| palyra_host::files::mode_of_copy(&file));
            let mode = mode.map_err(|error| Failure::file("read", local, &error))?;
            let mode = cp.mode.unwrap_or(mode);
            carry.is_private = mode != 0o644;
            let name = name_with_mode(&name, mode);
            (FILE_PUT, node, json!({ "path": path, "name": name }))
        }
        (Some((node, path)), None) => {
            (carry.out, carry.copied) = Some(saved_as(path, Path::new(&cp.destination), is_many)?).unzip();
            (FILE_GET, node, json!({ "path": path }))
        }
        _ => {
            return Err(Failure::usage(
                "exactly one of the two paths must be on a node",
                FORMS,
            ));
        }
    };
    let mut job = Invoke::of(capability, (!is_many).then(|| node.to_owned()), cp.labels, cp.all);
    (job.until, job.strict) = (cp.until, cp.strict);
    invoke::carry_out(global, client, job, input.to_string().into_bytes(), &carry).await
}
