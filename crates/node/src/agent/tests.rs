//! Tests the agent's sessions against in-process fake replicas.

use palyra_capability as capability;
use palyra_pki::deferral::{Cause, Deferral};
use palyra_proto::node::v1::node_message::Body;
use palyra_proto::node::v1::server_message::Body as Said;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::*;
use crate::base::testing::Fifo;
use crate::identity::fake::{Replica, SOON, refusal};

struct Node {
    running: JoinHandle<Result<()>>,
    stop: watch::Sender<bool>,
    status: watch::Receiver<AgentStatus>,
    dir: tempfile::TempDir,
}

impl Node {
    fn start(replicas: &[KnownReplica], capabilities: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(&dir.path().join("home")).unwrap();
        let file = dir.path().join("caps.toml");
        std::fs::write(&file, capabilities).unwrap();
        let (agent, stop, status) =
            crate::agent::testing::agent(data, replicas, capability::load(&[file]).unwrap());
        Self {
            running: tokio::spawn(agent.run()),
            stop,
            status,
            dir,
        }
    }

    async fn end(self) -> Result<()> {
        timeout(SOON, self.running)
            .await
            .expect("the agent did not end")
            .unwrap()
    }

    async fn becomes(&mut self, wanted: impl FnMut(&AgentStatus) -> bool) {
        timeout(SOON, self.status.wait_for(wanted))
            .await
            .expect("the status did not change")
            .unwrap();
    }
}

fn script(name: &str, script: &str) -> String {
    format!(
        "[[capability]]\nname = \"{name}\"\nprogram = \"/bin/sh\"\neffect = \"once\"\n\
         timeout = \"10m\"\nargs = ['-c', '{script}']\n"
    )
}

#[tokio::test(start_paused = true)]
async fn shutdown_grace_period_can_be_extended_only_once() {
    let (ask, asked) = watch::channel(true);
    let mut shutdown = Shutdown::new(asked);
    let begun = Instant::now();
    shutdown.changes().await;
    shutdown.changes().await;
    assert!(shutdown.is_over() && begun.elapsed() >= GRACE);
    assert!(!shutdown.extend(Duration::ZERO), "nothing runs");
    assert!(shutdown.extend(Duration::from_mins(1)) && !shutdown.is_over());
    shutdown.changes().await;
    assert!(shutdown.is_over() && begun.elapsed() >= GRACE + Duration::from_mins(1));
    assert!(!shutdown.extend(Duration::from_mins(1)), "once");
    drop(ask);
}

#[tokio::test]
async fn agent_connects_and_runs_an_assigned_job() {
    let mut replica = Replica::start().await;
    let mut node = Node::start(&[replica.known(1)], "");
    let mut session = replica.session().await;
    assert_eq!(session.attach(7, vec![]).await, Vec::<String>::new());
    session.assign("A", "echo", 7).await;
    let result = session.hear_result().await;
    assert_eq!(
        (result.outcome.as_str(), &result.payload[..], result.epoch),
        ("succeeded", &b"[1]"[..], 7)
    );
    session.answer("A", true, false).await;
    node.becomes(|status| status.epoch == 7 && status.unreported.is_empty())
        .await;
    assert_eq!(replica.notes.lock().unwrap().registered.len(), 1);
    node.stop.send_replace(true);
    node.end().await.unwrap();
}

#[tokio::test]
async fn job_survives_failover_to_another_replica() {
    let mut first = Replica::start().await;
    let mut second = Replica::start().await;
    let gate = Fifo::new();
    let slow = script(
        "slow",
        &format!("echo x >> runs; read line <{}; echo 2", gate.gate()),
    );
    let node = Node::start(&[first.known(1)], &slow);
    let mut session = first.session().await;
    session
        .attach(7, vec![first.endpoint(1), second.endpoint(2)])
        .await;
    session.assign("A", "slow", 7).await;
    assert!(matches!(session.hear().await, Body::Ack(ack) if ack.dispatch_id == "A" && ack.epoch == 7));
    first.task.abort();
    drop(session);
    drop(first);
    let mut session = second.session().await;
    assert_eq!(session.attach(9, vec![]).await, ["A"]);
    session.assign("A", "slow", 9).await;
    gate.open_gate().await;
    let result = session.hear_result().await;
    assert_eq!((result.epoch, &result.payload[..]), (9, &b"2"[..]));
    let runs = std::fs::read_to_string(node.dir.path().join("home/runs")).unwrap();
    assert_eq!(runs.lines().count(), 1, "delivered twice, run once");
    let record: NodeRecord = serde_json::from_str(
        &std::fs::read_to_string(node.dir.path().join("home/identity/node.json")).unwrap(),
    )
    .unwrap();
    assert_eq!(
        record.replicas.len(),
        2,
        "the replicas that it was told of are stored"
    );
    let again = second.notes.lock().unwrap().registered.len();
    assert_eq!(again, 0, "registered once, at the first replica");
}

