//! The page with the machines' health checks and their silences.

use palyra_proto::check::v1::{CheckInfo, ListChecksResponse, ListSilencesResponse, SilenceInfo};
use palyra_types::facts::Health;

use super::parts::wrapped;
use crate::actions::table as action;
use crate::params::Params;
use crate::view::{Page, Row, Section, actor, item, link, mono, quiet, row, state, text, time};
use crate::visit::{Result, Visit};

/// Lists the checks that are not `ok`, or with `all` or `node` in the URL every check. `check` selects one name.
pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let is_all = view.has("all") || view.has("node");
    let request = view
        .only(&["node", "check", "after"])
        .and("all", is_all)
        .and("limit", 200);
    let mut found: ListChecksResponse = visit.ask("CheckService/ListChecks", request).await?;
    found
        .checks
        .sort_by_cached_key(|it| (std::cmp::Reverse(Health::parse(&it.state)), it.node.clone()));
    let silences: ListSilencesResponse = visit.get("CheckService/ListSilences").await?;
    let next = found.page.unwrap_or_default().next;
    let more = link(
        view.only(&["all", "check"]).and("after", &next).at("health"),
        "More machines",
    )
    .when(!next.is_empty());
    let checks = found.checks.iter().map(|it| check_row(visit, it)).collect();
    let silences = silences
        .silences
        .iter()
        .map(|it| silence_row(visit, it))
        .collect();
    let sections = vec![
        Section::table(
            if is_all { "Checks" } else { "Failing checks" },
            &["Node", "Check", "State", "Cause", "Action"],
            checks,
        )
        .aside(vec![more])
        .command(if is_all {
            "palyra node health --all"
        } else {
            "palyra node health"
        }),
        Section::table(
            "Silences",
            &["Check", "Nodes", "Ends", "By~", "Reason~", "Action"],
            silences,
        )
        .command("palyra node silences"),
    ];
    let head = vec![
        link("health", "Failing checks").when(is_all || view.has("check")),
        link("health?all=true", "All checks").when(!view.has("all")),
    ];
    Ok(Page::new("health", "Health", head, sections))
}

fn check_row(visit: &Visit<'_>, it: &CheckInfo) -> Row {
    let silence =
        action::SILENCE.button_with(visit, &Params::of("check", &it.check).and("node", &it.device_id));
    let (stale, silenced) = (
        quiet("stale").when(it.stale),
        quiet("silenced").when(it.silenced_until_ms > 0),
    );
    let (key, node) = (
        format!("{}/{}", it.device_id, it.check),
        item("nodes", &it.device_id, &it.node),
    );
    row![key; [node], [mono(&it.check)], [state(&it.state), stale, silenced], [wrapped(&it.cause)], [silence]]
}

fn silence_row(visit: &Visit<'_>, it: &SilenceInfo) -> Row {
    let scope = Params::of("check", &it.check)
        .and("node", &it.device_id)
        .and("selector", &it.selector);
    let nodes = match (&*it.node, &*it.selector) {
        ("", "") => text("all"),
        ("", selector) => mono(selector),
        (node, _) => item("nodes", &it.device_id, node),
    };
    let teams = super::parts::of_teams(&it.teams);
    let (key, end) = (
        format!(
            "{}/{}{}{}",
            it.check,
            it.device_id,
            it.selector,
            it.teams.join(",")
        ),
        action::UNSILENCE.button_with(visit, &scope),
    );
    row![key; [mono(&it.check)], [nodes, teams], [time(it.until_ms)], [actor(&it.by)], [text(&it.reason)], [end]]
}
