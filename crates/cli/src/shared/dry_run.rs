//! `--dry-run` for the verbs that change a setting.
//!
//! A dry run is a call of its own, which an earlier release refuses, so it can never be mistaken for the change.

use clap::Args;
use palyra_client::{Class, Client};
pub(crate) use palyra_proto::dry_run::v1::dry_run_request::Change;
use palyra_proto::dry_run::v1::{DryRunRequest, PlannedRow};
use serde_json::json;

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::{Source, note};

/// The option `--dry-run`.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct DryRun {
    /// Check the command and show what it would change, without changing anything
    #[arg(long = "dry-run", id = "dry_run")]
    pub(crate) is_on: bool,
}

/// Asks the cluster what a request would change, and prints the answer.
pub(crate) async fn show(global: &Global, client: &Client, change: Change) -> Result {
    let answer = match client.dry_run(DryRunRequest { change: Some(change) }).await {
        Err(error)
            if error.class == Class::Unsupported && error.code == palyra_client::error::E_UNSUPPORTED =>
        {
            return Err(Failure::local(
                Class::Unsupported,
                "the replica's release has no --dry-run for this command; nothing was changed",
                "upgrade the replicas first: palyra cluster upgrade status",
            ));
        }
        answer => answer?,
    };
    let line = |row: &PlannedRow| {
        let details = row.detail.iter().map(|(name, value)| format!(" {name}={value}"));
        format!("{} {}{}", row.action, row.subject, String::from_iter(details))
    };
    let facts = [
        ("dry run", "the command is valid; nothing was changed".to_owned()),
        (
            "would record",
            Vec::from_iter(answer.changes.iter().map(line)).join("\n"),
        ),
    ];
    let object =
        |row: &PlannedRow| json!({ "action": row.action, "subject": row.subject, "detail": row.detail });
    let mut view = json!({ "dry_run": true, "changes": Vec::from_iter(answer.changes.iter().map(object)) });
    warn(&answer.warnings);
    add_warnings(&mut view, &answer.warnings);
    let source = Source::from(answer.read).unchanged_if(answer.changes.is_empty());
    global.out().one(&view, source, &facts)
}

/// Prints the warnings that a request would get, and returns them.
///
/// If the cluster refuses the dry run, there are none: an earlier release does not know it, and otherwise the request
/// itself is refused with the same error.
pub(crate) async fn warn_before(client: &Client, change: Change) -> Result<Vec<String>> {
    let warnings = match client.dry_run(DryRunRequest { change: Some(change) }).await {
        Ok(answer) => answer.warnings,
        // The request would only wait as long again.
        Err(error) if matches!(error.class, Class::Unavailable | Class::Unreachable) => {
            return Err(error.into());
        }
        Err(_) => Vec::new(),
    };
    warn(&warnings);
    Ok(warnings)
}

/// Prints each warning on standard error.
pub(crate) fn warn<'a>(warnings: impl IntoIterator<Item = &'a String>) {
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
}

/// Adds the field `warnings` to a JSON object, if there are any.
pub(crate) fn add_warnings(view: &mut serde_json::Value, warnings: &[String]) {
    if !warnings.is_empty() {
        view["warnings"] = json!(warnings);
    }
}
