//! Tests calls and feeds against fake replicas that fail in various ways, over real TLS: which requests are retried,
//! where and with which request id, and which error the caller gets.
#![allow(clippy::unwrap_used)]

mod rates;
mod replica;
mod streams;

use std::time::Duration;

use palyra_client::{Class, Client, ConnectOptions, Endpoints, Event, Step, wall_ms};
use palyra_pki::Role;
use palyra_proto::access::v1::RemoveOperatorRequest;
use palyra_proto::journal::v1::{Cursor, StreamEventsRequest, TailRequest};
use replica::{Behaviour, Cluster, Replica};

fn client(cluster: &Cluster, replicas: &[&Replica]) -> Client {
    let endpoints = Endpoints::new(replicas.iter().map(|replica| replica.address.as_str())).unwrap();
    // Try the replicas strictly in order, even on a slow machine.
    let options = ConnectOptions {
        beside: Duration::from_secs(60),
        ..ConnectOptions::default()
    };
    Client::new(&cluster.credential(), Some(endpoints), options).unwrap()
}

fn request() -> RemoveOperatorRequest {
    RemoveOperatorRequest {
        name: "anna".to_owned(),
        ..RemoveOperatorRequest::default()
    }
}

#[tokio::test]
async fn mutation_is_retried_at_another_replica_with_the_same_request_id() {
    let cluster = Cluster::new();
    for behaviour in [Behaviour::NoLeader, Behaviour::Unknown, Behaviour::BreaksOff] {
        let first = cluster.start(1, behaviour).await;
        let second = cluster.start(2, Behaviour::Works).await;
        let answer = client(&cluster, &[&first, &second])
            .remove_operator(request())
            .await
            .unwrap();
        assert_eq!(answer.write.unwrap().served_by, 2, "{behaviour:?}");
        let (asked_first, asked_second) = (first.asked(), second.asked());
        assert_eq!(asked_first.len(), 1, "{behaviour:?}");
        assert_eq!(asked_first, asked_second, "{behaviour:?}: the request id stays");
        assert!(palyra_client::ids::is_ulid(&asked_first[0]));
    }
}

#[tokio::test]
async fn request_rejected_by_a_replica_is_not_retried() {
    let cluster = Cluster::new();
    let first = cluster.start(1, Behaviour::Refuses).await;
    let second = cluster.start(2, Behaviour::Works).await;
    let error = client(&cluster, &[&first, &second])
        .remove_operator(request())
        .await
        .unwrap_err();
    assert_eq!((error.class, error.code.as_str()), (Class::NotFound, "E0203"));
    assert_eq!(error.trail.request_id, first.asked()[0]);
    assert!(second.asked().is_empty(), "nobody else is asked");
}

#[tokio::test]
async fn client_first_tries_the_replica_that_responded_most_recently() {
    let cluster = Cluster::new();
    let first = cluster.start(1, Behaviour::NoLeader).await;
    let second = cluster.start(2, Behaviour::Works).await;
    let client = client(&cluster, &[&first, &second]);
    for _ in 0..3 {
        client.remove_operator(request()).await.unwrap();
    }
    assert_eq!((first.asked().len(), second.asked().len()), (1, 3));
}

#[tokio::test]
async fn unanswered_mutation_reports_unknown_outcome_and_request_id() {
    let cluster = Cluster::new();
    let silent = cluster.start(1, Behaviour::Silent).await;
    let client = client(&cluster, &[&silent]).with_timeout(Duration::from_millis(300));
    let error = client.remove_operator(request()).await.unwrap_err();
    assert_eq!((error.class, error.exit_code()), (Class::Unknown, 13));
    assert_eq!(error.trail.request_id, silent.asked()[0]);
    let error = client.whoami().await.unwrap_err();
    assert_eq!(
        (error.class, error.exit_code()),
        (Class::Unavailable, 9),
        "a read changes nothing"
    );
}

