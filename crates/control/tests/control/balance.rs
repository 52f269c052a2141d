//! Tests of moves for balance: which of the nodes that report a new connection are sent there.

use std::time::Duration;

use palyra_control::{End, Inbound, Limits, Outbound, Timings};

use crate::support::{Cluster, next, quick};

#[tokio::test]
async fn node_moves_only_where_it_was_asked_to_and_not_if_it_got_a_job_meanwhile() {
    let timings = Timings {
        balance_after: Some(Duration::from_millis(100)),
        ..quick()
    };
    let limits = Limits {
        balance_slack: 0,
        ..Limits::default()
    };
    let cluster = Cluster::found_with(timings, limits).await;
    let mut nodes = Vec::new();
    for number in 0..6 {
        let node = cluster.node(&format!("m{number}")).await;
        nodes.push((node.attach(&cluster, &[]).await.unwrap(), node));
    }
    let _other = cluster.join("r2").await;
    let moves = async |number: usize, to| {
        let (session, node) = &nodes[number];
        let before = cluster.control.arrival_counts().2;
        let device = node.device_id.to_string();
        let ready = session.receive(node.peer(), &device, Inbound::MoveReady(to));
        ready.await.unwrap();
        cluster.control.arrival_counts().2 > before
    };
    for (session, _) in &nodes[..2] {
        session.allow_moves();
        assert_eq!(next(&session.outgoing()).await, Some(Outbound::Move(2)));
    }
    assert!(!moves(2, 2).await && !moves(0, 1).await, "no such offers");

    let job = nodes[0].1.invoke("echo", "1");
    cluster.control.invoke(&cluster.operator(), job).await.unwrap();
    next(&nodes[0].0.outgoing()).await.unwrap();
    assert!(!moves(0, 2).await && moves(1, 2).await);
    let last = next(&nodes[1].0.outgoing()).await;
    assert!(
        matches!(last, Some(Outbound::Goodbye { end: End::Moved, .. })),
        "{last:?}"
    );
}
