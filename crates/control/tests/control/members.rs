//! Tests with three replicas: joining, removal, leader transfer, and serving any request at any replica.

use std::time::Duration;

use palyra_control::{End, Error, Inbound, Outbound, Refusal, Timings};
use palyra_platform as platform;
use palyra_proto::cluster::v1::{MintJoinTokenRequest, RemoveReplicaRequest, TransferLeaderRequest};
use palyra_proto::dispatch::v1::WaitRequest;
use palyra_proto::node::v1::RevokeDeviceRequest;
use palyra_replica::Role;
use palyra_state::dispatch::State;
use palyra_state::nodes::{self, NodeStatus};
use palyra_state::rights::permissions;
use palyra_state::{Code, cluster};

use crate::requests::{VIEWER, id_of, request};
use crate::support::{Cluster, Joining, goodbye, next, quick, soon, source, succeeded, until};

fn code(error: &Error) -> Option<Code> {
    if let Error::Rejected(reject) = error {
        Some(reject.kind())
    } else {
        None
    }
}

/// Timeouts that are short enough for a test and long enough for a loaded machine.
fn hasty() -> Timings {
    Timings {
        max_staleness: Duration::from_secs(3),
        replica_lost_after: Duration::from_secs(2),
        ..quick()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_replica_serves_any_node_and_any_operator() {
    let (one, two, three) = Cluster::of_three(quick()).await;
    let status = three.control.cluster_status(&one.admin, Default::default());
    let status = status.await.unwrap();
    assert_eq!((status.voters, status.failures_tolerated), (3, 1));
    assert!(
        status.replicas.iter().all(|replica| replica.reachable),
        "{status:?}"
    );

    // Pair at replica 1, attach at replica 2, and invoke and wait at replica 3.
    let node = one.node("edge-1").await;
    until(&two.replica, |view| nodes::node(view, node.device_id).is_some()).await;
    let session = node.attach_at(&two.control, &[]).await.unwrap();
    let outgoing = session.outgoing();
    until(&three.replica, |view| nodes::node(view, node.device_id).is_some()).await;
    let operator = three
        .control
        .admit_operator(&one.admin, permissions::CONFIGURE)
        .unwrap();
    let submitted = three.control.invoke(&operator, node.invoke("pay", "{}")).await;
    let submitted = submitted.unwrap().dispatch.unwrap();
    assert_eq!((&*submitted.state, submitted.replica_id), ("dispatched", 2));
    let id = id_of(&submitted.id);
    let control = three.control.clone();
    let wait = request!(WaitRequest, id = submitted.id, wait_ms = 20_000);
    let waiting = platform::spawn(async move { control.wait_dispatch(&VIEWER, wait).await });
    let Some(Outbound::Assignment(assignment)) = next(&outgoing).await else {
        panic!("no assignment")
    };
    let device = node.device_id.to_string();
    session
        .receive(
            node.peer(),
            &device,
            Inbound::Result(succeeded(id, assignment.epoch)),
        )
        .await
        .unwrap();
    let ended = soon(waiting).await.unwrap().unwrap().dispatch.unwrap();
    assert_eq!(ended.state, State::Succeeded.as_str());

    // Revoke at replica 1, while replica 2 holds the session and replica 3 an idle connection.
    let idle = three.control.accept(node.peer(), "192.0.2.1").unwrap();
    platform::spawn(async move {
        idle.closed().await;
        drop(idle);
    })
    .detach();
    let reader = platform::spawn(async move {
        let mut last = None;
        while let Some(message) = outgoing.next().await {
            last = Some(message);
        }
        drop(session);
        last
    });
    let revoked = soon(one.control.revoke_device(
        &one.operator(),
        request!(RevokeDeviceRequest, device_id = "edge-1"),
    ))
    .await
    .unwrap();
    assert_eq!((revoked.enforced, revoked.pending), (vec![1, 2, 3], vec![]));
    assert_eq!(soon(reader).await.unwrap(), Some(goodbye(End::Revoked)));
    for control in [&one.control, &two.control, &three.control] {
        assert_eq!(
            code(&control.admit_node(node.peer()).unwrap_err()),
            Some(Code::DeviceRevoked)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_replica_refuses_requests_and_closes_its_sessions() {
    let (one, _two, three) = Cluster::of_three(hasty()).await;
    let node = one.node("m").await;
    until(&three.replica, |view| nodes::node(view, node.device_id).is_some()).await;
    let session = node.attach_at(&three.control, &[]).await.unwrap();
    let queued = one
        .control
        .invoke(&one.operator(), node.invoke("pay", "{}"))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    let id = queued.id.clone();
    assert!(matches!(
        next(&session.outgoing()).await,
        Some(Outbound::Assignment(_))
    ));
    let control = three.control.clone();
    let waiting = platform::spawn(async move {
        control
            .wait_dispatch(&VIEWER, request!(WaitRequest, id = &id, wait_ms = 300_000))
            .await
    });
    one.bus.isolate(3);
    assert_eq!(next(&session.outgoing()).await, Some(goodbye(End::Stale)));
    assert!(matches!(
        three.control.admit_node(node.peer()),
        Err(Error::Stale { .. })
    ));
    let waited = soon(waiting).await.unwrap().unwrap_err();
    assert!(
        waited.is_retryable(),
        "who waits there is sent to another replica: {waited:?}"
    );
    until(&one.replica, |view| {
        nodes::node(view, node.device_id).is_some_and(|record| record.status() == NodeStatus::Suspect)
    })
    .await;
    let reason = nodes::node(&one.replica.view(), node.device_id)
        .unwrap()
        .status_reason;
    assert_eq!(reason, "replica_lost");

    // The revocation counts as enforced at the unreachable replica, because a stale replica serves no one.
    let revoked = soon(one.control.revoke_device(
        &one.operator(),
        request!(RevokeDeviceRequest, device_id = "m", wait_ms = 15_000),
    ))
    .await
    .unwrap();
    assert_eq!((revoked.enforced, revoked.pending), (vec![1, 2, 3], vec![]));
    drop(session);
    one.bus.heal();
    until(&three.replica, |view| view.index() >= revoked.index).await;
    assert!(
        three.control.admit_node(node.peer()).is_err(),
        "and it stays out when the replica is back"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfer_can_be_requested_at_any_replica() {
    let (one, two, _three) = Cluster::of_three(quick()).await;
    let leader = soon(
        one.control
            .transfer_leader(&one.operator(), request!(TransferLeaderRequest, to = 2)),
    )
    .await
    .unwrap();
    assert_eq!(leader.leader_id, 2);
    assert_eq!(two.replica.status().role, Role::Leader);
    let error = soon(
        one.control
            .transfer_leader(&one.operator(), request!(TransferLeaderRequest, to = 9)),
    )
    .await
    .unwrap_err();
    assert!(matches!(error, Error::Invalid { field: "to", .. }), "{error:?}");
    let leader = soon(
        two.control
            .transfer_leader(&one.operator(), request!(TransferLeaderRequest, to = 1)),
    )
    .await
    .unwrap();
    assert_eq!(leader.leader_id, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_removal_is_permanent() {
    let (one, two, three) = Cluster::of_three(hasty()).await;
    let node = one.node("m").await;
    let error = one
        .control
        .remove_replica(&one.operator(), request!(RemoveReplicaRequest, replica_id = 3))
        .await
        .unwrap_err();
    assert_eq!(error.code(), "E1031", "two voters are left, and none may fail");
    one.control
        .remove_replica(
            &one.operator(),
            request!(RemoveReplicaRequest, replica_id = 3, force = true),
        )
        .await
        .unwrap();
    let voters = one.replica.status().members.voters;
    assert!(
        !voters.contains(&3),
        "when that is answered it may be stopped: {voters:?}"
    );
    let status = one
        .control
        .cluster_status(&one.admin, Default::default())
        .await
        .unwrap();
    assert_eq!((status.voters, status.replicas.len()), (2, 2));
    // The removed replica may serve nodes until it is stale, so a revocation waits for it.
    let revoked = soon(one.control.revoke_device(
        &one.operator(),
        request!(RevokeDeviceRequest, device_id = "m", wait_ms = 15_000),
    ))
    .await
    .unwrap();
    assert_eq!((revoked.enforced, revoked.pending), (vec![1, 2, 3], vec![]));
    // The replica refuses the node because it has applied the revocation, or because it is stale.
    assert!(three.control.admit_node(node.peer()).is_err());
    drop((two, three));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_replica_is_refused_if_quorum_would_be_lost() {
    let (one, two, three) = Cluster::of_three(quick()).await;
    let operator = one.operator();
    one.bus.isolate(3);
    // Only one of the two remaining voters is reachable.
    let refused = soon(one.control.remove_replica(
        &operator,
        request!(RemoveReplicaRequest, replica_id = 2, force = true),
    ))
    .await;
    let Error::Refused(refusal) = refused.unwrap_err() else {
        panic!("another error")
    };
    assert!(matches!(
        refusal,
        Refusal::WouldLoseMajority {
            alive: 1,
            voters_left: 2,
            ..
        }
    ));
    assert_eq!(one.replica.status().members.voters.len(), 3);
    one.bus.heal();
    drop((two, three));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_before_it_is_removed() {
    let (one, two, three) = Cluster::of_three(hasty()).await;
    soon(two.control.remove_replica(
        &one.operator(),
        request!(RemoveReplicaRequest, replica_id = 1, force = true),
    ))
    .await
    .unwrap();
    let leader = two.replica.leader();
    assert!(leader.is_some_and(|leader| leader != 1), "{leader:?}");
    assert!(!two.replica.status().members.voters.contains(&1));
    drop((one, three));
}

#[tokio::test]
async fn join_token_admits_one_replica_with_matching_name() {
    let cluster = Cluster::found().await;
    let control = &cluster.control;
    let minted = control
        .mint_join_token(&cluster.operator(), request!(MintJoinTokenRequest, name = "r2"))
        .await
        .unwrap();
    let asked = Joining::new(&minted.token);
    let mut wrong = asked.message("r2");
    wrong.peer_addr = "203.0.113.1:7444".to_owned();
    let before = cluster.last_log();
    let error = control.join(&source(1), wrong).await.unwrap_err();
    assert_eq!(error.code(), "E1030", "the proof covers the addresses");
    assert_eq!(cluster.last_log(), before, "no entry");
    let error = control.join(&source(1), asked.message("r3")).await.unwrap_err();
    assert_eq!(code(&error), Some(Code::JoinTokenName));
    let joined = control.join(&source(1), asked.message("r2")).await.unwrap();
    assert_eq!(joined.replica_id, 2);
    let error = control
        .join(&source(1), Joining::new(&minted.token).message("r2"))
        .await
        .unwrap_err();
    assert_eq!(code(&error), Some(Code::JoinTokenUsed));
    let known = cluster::replicas(&cluster.replica.view());
    assert_eq!(known.len(), 2, "no partial effect");
    let again = control.join(&source(2), asked.message("r2")).await.unwrap();
    assert_eq!(
        (again.replica_id, again.authority_certificate),
        (joined.replica_id, joined.authority_certificate),
        "who lost the answer gets it again"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_joins_with_one_token_create_one_replica() {
    let (one, two, _three) = Cluster::of_three(quick()).await;
    for name in ["r4", "r5", "r6"] {
        let minted = one
            .control
            .mint_join_token(&one.operator(), request!(MintJoinTokenRequest, name = name))
            .await
            .unwrap();
        let asked = Joining::new(&minted.token);
        let (here, there) = (source(1), source(2));
        let (first, second) = tokio::join!(
            one.control.join(&here, asked.message(name)),
            two.control.join(&there, asked.message(name))
        );
        let (first, second) = (first.unwrap(), second.unwrap());
        assert_eq!(first.replica_id, second.replica_id, "{name}");
        assert_eq!(
            first.authority_certificate, second.authority_certificate,
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_waiting_for_a_job_gets_the_result_despite_leader_failure() {
    let (one, two, three) = Cluster::of_three(quick()).await;
    let node = one.node("m").await;
    until(&two.replica, |view| nodes::node(view, node.device_id).is_some()).await;
    let session = node.attach_at(&two.control, &[]).await.unwrap();
    until(&three.replica, |view| {
        nodes::node(view, node.device_id).is_some_and(|record| record.session.is_some())
    })
    .await;
    let operator = three
        .control
        .admit_operator(&one.admin, permissions::CONFIGURE)
        .unwrap();
    let submitted = three
        .control
        .invoke(&operator, node.invoke("pay", "{}"))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    let id = id_of(&submitted.id);
    let control = three.control.clone();
    let waiting = platform::spawn(async move {
        control
            .wait_dispatch(
                &VIEWER,
                request!(WaitRequest, id = &id.to_string(), wait_ms = 60_000),
            )
            .await
    });
    let Some(Outbound::Assignment(assignment)) = next(&session.outgoing()).await else {
        panic!("nothing")
    };
    one.bus.isolate(1);
    let device = node.device_id.to_string();
    // Like a real node agent, resend the result with the same request id until it is accepted.
    let completion = succeeded(id, assignment.epoch);
    soon(async {
        loop {
            match two.control.report(node.peer(), &device, completion.clone()).await {
                Ok(answer) if answer.accepted => return,
                Ok(answer) => assert!(answer.retry, "{answer:?}"),
                Err(error) => assert!(error.is_retryable(), "{error:?}"),
            }
        }
    })
    .await;
    let ended = soon(waiting).await.unwrap().unwrap().dispatch.unwrap();
    assert_eq!(ended.state, State::Succeeded.as_str());
}

#[tokio::test]
async fn waiting_for_a_job_at_a_known_log_index_needs_no_leader() {
    let timings = Timings {
        call_timeout: Duration::from_secs(2),
        ..quick()
    };
    let (one, two, _three) = Cluster::of_three(timings).await;
    let mut invoke = one.node("m").await.invoke("echo", "[1]");
    (invoke.omit_payload, invoke.timeout_ms, invoke.wait_ms) = (true, 1, 20_000);
    let accepted = one.control.invoke(&one.operator(), invoke).await.unwrap();
    let (job, index) = (accepted.dispatch.unwrap(), accepted.write.unwrap().index);
    assert_eq!(
        (&*job.state, &*job.device_name, job.payload.len()),
        ("timed_out", "m", 0)
    );
    let ended = one.replica.view().index();
    until(&two.replica, |view| view.index() >= ended).await;

    one.bus.isolate(2);
    for (omit, payload) in [(true, ""), (false, "[1]")] {
        let wait = request!(WaitRequest, id = &job.id, min_index = index, omit_payload = omit);
        let seen = two.control.wait_dispatch(&VIEWER, wait).await.unwrap();
        assert_eq!(seen.dispatch.unwrap().payload, payload);
    }
    let unsure = two
        .control
        .wait_dispatch(&VIEWER, request!(WaitRequest, id = &job.id));
    assert!(matches!(unsure.await, Err(Error::Unavailable { .. })));
}
