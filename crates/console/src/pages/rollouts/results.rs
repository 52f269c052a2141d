//! The results of a rollout: grouped by equal output, or of one target.

use palyra_proto::rollout::v1::{
    GroupRolloutResultsResponse, ListRolloutTargetsResponse, ResultGroup, RolloutInfo, TargetResult,
};

use super::explained;
use crate::pages::jobs;
use crate::params::Params;
use crate::progress::{Group, shown_state};
use crate::view::{Body, Page, Section, Span, item, link, mono, number, quiet, state, strong, text, time};
use crate::visit::{Result, Visit, refusal};
use crate::words::{count, grouped, json, quoted, size, visible};

/// How much of the grouped results a page shows.
struct Detail {
    groups: u32,
    /// The node names of each group.
    names: usize,
    /// The characters of each output.
    output: usize,
}

const SUMMARY: Detail = Detail {
    groups: 8,
    names: 4,
    output: 300,
};
const FULL: Detail = Detail {
    groups: 200,
    names: 20,
    output: 4_000,
};

/// Shows the largest groups on the rollout's page.
pub(super) async fn summary(visit: &Visit<'_>, rollout: &RolloutInfo) -> Result<Section> {
    let mut section = groups(visit, rollout, &SUMMARY).await?;
    section
        .aside
        .push(link(address(rollout, "results", "all"), "All results"));
    Ok(section)
}

/// Stands in for [`summary`] on the page of a large rollout.
pub(super) fn on_request(rollout: &RolloutInfo) -> Section {
    let line = vec![
        link(address(rollout, "results", "all"), "Group the results"),
        quiet("· not live at this size"),
    ];
    Section::note("Results", "idle", line).command(&csv_command(rollout))
}

/// Builds the page with all groups. It does not refresh itself, because grouping reads every target.
pub(super) async fn page(visit: &Visit<'_>, rollout: &RolloutInfo) -> Result<Page> {
    let head = vec![
        state(&rollout.state),
        link(format!("rollouts/{}", rollout.id), "Back to the rollout"),
    ];
    let sections = vec![groups(visit, rollout, &FULL).await?];
    Ok(Page::new(
        "rollouts",
        &format!("Results of {}", rollout.name),
        head,
        sections,
    )
    .still())
}

fn csv_command(rollout: &RolloutInfo) -> String {
    format!("palyra rollout results {} -o csv", rollout.id)
}

fn address(rollout: &RolloutInfo, name: &str, value: &str) -> String {
    Params::of(name, value).at(&format!("rollouts/{}", rollout.id))
}

async fn groups(visit: &Visit<'_>, rollout: &RolloutInfo, detail: &Detail) -> Result<Section> {
    let request = Params::of("rollout", &rollout.id).and("limit", detail.groups);
    let found: GroupRolloutResultsResponse = visit.ask("RolloutService/GroupRolloutResults", request).await?;
    let ended = found
        .groups
        .iter()
        .filter(|one| !["pending", "running"].contains(&one.state.as_str()));
    let groups = ended.map(|one| group(rollout, one, detail)).collect();
    let more = format!(
        "{} in {} not shown",
        count(found.more_targets.into(), "node"),
        count(found.more_groups.into(), "smaller group")
    );
    Ok(Section::new("Results", Body::Groups(groups))
        .aside(vec![quiet(more).when(found.more_groups > 0)])
        .command(&csv_command(rollout)))
}

fn group(rollout: &RolloutInfo, group: &ResultGroup, detail: &Detail) -> Group {
    let result = group.result.clone().unwrap_or_default();
    let named = group.nodes.iter().take(detail.names);
    let mut nodes: Vec<Span> = named
        .map(|name| Span::Link("tag", address(rollout, "node", name), visible(name)))
        .collect();
    let others = u64::from(group.count).saturating_sub(nodes.len() as u64);
    nodes.push(quiet(format!("and {} more", grouped(others))).when(others > 0));
    Group {
        state: shown_state(&group.state, &group.reason),
        heading: vec![
            strong(format!("{} {}", grouped(group.count.into()), group.state)),
            explained(&group.reason),
        ],
        output: excerpt(&result, detail.output),
        nodes,
    }
}

