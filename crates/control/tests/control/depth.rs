//! Tests of advanced job features: slots, priorities, attempts, program output and late results.

use bytes::Bytes;
use palyra_control::{Completion, Inbound, Outbound, Output};
use palyra_proto::dispatch::v1::{CancelRequest, GetRequest, InvokeRequest, LogsRequest, WaitRequest};
use palyra_state::dispatch::State;
use palyra_state::nodes::{Capability, Effect};

use crate::requests::{VIEWER, id_of, request};
use crate::support::{Cluster, fresh_id, next, soon, succeeded};

/// An `echo` capability with one slot and three attempts.
fn patient_echo() -> Capability {
    Capability {
        name: "echo".to_owned(),
        effect: Effect::Idempotent as i32,
        max_concurrency: 1,
        max_attempts: 3,
        backoff_ms: 20,
        ..Capability::default()
    }
}

#[tokio::test]
async fn queued_jobs_get_free_slots_in_priority_order() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    node.register_with(&cluster, vec![patient_echo()]).await;
    let session = node.attach(&cluster, &[]).await.unwrap();
    let outgoing = session.outgoing();
    let operator = cluster.operator();
    let mut ids = Vec::new();
    for priority in ["normal", "low", "normal", "high"] {
        let invoke = InvokeRequest {
            priority: priority.to_owned(),
            ..node.invoke("echo", "{}")
        };
        let sent = cluster
            .control
            .invoke(&operator, invoke)
            .await
            .unwrap()
            .dispatch
            .unwrap();
        ids.push(id_of(&sent.id));
        let waits = sent.waits_for;
        assert!(
            waits.is_empty() || waits.contains("one of 1 slots of echo"),
            "{waits}"
        );
    }
    let cancelled = ids.remove(2);
    let taken = cluster
        .control
        .cancel_dispatch(&operator, request!(CancelRequest, id = &cancelled.to_string()))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    assert_eq!(taken.state, State::Cancelled.as_str());
    let device = node.device_id.to_string();
    for expected in [ids[0], ids[2], ids[1]] {
        let Some(Outbound::Assignment(assignment)) = next(&outgoing).await else {
            panic!("no assignment")
        };
        assert_eq!(assignment.dispatch_id, expected);
        let completion = succeeded(expected, assignment.epoch);
        let answer = cluster.control.report(node.peer(), &device, completion).await;
        assert!(answer.unwrap().accepted);
    }
}

#[tokio::test]
async fn job_with_a_temporary_failure_is_retried_in_the_same_session() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    node.register_with(&cluster, vec![patient_echo()]).await;
    let session = node.attach(&cluster, &[]).await.unwrap();
    let outgoing = session.outgoing();
    let sent = cluster
        .control
        .invoke(&cluster.operator(), node.invoke("echo", "{}"))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    let device = node.device_id.to_string();
    for attempt in 1..=3 {
        let Some(Outbound::Assignment(assignment)) = next(&outgoing).await else {
            panic!("no assignment")
        };
        assert_eq!(
            (assignment.dispatch_id, assignment.attempt),
            (id_of(&sent.id), attempt)
        );
        let failed = Completion {
            outcome: "failed".to_owned(),
            payload: Bytes::new(),
            error_code: "temporary_failure".to_owned(),
            attempt,
            ..succeeded(id_of(&sent.id), assignment.epoch)
        };
        let answer = cluster.control.report(node.peer(), &device, failed.clone()).await;
        assert!(answer.unwrap().accepted);
        // Repeat the report after its attempt has finished.
        let again = Completion {
            request_id: fresh_id().to_string(),
            ..failed
        };
        let answer = cluster.control.report(node.peer(), &device, again).await.unwrap();
        assert!(!answer.accepted, "{answer:?}");
    }
    let id = sent.id.clone();
    let ended = soon(
        cluster
            .control
            .wait_dispatch(&VIEWER, request!(WaitRequest, id = &id, wait_ms = 20_000)),
    )
    .await
    .unwrap()
    .dispatch
    .unwrap();
    assert_eq!(ended.state, State::Failed.as_str());
    let whys: Vec<&str> = ended.attempts.iter().map(|one| one.why.as_str()).collect();
    assert_eq!(whys, ["temporary_failure", "temporary_failure"]);
}

