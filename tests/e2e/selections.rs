//! Label selectors and bulk actions, through the CLI.

use palyra_client::{BulkAction, new_ulid};
use palyra_proto::bulk::v1::BulkRequest;
use palyra_proto::common::v1::{Page, Query};
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::node::v1::ListNodesRequest;
use palyra_proto::node::v1::node_service_client::NodeServiceClient;
use palyra_tests::cluster::{Answer, Cluster};
use palyra_tests::node::{dial, identity, registration};

use crate::dispatch::retire;
use crate::workers::{started, working};

fn palyra(cluster: &Cluster, line: &str) -> Answer {
    cluster.palyra(&line.split(' ').chain(["-o", "json"]).collect::<Vec<_>>())
}

/// Returns one field of each item that a command prints, joined by spaces.
fn column(cluster: &Cluster, line: &str, field: &str) -> String {
    let items = palyra(cluster, line).ok().field("items");
    let cells = items
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item[field].to_string().replace('"', ""));
    cells.collect::<Vec<_>>().join(" ")
}

fn job(node: &str) -> InvokeRequest {
    InvokeRequest {
        device_id: node.into(),
        capability: "echo".into(),
        payload: "{}".into(),
        timeout_ms: 600_000,
        ..InvokeRequest::default()
    }
}

/// Registers three nodes, each with a queued job.
async fn racks(cluster: &Cluster) {
    for (name, aisle) in [("rack-10", "b"), ("rack-9", "b"), ("rack-1", "a")] {
        let (id, credential) = identity(&cluster.pair_node(name).await);
        let mut request = registration(&id);
        request.labels.insert("aisle".into(), aisle.into());
        let channel = dial(&credential, &cluster.node_addr(1)).await.unwrap();
        NodeServiceClient::new(channel).register(request).await.unwrap();
        cluster.client().invoke(job(name)).await.unwrap();
    }
}

/// Lists the names of the three nodes, fetching each page from a different replica.
async fn paged(cluster: &Cluster) -> Vec<String> {
    let (mut names, mut after) = (Vec::new(), String::new());
    for replica in 1..=3 {
        let request = ListNodesRequest {
            query: Some(Query {
                selector: "aisle".into(),
                sort: "name".into(),
                ..Query::default()
            }),
            page: Some(Page { after, limit: 1 }),
            ..ListNodesRequest::default()
        };
        let answer = cluster.client_at(replica).list_nodes(request).await.unwrap();
        names.extend(answer.nodes.into_iter().map(|node| node.name));
        after = answer.page.unwrap().next;
    }
    assert_eq!(after, "");
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_are_selected_by_label_and_cordoned() {
    let cluster = &mut Cluster::bootstrap(3);
    cluster
        .becomes("today's level", |status| status.feature_level >= 4)
        .await;
    racks(cluster).await;
    let shows = |line: &str, field, cells| assert_eq!(column(cluster, line, field), cells, "{line}");
    let exits = |line: &str, code| assert_eq!(palyra(cluster, line).code, code, "{line}");
    assert_eq!(paged(cluster).await, ["rack-1", "rack-9", "rack-10"]);
    exits("node rename rack-1 rack-11", 0);
    assert_eq!(paged(cluster).await, ["rack-9", "rack-10", "rack-11"]);
    shows("job ls --limit 2", "device_name", "rack-9 rack-11");
    shows(
        "device ls -s RACK-1 --sort name --desc",
        "name",
        "rack-11 rack-10",
    );
    shows(
        "approval ls -s rack-9 --state allowed,denied",
        "subject",
        "pairing",
    );

    shows(
        "node cordon --selector aisle=b --dry-run",
        "outcome",
        "changed changed",
    );
    shows("node ls --status cordoned", "name", "");
    exits("node cordon --search=", 2);
    exits("node cordon -l aisle=z", 8);
    exits(&format!("node cordon rack-10 {}", new_ulid()), 12);
    shows(
        "node cordon -l aisle=b --reason rewired",
        "outcome",
        "unchanged changed",
    );
    assert_eq!(
        palyra(cluster, "node ls -l aisle --count").ok().field("counts")["cordoned"],
        2
    );
    assert_eq!(
        cluster.client().invoke(job("rack-9")).await.unwrap_err().code,
        "E1090"
    );
    shows("journal ls -s REWIRED --actor admin", "action", "node.cordoned");

    exits("job cancel -l aisle=b", 2);
    shows("job cancel -l aisle=b --yes", "outcome", "changed changed");
    shows("job ls -l aisle --state open", "device_name", "rack-11");

    // A retried request at another replica does not undo later changes.
    let request = BulkRequest {
        request_id: new_ulid(),
        ids: vec!["rack-9".into(), "rack-10".into()],
        query: Some(Query {
            text: "rewired".into(),
            ..Query::default()
        }),
        ..BulkRequest::default()
    };
    for (replica, cordon) in [(1, "changed"), (2, "unchanged")] {
        let answer = cluster
            .client_at(replica)
            .bulk(BulkAction::UncordonNodes, request.clone())
            .await
            .unwrap();
        assert_eq!((answer.outcomes["changed"], answer.outcomes["skipped"]), (1, 1));
        shows("node cordon rack-9 --reason rewired", "outcome", cordon);
    }
    shows("node uncordon --state cordoned", "outcome", "changed changed");
    shows("job cancel --node rack-11 --yes", "outcome", "changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn bulk_action_applies_to_selected_workers() {
    let cluster = &mut Cluster::bootstrap(3);
    let worker = working(cluster, "picked", 1).await;
    let run = started(cluster, 600, "once", 30_000).await;
    let shows = |line: &str, field, cells: &str| assert_eq!(column(cluster, line, field), cells, "{line}");
    shows(
        "worker quarantine -s picked --reason odd --dry-run",
        "leases_ended",
        "1",
    );
    shows("lease ls -s picked --state active", "run_id", &run.id);
    shows("worker drain -s picked --yes", "outcome", "changed");
    shows("worker ls -s picked --state draining,failed", "name", "picked");
    shows("worker release -s picked", "outcome", "changed");
    shows("worker release -s picked", "outcome", "unchanged");
    shows("run cancel --worker picked --yes", "id", &run.id);
    shows("run ls --worker picked --state !running", "id", &run.id);
    cluster.worker_is(&worker.id, "available").await;
    retire(cluster, &worker.id).await;
}