#[tokio::test]
async fn call_fails_as_unavailable_if_there_is_no_leader_before_the_deadline() {
    let cluster = Cluster::new();
    let replica = cluster.start(1, Behaviour::NoLeader).await;
    let client = client(&cluster, &[&replica]).with_timeout(Duration::from_secs(5));
    let error = client.remove_operator(request()).await.unwrap_err();
    assert_eq!((error.class, error.exit_code()), (Class::Unavailable, 9));
    let asked = replica.asked();
    assert!(
        asked.len() > 1 && asked.iter().all(|id| *id == asked[0]),
        "asked again with the same id: {asked:?}"
    );
}

#[tokio::test]
async fn frozen_replica_does_not_delay_a_call_that_another_replica_can_serve() {
    let cluster = Cluster::new();
    // Acts like a stopped process: the kernel accepts the connection, but the TLS handshake never completes.
    let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = frozen.local_addr().unwrap().to_string();
    let second = cluster.start(2, Behaviour::Works).await;
    let endpoints = Endpoints::new([address.as_str(), second.address.as_str()]).unwrap();
    let options = ConnectOptions {
        // Use a huge connect timeout, so that the test fails if the client waits only for the frozen replica.
        connect_timeout: Duration::from_secs(3_600),
        beside: Duration::from_millis(10),
        ..ConnectOptions::default()
    };
    let client = Client::new(&cluster.credential(), Some(endpoints), options).unwrap();
    client.remove_operator(request()).await.unwrap();
    assert_eq!(second.asked().len(), 1);
}

#[tokio::test]
async fn replica_of_another_cluster_is_rejected_before_request_is_sent() {
    let (cluster, other) = (Cluster::new(), Cluster::new());
    let replica = other.start(1, Behaviour::Works).await;
    let error = client(&cluster, &[&replica])
        .remove_operator(request())
        .await
        .unwrap_err();
    assert_eq!((error.class, error.code.as_str()), (Class::Denied, "E9004"));
    assert!(replica.asked().is_empty());
}

#[tokio::test]
async fn error_for_a_wrong_port_suggests_the_correct_endpoint() {
    let cluster = Cluster::new();
    for (roles, behind) in [(None, 2), (Some(&[Role::Replica][..]), 4)] {
        let port = cluster.listen(roles).await;
        let endpoints = Endpoints::new([format!("127.0.0.1:{port}")]).unwrap();
        let client = Client::new(&cluster.credential(), Some(endpoints), ConnectOptions::default()).unwrap();
        let error = client.whoami().await.unwrap_err();
        assert_eq!((error.code.as_str(), error.exit_code()), ("E9011", 4), "{error}");
        let right = format!("--endpoint 127.0.0.1:{},", port - behind + 1);
        assert!(error.next.starts_with(&right), "{}", error.next);
    }
}

#[tokio::test]
async fn certificate_error_caused_by_clock_skew_reports_the_time_difference() {
    const HOUR_MS: u64 = 3_600_000;
    for (now_ms, told) in [
        (
            wall_ms() + 49 * HOUR_MS,
            "2 days after the time that this machine's clock shows",
        ),
        (
            wall_ms() - 49 * HOUR_MS,
            "2 days before the time that this machine's clock shows",
        ),
    ] {
        let cluster = Cluster::at(now_ms);
        let replica = cluster.start(1, Behaviour::Works).await;
        let error = client(&cluster, &[&replica]).whoami().await.unwrap_err();
        assert_eq!((error.code.as_str(), error.exit_code()), ("E9004", 3), "{error}");
        assert!(error.message.contains(told), "{error}");
        assert!(error.next.starts_with("set the clock"), "{}", error.next);
    }
}

