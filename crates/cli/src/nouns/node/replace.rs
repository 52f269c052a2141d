//! `palyra node replace`: gives the place of a lost or broken machine to a new one, after a preview.

use clap::Args;
use palyra_client::Client;
use palyra_proto::node::v1::{ReplaceDeviceRequest, ReplaceDeviceResponse};

use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::table::facts;
use crate::shared::output::{confirm, note};

/// The options of `palyra node replace`.
#[derive(Debug, Args)]
pub(crate) struct Replace {
    /// The machine to replace, by name, id or id prefix. It may be revoked or removed
    old: String,
    /// The enrolled machine that takes its place
    new: String,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Previews the replacement, and then sends it with both ids, because it changes what the names mean.
pub(super) async fn run(global: &Global, client: &Client, replace: Replace) -> Result {
    let out = global.out();
    let request = ReplaceDeviceRequest {
        device_id: replace.old,
        new_device_id: replace.new,
        reason: replace.reason,
        dry_run: true,
        ..ReplaceDeviceRequest::default()
    };
    let preview = client.replace_device(request.clone()).await?;
    for warning in &preview.warnings {
        note(&format!("warning: {warning}"));
    }
    if replace.dry_run {
        let mut lines = effects(&preview);
        lines.push(("dry run", "nothing was changed".to_owned()));
        return out.message(&preview, preview.write.into(), &lines);
    }
    let command = format!(
        "palyra node replace {} {}",
        preview.device_id, preview.new_device_id
    );
    if !replace.yes && !preview.already {
        note(&facts(&effects(&preview)));
        let question = format!(
            "This revokes {} for good, and gives its place to {}",
            preview.name, preview.new_name_before
        );
        confirm(&question, &command)?;
    }
    let request = ReplaceDeviceRequest {
        request_id: global.request_id(),
        device_id: preview.device_id,
        new_device_id: preview.new_device_id,
        dry_run: false,
        ..request
    };
    let again = move |request_id: &str| format!("{command} --yes --request-id {request_id}");
    let answer = client.replace_device(request).await;
    let answer = answer.map_err(|error| Failure::from(error).with_recheck(again))?;
    let mut lines = effects(&answer);
    let state = if answer.pending.is_empty() {
        "replaced; every replica now rejects the old machine".to_owned()
    } else {
        let id = &answer.device_id;
        format!("replaced, but a replica may still serve the old machine: palyra device revocation {id}")
    };
    lines.push(("state", state));
    out.message(&answer, answer.write.into(), &lines)?;
    if answer.pending.is_empty() {
        Ok(())
    } else {
        Err(Failure::Silent(PARTIAL))
    }
}

fn effects(response: &ReplaceDeviceResponse) -> Vec<(&'static str, String)> {
    let labels = Vec::from_iter(
        response
            .labels
            .iter()
            .map(|(name, value)| format!("{name}={value}")),
    );
    vec![
        ("name", response.name.clone()),
        (
            "new machine",
            format!("{} ({})", response.new_name_before, response.new_device_id),
        ),
        (
            "old machine",
            format!("{} ({})", response.old_name_after, response.device_id),
        ),
        ("labels", labels.join(",")),
        ("team", response.team.clone()),
        ("overrides in", response.overrides.join(", ")),
        ("secrets", response.secrets.join(", ")),
        ("schedules", response.schedules.join(", ")),
        ("saved data", response.saved_data.join(", ")),
        ("rotate secrets", response.secrets_to_rotate.join(", ")),
    ]
}
