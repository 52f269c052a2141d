//! Tests of the worker protocol, from the first lease report to cleanup, including the failure cases.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use palyra_control::{Control, FromWorker, LeaseName, Limits, Outbound, Statement, Timings, ToWorker};
use palyra_proto::node::v1::RevokeDeviceRequest;
use palyra_proto::run::v1::{
    GetArtifactRequest, GetRunRequest, PutArtifactRequest, RunLogsRequest, StartRequest, WaitRunRequest,
};
use palyra_proto::worker::v1::{SetPolicyRequest, WorkerRequest};
use palyra_state::runs::{self, LeaseState, RunState};
use palyra_state::workers::{self, Lifecycle};
use palyra_state::{Id, Read};

use crate::hands::{Hand, cleaned, finish, held, policy};
use crate::requests::{VIEWER, id_of, origin, request};
use crate::support::{Cluster, quick, soon, until};

fn lifecycle(view: &dyn Read, id: Id) -> Lifecycle {
    workers::worker(view, id).unwrap().lifecycle()
}

async fn run_ends(control: &Control, id: Id) -> RunState {
    let wait = request!(WaitRunRequest, id = id.to_string(), wait_ms = 20_000);
    let waited = soon(control.wait_run(&VIEWER, wait)).await.unwrap();
    RunState::parse(&waited.run.unwrap().state).unwrap()
}

#[tokio::test]
async fn worker_can_accept_renew_and_clean_up_a_lease() {
    let cluster = Cluster::found().await;
    cluster.hold_workers_to(policy()).await;
    let mut hand = Hand::ready(&cluster, "w", 2).await;
    assert_eq!(
        lifecycle(&cluster.replica.view(), hand.id()),
        Lifecycle::Available
    );
    let run = cluster.run(StartRequest::default()).await;
    let offer = hand.offered().await;
    assert_eq!(
        (offer.run_id, offer.attempt, &offer.params[..]),
        (id_of(&run.id), 1, &b"{\"n\":1}"[..])
    );
    assert!(offer.remaining_ms <= offer.ttl_ms && offer.ttl_ms == 30_000);
    let lease = crate::hands::named(&offer);
    hand.accepted(Statement::Accept(lease.clone())).await;

    let before = cluster.lease_of(&run);
    let renewed = hand.renew(std::slice::from_ref(&lease)).await;
    assert!(renewed[0].renewed, "{renewed:?}");
    let after = cluster.lease_of(&run);
    assert_eq!((before.renewals, after.renewals), (0, 1));
    assert!(after.deadline_at >= before.deadline_at);

    // The run's output can be read without being written to the Raft log.
    let entries = cluster.last_log();
    let output = FromWorker::Output {
        lease: lease.clone(),
        first: 1,
        lines: vec!["one".to_owned(), "two".to_owned()],
        progress: Some((Some(50), "half".to_owned())),
    };
    hand.send(output).await.unwrap();
    let id = run.id.clone();
    let logs = cluster
        .control
        .run_logs(&VIEWER, request!(RunLogsRequest, id = &id, wait_ms = 20_000));
    let logs = soon(logs).await.unwrap();
    assert_eq!(logs.lines.len(), 2);
    assert_eq!((logs.progress.unwrap().percent, logs.replica_id), (Some(50), 1));
    assert_eq!(cluster.last_log(), entries);

    hand.finishes(&lease).await;
    assert_eq!(
        run_ends(&cluster.control, id_of(&run.id)).await,
        RunState::Succeeded
    );
    let view = cluster.replica.view();
    let ended = runs::lease(&view, Id::parse(&lease.id).unwrap()).unwrap();
    assert_eq!(ended.state(), LeaseState::Ended);
    assert_eq!(lifecycle(&view, hand.id()), Lifecycle::Available);
    let seen = cluster
        .control
        .get_run(&VIEWER, request!(GetRunRequest, id = &run.id.clone()[..12]))
        .await
        .unwrap()
        .run
        .unwrap();
    assert_eq!(
        (&seen.result[..], seen.worker_name.as_str()),
        (&b"{\"sum\":1}"[..], "w")
    );
}

