//! `palyra operator remove` and `transfer`: ends an operator's access, and hands their automation to another.

use clap::Args;
use palyra_client::Client;
use palyra_proto::access::v1::{
    PreviewRemovalRequest, RemoveOperatorRequest, RemoveOperatorResponse, TransferAutomationRequest,
};

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::clock::parse_moment;
use crate::shared::output::time::Moment;
use crate::shared::output::{confirm, interactive, note};
use crate::shared::rights;
use crate::shared::stopped::Report;

/// The options of `palyra operator remove`.
#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// The operator's name
    name: String,
    /// Hand their deployments, schedules, receivers, exports and enrolment keys to this operator. Default: they stop
    #[arg(long, value_name = "NAME", value_parser = parse_owner)]
    transfer_to: Option<String>,
    /// Stop what they have changed or handed to others since this time, such as 3h or 14:30
    #[arg(long, visible_alias = "changed-after", value_name = "TIME", value_parser = parse_moment)]
    changed_since: Option<Moment>,
    /// Show what would stop and what would be transferred, each with its last change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Do not ask before deleting their memory items. Without a terminal, the command never asks
    #[arg(short, long)]
    yes: bool,
}

/// Refuses an empty name, because an unset shell variable must not stop everything that was to be transferred.
fn parse_owner(typed: &str) -> std::result::Result<String, &'static str> {
    match typed.trim() {
        "" => Err("the name is empty; list the operators with: palyra operator ls"),
        name => Ok(name.to_lowercase()),
    }
}

fn warn(warnings: &[String]) {
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
}

impl Remove {
    pub(super) async fn run(self, global: &Global, client: &Client) -> Result {
        rights::require(client, self.transfer_to.is_some(), "--transfer-to").await?;
        rights::require(client, self.changed_since.is_some(), "--changed-since").await?;
        let preview = PreviewRemovalRequest {
            name: self.name.clone(),
            transfer_to: self.transfer_to.clone().unwrap_or_default(),
            changed_since_ms: self.changed_since.map_or(0, |moment| moment.0.max(1)),
        };
        if self.dry_run {
            let answer = client.preview_removal(preview).await?;
            warn(&answer.warnings);
            announce_deletion(client, &self.name, true).await?;
            return self.print(global, &answer);
        }
        if self.transfer_to.is_some() || self.changed_since.is_some() {
            // A failed preview does not stop the removal, which may be a retry, and reports its own failure.
            warn(
                &client
                    .preview_removal(preview.clone())
                    .await
                    .unwrap_or_default()
                    .warnings,
            );
        }
        let items = announce_deletion(client, &self.name, self.yes).await?;
        let request = RemoveOperatorRequest {
            request_id: global.request_id(),
            name: preview.name,
            reason: self.reason.clone(),
            transfer_to: preview.transfer_to,
            changed_since_ms: preview.changed_since_ms,
        };
        self.print(global, &client.remove_operator(request).await?)?;
        if let Some(items) = items {
            note(&format!("deleted {items}"));
        }
        Ok(())
    }

    fn print(&self, global: &Global, answer: &RemoveOperatorResponse) -> Result {
        let report = Report {
            fact: ("removed", &self.name),
            stopped: &answer.stopped,
            stopped_count: answer.stopped_count,
            transfer: self
                .transfer_to
                .as_deref()
                .map(|to| (to, answer.transferred.as_slice(), answer.transferred_count)),
            is_dry_run: self.dry_run,
        };
        report.print(global.out(), answer.write)
    }
}

/// The options of `palyra operator transfer`.
#[derive(Debug, Args)]
pub(crate) struct Transfer {
    /// The present owner, who keeps their access
    name: String,
    /// The new owner, such as an operator that was added with --service
    #[arg(long, value_name = "NAME", value_parser = parse_owner)]
    to: String,
    /// Show what would be transferred, each with its last change, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl Transfer {
    pub(super) async fn run(self, global: &Global, client: &Client) -> Result {
        rights::require(client, true, "a transfer").await?;
        let request = |dry_run| TransferAutomationRequest {
            request_id: if dry_run {
                String::new()
            } else {
                global.request_id()
            },
            name: self.name.clone(),
            to: self.to.clone(),
            dry_run,
        };
        let mut answer = client.transfer_automation(request(true)).await?;
        warn(&answer.warnings);
        if !self.dry_run {
            answer = client.transfer_automation(request(false)).await?;
        }
        let report = Report {
            fact: ("operator", &self.name),
            stopped: &[],
            stopped_count: Some(0),
            transfer: Some((&self.to, &answer.transferred, answer.transferred_count)),
            is_dry_run: self.dry_run,
        };
        report.print(global.out(), answer.write)
    }
}

/// Warns that removing `operator` deletes their memory items, and asks at a terminal. Returns their count as a phrase.
///
/// Neither a missing terminal nor a failed count stops the removal, because it revokes access.
async fn announce_deletion(client: &Client, operator: &str, yes: bool) -> Result<Option<String>> {
    let scope = format!("operator:{operator}");
    let scopes = client.memory_status().await.unwrap_or_default().scopes;
    let Some(found) = scopes
        .iter()
        .find(|listed| listed.name == scope && listed.items > 0)
    else {
        return Ok(None);
    };
    let noun = if found.items == 1 { "item" } else { "items" };
    let items = format!("{} memory {noun} of {operator}", found.items);
    let what = format!("This permanently deletes {items}");
    if interactive() && !yes {
        confirm(&what, &format!("palyra operator remove {operator} --yes"))?;
    } else {
        note(&what);
    }
    Ok(Some(items))
}
