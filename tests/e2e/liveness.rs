//! Node status while replicas stop or crash, and while agents stop, hang or reconnect.

use palyra_proto::node::v1::fleet_service_client::FleetServiceClient;
use palyra_proto::node::v1::get_nodes_response::Answer;
use palyra_proto::node::v1::{GetNodeRequest, NodeInfo};
use palyra_tests::cluster::{Cluster, eventually};
use palyra_tests::node::{Puppet, dial};

use crate::dispatch::{invoke, request, working_node};
use crate::faults::caught_up;

/// Waits until the node's record at replica `at` satisfies `wanted`.
async fn node_at(
    cluster: &Cluster,
    at: u64,
    device_id: &str,
    what: &str,
    wanted: impl Fn(&NodeInfo) -> bool,
) -> NodeInfo {
    let client = cluster.client_at(at);
    eventually(what, async || {
        let request = GetNodeRequest {
            device_id: device_id.to_owned(),
            ..Default::default()
        };
        client.get_node(request).await.ok()?.node.filter(&wanted)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_lookup_on_stream_gets_response() {
    let cluster = &mut Cluster::bootstrap(3);
    let dir = cluster.pair_node("looked-at").await;
    let node = Puppet::attach(&dir, &cluster.node_addr(1), vec![]).await.unwrap();
    let id = node.device_id.as_str();
    let channel = dial(&cluster.operator(), &cluster.node_addr(2)).await.unwrap();
    let asked = ["nobody", id, "", id].map(|device_id| GetNodeRequest {
        device_id: device_id.to_owned(),
        ..Default::default()
    });
    let mut client = FleetServiceClient::new(channel);
    let answers = client.get_nodes(tokio_stream::iter(asked)).await;
    let mut answers = answers.unwrap().into_inner();
    let mut heard = Vec::new();
    while let Some(one) = answers.message().await.unwrap() {
        heard.push(match one.answer.unwrap() {
            Answer::Found(found) => found.node.unwrap().device_id,
            Answer::Refused(why) => why.class,
        });
    }
    assert_eq!(heard, ["not_found", id, "invalid", id]);
}

/// Returns the node's journal rows, oldest first, as pairs of action and resulting status.
fn history(cluster: &Cluster, device_id: &str) -> Vec<(String, String)> {
    let answer = cluster
        .palyra(&["journal", "tail", "--last", "400", "-o", "json"])
        .ok();
    let answer: serde_json::Value = serde_json::from_str(&answer.out).unwrap();
    let rows = answer["items"].as_array().expect("a list has items");
    rows.iter()
        .filter(|row| row["subject"] == device_id)
        .map(|row| {
            let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
            (text(&row["action"]), text(&row["detail"]["status"]))
        })
        .filter(|(action, _)| action.starts_with("node."))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_shutdown_moves_its_nodes() {
    let cluster = &mut Cluster::bootstrap(3);
    let (_dir, device_id, _agent) = working_node(cluster, "mover").await;
    let holder = cluster.online(&device_id).await.session_replica;
    cluster.terminate(holder);
    let other = holder % 3 + 1;
    let moved = node_at(
        cluster,
        other,
        &device_id,
        "the node live at another replica",
        // The state shows the session an instant before its replica has registered it.
        |node| node.session_replica != 0 && node.session_replica != holder && node.last_seen_source == "live",
    )
    .await;
    assert_eq!(moved.status, "online");
    let told = history(cluster, &device_id);
    assert!(
        told.iter()
            .all(|(action, status)| status != "suspect" && action != "node.offline"),
        "{told:?}"
    );
    let done = invoke(cluster, other, request(&device_id, "notes.append", "1")).await;
    assert_eq!(done.state, "succeeded");
    cluster.start_replica(holder);
    caught_up(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_of_dead_replica_is_suspect_until_it_reconnects() {
    let cluster = &mut Cluster::bootstrap(3);
    let (_dir, device_id, agent) = working_node(cluster, "sleeper").await;
    let holder = cluster.online(&device_id).await.session_replica;
    let other = holder % 3 + 1;
    // It does not notice that its replica dies; the cluster does.
    agent.freeze();
    cluster.kill(holder);
    let lost = node_at(cluster, other, &device_id, "the node to be suspect", |node| {
        node.status == "suspect"
    })
    .await;
    assert_eq!(lost.status_reason, "replica_lost");
    assert_eq!(lost.last_seen_source, "record");
    assert!(
        lost.last_seen_at_ms != 0 && lost.due_at_ms > lost.status_since_ms,
        "{lost:?}"
    );
    let listed = cluster
        .palyra(&["node", "ls", "--status", "suspect", "-o", "json"])
        .ok();
    assert!(listed.out.contains(&device_id), "{}", listed.out);
    agent.thaw();
    let back = node_at(cluster, other, &device_id, "the node to be back", |node| {
        node.status == "online" && node.session_replica != 0
    })
    .await;
    assert_ne!(back.session_replica, holder);
    let told = history(cluster, &device_id);
    assert!(
        told.iter().all(|(action, _)| action != "node.offline"),
        "{told:?}"
    );
    cluster.start_replica(holder);
    caught_up(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_agent_is_offline_immediately() {
    let cluster = &mut Cluster::bootstrap(3);
    let (_dir, device_id, mut agent) = working_node(cluster, "leaver-by-word").await;
    agent.terminate();
    assert_eq!(agent.ended().await, 0);
    let gone = node_at(cluster, 1, &device_id, "the node to be offline", |node| {
        node.status == "offline"
    })
    .await;
    assert_eq!(
        (gone.status_reason.as_str(), gone.last_seen_source.as_str()),
        ("left", "record")
    );
    let shown = cluster.palyra(&["node", "describe", &device_id]).ok();
    for told in ["offline for", "(left)", "Connected=False", "gone in"] {
        assert!(shown.out.contains(told), "{told:?} is missing: {}", shown.out);
    }
}