#[tokio::test]
async fn worker_gets_no_lease_until_it_reports_its_state_and_attests() {
    let cluster = Cluster::found().await;
    cluster.hold_workers_to(policy()).await;
    let run = cluster.run(StartRequest::default()).await;
    let machine = cluster.node("w").await;
    let mut hand = Hand::attach(machine, &cluster.control).await;
    let lease = LeaseName {
        id: run.id.clone(),
        fence: 1,
    };
    hand.says(Statement::Accept(lease.clone())).await.unwrap();
    let early = hand.answer().await;
    assert_eq!((early.code.as_str(), early.retry), ("E1080", true));
    let renewed = hand.renew(std::slice::from_ref(&lease)).await;
    assert!(!renewed[0].renewed && renewed[0].retry, "{renewed:?}");

    hand.report(Vec::new()).await;
    let challenge = hand.challenged().await;
    // A repeated request gets no new challenge, which would invalidate the one that was just sent.
    hand.says(Statement::AskChallenge).await.unwrap();
    let mut wrong = hand.statement(&challenge, 1);
    wrong.build = Bytes::from(vec![9; 32]);
    hand.says(hand.signed(&wrong)).await.unwrap();
    let ToWorker::Attested(answer) = hand.told().await else {
        panic!("no answer")
    };
    assert!(!answer.admitted && answer.code.starts_with("E08"), "{answer:?}");
    assert_eq!(cluster.lease_count(), 0);
    hand.says(Statement::AskChallenge).await.unwrap();
    hand.attest(1).await;
    assert_eq!(hand.offered().await.run_id, id_of(&run.id));
}

#[tokio::test]
async fn stale_fencing_token_is_refused_on_every_message() {
    let cluster = Cluster::found().await;
    cluster.hold_workers_to(policy()).await;
    let mut hand = Hand::ready(&cluster, "w", 1).await;
    cluster.run(StartRequest::default()).await;
    let lease = hand.takes().await;
    let stale = LeaseName {
        fence: lease.fence - 1,
        ..lease.clone()
    };
    let violation = Statement::Violation {
        lease: stale.clone(),
        kind: "scope".to_owned(),
        message: String::new(),
    };
    let put = Statement::Put {
        lease: stale.clone(),
        digest: Bytes::from(vec![1; 32]),
        size: 1,
        offset: 0,
        chunk: Bytes::from_static(b"x"),
    };
    for said in [
        Statement::Accept(stale.clone()),
        finish(&stale),
        cleaned(&stale, true),
        put,
    ] {
        let shown = format!("{said:?}");
        assert_eq!(hand.refused(said).await, "E0860", "{shown}");
    }
    assert_eq!(hand.refused(violation).await, "E0810");
    let renewed = hand.renew(std::slice::from_ref(&stale)).await;
    assert_eq!((renewed[0].code.as_str(), renewed[0].retry), ("E0860", false));
    let get = FromWorker::Get {
        request_id: "g".to_owned(),
        lease: stale.clone(),
        digest: Bytes::from(vec![1; 32]),
        offset: 0,
    };
    hand.send(get).await.unwrap();
    let ToWorker::Chunk(chunk) = hand.told().await else {
        panic!("no chunk")
    };
    assert_eq!((chunk.code.as_str(), chunk.request_id.as_str()), ("E0860", "g"));
    let output = FromWorker::Output {
        lease: stale,
        first: 1,
        lines: vec!["late".to_owned()],
        progress: None,
    };
    hand.send(output).await.unwrap();
    hand.finishes(&lease).await;
    let run = cluster.control.list_runs(&VIEWER, Default::default()).await;
    let run = run.unwrap().runs[0].id.clone();
    let logs = cluster
        .control
        .run_logs(&VIEWER, request!(RunLogsRequest, id = &run))
        .await
        .unwrap();
    assert!(logs.lines.is_empty(), "{logs:?}");
}

