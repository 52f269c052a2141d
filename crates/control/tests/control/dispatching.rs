//! Tests of jobs: delivery, waiting, and which results are accepted or rejected.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use palyra_control::{Completion, End, Error, Inbound, Outbound};
use palyra_proto::dispatch::v1::{CancelRequest, GetRequest, InvokeRequest, WaitRequest};
use palyra_state::dispatch::{self, State};
use palyra_state::{Code, limits};

use crate::requests::{VIEWER, id_of, request};
use crate::support::{Cluster, fresh_id, next, soon, succeeded};

fn code(error: &Error) -> Option<Code> {
    if let Error::Rejected(reject) = error {
        Some(reject.kind())
    } else {
        None
    }
}

#[tokio::test]
async fn waiting_caller_receives_the_result_of_a_delivered_job() {
    let cluster = Cluster::found().await;
    let node = cluster.node("edge-1").await;
    let session = node.attach(&cluster, &[]).await.unwrap();
    let outgoing = session.outgoing();
    let operator = cluster.operator();

    // Select the node by name, and start waiting before the result arrives.
    let invoke = InvokeRequest {
        device_id: "edge-1".to_owned(),
        ..node.invoke("echo", "{\"a\":1}")
    };
    let submitted = cluster
        .control
        .invoke(&operator, invoke)
        .await
        .unwrap()
        .dispatch
        .unwrap();
    assert_eq!(submitted.state, State::Dispatched.as_str());
    let id = id_of(&submitted.id);
    let control = cluster.control.clone();
    let waiting = palyra_platform::spawn(async move {
        control
            .wait_dispatch(
                &VIEWER,
                request!(WaitRequest, id = &id.to_string(), wait_ms = 20_000),
            )
            .await
    });

    let Some(Outbound::Assignment(assignment)) = next(&outgoing).await else {
        panic!("no assignment")
    };
    assert_eq!(assignment.dispatch_id, id);
    assert_eq!(assignment.epoch, session.attached().epoch);
    assert_eq!(&assignment.payload[..], b"{\"a\":1}");
    let completion = succeeded(id, assignment.epoch);
    let device = node.device_id.to_string();
    session
        .receive(node.peer(), &device, Inbound::Result(completion.clone()))
        .await
        .unwrap();
    let Some(Outbound::Result(answer)) = next(&outgoing).await else {
        panic!("no answer")
    };
    assert!(answer.accepted, "{answer:?}");
    let ended = soon(waiting).await.unwrap().unwrap().dispatch.unwrap();
    assert_eq!(ended.state, State::Succeeded.as_str());
    assert_eq!(&ended.result[..], b"{\"ok\":true}");

    // Resending the same result succeeds. A new result for the finished job is refused.
    let again = cluster
        .control
        .report(node.peer(), &device, completion)
        .await
        .unwrap();
    assert!(again.accepted, "{again:?}");
    let other = cluster
        .control
        .report(node.peer(), &device, succeeded(id, assignment.epoch))
        .await
        .unwrap();
    assert!(!other.accepted && !other.retry, "{other:?}");
}

#[tokio::test]
async fn jobs_queued_before_the_node_connects_are_delivered_once() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let operator = cluster.operator();
    let mut ids = Vec::new();
    for _ in 0..3 {
        let queued = cluster
            .control
            .invoke(&operator, node.invoke("pay", "{}"))
            .await
            .unwrap()
            .dispatch
            .unwrap();
        assert_eq!(queued.state, State::Queued.as_str());
        ids.push(id_of(&queued.id));
    }
    let session = node.attach(&cluster, &[]).await.unwrap();
    let outgoing = session.outgoing();
    let mut seen = Vec::new();
    for _ in 0..3 {
        let Some(Outbound::Assignment(assignment)) = next(&outgoing).await else {
            panic!("no assignment")
        };
        seen.push(assignment.dispatch_id);
    }
    seen.sort();
    ids.sort();
    assert_eq!(seen, ids);
    // Submit one more job as a barrier: any duplicate delivery would arrive before it.
    let last = cluster
        .control
        .invoke(&operator, node.invoke("pay", "{}"))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    let Some(Outbound::Assignment(assignment)) = next(&outgoing).await else {
        panic!("no assignment")
    };
    assert_eq!(
        assignment.dispatch_id,
        id_of(&last.id),
        "nothing is delivered twice"
    );
}

