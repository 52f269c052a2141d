//! The saved data of a machine or of a deployment's machines, as sections of their pages.

use palyra_proto::data::v1::{ListSavedDataResponse, SavedData};

use super::parts::wrapped;
use crate::params::Params;
use crate::view::{Row, Section, item, mono, quiet, row, state, text, time};
use crate::visit::Visit;
use crate::words::{duration, quoted, size};

const COLUMNS: [&str; 7] = [
    "Node",
    "Bundle",
    "State",
    "Newest copy",
    "Copies~",
    "Schedule~",
    "Cause",
];

fn row_of(saved: &SavedData) -> Row {
    let newest = saved.copies.first().map_or_else(Vec::new, |copy| {
        vec![time(copy.saved_at_ms), quiet(size(copy.size))]
    });
    let schedule = saved.schedule.as_ref().map_or_else(String::new, |schedule| {
        format!("every {}", duration(schedule.every_ms))
    });
    row![format!("{}/{}", saved.device_id, saved.bundle);
        [item("nodes", &saved.device_id, &saved.node)],
        [mono(&saved.bundle)],
        [state(&saved.state)],
        newest,
        [text(saved.copies.len().to_string())],
        [text(schedule)],
        [wrapped(&saved.cause)],
    ]
}

/// Lists what the request selects. Returns `None` if that is nothing, or the visitor may not list saved data.
async fn section(visit: &Visit<'_>, title: &'static str, request: Params, command: &str) -> Option<Section> {
    let mut found: ListSavedDataResponse = match visit.if_open("DataService/ListSavedData", request).await {
        Ok(found) => found?,
        Err(failure) => {
            let line = vec![text(format!("They could not be checked: {}", failure.message))];
            return Some(Section::note(title, "warn", line).command(command));
        }
    };
    found.items.sort_by_key(|saved| saved.state == "ok");
    let has_more = found.page.is_some_and(|page| !page.next.is_empty());
    let section = Section::table(title, &COLUMNS, found.items.iter().map(row_of).collect())
        .aside(vec![
            text("Only the first machines were checked. The command checks all.").when(has_more),
        ])
        .command(command);
    (!found.items.is_empty()).then_some(section)
}

pub(super) async fn of_node(visit: &Visit<'_>, device_id: &str) -> Option<Section> {
    section(
        visit,
        "Saved data",
        Params::of("node", device_id),
        "palyra data ls",
    )
    .await
}

/// The machines that have copies of this bundle's data, or should have some. With `node` in `view`, only that one.
pub(super) async fn of_bundle(visit: &Visit<'_>, bundle: &str, view: &Params) -> Option<Section> {
    let command = format!("palyra data ls {}", quoted(bundle));
    section(
        visit,
        "Saved data of its bundle",
        view.only(&["node"]).and("bundle", bundle),
        &command,
    )
    .await
}