#[tokio::test]
#[allow(clippy::too_many_lines, reason = "one story")]
async fn input_and_output_files_are_transferred_in_chunks() {
    let cluster = Cluster::found().await;
    cluster.hold_workers_to(policy()).await;
    let hand = Hand::ready(&cluster, "w", 1).await;
    let input: Vec<u8> = (0..300_000u32).map(|at| at as u8).collect();
    let entry = |path: &str, bytes: &[u8]| runs::ManifestEntry {
        path: path.to_owned(),
        digest: palyra_state::Digest::of(bytes),
        size: bytes.len() as u64,
        stored: true,
        executable: false,
    };
    let inputs = runs::Manifest {
        entries: vec![entry("in.bin", &input)],
    };
    let digest: Bytes = inputs.entries[0].digest.to_bytes().to_vec().into();
    let run = cluster
        .run(StartRequest {
            inputs: Some(palyra_control::convert::run::manifest_wire(inputs)),
            ..StartRequest::default()
        })
        .await;
    assert_eq!(run.state, RunState::AwaitingInput.as_str());
    assert_eq!(run.missing.len(), 1);
    let chunk = palyra_state::limits::ARTIFACT_CHUNK;
    for (number, piece) in input.chunks(chunk).enumerate() {
        let put = PutArtifactRequest {
            run_id: run.id.clone(),
            digest: digest.clone(),
            size: input.len() as u64,
            offset: (number * chunk) as u64,
            chunk: piece.to_vec().into(),
            ..Default::default()
        };
        cluster
            .control
            .put_artifact(&cluster.operator(), put)
            .await
            .unwrap();
    }
    let lease = hand.takes().await;
    let mut got = Vec::new();
    while got.len() < input.len() {
        let get = FromWorker::Get {
            request_id: got.len().to_string(),
            lease: lease.clone(),
            digest: digest.clone(),
            offset: got.len() as u64,
        };
        hand.send(get).await.unwrap();
        let ToWorker::Chunk(piece) = hand.told().await else {
            panic!("no chunk")
        };
        assert_eq!(piece.code, "", "{}", piece.message);
        got.extend_from_slice(&piece.chunk);
    }
    assert!(got == input);
    // Another worker cannot read the file.
    let other = Hand::ready(&cluster, "x", 1).await;
    let get = FromWorker::Get {
        request_id: String::new(),
        lease: lease.clone(),
        digest: digest.clone(),
        offset: 0,
    };
    other.send(get).await.unwrap();
    let ToWorker::Chunk(foreign) = other.told().await else {
        panic!("no chunk")
    };
    assert_eq!(foreign.code, "E0863");
    let out = b"{}";
    let put = Statement::Put {
        lease: lease.clone(),
        digest: palyra_state::Digest::of(out).to_bytes().to_vec().into(),
        size: 2,
        offset: 0,
        chunk: Bytes::from_static(out),
    };
    hand.accepted(put).await;
    let Statement::Finish(lease, mut finished) = finish(&lease) else {
        panic!("no finish")
    };
    finished.outputs = Some(runs::Manifest {
        entries: vec![entry("out.json", out)],
    });
    hand.accepted(Statement::Finish(lease.clone(), finished)).await;
    let control = &cluster.control;
    let output = palyra_state::Digest::of(out).to_bytes();
    let file = request!(GetArtifactRequest, run_id = &run.id, digest = &output);
    let mut pieces = control.get_artifact(origin(&cluster.admin), file).await.unwrap();
    let piece = pieces.next().await.unwrap().unwrap();
    assert_eq!((piece.size, &piece.chunk[..]), (2, &out[..]));
    assert!(pieces.next().await.is_none());
}