#[tokio::test]
async fn replica_shutdown_requeues_undelivered_jobs() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let session = node.attach(&cluster, &[]).await.unwrap();
    let operator = cluster.operator();
    let (control, invoke) = (cluster.control.clone(), node.invoke("pay", "{}"));
    // Submit one job before the shutdown starts, and more while it runs.
    control.invoke(&operator, invoke.clone()).await.unwrap();
    let asking = palyra_platform::spawn(async move {
        for _ in 0..50 {
            control.invoke(&operator, invoke.clone()).await.unwrap();
        }
    });
    let stopping = cluster.control.clone();
    let stopping = palyra_platform::spawn(async move { stopping.shutdown().await });
    soon(asking).await.unwrap();
    let outgoing = session.outgoing();
    let mut handed = BTreeSet::new();
    loop {
        match next(&outgoing).await {
            Some(Outbound::Assignment(assignment)) => handed.insert(assignment.dispatch_id),
            Some(Outbound::Goodbye { end, .. }) => break assert_eq!(end, End::Draining),
            other => panic!("{other:?}"),
        };
    }
    drop(session);
    soon(stopping).await.unwrap();
    let all = dispatch::list_of_device(&cluster.replica.view(), node.device_id, None, 100);
    assert_eq!(all.len(), 51);
    for one in all {
        let with_node = one.state() == State::Dispatched;
        assert_eq!(with_node, handed.contains(&one.id), "{one:?}");
    }
    assert!(!handed.is_empty());
}

#[tokio::test]
async fn job_result_from_another_node_or_an_old_session_is_refused() {
    let cluster = Cluster::found().await;
    let (node, other) = (cluster.node("one").await, cluster.node("two").await);
    let session = node.attach(&cluster, &[]).await.unwrap();
    let epoch = session.attached().epoch;
    let operator = cluster.operator();
    let submitted = cluster
        .control
        .invoke(&operator, node.invoke("pay", "{}"))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    let id = id_of(&submitted.id);
    let control = &cluster.control;
    let foreign = control
        .report(other.peer(), &other.device_id.to_string(), succeeded(id, epoch))
        .await
        .unwrap();
    assert!(!foreign.accepted && !foreign.retry);
    let device = node.device_id.to_string();
    let stale = control
        .report(node.peer(), &device, succeeded(id, epoch - 1))
        .await
        .unwrap();
    assert!(
        !stale.accepted && stale.retry,
        "the node attaches again and reports it anew: {stale:?}"
    );
    let unknown = control
        .report(node.peer(), &device, succeeded(fresh_id(), epoch))
        .await
        .unwrap();
    assert!(!unknown.accepted);
    let claim = control
        .report(node.peer(), &other.device_id.to_string(), succeeded(id, epoch))
        .await
        .unwrap_err();
    assert_eq!(
        code(&claim),
        Some(Code::NotYours),
        "the message's device must be the certificate's"
    );
}

#[tokio::test]
async fn invalid_job_requests_write_no_log_entry() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let operator = cluster.operator();
    let before = cluster.last_log();
    let control = &cluster.control;
    let big = InvokeRequest {
        payload: Bytes::from(vec![b' '; 512 * 1024 + 1]),
        ..node.invoke("echo", "")
    };
    assert_eq!(
        code(&control.invoke(&operator, big).await.unwrap_err()),
        Some(Code::PayloadTooLarge)
    );
    for payload in ["", "{", "nul", "[1,]"] {
        let error = control
            .invoke(&operator, node.invoke("echo", payload))
            .await
            .unwrap_err();
        assert!(
            matches!(error, Error::Invalid { field: "payload", .. }),
            "{payload:?}: {error:?}"
        );
    }
    let nobody = InvokeRequest {
        device_id: "nobody".to_owned(),
        ..node.invoke("echo", "{}")
    };
    assert_eq!(
        control.invoke(&operator, nobody).await.unwrap_err().code(),
        "E1016"
    );
    assert_eq!(cluster.last_log(), before, "no entry");
    let unknown = control
        .invoke(&operator, node.invoke("sing", "{}"))
        .await
        .unwrap_err();
    assert_eq!(code(&unknown), Some(Code::NoSuchCapability));
}

