//! Tests the page of one machine: what is in use, its past failures, and the buttons for standard jobs.

use palyra_proto::check::v1::{FailureInfo, ListFailuresResponse};
use palyra_proto::data::v1::{ListSavedDataResponse, SavedData};
use palyra_proto::node::v1 as wire;

use crate::{Api, NOW_MS, plain};

fn page(capabilities: &[&str], link: Option<wire::LinkInfo>) -> String {
    let device = wire::GetDeviceResponse {
        device: Some(wire::DeviceInfo {
            id: "1".to_owned(),
            status: "trusted".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let capability = |name: &&str| wire::Capability {
        name: (*name).to_owned(),
        ..Default::default()
    };
    let node = wire::NodeInfo {
        device_id: "1".to_owned(),
        capabilities: capabilities.iter().map(capability).collect(),
        link,
        ..Default::default()
    };
    let failure = FailureInfo {
        kind: "bundle".to_owned(),
        name: "pos".to_owned(),
        state: "failing".to_owned(),
        cause: "api exited".to_owned(),
        began_at_ms: NOW_MS - 60_000,
        ended_at_ms: 0,
        log: "<b>no printer".to_owned(),
    };
    let failures = ListFailuresResponse {
        failures: vec![failure],
        ..Default::default()
    };
    let node = wire::GetNodeResponse {
        node: Some(node),
        read: None,
    };
    let saved = ListSavedDataResponse {
        items: vec![SavedData {
            bundle: "pos".to_owned(),
            state: "missing".to_owned(),
            cause: "pos: the dump is empty".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let api = Api::default()
        .with("DataService/ListSavedData", &saved)
        .with("FleetService/GetDevice", &device)
        .with("FleetService/GetNode", &node)
        .with("CheckService/ListFailures", &failures);
    api.open("nodes/1", "").into_values().collect()
}

#[test]
fn page_shows_usage_failures_and_the_jobs_that_the_machine_offers() {
    let link = wire::LinkInfo {
        memory_percent: 41,
        disk_percent: 93,
        ..Default::default()
    };
    let html = page(&["logs.read", "machine.reboot"], Some(link));
    let text = plain(&html);
    for wanted in [
        "41% in use",
        "93% in use",
        "api exited",
        "no printer",
        "pos missing",
        "the dump is empty",
        "Read a log",
        "Reboot",
    ] {
        assert!(text.contains(wanted), "{wanted}: {text}");
    }
    assert!(html.contains("capability=machine.reboot") && !html.contains("<b>no printer"));
    assert!(!text.contains("Restart a service"));
}

#[test]
fn offline_machine_has_its_failures_but_no_usage() {
    let text = plain(&page(&[], None));
    assert!(
        text.contains("no printer") && !text.contains("% in use"),
        "{text}"
    );
}