#[tokio::test]
async fn worker_that_stops_renewing_loses_lease_and_must_clean_up() {
    let cluster = Cluster::found().await;
    cluster.hold_workers_to(policy()).await;
    let hand = Hand::ready(&cluster, "w", 1).await;
    let start = StartRequest {
        ttl_ms: 1_000,
        effect: "idempotent".to_owned(),
        ..StartRequest::default()
    };
    let run = cluster.run(start).await;
    let lease = hand.takes().await;
    // The worker does not renew, so the leader expires the lease, but not before its deadline.
    let id = Id::parse(&lease.id).unwrap();
    until(&cluster.replica, |view| {
        runs::lease(view, id).is_some_and(|lease| lease.state() == LeaseState::Ended)
    })
    .await;
    let ended = cluster.lease_of(&run);
    assert!(ended.ended_at >= ended.deadline_at, "{ended:?}");
    let ToWorker::End(end) = hand.told().await else {
        panic!("it was not told")
    };
    assert_eq!(
        (end.lease_id, end.fence, end.reason.as_str()),
        (id, lease.fence, "expired")
    );
    assert_ne!(hand.refused(finish(&lease)).await, "");
    assert_eq!(lifecycle(&cluster.replica.view(), hand.id()), Lifecycle::Degraded);
    hand.accepted(cleaned(&lease, true)).await;
    let again = hand.offered().await;
    assert_eq!((again.run_id, again.attempt), (id_of(&run.id), 2));
    assert!(again.fence > lease.fence);
}

#[tokio::test]
async fn reconnected_worker_reconciles_its_leases_before_getting_new_ones() {
    let cluster = Cluster::found().await;
    cluster.hold_workers_to(policy()).await;
    let hand = Hand::ready(&cluster, "w", 3).await;
    let kept = cluster.run(StartRequest::default()).await;
    let lease = hand.takes().await;
    let start = StartRequest {
        effect: "idempotent".to_owned(),
        ..StartRequest::default()
    };
    let lost = cluster.run(start).await;
    let gone = hand.takes().await;
    let hand = hand.again(&cluster.control).await;
    // The worker reports the first lease as running, and omits the second.
    let (keep, end) = hand.report(vec![held(&lease, "running")]).await;
    assert_eq!(keep, [Id::parse(&lease.id).unwrap()]);
    assert_eq!(end.len(), 1, "{end:?}");
    assert_eq!(end[0].lease_id.to_string(), gone.id);
    // The attestation is still valid, so there is no challenge. New work arrives after the cleanup.
    hand.accepted(cleaned(&gone, true)).await;
    let again = hand.offered().await;
    assert_eq!((again.run_id, again.attempt), (id_of(&lost.id), 2));
    hand.finishes(&lease).await;
    assert_eq!(
        run_ends(&cluster.control, id_of(&kept.id)).await,
        RunState::Succeeded
    );
}

