//! Tests the overview: what needs attention, the day of history and the fleet by label.

use palyra_proto::check::v1::{CheckGroup, CheckInfo, ListChecksResponse};
use palyra_proto::deployment::v1 as deployment;
use palyra_proto::history::v1::{GetHistoryResponse, Period};
use palyra_proto::label::v1::{LabelCount, ListLabelsResponse};
use palyra_proto::node::v1::{ListNodesResponse, NodeInfo};
use palyra_proto::rollout::v1::{ListRolloutsResponse, RolloutInfo};

use crate::{Api, NOW_MS, plain};

const PERIOD_MS: u64 = 300_000;

#[test]
fn period_without_a_sample_is_unknown_and_not_part_of_the_average() {
    let since_ms = NOW_MS - 288 * PERIOD_MS;
    let period = |number: u64| Period {
        start_ms: since_ms + number * PERIOD_MS,
        nodes: 1_000,
        online: if number == 0 { 999 } else { 1_000 },
        jobs_succeeded: 10,
        jobs_failed: u64::from(number == 0),
        ..Period::default()
    };
    let history = GetHistoryResponse {
        periods: (0..288)
            .filter(|number| !(6..14).contains(number))
            .map(period)
            .collect(),
        period_ms: PERIOD_MS,
        since_ms,
        until_ms: NOW_MS,
        read: None,
    };
    let page = Api::default()
        .with("HistoryService/GetHistory", &history)
        .open("", "");
    let (nodes, jobs) = (&page["s-availability-in-24-hours"], &page["s-jobs-in-24-hours"]);
    for wanted in [
        "99.9 % online on average",
        "08:00 at least 999 of 1,000 online",
        "08:30 not recorded",
        "09:00 at least 1,000 of 1,000 online (partly not recorded)",
    ] {
        assert!(plain(nodes).contains(wanted), "{wanted}: {}", plain(nodes));
    }
    // The gap is eight periods wide, and one missing node among a thousand is still drawn.
    assert!(nodes.contains("M6 0h8v100H6z") && nodes.contains("class=\"bad\" d=\"M0 0h1v2H0z\""));
    for wanted in [
        "2,800 succeeded, 1 failed",
        "08:00 60 succeeded, 1 failed",
        "08:30 not recorded",
    ] {
        assert!(plain(jobs).contains(wanted), "{wanted}: {}", plain(jobs));
    }
}

#[test]
fn fleet_by_label_puts_an_outage_first_and_links_to_the_filtered_list() {
    let count = |name: &str, value: &str, online, offline| LabelCount {
        name: name.to_owned(),
        value: value.to_owned(),
        nodes: online + offline,
        online,
        offline,
        ..LabelCount::default()
    };
    let labels = ListLabelsResponse {
        labels: vec![
            count("role", "till", 9, 3),
            count("site", "brno", 8, 0),
            count("site", "linz", 0, 3),
        ],
        nodes: 12,
        ..ListLabelsResponse::default()
    };
    let api = Api::default().with("LabelService/ListLabels", &labels);
    let page = api.open("", "");
    let (html, text) = (&page["s-fleet-by-label"], plain(&page["s-fleet-by-label"]));
    assert!(text.contains("linz 0 online 3 offline brno 8 online"), "{text}");
    assert!(text.contains("1 without this label"), "{text}");
    assert!(
        html.contains("nodes?selector=site%3Dlinz&#38;states=suspect%2Coffline%2Cgone"),
        "{html}"
    );
    assert!(plain(&page["s-needs-attention"]).contains("All 3 nodes with site=linz are offline"));
    assert!(plain(&api.open("", "by=role")["s-fleet-by-label"]).contains("till 9 online 3 offline"));
}

fn needs_attention(api: &Api) -> String {
    plain(&api.open("", "")["s-needs-attention"])
}