#[tokio::test]
async fn node_leaves_its_replica_only_for_one_that_it_has_reached() {
    let (mut first, mut dead, mut third) = (
        Replica::start().await,
        Replica::start().await,
        Replica::start().await,
    );
    let _node = Node::start(&[first.known(1)], "");
    let mut session = first.session().await;
    session
        .attach(7, vec![first.endpoint(1), dead.endpoint(2), third.endpoint(3)])
        .await;
    dead.task.abort();
    let _ = (&mut dead.task).await;
    // An offer is ignored while the node still dials for the one before.
    let ready = loop {
        for replica_id in [9, 1, 2] {
            session.say(Said::MoveOffer(wire::MoveOffer { replica_id })).await;
        }
        session.assign(&palyra_client::new_ulid(), "echo", 7).await;
        session.hear_result().await;
        session
            .say(Said::MoveOffer(wire::MoveOffer { replica_id: 3 }))
            .await;
        if let Ok(Body::MoveReady(ready)) = timeout(Duration::from_secs(1), session.hear()).await {
            break ready;
        }
    };
    assert_eq!(ready.replica_id, 3);
    let goodbye = wire::Goodbye {
        code: "moved".to_owned(),
        replica_id: 3,
        ..wire::Goodbye::default()
    };
    session.say(Said::Goodbye(goodbye)).await;
    third.session().await;
}

#[tokio::test]
async fn node_with_a_job_follows_only_the_start_of_a_deferral() {
    let (dir, replica) = (tempfile::tempdir().unwrap(), Replica::start().await);
    let data = DataDir::create(&dir.path().join("home")).unwrap();
    let (mut agent, ..) = crate::agent::testing::agent(data, &[replica.known(1)], capability::builtins());
    let pause = |agent: &mut Agent| {
        agent.defer(Deferral {
            cause: Cause::Busy,
            after: Duration::from_secs(40),
        });
        agent.route.pause().as_secs()
    };
    assert_eq!(pause(&mut agent), 40);
    agent.jobs.assign(wire::Assignment {
        dispatch_id: "A".to_owned(),
        capability: "echo".to_owned(),
        remaining_ms: 600_000,
        ..wire::Assignment::default()
    });
    assert_eq!(pause(&mut agent), 2);
}

#[tokio::test]
async fn job_result_is_resent_until_the_cluster_accepts_it() {
    let mut replica = Replica::start().await;
    let mut node = Node::start(&[replica.known(1)], "");
    let mut session = replica.session().await;
    session.attach(7, vec![]).await;
    session.assign("A", "echo", 7).await;
    let first = session.hear_result().await;
    session.answer("A", false, true).await;
    let second = session.hear_result().await;
    assert_eq!(
        first.request_id, second.request_id,
        "one request id for all tries"
    );
    // The session breaks before the replica responds.
    drop(session);
    let mut session = replica.session().await;
    assert_eq!(session.attach(8, vec![]).await, ["A"]);
    let third = session.hear_result().await;
    assert_eq!((third.request_id, third.epoch), (first.request_id, 8));
    session.answer("A", false, false).await;
    node.becomes(|status| status.epoch == 8 && status.unreported.is_empty())
        .await;
}

#[tokio::test]
async fn cancelling_job_kills_its_program() {
    let mut replica = Replica::start().await;
    let mut held = Fifo::new();
    let slow = script(
        "slow",
        &format!("exec 3>{}; echo up >&3; exec sleep 1000", held.path()),
    );
    let mut node = Node::start(&[replica.known(1)], &slow);
    let mut session = replica.session().await;
    session.attach(7, vec![]).await;
    session.assign("A", "slow", 7).await;
    held.opened().await;
    let cancel = wire::CancelDispatch {
        dispatch_id: "A".to_owned(),
        reason: "enough".to_owned(),
        epoch: 7,
        attempt: 1,
    };
    session.say(Said::Cancel(cancel)).await;
    held.released().await;
    let result = session.hear_result().await;
    assert_eq!(
        (result.outcome.as_str(), result.error_code.as_str()),
        ("cancelled", "stopped")
    );
    session.answer("A", true, false).await;
    node.becomes(|status| status.running.is_empty() && status.unreported.is_empty())
        .await;
}

#[tokio::test]
async fn revoked_node_exits() {
    let mut replica = Replica::start().await;
    let node = Node::start(&[replica.known(1)], "");
    let mut session = replica.session().await;
    session.attach(7, vec![]).await;
    session.goodbye("revoked").await;
    let error = node.end().await.unwrap_err();
    assert_eq!((error.exit_code(), error.code.as_str()), (3, "N0501"));
}

