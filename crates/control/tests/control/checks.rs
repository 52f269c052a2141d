//! Health checks of many simulated nodes: what they write to the log, their pages, and the limits of silences.

use palyra_proto::check::v1::{ListChecksRequest, SilenceCheckRequest};
use palyra_proto::common::v1::Page;
use palyra_state::limits;

use crate::requests::request;
use crate::rollouts_support::{fleet, register};

async fn steady_and_flapping(count: usize) {
    let (cluster, _) = fleet(&[]).await;
    let control = &cluster.control;
    let mut nodes = Vec::new();
    for number in 0..count {
        let machine = cluster.node(&format!("n{number}")).await;
        register(&cluster, &machine, "a").await;
        nodes.push(control.admit_node(machine.peer()).unwrap());
    }
    let list = async |after: String| {
        let request = request!(ListChecksRequest, page = Page { after, limit: 7 });
        control.list_checks(&cluster.operator(), request).await.unwrap()
    };
    let index = async || list(String::new()).await.read.unwrap().index;
    // Returns the number of log entries, and of the reports that were accepted.
    let report = async |nodes: &[palyra_control::Caller], states: &[&str]| {
        let before = index().await;
        let mut accepted = 0;
        for state in states {
            let facts = || [("check.disk".to_owned(), (*state).to_owned())].into();
            let all =
                futures::future::join_all(nodes.iter().map(|node| control.report_facts(node, facts()))).await;
            accepted += all.iter().flatten().count() as u64;
        }
        (index().await - before, accepted)
    };
    assert_eq!(report(&nodes, &["warning"]).await.1, count as u64);
    let mut after = String::new();
    let mut found = 0;
    while found == 0 || !after.is_empty() {
        let page = list(after).await;
        after = page.page.unwrap().next;
        found += page.checks.len();
    }
    assert_eq!(found, count);

    // A real agent does not even repeat its state. The cluster's own loops may add a few entries meanwhile.
    let (steady, _) = report(&nodes, &["warning"; 10]).await;
    let (flapping, _) = report(&nodes[..count / 20], &["ok", "critical"].repeat(100)).await;
    println!(
        "{count} steady nodes: {steady} entries; {} nodes with 200 changes: {flapping} entries",
        count / 20
    );
    let each = flapping / (count as u64 / 20);
    assert!(steady < 20 && (limits::CHECK_FACTS_BURST - 1..limits::CHECK_FACTS_BURST + 20).contains(&each));
}

#[tokio::test]
async fn steady_checks_write_nothing_and_flapping_ones_are_limited() {
    steady_and_flapping(20).await;
}

#[tokio::test]
#[ignore = "slow: ./tests/run slow-tests"]
async fn checks_of_a_thousand_nodes() {
    steady_and_flapping(1_000).await;
}

#[tokio::test]
async fn operator_has_a_share_of_the_silences_and_can_always_replace_one() {
    let (cluster, _) = fleet(&[]).await;
    let silence = async |number: usize| {
        let request = request!(
            SilenceCheckRequest,
            check = &format!("c{number}"),
            all = true,
            duration_ms = limits::HOUR
        );
        cluster.control.silence_check(&cluster.operator(), request).await
    };
    for number in (0..limits::SILENCES_OF_OPERATOR).chain([0]) {
        silence(number).await.unwrap();
    }
    assert_eq!(silence(999).await.unwrap_err().code().to_string(), "E2901");
}