#[test]
fn failing_checks_and_absent_nodes_are_grouped_by_cause_and_site() {
    let group = |check: &str, state: &str, causes, nodes: &[(&str, u32)]| CheckGroup {
        example: Some(CheckInfo {
            node: "till-1".to_owned(),
            device_id: "1".to_owned(),
            check: check.to_owned(),
            state: state.to_owned(),
            cause: "full".to_owned(),
            ..CheckInfo::default()
        }),
        causes,
        nodes: nodes
            .iter()
            .map(|(site, sum)| ((*site).to_owned(), *sum))
            .collect(),
    };
    let sites = [("", 1), ("brno", 2), ("linz", 1), ("oslo", 1_200), ("riga", 1)];
    let checks = ListChecksResponse {
        groups: vec![
            group("disk", "critical", 3, &sites),
            group("memory", "warning", 1, &[("brno", 1)]),
        ],
        ..ListChecksResponse::default()
    };
    let node = |site: &str, revoked| NodeInfo {
        status: "gone".to_owned(),
        status_reason: "lost_after".to_owned(),
        labels: [("site".to_owned(), site.to_owned())].into(),
        revoked,
        ..NodeInfo::default()
    };
    let nodes = ListNodesResponse {
        nodes: vec![
            node("brno", false),
            node("oslo", false),
            node("oslo", false),
            node("linz", true),
        ],
        ..ListNodesResponse::default()
    };
    let api = Api::default().with("CheckService/ListChecks", &checks);
    let text = needs_attention(&api.with("FleetService/ListNodes", &nodes));
    let places = [
        "Check disk is critical on 1,205 nodes in oslo (1,200), brno (2), linz and 1 more · full, and 2 other causes",
        "3 nodes are gone in oslo (2), brno · offline for too long",
        "Check memory is warning on till-1 in brno · full",
    ]
    .map(|wanted| text.find(wanted));
    assert!(places[0].is_some() && places.is_sorted(), "{text}");
}

#[test]
fn stuck_deployment_names_its_cause_and_hides_its_paused_rollout() {
    let nodes = |stuck| {
        Some(deployment::NodeCounts {
            stuck,
            ..Default::default()
        })
    };
    let info = |name: &str, state: &str, stuck| deployment::DeploymentInfo {
        name: name.to_owned(),
        state: state.to_owned(),
        rollout: format!("{name}-r1"),
        nodes: nodes(stuck),
        ..Default::default()
    };
    let list = deployment::ListDeploymentsResponse {
        deployments: vec![info("fine", "complete", 0), info("shop", "paused", 2)],
        read: None,
    };
    let node = |state: &str, cause: &str| deployment::NodeState {
        state: state.to_owned(),
        cause: cause.to_owned(),
        ..Default::default()
    };
    let site = |value: &str, stuck| deployment::Group {
        value: value.to_owned(),
        nodes: nodes(stuck),
    };
    let shop = deployment::GetDeploymentResponse {
        groups: vec![site("brno", 2), site("oslo", 0)],
        nodes: vec![
            node("stuck", "it crashed"),
            node("stuck", "it crashed"),
            node("behind", "it waits"),
        ],
        ..Default::default()
    };
    let rollout = |name: &str| RolloutInfo {
        id: name.to_owned(),
        name: name.to_owned(),
        ..RolloutInfo::default()
    };
    let paused = ListRolloutsResponse {
        rollouts: vec![rollout("shop-r1"), rollout("patch")],
        ..ListRolloutsResponse::default()
    };
    let api = Api::default().with("DeploymentService/ListDeployments", &list);
    let api = api.with("DeploymentService/GetDeployment", &shop);
    let text = needs_attention(&api.with("RolloutService/ListRollouts", &paused));
    let wanted =
        "Deployment shop is paused, and is stuck on 2 nodes in brno (2) · it crashed Rollout patch is paused";
    assert!(
        text.contains(wanted) && !text.contains("fine") && !text.contains("shop-r1"),
        "{text}"
    );
}
