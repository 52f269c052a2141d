//! Tests of the inventory's calls: what nodes must upload, and the answers about packages.

use std::io::Write as _;

use palyra_control::Caller;
use palyra_proto::common::v1::Page;
use palyra_proto::inventory::v1::{ListInventoryRequest, ListInventoryResponse};
use palyra_state::Digest;

use crate::requests::{VIEWER, request};
use crate::rollouts_support::fleet;
use crate::support::Cluster;

const DEBIAN: &str = "manager dpkg\nos debian\n\nlibssl3\t3.0.9-1\tamd64\topenssl\nssh\t1:9.2-2\n";
const PATCHED: &str = "manager dpkg\nos debian\n\nlibssl3\t3.0.11-1\tamd64\topenssl\n";
const BROKEN: &str = "manager dpkg\nos debian\n\nlibssl3\t3.0.11-1\tamd64\topenssl\t\tunpacked\n";
const RHEL: &str = "manager rpm\nos rhel\n\nopenssl\t3.0.11~rc1-1.el9\n";

fn compressed(text: &str) -> bytes::Bytes {
    let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap().into()
}

async fn stage(count: usize) -> (Cluster, Vec<Caller>) {
    let (cluster, agents) = fleet(&vec!["a"; count]).await;
    let nodes = Vec::from_iter(
        agents
            .iter()
            .map(|agent| cluster.control.admit_node(agent.machine.peer()).unwrap()),
    );
    (cluster, nodes)
}

async fn announce(cluster: &Cluster, node: &Caller, fact: String) {
    let facts = [("inventory".to_owned(), fact)].into();
    cluster.control.report_facts(node, facts).await.unwrap();
}

/// Reports a list as an agent does, and returns whether it had to be uploaded.
async fn report(cluster: &Cluster, node: &Caller, text: &str) -> bool {
    announce(cluster, node, Digest::of(text.as_bytes()).to_string()).await;
    let is_lacking = cluster.control.lacks_inventory(node);
    if is_lacking {
        cluster
            .control
            .report_inventory(node, compressed(text))
            .await
            .unwrap();
    }
    is_lacking
}

async fn list(cluster: &Cluster, package: &str, below: &str) -> ListInventoryResponse {
    let request = request!(ListInventoryRequest, package = package, below = below);
    cluster.control.list_inventory(&VIEWER, request).await.unwrap()
}

/// Each machine with its first version, or with why that is not known.
fn summary(response: &ListInventoryResponse) -> Vec<String> {
    let mut lines = Vec::from_iter(response.machines.iter().map(|machine| {
        let version = machine
            .packages
            .first()
            .map_or(&machine.unknown, |package| &package.version);
        format!("{} {version}", machine.node)
    }));
    lines.sort();
    lines
}

#[tokio::test]
async fn list_is_uploaded_once_and_only_if_it_matches_its_digest() {
    let (cluster, nodes) = stage(2).await;
    let control = &cluster.control;
    announce(&cluster, &nodes[0], Digest::of(DEBIAN.as_bytes()).to_string()).await;
    let Caller::Node { device_id, .. } = nodes[0] else {
        panic!("not a node")
    };
    assert_eq!(
        control.facts_digest(&device_id.to_string())[..],
        [0; 32],
        "the next session asks again"
    );
    let bomb = format!("{DEBIAN}{}", "a\t1\n".repeat(1 << 20));
    for wrong in [compressed(PATCHED), compressed(&bomb), DEBIAN.into()] {
        control.report_inventory(&nodes[0], wrong).await.unwrap_err();
    }
    assert!(report(&cluster, &nodes[0], DEBIAN).await);
    assert_ne!(control.facts_digest(&device_id.to_string())[..], [0; 32]);
    assert!(!report(&cluster, &nodes[1], DEBIAN).await);
}

#[tokio::test]
async fn every_machine_is_affected_unaffected_or_unknown() {
    let (cluster, nodes) = stage(7).await;
    for (node, text) in nodes.iter().zip([DEBIAN, PATCHED, BROKEN, RHEL]) {
        report(&cluster, node, text).await;
    }
    announce(&cluster, &nodes[4], Digest::of(b"never uploaded").to_string()).await;
    announce(&cluster, &nodes[5], "unknown: rpm failed".to_owned()).await;
    let found = list(&cluster, " OpenSSL", "3.0.11").await;
    let expected = [
        "n0 3.0.9-1",
        "n2 3.0.11-1",
        "n3 3.0.11~rc1-1.el9",
        "n4 its list has not been uploaded yet",
        "n5 rpm failed",
        "n6 it does not offer packages.list; on the machine, as root: palyra-agent manage",
    ];
    assert_eq!(summary(&found), expected);
    assert_eq!(found.others, 1);
    assert_eq!(list(&cluster, "ssh", "9.8").await.version_with_epoch, "1:9.2-2");
    assert_eq!(summary(&list(&cluster, "ssh", "1:9.8").await)[0], "n0 1:9.2-2");

    let mut after = String::new();
    let mut paged = 0;
    while paged == 0 || !after.is_empty() {
        let request = request!(ListInventoryRequest, page = Page { after, limit: 3 });
        let page = cluster.control.list_inventory(&VIEWER, request).await.unwrap();
        paged += page.machines.len();
        after = page.page.unwrap().next;
    }
    assert_eq!(paged, nodes.len());
}

#[tokio::test]
async fn pattern_or_comparison_is_refused_instead_of_matching_nothing() {
    let (cluster, _) = stage(0).await;
    for (package, below) in [
        ("libssl*", ""),
        ("libssl3:amd64", ""),
        ("openssl", "<3.0"),
        ("openssl", "v3"),
        ("", "3"),
    ] {
        let request = request!(ListInventoryRequest, package = package, below = below);
        cluster
            .control
            .list_inventory(&VIEWER, request)
            .await
            .unwrap_err();
    }
}