#[tokio::test]
async fn worker_is_told_of_quarantine_and_other_operator_actions() {
    let cluster = Cluster::found().await;
    cluster.hold_workers_to(policy()).await;
    let hand = Hand::ready(&cluster, "w", 1).await;
    let (control, operator) = (&cluster.control, cluster.operator());
    cluster.run(StartRequest::default()).await;
    let lease = hand.takes().await;
    let decided = control
        .quarantine_worker(&operator, request!(WorkerRequest, id = "w", reason = "strange"))
        .await;
    assert_eq!(decided.unwrap().worker.unwrap().lifecycle, "quarantined");
    let ToWorker::End(end) = hand.told().await else {
        panic!("it was not told")
    };
    assert_eq!(end.reason, "quarantined");
    hand.accepted(cleaned(&lease, true)).await;
    let decided = control
        .reverify_worker(&operator, request!(WorkerRequest, id = "w", reason = "looked"))
        .await;
    decided.unwrap();
    let challenge = hand.challenged().await;
    assert_eq!(challenge.reason, "reverify");
    let statement = hand.signed(&hand.statement(&challenge, 1));
    hand.says(statement).await.unwrap();
    assert!(matches!(hand.told().await, ToWorker::Attested(answer) if answer.admitted));
    assert_eq!(
        lifecycle(&cluster.replica.view(), hand.id()),
        Lifecycle::Available
    );

    // A cleanup fails, and the operator requests it again.
    cluster.run(StartRequest::default()).await;
    let lease = hand.takes().await;
    hand.accepted(finish(&lease)).await;
    hand.accepted(cleaned(&lease, false)).await;
    assert_eq!(lifecycle(&cluster.replica.view(), hand.id()), Lifecycle::Failed);

    control
        .cleanup_worker(&operator, request!(WorkerRequest, id = "w", reason = "again"))
        .await
        .unwrap();
    assert!(matches!(hand.told().await, ToWorker::Cleanup { .. }));
    hand.accepted(cleaned(&lease, true)).await;
    assert_eq!(
        lifecycle(&cluster.replica.view(), hand.id()),
        Lifecycle::Available
    );

    // The leader quarantines workers that a new policy does not allow. A dry run shows the effect first.
    let mut other = policy();
    other.builds = vec![palyra_state::Digest::of(b"newer").to_string()];
    let dry = SetPolicyRequest {
        policy: Some(other.clone()),
        expected_version: 1,
        dry_run: true,
        reason: "x".to_owned(),
        ..Default::default()
    };
    let dry = control.set_fleet_policy(&operator, dry).await.unwrap();
    assert_eq!(
        (dry.affected, dry.write, dry.changes.len()),
        (1, None, 2),
        "{dry:?}"
    );
    let set = cluster.hold_workers_to(other).await;
    assert_eq!(set.policy.unwrap().version, 2);
    until(&cluster.replica, |view| {
        lifecycle(view, hand.id()) == Lifecycle::Quarantined
    })
    .await;
}

#[tokio::test]
async fn revoked_worker_is_disconnected_and_loses_leases() {
    let cluster = Cluster::found().await;
    cluster.hold_workers_to(policy()).await;
    let hand = Hand::ready(&cluster, "w", 1).await;
    cluster.run(StartRequest::default()).await;
    let lease = hand.takes().await;
    let operator = cluster.operator();
    let outgoing = hand.outgoing.clone();
    let reading = palyra_platform::spawn(async move {
        while let Some(message) = outgoing.next().await {
            if matches!(message, Outbound::Goodbye { .. }) {
                return true;
            }
        }
        false
    });
    soon(cluster.control.revoke_device(
        &operator,
        request!(RevokeDeviceRequest, device_id = "w", wait_ms = 1),
    ))
    .await
    .unwrap();
    assert!(soon(reading).await.unwrap(), "it was not told");
    assert!(hand.says(finish(&lease)).await.is_err());
    let found = runs::lease(&cluster.replica.view(), Id::parse(&lease.id).unwrap()).unwrap();
    assert!(!found.is_live(), "{found:?}");
    // The state machine also refuses the worker's commands, in case a replica has not seen the revocation yet.
    let late = runs::Finish {
        lease_id: found.id,
        fence: found.fence,
        ..runs::Finish::default()
    };
    let actor = palyra_state::Actor::Node {
        device_id: hand.id(),
        fingerprint: palyra_state::Fingerprint::from_bytes(hand.machine.peer().fingerprint),
    };
    let envelope = palyra_state::Envelope::new(crate::support::fresh_id(), actor, late);
    let refused = cluster
        .replica
        .propose(envelope)
        .await
        .unwrap()
        .reply
        .unwrap_err();
    assert_eq!(refused.code(), "E0302", "{refused}");
}