#[tokio::test]
async fn journal_feed_fails_over_without_lost_or_duplicate_rows() {
    let cluster = Cluster::new();
    let first = cluster.start(1, Behaviour::BreaksOff).await;
    let second = cluster.start(2, Behaviour::Works).await;
    let client = client(&cluster, &[&first, &second]);
    let mut feed = client.follow(
        TailRequest {
            follow: true,
            ..TailRequest::default()
        },
        None,
    );
    let mut seen = Vec::new();
    let mut moved = 0;
    while seen.len() < 6 {
        match feed.next().await.unwrap() {
            Step::Rows(rows) => seen.extend(
                rows.into_iter()
                    .filter_map(|row| row.cursor)
                    .map(|cursor| cursor.index),
            ),
            Step::Moved { endpoint, .. } => {
                assert_eq!(endpoint, second.address);
                moved += 1;
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(seen, [1, 2, 3, 4, 5, 6], "the first breaks off behind 3");
    assert_eq!(moved, 1);
    assert_eq!(feed.cursor(), Some(Cursor { index: 6, ordinal: 0 }));
}

#[tokio::test]
async fn journal_feed_resumes_after_its_last_row_when_an_outage_ends() {
    let cluster = Cluster::new();
    let first = cluster.start(1, Behaviour::BreaksOff).await;
    let client = client(&cluster, &[&first]);
    let follow = TailRequest {
        follow: true,
        ..TailRequest::default()
    };
    let mut feed = client.follow(follow, None);
    assert!(matches!(feed.next().await.unwrap(), Step::Rows(rows) if rows.len() == 3));
    drop(first);
    assert!(matches!(feed.next().await.unwrap(), Step::Lost { .. }));
    let second = cluster.start(2, Behaviour::Works).await;
    client.pool().learn(std::slice::from_ref(&second.address));
    let moved = feed.next().await.unwrap();
    assert!(
        matches!(&moved, Step::Moved { endpoint, .. } if *endpoint == second.address),
        "{moved:?}"
    );
    let Step::Rows(rows) = feed.next().await.unwrap() else {
        panic!("no rows")
    };
    let indexes: Vec<u64> = rows
        .iter()
        .filter_map(|row| row.cursor)
        .map(|cursor| cursor.index)
        .collect();
    assert_eq!(indexes, [4, 5, 6]);
}

#[tokio::test]
async fn feed_gives_up_when_the_replica_keeps_closing_the_stream() {
    let cluster = Cluster::new();
    let replica = cluster.start(1, Behaviour::EndsStreams).await;
    let client = client(&cluster, &[&replica]);
    let mut feed = client.follow(TailRequest::default(), Some(Duration::from_millis(300)));
    let error = loop {
        match feed.next().await {
            Ok(step) => assert!(matches!(step, Step::Moved { .. }), "{step:?}"),
            Err(error) => break error,
        }
    };
    assert_eq!(error.class, Class::Unavailable);
    // Exponential backoff allows only a few attempts. Without it there would be hundreds.
    let asked = replica.asked().len();
    assert!((1..50).contains(&asked), "{asked} times");
}

#[tokio::test]
async fn event_feed_fails_over_and_delivers_each_row_once() {
    let cluster = Cluster::new();
    let first = cluster.start(1, Behaviour::BreaksOff).await;
    let second = cluster.start(2, Behaviour::Works).await;
    let client = client(&cluster, &[&first, &second]);
    let mut events = client.events(StreamEventsRequest::default(), None);
    let (mut seen, mut moved) = (Vec::new(), 0);
    while seen.len() < 6 {
        match events.next().await.unwrap() {
            Event::Rows(rows) => seen.extend(rows.iter().filter_map(|row| row.cursor).map(|at| at.index)),
            Event::Moved { endpoint, .. } => {
                assert_eq!(endpoint, second.address);
                moved += 1;
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(
        (seen, moved),
        (vec![1, 2, 3, 4, 5, 6], 1),
        "the first breaks off behind 3"
    );
    assert_eq!(events.cursor(), Some(Cursor { index: 6, ordinal: 0 }));
    events.leave("enough of it");
    assert_eq!(events.endpoint(), None);
}