/// Returns the start of a result's error or output. JSON is not indented, so that a group stays short.
fn excerpt(result: &TargetResult, most: usize) -> String {
    let output = serde_json::from_slice::<String>(&result.output)
        .unwrap_or_else(|_| String::from_utf8_lossy(&result.output).into_owned());
    let error = if result.error_message.is_empty() {
        &result.error_code
    } else {
        &result.error_message
    };
    let whole = format!("{error}\n{output}");
    let start: String = whole.trim().chars().take(most).collect();
    let is_cut = result.truncated || start.len() < whole.trim().len();
    visible(&start) + if is_cut { "…" } else { "" }
}

/// Builds the page of one target.
pub(super) async fn of_target(visit: &Visit<'_>, rollout: &RolloutInfo, node: &str) -> Result<Page> {
    let request = Params::of("rollout", &rollout.id).and("node", node);
    let found: ListRolloutTargetsResponse = visit.ask("RolloutService/ListRolloutTargets", request).await?;
    let target = found.targets.first().ok_or_else(|| {
        refusal(
            "not_found",
            "the rollout has no such target",
            "choose one on the rollout's page",
        )
    })?;
    let result = target.result.clone().unwrap_or_default();
    let is_spent = !target.retriable && ["failed", "unknown"].contains(&target.state.as_str());
    let job = link(format!("jobs/{}", target.job_id), "Follow its output");
    let facts = vec![
        (
            "Rollout",
            vec![
                item("rollouts", &rollout.id, &rollout.name),
                state(&rollout.state),
            ],
        ),
        ("Node", vec![item("nodes", &target.device_id, &target.node)]),
        ("Reason", vec![text(super::explanation(&target.reason))]),
        (
            "Error",
            vec![mono(&result.error_code), text(&result.error_message)],
        ),
        (
            "Job",
            vec![job.when(target.state == "running" && !target.job_id.is_empty())],
        ),
        ("Wave", vec![number(target.wave).when(target.wave > 0)]),
        ("Started", vec![time(target.started_at_ms)]),
        (
            "Took",
            vec![jobs::took(target.started_at_ms, target.ended_at_ms).when(target.started_at_ms > 0)],
        ),
        (
            "Tries",
            vec![
                number(target.tries),
                quiet("· a retry does not start it again").when(is_spent),
            ],
        ),
    ];
    let command = format!(
        "palyra rollout results {} --node {}",
        rollout.id,
        quoted(&target.node)
    );
    let mut sections = vec![Section::facts("Target", facts).command(&command)];
    if !result.output.is_empty() {
        let cut = quiet(format!("only the start of {} was kept", size(result.size.into())));
        sections.push(Section::text("Result", &json(&result.output)).aside(vec![cut.when(result.truncated)]));
    }
    sections.extend(crate::pages::files::section(target.files.as_ref()));
    if !result.log_tail.is_empty() {
        sections.push(Section::text(
            "Output",
            &String::from_utf8_lossy(&result.log_tail),
        ));
    }
    let shown = shown_state(&target.state, &target.reason);
    let head = vec![Span::State(shown, shown.to_owned())];
    let title = format!("{} in {}", target.node, rollout.name);
    Ok(Page::new("rollouts", &title, head, sections))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_is_cut_between_characters_and_says_so() {
        let result = |output: &str| TargetResult {
            output: output.to_owned().into(),
            ..TargetResult::default()
        };
        assert_eq!(excerpt(&result(r#""žluť\u001b""#), 5), "žluť\\u{1b}");
        assert_eq!(excerpt(&result(r#""žluťoučký""#), 4), "žluť…");
        assert_eq!(excerpt(&result(r#"{"a":1}"#), 10), r#"{"a":1}"#);
    }
}