#[tokio::test]
async fn job_output_stays_readable_when_the_node_reconnects() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let first = node.attach(&cluster, &[]).await.unwrap();
    let sent = cluster
        .control
        .invoke(&cluster.operator(), node.invoke("echo", "{}"))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    let id = id_of(&sent.id);
    let device = node.device_id.to_string();
    let written = |epoch, first, lines: &[&str]| {
        Inbound::Output(Output {
            dispatch_id: id.to_string(),
            epoch,
            attempt: 1,
            first,
            lines: lines.iter().map(|line| (*line).to_owned()).collect(),
            progress: Some((Some(50), "half".to_owned())),
        })
    };
    let control = cluster.control.clone();
    let waiting = palyra_platform::spawn(async move {
        control
            .logs(
                &VIEWER,
                request!(LogsRequest, id = &id.to_string(), wait_ms = 20_000),
            )
            .await
    });
    let epoch = first.attached().epoch;
    first
        .receive(node.peer(), &device, written(epoch, 1, &["one", "two"]))
        .await
        .unwrap();
    let logs = soon(waiting).await.unwrap().unwrap();
    let texts: Vec<&str> = logs.lines.iter().map(|line| line.text.as_str()).collect();
    assert_eq!((texts, logs.replica_id), (vec!["one", "two"], 1));
    assert_eq!(logs.progress.and_then(|progress| progress.percent), Some(50));
    drop(first);
    let second = node.attach(&cluster, &[id]).await.unwrap();
    let epoch = second.attached().epoch;
    // The node repeats a line and skips one. Output from the old session must be ignored.
    let again = written(epoch, 2, &["two", "three"]);
    second.receive(node.peer(), &device, again).await.unwrap();
    second
        .receive(node.peer(), &device, written(epoch, 5, &["five"]))
        .await
        .unwrap();
    second
        .receive(node.peer(), &device, written(epoch - 1, 6, &["nobody's"]))
        .await
        .unwrap();
    let logs = soon(cluster.control.logs(
        &VIEWER,
        request!(LogsRequest, id = &id.to_string(), attempt = 1, line = 2),
    ))
    .await
    .unwrap();
    let numbers: Vec<u64> = logs.lines.iter().map(|line| line.line).collect();
    assert_eq!(numbers, [3, 5]);
}

#[tokio::test]
async fn result_that_arrives_after_the_job_timeout_is_recorded_once() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let session = node.attach(&cluster, &[]).await.unwrap();
    let invoke = InvokeRequest {
        timeout_ms: 50,
        ..node.invoke("pay", "{}")
    };
    let sent = cluster
        .control
        .invoke(&cluster.operator(), invoke)
        .await
        .unwrap()
        .dispatch
        .unwrap();
    let id = id_of(&sent.id);
    let ended = soon(cluster.control.wait_dispatch(
        &VIEWER,
        request!(WaitRequest, id = &id.to_string(), wait_ms = 20_000),
    ))
    .await
    .unwrap()
    .dispatch
    .unwrap();
    assert_eq!(ended.state, State::TimedOut.as_str());
    let device = node.device_id.to_string();
    let epoch = session.attached().epoch;
    let late = cluster
        .control
        .report(node.peer(), &device, succeeded(id, epoch))
        .await
        .unwrap();
    assert!(late.accepted && late.late, "the node forgets it: {late:?}");
    let again = cluster
        .control
        .report(node.peer(), &device, succeeded(id, epoch))
        .await
        .unwrap();
    assert!(!again.accepted && !again.retry, "{again:?}");
    let seen = cluster
        .control
        .get_dispatch(&VIEWER, request!(GetRequest, id = &id.to_string()))
        .await
        .unwrap()
        .dispatch
        .unwrap();
    assert_eq!(seen.state, State::TimedOut.as_str(), "the end stays");
    assert!(seen.late.is_some() && seen.result.is_empty());
}
