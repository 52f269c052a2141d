//! Tests the overview's day of history and its fleet by label.

use palyra_proto::history::v1::{GetHistoryResponse, Period};
use palyra_proto::label::v1::{LabelCount, ListLabelsResponse};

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
