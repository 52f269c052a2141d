//! The limits page: the rate limits and shares that were set, their defaults, and the usage of each pool.

use palyra_proto::limit::v1::{LimitInfo, ListLimitsResponse, PoolInfo, Rate};

use super::parts::usage;
use crate::actions::table as action;
use crate::view::{Page, Row, Section, Span, quiet, row, strong, text};
use crate::visit::{Result, Visit};
use crate::words::{grouped, size, spaced};

fn limit_row(it: &LimitInfo, name: Span, action: Span) -> Row {
    let unset = quiet(if it.principal.is_empty() {
        "no limit"
    } else {
        "inherited"
    });
    let rate = |rate: Option<Rate>| {
        rate.map_or(unset.clone(), |Rate { count, per_ms }| {
            text(palyra_types::Rate { count, per_ms }.to_string())
        })
    };
    row![it.principal;
        [name],
        [rate(it.jobs)],
        [it.share_percent.map_or(unset.clone(), |share| text(format!("{share} %")))],
        [rate(it.credentials)],
        [rate(it.changes)],
        [action],
    ]
}

fn pool_row(it: &PoolInfo) -> Row {
    let shown = if it.name.contains("bytes") { size } else { grouped };
    let yours = (it.held.zip(it.share)).map(|(held, share)| format!("{} of {}", shown(held), shown(share)));
    row![it.name;
        [strong(spaced(&it.name)), quiet("on this replica").when(it.scope == "replica")],
        usage(it.used, it.bound, shown),
        [text(yours.unwrap_or_default())],
    ]
}

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page> {
    let found: ListLimitsResponse = visit.get("LimitService/ListLimits").await?;
    let set = found.limits.iter().map(|it| {
        let name = if it.principal == "*" {
            "each operator"
        } else {
            &it.principal
        };
        limit_row(
            it,
            strong(name),
            action::REMOVE_LIMIT.button(visit, &it.principal),
        )
    });
    let defaults = LimitInfo {
        principal: String::new(),
        ..found.defaults.clone().unwrap_or_default()
    };
    let rows = set.chain([limit_row(
        &defaults,
        quiet("default for your role"),
        Span::Nothing,
    )]);
    let headings = [
        "For",
        "Jobs and runs",
        "Share~",
        "Credentials~",
        "Other changes~",
        "Action",
    ];
    let command = match found.limits.is_empty() {
        true => "palyra limit set '*' --jobs 100/s",
        false => "palyra limit ls",
    };
    let pools = found.pools.iter().map(pool_row).collect();
    let sections = vec![
        Section::table("Limits", &headings, rows.collect()).command(command),
        Section::table("Pools", &["Pool", "Used", "Your share~"], pools).command("palyra limit pools"),
    ];
    Ok(Page::new("limits", "Limits", Vec::new(), sections))
}
