//! The grid of a rollout's targets. It draws one page of them, while its legend counts them all.

use palyra_proto::rollout::v1::{ListRolloutTargetsResponse, RolloutInfo, TargetInfo};

use super::explanation;
use crate::list::Chip;
use crate::params::Params;
use crate::progress::{Cell, Grid, by_state, shown_state};
use crate::view::{Body, Section, quiet};
use crate::visit::{Result, Visit};
use crate::words::{grouped, visible};

/// The most targets on one page. A live update sends about 110 bytes for each.
const CELLS: u32 = 500;

pub(super) async fn section(visit: &Visit<'_>, rollout: &RolloutInfo, view: &Params) -> Result<Section> {
    let counts = rollout.targets.unwrap_or_default();
    let states = by_state(&counts);
    let picked = states.into_iter().find(|(state, _)| *state == view.get("state"));
    let (picked, matching) = picked.unwrap_or(("", counts.total.into()));
    let request = Params::of("rollout", &rollout.id)
        .and("states", picked)
        .and("after", view.get("after"))
        .and("limit", CELLS)
        .and("omit_results", true);
    let found: ListRolloutTargetsResponse = match matching {
        0 => ListRolloutTargetsResponse::default(),
        _ => visit.ask("RolloutService/ListRolloutTargets", request).await?,
    };
    let mut cells: Vec<Cell> = found.targets.iter().map(cell).collect();
    // The API's pending targets include the offline ones, which have their own entry in the legend.
    cells.retain(|cell| picked.is_empty() || cell.state == picked);
    let chip = |label: &str, count: String, to: Params, current| Chip {
        label: label.to_owned(),
        count,
        to: to.at(&format!("rollouts/{}", rollout.id)),
        current,
    };
    let entry = |(state, count): (&'static str, u64)| {
        let label = if state.is_empty() { "all" } else { state };
        (
            state,
            chip(label, grouped(count), Params::of("state", state), state == picked),
        )
    };
    let present = states
        .into_iter()
        .filter(|(state, count)| *count > 0 || *state == picked);
    let (first, next) = (Params::of("state", picked), found.page.unwrap_or_default().next);
    let mut pages = Vec::new();
    if view.has("after") {
        pages.push(chip("First page", String::new(), first.clone(), false));
    }
    if !next.is_empty() {
        pages.push(chip("Next page", String::new(), first.and("after", next), false));
    }
    let shown = format!(
        "{} of {} on this page",
        grouped(cells.len() as u64),
        grouped(matching)
    );
    let aside = vec![quiet(shown).when(!pages.is_empty())];
    let grid = Grid {
        legend: [("", counts.total.into())]
            .into_iter()
            .chain(present)
            .map(entry)
            .collect(),
        cells,
        pages,
    };
    Ok(Section::new("Targets", Body::Grid(grid)).aside(aside))
}

fn cell(target: &TargetInfo) -> Cell {
    let why = explanation(&target.reason);
    let comma = if why.is_empty() { "" } else { ", " };
    Cell {
        device_id: target.device_id.clone(),
        state: shown_state(&target.state, &target.reason),
        label: visible(&format!("{}: {}{comma}{why}", target.node, target.state)),
    }
}
