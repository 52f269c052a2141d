//! Tests how append requests are encoded, and that the responses of a stream always end.
#![allow(clippy::unwrap_used)]

use palyra_state::Id;
use tokio::sync::watch;

use super::*;
use crate::raft::types::{LeaderId, Membership};
use crate::store::meta::Identity;

fn links(applied: watch::Receiver<u64>) -> Links {
    let me = Identity {
        cluster_id: Id::from_bytes([7; 16]),
        replica_id: 1,
    };
    let transport = crate::testing::Bus::new().transport(1);
    Links::new(me, transport, applied, Arc::default(), 1)
}

/// Returns the first result of a stream whose requests have ended for `reason`.
async fn first_result(reason: End, bodies: Bodies) -> Option<Result<AppendResult, RpcError>> {
    let flight = Arc::new(InFlight::default());
    flight.end(reason);
    let replies = Replies {
        links: Arc::new(links(watch::channel(0).1)),
        to: 2,
        lane: Lane::Replication,
        bodies,
        flight,
        idle: Duration::from_millis(1),
    };
    replies.next().await.map(|(result, _)| result)
}

#[tokio::test]
async fn responses_end_although_the_peer_never_closes_the_stream() {
    let result = first_result(End::Complete, stream::pending().boxed()).await;
    assert!(matches!(result, Some(Err(RPCError::Unreachable(_)))));
}

#[tokio::test(start_paused = true)]
async fn catch_up_times_out_only_when_it_stops_advancing() {
    let flight = Arc::new(InFlight::default());
    for _ in 0..6 {
        flight.push(Sent {
            at: platform::now(),
            boot_ms: 0,
            bytes: 1_000_000,
            term: 1,
            commit: None,
        });
    }
    // At 1 Mbit/s, each request takes eight seconds. The link dies after the fifth.
    let responses = stream::iter(0..5).then(|_| async {
        platform::sleep(Duration::from_secs(8)).await;
        Ok(Bytes::new())
    });
    let mut replies = Replies {
        links: Arc::new(links(watch::channel(0).1)),
        to: 2,
        lane: Lane::Replication,
        bodies: responses.chain(stream::pending()).boxed(),
        flight: flight.clone(),
        idle: REPLICATION_IDLE,
    };
    for _ in 0..5 {
        assert_eq!(replies.next_body().await, Some(Ok(Bytes::new())));
        flight.pop();
    }
    let last = platform::timeout(Duration::from_secs(30), replies.next_body()).await;
    assert!(matches!(last, Ok(Some(Err(PeerError::Timeout(_))))));
}

#[tokio::test]
async fn stream_that_a_stalled_disk_ended_is_a_failure() {
    assert!(
        first_result(End::Complete, stream::empty().boxed())
            .await
            .is_none()
    );
    let result = first_result(End::DiskStalled, stream::empty().boxed()).await;
    assert!(
        result
            .unwrap()
            .unwrap_err()
            .to_string()
            .contains("disk is stalled")
    );
}

#[test]
fn delayed_append_request_does_not_prove_that_a_follower_is_up_to_date() {
    let (applied, watched) = watch::channel(5);
    let links = links(watched);
    let leader_id = LeaderId { term: 1, node_id: 1 };
    let three = Membership::new_with_defaults(vec![[1, 2, 3].into()], []);
    let now = platform::boot_ms();
    let ack = Ack {
        term: 1,
        sent: now,
        commit: Some(5),
        stamp: 77,
    };
    links.freshness.acknowledged(2, ack, &three, 1, now);
    let request = AppendEntriesRequest {
        vote: Vote {
            leader_id,
            committed: true,
        },
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: Some(LogId::new(leader_id, 5)),
    };
    let flight = InFlight::default();
    let send = || {
        let body = links.encode_append(2, &request, &flight);
        let message = wire::AppendRequest::decode(body).unwrap();
        assert_eq!(message.echo, Some(77));
        (message.quorum_age_ms.is_some(), flight.pop().unwrap().commit)
    };
    assert_eq!(send(), (true, Some(5)));
    // Another entry was committed and acknowledged meanwhile, so this request's commit index is stale.
    applied.send_replace(6);
    assert_eq!(send(), (false, None));
}
