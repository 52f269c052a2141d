//! The sections of a machine's page with its past failures, and the logs that came with them.

use palyra_proto::check::v1::{FailureInfo, ListFailuresResponse};

use super::parts::wrapped;
use crate::params::Params;
use crate::view::{Row, Section, mono, quiet, row, state, text, time};
use crate::visit::{Result, Visit};
use crate::words::{duration, relative};

/// Returns no section for a machine that has had no failure.
pub(super) async fn of_node(visit: &Visit<'_>, id: &str) -> Result<Vec<Section>> {
    let found: ListFailuresResponse = visit
        .ask("CheckService/ListFailures", Params::of("node", id))
        .await?;
    if found.failures.is_empty() {
        return Ok(Vec::new());
    }
    let command = format!("palyra node health {id} --history");
    let rows = found.failures.iter().map(failure_row).collect();
    let table = Section::table("Failures", &["Name", "State", "Began", "Lasted~", "Cause"], rows)
        .aside(vec![quiet("as last reported").when(found.stale)])
        .command(&command);
    let mut sections = vec![table];
    let logs = Vec::from_iter(
        found
            .failures
            .iter()
            .filter(|failure| !failure.log.is_empty())
            .map(|failure| log_text(failure, visit.now_ms)),
    );
    if !logs.is_empty() {
        sections.push(Section::text("Logs of failures", &logs.join("\n")).command(&command));
    }
    Ok(sections)
}

fn failure_row(failure: &FailureInfo) -> Row {
    let key = format!("{}/{}/{}", failure.kind, failure.name, failure.began_at_ms);
    let lasted = match failure.ended_at_ms {
        0 => quiet("not ended"),
        end => text(duration(end.saturating_sub(failure.began_at_ms))),
    };
    let name = [mono(&failure.name), quiet(&failure.kind)];
    row![key; name, [state(&failure.state)], [time(failure.began_at_ms)], [lasted], [wrapped(&failure.cause)]]
}

/// A log under a heading. The indentation keeps a machine's text from passing for a heading.
fn log_text(failure: &FailureInfo, now: u64) -> String {
    let lines = String::from_iter(failure.log.lines().map(|line| format!("  {line}\n")));
    format!(
        "{}, {}:\n{lines}",
        failure.name,
        relative(failure.began_at_ms, now)
    )
}