#[tokio::test]
async fn long_polling_session_refuses_worker_messages() {
    let cluster = Cluster::found().await;
    let machine = cluster.node("w").await;
    let request = palyra_control::AttachRequest {
        device_id: machine.device_id.to_string(),
        held: Vec::new(),
        held_attempts: Vec::new(),
        transport: palyra_control::Transport::Poll,
        fallback: String::new(),
        connection: 0,
    };
    let session = cluster.control.attach(machine.peer(), request).await.unwrap();
    let message = palyra_control::Inbound::Worker(FromWorker::Renew {
        sequence: 1,
        leases: Vec::new(),
    });
    let device = machine.device_id.to_string();
    let refused = session
        .receive(machine.peer(), &device, message)
        .await
        .unwrap_err();
    assert_eq!(refused.code(), "E1081");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_change_does_not_alter_lease_deadlines() {
    let timings = Timings {
        call_timeout: Duration::from_secs(2),
        ..quick()
    };
    let (one, two, three) = Cluster::of_three(timings).await;
    one.hold_workers_to(policy()).await;
    // Attach the worker to a replica that stays reachable.
    let machine = one.node("w").await;
    until(&two.replica, |view| {
        palyra_state::nodes::node(view, machine.device_id).is_some()
    })
    .await;
    let mut hand = Hand::attach(machine, &two.control).await;
    hand.report(Vec::new()).await;
    hand.attest(2).await;
    let run = one.run(StartRequest::default()).await;
    let lease = hand.takes().await;
    let id = Id::parse(&lease.id).unwrap();
    let before = runs::lease(&two.replica.view(), id).unwrap();
    one.bus.isolate(1);
    soon(async {
        while !two.replica.leads() && !three.replica.leads() {
            palyra_platform::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    let after = runs::lease(&two.replica.view(), id).unwrap();
    assert_eq!(
        (after.deadline_at, after.fence),
        (before.deadline_at, before.fence)
    );
    let renewed = hand.renew(std::slice::from_ref(&lease)).await;
    assert!(renewed[0].renewed || renewed[0].retry, "{renewed:?}");
    hand.finishes(&lease).await;
    assert_eq!(run_ends(&two.control, id_of(&run.id)).await, RunState::Succeeded);
}

#[tokio::test]
async fn many_lease_renewals_are_committed_in_few_log_entries() {
    let timings = Timings {
        call_timeout: Duration::from_millis(300),
        ..quick()
    };
    let cluster = Cluster::found_with(timings, Limits::default()).await;
    cluster.hold_workers_to(policy()).await;
    let mut hand = Hand::ready(&cluster, "w", 8).await;
    let mut leases = Vec::new();
    for _ in 0..8 {
        cluster.run(StartRequest::default()).await;
        leases.push(hand.takes().await);
    }
    // Renewals from many messages share a log entry. The response is for the newest request of each lease.
    let before = cluster.control.renewal_counts();
    for sequence in 100..120 {
        let leases = leases.clone();
        hand.send(FromWorker::Renew { sequence, leases }).await.unwrap();
    }
    let mut renewed = 0;
    while renewed < 8 {
        let ToWorker::Renewed { sequence, leases } = hand.told().await else {
            panic!("no answer")
        };
        assert!(leases.iter().all(|lease| lease.renewed), "{leases:?}");
        if sequence == 119 {
            renewed += leases.len();
        }
    }
    let after = cluster.control.renewal_counts();
    assert!(after.entries - before.entries <= 3, "{before:?} {after:?}");
    assert_eq!(after.refused, before.refused);
    // Renewing a finished lease is refused immediately, without a log entry.
    hand.finishes(&leases[0]).await;
    let entries = cluster.control.renewal_counts().entries;
    let over = hand.renew(&leases[..1]).await;
    assert_eq!((over[0].renewed, over[0].retry), (false, false), "{over:?}");
    assert_eq!(cluster.control.renewal_counts().entries, entries);
}

impl Cluster {
    fn lease_count(&self) -> u64 {
        runs::totals(&self.replica.view()).live
    }
}