#[tokio::test]
async fn cancelling_a_job_tells_its_node_to_stop_it() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let session = node.attach(&cluster, &[]).await.unwrap();
    let outgoing = session.outgoing();
    let operator = cluster.operator();
    let submitted = cluster
        .control
        .invoke(&operator, node.invoke("echo", "{}"))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    assert!(matches!(next(&outgoing).await, Some(Outbound::Assignment(_))));
    let id = submitted.id.clone();
    let ended = cluster
        .control
        .cancel_dispatch(
            &operator,
            request!(CancelRequest, id = &id, reason = "changed my mind"),
        )
        .await
        .unwrap()
        .dispatch
        .unwrap();
    assert_eq!(ended.state, State::Cancelling.as_str(), "its program may run");
    let Some(Outbound::Cancel {
        dispatch_id,
        reason,
        confirm,
    }) = next(&outgoing).await
    else {
        panic!("not called off")
    };
    assert_eq!(
        (dispatch_id, reason.as_str(), confirm),
        (
            id_of(&submitted.id),
            "changed my mind",
            Some((session.attached().epoch, 1))
        )
    );
    let stopped = Completion {
        outcome: "cancelled".to_owned(),
        payload: Bytes::new(),
        error_code: "stopped".to_owned(),
        error_message: "ended by SIGTERM after 0.3 s".to_owned(),
        ..succeeded(dispatch_id, session.attached().epoch)
    };
    let device = node.device_id.to_string();
    let answer = cluster
        .control
        .report(node.peer(), &device, stopped)
        .await
        .unwrap();
    assert!(answer.accepted && !answer.late, "{answer:?}");
    let ended = soon(
        cluster
            .control
            .wait_dispatch(&VIEWER, request!(WaitRequest, id = &id, wait_ms = 20_000)),
    )
    .await
    .unwrap()
    .dispatch
    .unwrap();
    assert_eq!(ended.state, State::Cancelled.as_str());
    assert_eq!(ended.cancel_reason, "changed my mind");
    assert_eq!(ended.error_message, "ended by SIGTERM after 0.3 s");
}

#[tokio::test]
async fn offline_node_learns_of_a_cancelled_job_when_it_reconnects() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let operator = cluster.operator();
    let first = node.attach(&cluster, &[]).await.unwrap();
    let mut ids = Vec::new();
    for _ in 0..2 {
        let sent = cluster
            .control
            .invoke(&operator, node.invoke("pay", "{}"))
            .await
            .unwrap()
            .dispatch
            .unwrap();
        assert!(matches!(
            next(&first.outgoing()).await,
            Some(Outbound::Assignment(_))
        ));
        ids.push(id_of(&sent.id));
    }
    drop(first);
    let [cancelled, open] = ids.as_slice() else {
        unreachable!()
    };
    let asked = cluster
        .control
        .cancel_dispatch(
            &operator,
            request!(CancelRequest, id = &cancelled.to_string(), reason = "too late"),
        )
        .await
        .unwrap();
    assert_eq!(
        asked.dispatch.unwrap().state,
        State::Cancelling.as_str(),
        "its node is away"
    );
    let second = node
        .attach(&cluster, &[*open, *cancelled, fresh_id()])
        .await
        .unwrap();
    let Some(Outbound::Cancel {
        dispatch_id, reason, ..
    }) = next(&second.outgoing()).await
    else {
        panic!("not called off")
    };
    assert_eq!((dispatch_id, reason.as_str()), (*cancelled, "too late"));
    drop(second);
    // The node reconnects without the job, which confirms the cancellation.
    let _third = node.attach(&cluster, &[*open]).await.unwrap();
    let ended = soon(cluster.control.wait_dispatch(
        &VIEWER,
        request!(WaitRequest, id = &cancelled.to_string(), wait_ms = 20_000),
    ))
    .await
    .unwrap()
    .dispatch
    .unwrap();
    assert_eq!(ended.state, State::Cancelled.as_str());
}

#[tokio::test]
async fn job_without_result_times_out_at_deadline() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let operator = cluster.operator();
    let invoke = InvokeRequest {
        timeout_ms: 50,
        ..node.invoke("echo", "{}")
    };
    let submitted = cluster
        .control
        .invoke(&operator, invoke)
        .await
        .unwrap()
        .dispatch
        .unwrap();
    let id = submitted.id.clone();
    let ended = soon(
        cluster
            .control
            .wait_dispatch(&VIEWER, request!(WaitRequest, id = &id, wait_ms = 20_000)),
    )
    .await
    .unwrap()
    .dispatch
    .unwrap();
    assert_eq!(ended.state, State::TimedOut.as_str());
}

#[tokio::test]
async fn repeated_request_id_submits_one_job() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let operator = cluster.operator();
    let invoke = InvokeRequest {
        request_id: fresh_id().to_string(),
        ..node.invoke("pay", "{}")
    };
    let first = cluster.control.invoke(&operator, invoke.clone()).await.unwrap();
    assert!(!first.write.unwrap().duplicate);
    let again = cluster.control.invoke(&operator, invoke).await.unwrap();
    assert!(again.write.unwrap().duplicate);
    assert_eq!(first.dispatch.unwrap().id, again.dispatch.unwrap().id);
}

