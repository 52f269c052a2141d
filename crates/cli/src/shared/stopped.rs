//! The output of a removal or revocation, with the work that it stopped.

use palyra_proto::access::v1::StoppedRecord;
use palyra_proto::common::v1::WriteInfo;
use serde_json::json;

use crate::shared::failure::Result;
use crate::shared::output::{Out, note};

/// Prints `fact`, such as `("removed", "anna")`, and one line for each stopped record.
pub(crate) fn print(
    out: Out,
    fact: (&str, &str),
    write: Option<WriteInfo>,
    stopped: &[StoppedRecord],
    count: Option<u32>,
) -> Result {
    let mut view = json!({ fact.0: fact.1 });
    let mut facts = vec![(fact.0, fact.1.to_owned())];
    let Some(count) = count else {
        note(
            "warning: the cluster is below feature level 5, so queued work and join tokens were not stopped; \
             see palyra cluster upgrade status",
        );
        return out.one(&view, write.into(), &facts);
    };
    view["stopped"] = stopped.iter().map(json).collect();
    view["stopped_count"] = count.into();
    facts.extend(stopped.iter().map(|one| (one.outcome.as_str(), line(one))));
    match (count as usize).saturating_sub(stopped.len()) {
        0 if count == 0 => facts.push(("stopped", "nothing".to_owned())),
        0 => {}
        more => facts.push(("stopped", format!("{more} more; the journal lists them all"))),
    }
    out.one(&view, write.into(), &facts)
}

pub(crate) fn json(one: &StoppedRecord) -> serde_json::Value {
    json!({ "kind": one.kind, "id": one.id, "outcome": one.outcome, "detail": one.detail })
}

pub(crate) fn line(record: &StoppedRecord) -> String {
    let name = format!("{} {}", record.kind.replace('_', " "), record.id);
    match record.detail.as_str() {
        "" => name,
        detail => format!("{name} ({detail})"),
    }
}
