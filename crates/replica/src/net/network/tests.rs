//! Tests how append requests are encoded, and when a stream counts as stuck.
#![allow(clippy::unwrap_used)]

use palyra_state::Id;
use tokio::sync::watch;

use super::*;
use crate::raft::types::{LeaderId, Membership};
use crate::store::meta::Identity;

#[test]
fn replication_stream_counts_as_stuck_after_three_unexpected_empty_requests() {
    let leader_id = LeaderId { term: 1, node_id: 1 };
    let request = |follows: u64, committed: u64| AppendEntriesRequest {
        vote: Vote {
            leader_id,
            committed: true,
        },
        prev_log_id: Some(LogId::new(leader_id, follows)),
        entries: Vec::new(),
        leader_commit: Some(LogId::new(leader_id, committed)),
    };
    let flight = InFlight::default();
    let look = |follows, committed| {
        flight.look_at(&request(follows, committed));
        flight.is_stuck()
    };
    assert!((0..10).all(|_| !look(9, 9)), "nothing is left to send");
    assert_eq!([look(5, 9), look(5, 9), look(9, 9)], [false; 3]);
    assert_eq!([look(5, 9), look(5, 9), look(5, 9)], [false, false, true]);
}

#[test]
fn delayed_append_request_does_not_prove_that_a_follower_is_up_to_date() {
    let (applied, watched) = watch::channel(5);
    let me = Identity {
        cluster_id: Id::from_bytes([7; 16]),
        replica_id: 1,
    };
    let links = Links::new(
        me,
        crate::testing::Bus::new().transport(1),
        watched,
        Arc::default(),
        1,
    );
    let leader_id = LeaderId { term: 1, node_id: 1 };
    let three = Membership::new_with_defaults(vec![[1, 2, 3].into()], []);
    let now = platform::boot_ms();
    let ack = Ack {
        term: 1,
        sent: now,
        number: 1,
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
    // A follower of an earlier release would trust the commit of a later leader, so it is not sent.
    let later = Some(LogId::new(LeaderId { term: 3, node_id: 1 }, 6));
    let body = links.encode_append(
        2,
        &AppendEntriesRequest {
            leader_commit: later,
            ..request
        },
        &flight,
    );
    assert_eq!(wire::AppendRequest::decode(body).unwrap().leader_commit, None);
}
