//! `palyra node health NODE --history`: the failures of one machine, oldest first, and then their logs.

use palyra_client::Client;
use palyra_proto::check::v1::{FailureInfo, ListFailuresRequest};
use palyra_types::Feature;

use crate::shared::failure::Result;
use crate::shared::features;
use crate::shared::output::table::{Field, column, harmless, text};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Out, clock, note};

const COLUMNS: &[Field<FailureInfo>] = &[
    column("NAME").cell(|failure, _| failure.name.clone()),
    column("KIND").cell(|failure, _| failure.kind.clone()),
    column("STATE").cell(|failure, _| failure.state.clone()),
    column("BEGAN").cell(|failure, _| clock::to_text(Moment(failure.began_at_ms))),
    column("LASTED").cell(|failure, _| match failure.ended_at_ms {
        0 => "not ended".to_owned(),
        end => span(end.saturating_sub(failure.began_at_ms).next_multiple_of(1_000)),
    }),
    text("CAUSE").cell(|failure, _| failure.cause.clone()),
];

/// Mentions the node's bundles that do not work, because they are no checks.
pub(super) async fn note_bundles(client: &Client, node: &str) -> Result {
    if features::require(client, Feature::FailureHistory, "--history")
        .await
        .is_err()
    {
        return Ok(());
    }
    let request = ListFailuresRequest {
        node: node.to_owned(),
        ..Default::default()
    };
    for failure in client.list_failures(request).await?.failures {
        if failure.kind == "bundle" && failure.ended_at_ms == 0 {
            let FailureInfo {
                name, state, cause, ..
            } = failure;
            note(&harmless(&format!(
                "the bundle {name} is {state}: {cause}; for its log, add --history"
            )));
        }
    }
    Ok(())
}

pub(super) async fn list(client: &Client, out: Out, node: &str, check: String) -> Result {
    features::require(client, Feature::FailureHistory, "--history").await?;
    let is_filtered = !check.is_empty();
    let request = ListFailuresRequest {
        node: node.to_owned(),
        check,
        read: None,
    };
    let mut answer = client.list_failures(request).await?;
    answer.failures.reverse();
    out.messages(&answer.failures, COLUMNS, answer.read.into())?;
    if !out.format.is_table() {
        return Ok(());
    }
    for failure in answer.failures.iter().filter(|failure| !failure.log.is_empty()) {
        let began = clock::to_text(Moment(failure.began_at_ms));
        // The indentation keeps a machine's text from passing for a heading.
        let lines = String::from_iter(failure.log.lines().map(|line| format!("  {line}\n")));
        out.write(&harmless(&format!(
            "\nThe log of {} at {began}:\n{lines}",
            failure.name
        )))?;
    }
    if answer.failures.is_empty() {
        note(if is_filtered {
            "no check or bundle of that name has a recorded failure; a failed unit belongs to --check units"
        } else {
            "no failure of this node is recorded; the cluster keeps them for 90 days"
        });
    }
    if answer.stale {
        note("the node is not online, so later changes are not known");
    }
    Ok(())
}
