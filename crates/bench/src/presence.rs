//! Reads node presence changes from the journal, and finds nodes that were wrongly reported as absent.
//!
//! The journal records every transition under every leader, so even a brief false report is found.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail};
use palyra_client::{Client, Step};
use palyra_proto::journal::v1::{Cursor, Row, TailRequest};
use tokio::time::{Instant, timeout_at};

/// A journal row about one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seen {
    /// The node's device id.
    pub(crate) device_id: String,
    /// The action: `node.attached`, `node.detached`…
    pub(crate) action: String,
    /// The id of the replica that holds or held the node's session, or 0 if the row names no replica.
    pub(crate) replica: u64,
    /// The reason, if the row has one.
    pub(crate) reason: String,
    /// The node's new status, if the row has one.
    pub(crate) status: String,
    /// The leader's wall-clock time when it accepted the log entry.
    pub(crate) at_ms: u64,
}

impl Seen {
    fn of(row: &Row) -> Seen {
        let detail = |name: &str| row.detail.get(name).cloned().unwrap_or_default();
        Seen {
            device_id: row.subject.clone(),
            action: row.action.clone(),
            replica: detail("replica").parse().unwrap_or(0),
            reason: detail("reason"),
            status: detail("status"),
            at_ms: row.at_ms,
        }
    }

    /// Returns whether the row marks the node as not online. A superseded or redirected session does not count.
    pub(crate) fn is_absence(&self) -> bool {
        match self.action.as_str() {
            "node.detached" => self.status != "online",
            "node.suspect" | "node.offline" | "node.gone" => true,
            _ => false,
        }
    }

    /// Returns whether the row marks the node as offline, not merely suspect.
    fn is_offline(&self) -> bool {
        self.is_absence() && self.action != "node.suspect" && self.status != "suspect"
    }
}

/// Returns the cursor at the current end of the journal.
pub(crate) async fn end_of_journal(client: &Client) -> Result<Option<Cursor>> {
    let last = TailRequest {
        last: 1,
        ..Default::default()
    };
    let mut feed = client.follow(last, Some(Duration::from_secs(20)));
    loop {
        match feed.next().await? {
            Step::End => return Ok(feed.cursor()),
            Step::Rows(_) | Step::Moved { .. } | Step::Lost { .. } => {}
            Step::Gap(first) => bail!("the journal begins at {first:?}; nothing is in it"),
        }
    }
}

/// Returns the rows with `action_prefix`, from `after` to the current end of the journal.
pub(crate) async fn since(client: &Client, after: Option<Cursor>, action_prefix: &str) -> Result<Vec<Row>> {
    let request = TailRequest {
        after,
        action_prefix: action_prefix.to_owned(),
        ..Default::default()
    };
    let mut feed = client.follow(request, Some(Duration::from_secs(30)));
    let mut rows = Vec::new();
    let until = Instant::now() + Duration::from_secs(120);
    loop {
        match timeout_at(until, feed.next()).await {
            Err(_) => bail!("the journal was not read within 120 s"),
            Ok(step) => match step? {
                Step::Rows(more) => rows.extend(more),
                Step::End => return Ok(rows),
                Step::Gap(first) => {
                    bail!("rows before {first:?} were trimmed: the run was longer than the journal")
                }
                Step::Moved { .. } | Step::Lost { .. } => {}
            },
        }
    }
}

/// Selects the rows that are about nodes.
pub(crate) fn about_nodes(rows: &[Row]) -> Vec<Seen> {
    rows.iter()
        .filter(|row| row.action.starts_with("node."))
        .map(Seen::of)
        .collect()
}

/// The nodes that were reported as absent during a fault.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// Nodes that were correctly reported as absent (suspect, offline or gone), because the fault broke their session.
    pub(crate) rightly: BTreeSet<String>,
    /// The nodes in `rightly` that were shown as offline.
    pub(crate) offline: BTreeSet<String>,
    /// False alarms: nodes that were reported as absent although their session stayed open, each with a description.
    pub(crate) falsely: BTreeMap<String, String>,
}

/// Sorts absence reports into correct and false. A report is correct only if the fault hit the node (`struck`).
pub(crate) fn judge(rows: &[Seen], ours: &BTreeSet<String>, struck: &BTreeSet<String>) -> Verdict {
    let mut verdict = Verdict::default();
    for row in rows
        .iter()
        .filter(|row| row.is_absence() && ours.contains(&row.device_id))
    {
        if struck.contains(&row.device_id) {
            verdict.rightly.insert(row.device_id.clone());
            if row.is_offline() {
                verdict.offline.insert(row.device_id.clone());
            }
        } else {
            let why = format!("{} at replica {}: {}", row.action, row.replica, row.reason);
            verdict.falsely.entry(row.device_id.clone()).or_insert(why);
        }
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(action: &str, device: &str, status: &str) -> Row {
        let detail = [("replica", "2"), ("reason", "silent"), ("status", status)];
        Row {
            action: action.to_owned(),
            subject: device.to_owned(),
            detail: detail
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            ..Row::default()
        }
    }

    #[test]
    fn absence_report_for_a_node_that_the_fault_missed_is_a_false_alarm() {
        let set = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<BTreeSet<_>>();
        let rows = about_nodes(&[
            row("node.detached", "a", "suspect"),
            row("node.attached", "a", ""),
            row("node.detached", "b", "online"),
            row("node.session_superseded", "b", ""),
            row("node.detached", "c", "suspect"),
            row("node.offline", "c", ""),
            row("node.detached", "d", "offline"),
            row("node.detached", "stranger", "offline"),
            row("dispatch.finished", "e", ""),
        ]);
        assert_eq!(
            (rows.len(), rows[0].replica, rows[0].reason.as_str()),
            (8, 2, "silent")
        );
        let verdict = judge(&rows, &set(&["a", "b", "c", "d"]), &set(&["a", "d"]));
        assert_eq!(
            (verdict.rightly, verdict.offline),
            (set(&["a", "d"]), set(&["d"]))
        );
        assert_eq!(verdict.falsely.keys().collect::<Vec<_>>(), ["c"]);
        assert!(verdict.falsely["c"].contains("node.detached at replica 2: silent"));
    }
}
