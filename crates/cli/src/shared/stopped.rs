//! The output of a removal or revocation, with the work that it stopped.

use palyra_client::wall_ms;
use palyra_proto::access::v1::StoppedRecord;
use palyra_proto::common::v1::WriteInfo;
use serde_json::json;

use crate::shared::failure::Result;
use crate::shared::output::time::Moment;
use crate::shared::output::{Out, note};

/// The records that a command has stopped and transferred, or that its dry run would.
pub(crate) struct Report<'a> {
    /// The first line, such as `("removed", "anna")`.
    pub(crate) fact: (&'a str, &'a str),
    pub(crate) stopped: &'a [StoppedRecord],
    /// `None` below feature level 5.
    pub(crate) stopped_count: Option<u32>,
    /// The new owner, the transferred records, and their number including unlisted ones.
    pub(crate) transfer: Option<(&'a str, &'a [StoppedRecord], u32)>,
    pub(crate) is_dry_run: bool,
}

impl Report<'_> {
    pub(crate) fn print(&self, out: Out, write: Option<WriteInfo>) -> Result {
        let (label, name) = self.fact;
        let mut view = json!({ label: name });
        let mut facts = vec![(label, name.to_owned())];
        if self.is_dry_run {
            view["dry_run"] = true.into();
            facts.insert(
                0,
                ("dry run", "nothing has changed; this would happen".to_owned()),
            );
        }
        if let Some((owner, records, count)) = self.transfer {
            view["transferred_to"] = owner.into();
            view["transferred"] = records.iter().map(json).collect();
            view["transferred_count"] = count.into();
            facts.push(("new owner", owner.to_owned()));
            facts.extend(lines("transferred", records, count));
        }
        match self.stopped_count {
            Some(count) => {
                view["stopped"] = self.stopped.iter().map(json).collect();
                view["stopped_count"] = count.into();
                facts.extend(lines("stopped", self.stopped, count));
            }
            None => note(
                "warning: the cluster is below feature level 5, so queued work and join tokens were not stopped; \
                 see palyra cluster upgrade status",
            ),
        }
        out.one(&view, write.into(), &facts)
    }
}

/// One labelled line for each record, and one under `label` if there are none or more.
fn lines<'a>(label: &'a str, records: &'a [StoppedRecord], count: u32) -> Vec<(&'a str, String)> {
    let mut lines = Vec::from_iter(
        records
            .iter()
            .map(|record| (record.outcome.as_str(), line(record))),
    );
    match (count as usize).saturating_sub(records.len()) {
        0 if count == 0 => lines.push((label, "nothing".to_owned())),
        0 => {}
        more => lines.push((label, format!("{more} more; the journal lists them all"))),
    }
    lines
}

/// Prints `fact`, such as `("removed", "anna")`, and one line for each stopped record.
pub(crate) fn print(
    out: Out,
    fact: (&str, &str),
    write: Option<WriteInfo>,
    stopped: &[StoppedRecord],
    stopped_count: Option<u32>,
) -> Result {
    let report = Report {
        fact,
        stopped,
        stopped_count,
        transfer: None,
        is_dry_run: false,
    };
    report.print(out, write)
}

pub(crate) fn json(one: &StoppedRecord) -> serde_json::Value {
    let mut view = json!({ "kind": one.kind, "id": one.id, "outcome": one.outcome, "detail": one.detail });
    if one.changed_at_ms != 0 {
        view["changed_at"] = json!(Moment(one.changed_at_ms));
    }
    view
}

pub(crate) fn line(record: &StoppedRecord) -> String {
    // Of all rollouts, only those of deployments have a last change.
    let noun = match record.kind.as_str() {
        "rollout" if record.changed_at_ms != 0 => "deployment's rollout".to_owned(),
        kind => kind.replace('_', " "),
    };
    let mut text = format!("{noun} {}", record.id);
    if !record.detail.is_empty() {
        text += &format!(" ({})", record.detail);
    }
    if record.changed_at_ms != 0 {
        text += &format!(
            ", last changed {}",
            Moment(record.changed_at_ms).to_text(wall_ms())
        );
    }
    text
}