#[tokio::test]
async fn agent_exits_when_another_agent_takes_over_its_session_twice() {
    let mut replica = Replica::start().await;
    let enrol = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let known = KnownReplica {
        enrol_addr: enrol.local_addr().unwrap().to_string(),
        ..replica.known(1)
    };
    let node = Node::start(&[known], "");
    // The agent survives the first takeover, because its own delayed Attach request may have caused it.
    let mut first = replica.session().await;
    first.attach(7, vec![]).await;
    first.goodbye("superseded").await;
    let mut second = replica.session().await;
    second.attach(8, vec![]).await;
    second.goodbye("superseded").await;
    let error = node.end().await.unwrap_err();
    assert_eq!((error.exit_code(), error.code.as_str()), (11, "N0502"));
    let recovery = timeout(SOON, enrol.accept()).await;
    assert!(recovery.is_ok(), "the cluster had no chance to detect the clone");
}

#[tokio::test]
async fn revoked_node_exits_when_it_reconnects() {
    let replica = Replica::start().await;
    replica.notes.lock().unwrap().refuse_register = Some(refusal("E0302", "denied"));
    let error = Node::start(&[replica.known(1)], "").end().await.unwrap_err();
    assert!(
        error.code == "N0501" && error.message.contains("E0302"),
        "{error}"
    );
}

#[tokio::test]
async fn node_registers_again_if_the_cluster_has_no_registration_for_it() {
    let mut replica = Replica::start().await;
    replica.notes.lock().unwrap().refuse_stream = Some(refusal("E0501", "precondition"));
    let _node = Node::start(&[replica.known(1)], "");
    replica.session().await.attach(7, vec![]).await;
    assert_eq!(replica.notes.lock().unwrap().registered.len(), 2);
}

#[tokio::test]
async fn expired_certificate_stops_agent_only_if_recovery_fails() {
    for code in ["E0305", "E0312"] {
        let replica = Replica::start().await;
        replica.notes.lock().unwrap().refuse_stream = Some(refusal(code, "denied"));
        let error = Node::start(&[replica.known(1)], "").end().await.unwrap_err();
        assert_eq!(error.code, "N0503", "{error}");
    }
    let refused = End::CredentialRefused("the certificate expired".to_owned());
    assert_eq!(session::final_error(&refused), None, "recovery decides");
    assert_eq!(session::final_error(&End::lost("no route")), None);
}

#[tokio::test]
async fn node_switches_replica_when_its_replica_drains_or_stops_responding() {
    let mut first = Replica::start().await;
    let mut second = Replica::start().await;
    let _node = Node::start(&[first.known(1)], "");
    let mut session = first.session().await;
    session
        .attach(7, vec![first.endpoint(1), second.endpoint(2)])
        .await;
    session.goodbye("draining").await;
    let mut session = second.session().await;
    session.fall_silent();
    session.attach_at(8, vec![], 50).await;
    let mut back = first.session().await;
    back.attach(9, vec![]).await;
    drop(session);
}

#[tokio::test]
async fn agent_falls_back_to_polling_when_streams_keep_breaking() {
    let mut replica = Replica::start().await;
    replica.notes.lock().unwrap().no_streams = true;
    replica.notes.lock().unwrap().polled.push(wire::ServerMessage {
        body: Some(Said::Assignment(wire::Assignment {
            dispatch_id: "A".to_owned(),
            epoch: 5,
            capability: "echo".to_owned(),
            payload: "true".into(),
            remaining_ms: 600_000,
            ..wire::Assignment::default()
        })),
    });
    let mut node = Node::start(&[replica.known(1)], "");
    node.becomes(|status| status.transport == "poll" && status.epoch == 5)
        .await;
    let reported = replica.report().await;
    assert_eq!(
        (
            reported.dispatch_id.as_str(),
            reported.epoch,
            &reported.payload[..]
        ),
        ("A", 5, &b"true"[..])
    );
    node.becomes(|status| status.unreported.is_empty()).await;
    node.stop.send_replace(true);
    node.end().await.unwrap();
}

#[tokio::test]
async fn agent_stops_promptly_when_no_replica_is_reachable() {
    let nobody = KnownReplica {
        replica_id: 1,
        node_addr: "127.0.0.1:1".to_owned(),
        enrol_addr: String::new(),
        quic_addr: String::new(),
        public_addr: String::new(),
        passive: false,
    };
    let mut node = Node::start(&[nobody], "");
    node.becomes(|status| !status.last_error.is_empty()).await;
    node.stop.send_replace(true);
    node.end().await.unwrap();
}

#[tokio::test]
async fn stopping_agent_does_not_wait_for_a_hung_replica() {
    let mut replica = Replica::start().await;
    let node = Node::start(&[replica.known(1)], "");
    // The replica receives Attach and never responds.
    let mut session = replica.session().await;
    assert!(matches!(session.hear().await, Body::Attach(_)));
    node.stop.send_replace(true);
    // Wait less than the agent's request timeout, to show that the agent did not wait for the response.
    let ended = timeout(crate::base::CALL - Duration::from_secs(1), node.end()).await;
    ended.expect("it waited").unwrap();
}