#[tokio::test]
async fn waiting_for_a_job_returns_its_current_state_on_timeout() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let queued = cluster
        .control
        .invoke(&cluster.operator(), node.invoke("echo", "{}"))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    let id = queued.id.clone();
    let seen = soon(
        cluster
            .control
            .wait_dispatch(&VIEWER, request!(WaitRequest, id = &id, wait_ms = 1)),
    )
    .await
    .unwrap()
    .dispatch
    .unwrap();
    assert_eq!(seen.state, State::Queued.as_str());
    let seen = palyra_platform::timeout(
        Duration::from_secs(10),
        cluster
            .control
            .wait_dispatch(&VIEWER, request!(WaitRequest, id = &id[..15])),
    )
    .await
    .unwrap()
    .unwrap()
    .dispatch
    .unwrap();
    assert_eq!(id_of(&seen.id), id_of(&queued.id), "a prefix will do");
}

#[tokio::test]
async fn at_most_once_job_is_lost_unless_the_reconnecting_node_reports_it() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let operator = cluster.operator();
    let first = node.attach(&cluster, &[]).await.unwrap();
    let outgoing = first.outgoing();
    let mut ids = Vec::new();
    for capability in ["pay", "pay", "echo"] {
        let sent = cluster
            .control
            .invoke(&operator, node.invoke(capability, "{}"))
            .await
            .unwrap()
            .dispatch
            .unwrap();
        assert!(matches!(next(&outgoing).await, Some(Outbound::Assignment(_))));
        ids.push(id_of(&sent.id));
    }
    let [held, lost, again] = ids.as_slice() else {
        unreachable!()
    };
    drop(first);
    let second = node.attach(&cluster, &[*held]).await.unwrap();
    let epoch = second.attached().epoch;
    let Some(Outbound::Assignment(assignment)) = next(&second.outgoing()).await else {
        panic!("nothing")
    };
    assert_eq!(
        (assignment.dispatch_id, assignment.attempt),
        (*again, 2),
        "idempotent work is delivered again"
    );
    let device = node.device_id.to_string();
    let kept = cluster
        .control
        .report(node.peer(), &device, succeeded(*held, epoch))
        .await
        .unwrap();
    assert!(kept.accepted, "{kept:?}");
    let gone = soon(cluster.control.wait_dispatch(
        &VIEWER,
        request!(WaitRequest, id = &lost.to_string(), wait_ms = 20_000),
    ))
    .await
    .unwrap()
    .dispatch
    .unwrap();
    assert_eq!(gone.state, State::SessionLost.as_str());
}

#[tokio::test]
async fn retried_request_does_not_rerun_a_job_whose_record_was_pruned() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let operator = cluster.operator();
    // Finished jobs are pruned by count or by total size. Large payloads reach the size limit with fewer jobs.
    let payload = Bytes::from(" ".repeat(limits::PAYLOAD - 1) + "1");
    let invoke = |request_id: &str| InvokeRequest {
        request_id: request_id.to_owned(),
        payload: payload.clone(),
        ..node.invoke("pay", "")
    };
    let request_id = fresh_id().to_string();
    let first = cluster
        .control
        .invoke(&operator, invoke(&request_id))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    let id = first.id.clone();
    let cancel = async |id: &str| {
        cluster
            .control
            .cancel_dispatch(&operator, request!(CancelRequest, id = id))
            .await
            .unwrap()
    };
    cancel(&id).await;
    let most = limits::FINISHED_BYTES / limits::PAYLOAD as u64;
    for _ in 0..most {
        let other = cluster
            .control
            .invoke(&operator, invoke(""))
            .await
            .unwrap()
            .dispatch
            .unwrap();
        cancel(&other.id.clone()).await;
    }
    let gone = cluster
        .control
        .get_dispatch(&VIEWER, request!(GetRequest, id = &id))
        .await;
    assert_eq!(code(&gone.unwrap_err()), Some(Code::NoSuchDispatch));

    let again = cluster
        .control
        .invoke(&operator, invoke(&request_id))
        .await
        .unwrap();
    assert!(again.write.unwrap().duplicate);
    let again = again.dispatch.unwrap();
    assert_eq!(id_of(&again.id), id_of(&first.id));
    assert_eq!(again.state, State::Queued.as_str(), "as it was answered then");
}
