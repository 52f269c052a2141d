//! Tests of byte streams: the checks before a stream opens, tickets, limits, the relay, and each reason for a cut.

use std::time::Duration;

use futures::FutureExt as _;
use palyra_control::limits::{STREAM_BUFFER, STREAM_HELLO, STREAMS, STREAMS_PER_TARGET};
use palyra_control::{Limits, Timings, TokenSecret};
use palyra_pki::PeerIdentity;
use palyra_proto::access::v1::{CreateTokenRequest, RemoveOperatorRequest, RevokeTokenRequest};
use palyra_proto::node::v1::RevokeDeviceRequest;
use palyra_proto::policy::v1::SetAccessPolicyRequest;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::stream::v1::{Accept, Target, hello::Body, target::Kind};
use palyra_state::access::{Role, SetRole, TokenKind};
use palyra_state::identity::RevokeOperatorCertificate;
use palyra_state::journal::Class;
use palyra_state::rights::permissions;
use palyra_state::{Actor, Fingerprint};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::hands::{finish, propose};
use crate::operators::add;
use crate::requests::request;
use crate::streams_support::{CAPACITY, Stage, accept, ask, framed, greet, row, rows, target};
use crate::support::{Cluster, quick, soon, until};

fn impatient() -> Timings {
    Timings {
        max_staleness: Duration::from_secs(2),
        call_timeout: Duration::from_secs(2),
        ..quick()
    }
}

/// Adds a second admin, who can take the rights of `root` away.
async fn other_admin(cluster: &Cluster) -> Actor {
    let ann = add(cluster, "ann", "admin").await;
    cluster
        .control
        .admit_operator(&ann, permissions::CONFIGURE)
        .unwrap()
        .actor()
}

async fn token(cluster: &Cluster, name: &str, role: &str) -> PeerIdentity {
    let (admin, create) = (
        cluster.operator(),
        request!(CreateTokenRequest, name = name, role = role),
    );
    let made = cluster.control.create_token(&admin, create).await.unwrap();
    let secret = TokenSecret::parse(TokenKind::Api, &made.secret);
    cluster.control.identify_confirmed(secret).await.unwrap()
}

async fn permit_only(cluster: &Cluster, condition: &str) {
    let text = format!("permit (principal, action, resource) when {{ {condition} }};");
    let (admin, set) = (cluster.operator(), request!(SetAccessPolicyRequest, text = &text));
    cluster.control.set_access_policy(&admin, set).await.unwrap();
}

#[tokio::test]
async fn stream_relays_both_directions_with_half_close_and_is_journalled() {
    let stage = Stage::new().await;
    let (control, replica) = (&stage.cluster.control, &stage.cluster.replica);
    let mut ends = stage
        .open_at(control, &stage.cluster.admin, &stage.run[..20])
        .await;
    let opened = row(replica, "stream.opened", &ends.id).await;
    assert_eq!(
        (
            opened.actor.as_str(),
            opened.detail("run"),
            opened.detail("source")
        ),
        ("operator/root", stage.run.as_str(), "192.0.2.7:4000")
    );
    assert_eq!(Class::of(&opened.action), Class::Stream);

    let sent: Vec<u8> = (0..300_000u32).map(|at| (at % 251) as u8).collect();
    let (mut received, mut reply) = (Vec::new(), Vec::new());
    let send = async {
        ends.operator.write_all(&sent).await?;
        ends.operator.shutdown().await
    };
    let both = async { tokio::try_join!(send, ends.node.read_to_end(&mut received)) };
    soon(both).await.unwrap();
    assert!(received == sent, "the bytes differ");
    ends.node.write_all(b"after the end").await.unwrap();
    ends.node.shutdown().await.unwrap();
    soon(ends.operator.read_to_end(&mut reply)).await.unwrap();
    assert_eq!(reply, b"after the end");

    let closed = row(replica, "stream.closed", &ends.id).await;
    let details = ["operator", "bytes_to_node", "bytes_from_node", "reason"].map(|name| closed.detail(name));
    assert_eq!(details, ["root", "300000", "13", "closed"]);
    assert_eq!(
        (control.stream_bytes(), control.connection_count()),
        ((300_000, 13), 0)
    );
}

#[tokio::test]
async fn stream_within_the_process_names_the_lease_to_the_worker() {
    let stage = Stage::new().await;
    let control = &stage.cluster.control;
    let worker = async {
        let dial = stage.dial().await;
        let Some(Kind::Run(port)) = dial.target.clone().unwrap().kind else {
            panic!("{dial:?}")
        };
        assert_eq!((&port.lease_id, port.fence), (&stage.lease.id, stage.lease.fence));
        assert_eq!(dial.address, "127.0.0.1:7441");
        accept(control, stage.hand.machine.peer(), &dial).await.1
    };
    let opening = control.open_stream(&stage.cluster.admin, "192.0.2.7:1", target(&stage.run));
    let (operator, mut node) = tokio::join!(opening, worker);
    node.write_u8(7).await.unwrap();
    assert_eq!(soon(operator.unwrap().read_u8()).await.unwrap(), 7);
}

#[tokio::test]
async fn only_the_owner_with_the_operator_role_reaches_a_running_run() {
    let stage = Stage::new().await;
    let (cluster, run) = (&stage.cluster, &stage.run);
    for (peer, code) in [
        (add(cluster, "ann", "admin").await, "E2200"),
        (add(cluster, "bob", "operator").await, "E2200"),
        (token(cluster, "look", "viewer").await, "E0206"),
        (stage.hand.machine.peer().clone(), "E1001"),
    ] {
        let refusal = stage.refusal(&peer, run).await;
        assert_eq!((refusal.code.as_str(), refusal.class.as_str()), (code, "denied"));
    }
    assert_eq!(
        cluster.control.denied_calls().iter().map(|it| it.1).sum::<u64>(),
        4
    );
    assert_eq!(
        stage.refusal(&cluster.admin, "7ZZZZZZZZZ").await.class,
        "not_found"
    );
    let offered = cluster.run(StartRequest::default()).await;
    assert_eq!(stage.refusal(&cluster.admin, &offered.id).await.code, "E2201");
    assert!(rows(&cluster.replica.view(), "stream.opened").is_empty());
}

#[tokio::test]
async fn stream_is_refused_while_its_row_cannot_be_written() {
    let stage = Stage::on(Cluster::found().await).await;
    let refusal = stage.refusal(&stage.cluster.admin, &stage.run).await;
    assert!(
        refusal.message.contains("highest that r1 supports"),
        "{refusal:?}"
    );
}

#[tokio::test]
async fn ticket_is_valid_once_and_only_for_its_device() {
    let stage = Stage::new().await;
    let (control, worker) = (&stage.cluster.control, stage.hand.machine.peer());
    let other = stage.cluster.node("other").await;
    let operator = ask(control, &stage.cluster.admin, &stage.run);
    let dial = stage.dial().await;
    let stolen = accept(control, other.peer(), &dial).await.0;
    assert_eq!((stolen.code.as_str(), stolen.retry), ("E2205", true));
    assert_eq!(accept(control, &stage.cluster.admin, &dial).await.0.code, "E1001");
    let (welcome, _node) = accept(control, worker, &dial).await;
    assert_eq!(welcome.code, "");
    assert_eq!(accept(control, worker, &dial).await.0.code, "E2205");
    assert_eq!(operator.await.0.code, "");
}

#[tokio::test]
async fn operator_learns_why_the_node_does_not_connect() {
    let stage = Stage::upgraded(Cluster::found_with(impatient(), Limits::default()).await).await;
    let (control, admin) = (&stage.cluster.control, &stage.cluster.admin);
    let silent = stage.refusal(admin, &stage.run).await;
    assert_eq!((silent.code.as_str(), silent.retry), ("E2203", true));
    let late = accept(control, stage.hand.machine.peer(), &stage.dial().await);
    assert_eq!(late.await.0.code, "E2205");

    let operator = ask(control, admin, &stage.run);
    let refusal = Body::Accept(Accept {
        ticket: stage.dial().await.ticket,
        code: "N1101".to_owned(),
        message: "no\u{1b}[2Jport".to_owned(),
    });
    greet(control, stage.hand.machine.peer(), framed(refusal)).await;
    let refused = operator.await.0;
    assert_eq!(
        (refused.code.as_str(), refused.message.as_str(), refused.retry),
        ("E2204", "node w refused the stream: [N1101] no [2Jport", false)
    );

    drop(stage.hand);
    let offline = ask(control, admin, &stage.run).await.0;
    assert_eq!((offline.code.as_str(), offline.retry), ("E2202", true));
    assert!(rows(&stage.cluster.replica.view(), "stream.opened").is_empty());
}

#[tokio::test]
async fn oversized_incomplete_or_random_hello_is_refused() {
    let cluster = Cluster::found_with(impatient(), Limits::default()).await;
    let send = |bytes: Vec<u8>| greet(&cluster.control, &cluster.admin, bytes);
    let oversized = send((STREAM_HELLO as u32 + 1).to_be_bytes().to_vec()).await.0;
    assert!(oversized.message.contains("the limit is 4096"), "{oversized:?}");
    let sent = [
        send(b"GET / HTTP/1.1\r\n\r\n".to_vec()),
        send(vec![0, 0, 0, 9, 1]),
        send(vec![0; 4]),
        send(framed(Body::Open(Target::default()))),
    ];
    let mut seed = 1u32;
    for length in 1..200u8 {
        let mut bytes = vec![0, 0, 0, length];
        bytes.extend((0..length).map(|_| {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (seed >> 24) as u8
        }));
        assert_ne!(send(bytes).await.0.code, "");
    }
    for greeting in sent {
        assert_eq!(greeting.await.0.code, "E1014");
    }
    assert_eq!(cluster.control.connection_count(), 0);
}

#[tokio::test]
async fn stalled_reader_holds_up_only_its_own_stream_and_can_still_be_cut() {
    let stage = Stage::new().await;
    let (mut stalled, mut flowing) = (stage.open().await, stage.open().await);
    let mut written = 0;
    for _ in 0..100 {
        let write = stalled.node.write(&[0; CAPACITY]).now_or_never();
        written += write.map_or(0, Result::unwrap);
        flowing.ping().await;
    }
    assert!(
        written <= 2 * CAPACITY + STREAM_BUFFER,
        "{written} bytes are buffered"
    );
    stage.hand.says(finish(&stage.lease)).await.unwrap();
    let closed = row(&stage.cluster.replica, "stream.closed", &stalled.id).await;
    assert_eq!(closed.detail("reason"), "target_ended");
    assert_eq!(flowing.reason(&stage.cluster.replica).await, "target_ended");
    assert_eq!(
        stage.refusal(&stage.cluster.admin, &stage.run).await.code,
        "E2201"
    );
}

#[tokio::test]
async fn streams_are_limited_per_run_and_per_principal_and_never_evict_the_session() {
    let mut stage = Stage::new().await;
    let (control, admin) = (&stage.cluster.control, &stage.cluster.admin);
    let session = control.accept(stage.hand.machine.peer(), "192.0.2.1:1").unwrap();
    let mut runs = vec![stage.run.clone()];
    let mut leases = vec![stage.lease.clone()];
    for _ in 0..4 {
        runs.push(stage.cluster.run(StartRequest::default()).await.id);
        leases.push(stage.hand.takes().await);
    }
    let mut open = Vec::new();
    for run in &runs[..4] {
        for _ in 0..STREAMS_PER_TARGET {
            open.push(stage.open_at(control, admin, run).await);
            // On a busy machine, opening them all takes longer than the session's timeout, and than a lease.
            stage.hand.renew(&leases).await;
        }
        assert_eq!(stage.refusal(admin, run).await.code, "E1095");
    }
    assert_eq!(open.len() as u64, STREAMS.1);
    let refusal = stage.refusal(admin, &runs[4]).await;
    assert!(refusal.message.starts_with("root may hold 256"), "{refusal:?}");
    let _next = control.accept(stage.hand.machine.peer(), "192.0.2.1:2").unwrap();
    assert_eq!(session.closed().now_or_never(), None);

    let id = open.remove(0).id;
    row(&stage.cluster.replica, "stream.closed", &id).await;
    stage.open().await.ping().await;
}

#[tokio::test]
async fn removal_of_the_operator_returns_only_after_the_cut() {
    let stage = Stage::new().await;
    let (control, ann) = (&stage.cluster.control, add(&stage.cluster, "ann", "admin").await);
    let mut ends = stage.open().await;
    let ann = control.admit_operator(&ann, permissions::CONFIGURE).unwrap();
    let remove = request!(RemoveOperatorRequest, name = "root", reason = "left");
    soon(control.remove_operator(&ann, remove)).await.unwrap();
    assert!(ends.operator.write_u8(0).await.is_err());
    assert_eq!(ends.reason(&stage.cluster.replica).await, "revoked");
}

#[tokio::test]
async fn revocation_of_the_worker_returns_only_after_the_cut() {
    let stage = Stage::new().await;
    let mut ends = stage.open().await;
    let Stage { cluster, hand, .. } = stage;
    drop(hand);
    ends.ping().await;
    let revoke = request!(RevokeDeviceRequest, device_id = "w");
    let revoked = soon(cluster.control.revoke_device(&cluster.operator(), revoke)).await;
    assert_eq!(revoked.unwrap().enforced, [1]);
    assert!(ends.node.write_u8(0).await.is_err());
    assert_eq!(ends.reason(&cluster.replica).await, "revoked");
}

#[tokio::test]
async fn demotion_cuts_the_stream() {
    let stage = Stage::new().await;
    let (ends, ann) = (stage.open().await, other_admin(&stage.cluster).await);
    let demote = SetRole {
        name: "root".to_owned(),
        role: Role::Viewer as i32,
    };
    propose(&stage.cluster.replica, ann, demote).await;
    assert_eq!(ends.reason(&stage.cluster.replica).await, "role");
}

#[tokio::test]
async fn revoking_a_token_or_certificate_cuts_only_its_streams() {
    let stage = Stage::new().await;
    let (cluster, ann) = (&stage.cluster, other_admin(&stage.cluster).await);
    let ci = token(cluster, "ci", "operator").await;
    let by_token = stage.open_at(&cluster.control, &ci, &stage.run).await;
    let mut by_certificate = stage.open().await;
    let opened = row(&cluster.replica, "stream.opened", &by_token.id).await;
    assert_eq!(opened.detail("token"), "ci");
    let (admin, revoke) = (cluster.operator(), request!(RevokeTokenRequest, name = "ci"));
    cluster.control.revoke_token(&admin, revoke).await.unwrap();
    assert_eq!(by_token.reason(&cluster.replica).await, "revoked");
    by_certificate.ping().await;
    let revoke = RevokeOperatorCertificate {
        fingerprint: Fingerprint::from_bytes(cluster.admin.fingerprint),
        reason: "lost".to_owned(),
    };
    propose(&cluster.replica, ann, revoke).await;
    assert_eq!(by_certificate.reason(&cluster.replica).await, "revoked");
}

#[tokio::test]
async fn access_policy_cuts_and_refuses_streams() {
    let stage = Stage::new().await;
    permit_only(&stage.cluster, "resource.name == \"w\"").await;
    let mut ends = stage.open().await;
    ends.ping().await;
    permit_only(&stage.cluster, "resource.name == \"other\"").await;
    assert_eq!(ends.reason(&stage.cluster.replica).await, "policy");
    let refusal = stage.refusal(&stage.cluster.admin, &stage.run).await;
    assert!(
        refusal.message.contains("does not let root run sum on node w"),
        "{refusal:?}"
    );
}

#[tokio::test]
async fn shutdown_cuts_the_stream_and_waits_for_its_row() {
    let stage = Stage::new().await;
    let mut ends = stage.open().await;
    let Stage {
        cluster, hand, run, ..
    } = stage;
    drop(hand);
    soon(cluster.control.shutdown()).await;
    ends.cut().await;
    assert_eq!(ends.reason(&cluster.replica).await, "draining");
    assert!(ask(&cluster.control, &cluster.admin, &run).await.0.retry);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_without_the_session_serves_a_stream_until_it_is_stale() {
    let (one, two, _three) = Cluster::of_three(impatient()).await;
    let stage = Stage::upgraded(one).await;
    let (admin, index) = (&stage.cluster.admin, stage.cluster.replica.view().index());
    until(&two.replica, |view| view.index() >= index).await;
    let mut ends = stage.open_at(&two.control, admin, &stage.run).await;
    ends.ping().await;
    stage.cluster.bus.isolate(2);
    ends.cut().await;
    assert_eq!(ask(&two.control, admin, &stage.run).await.0.class, "stale");
    stage.cluster.bus.heal();
    assert_eq!(ends.reason(&stage.cluster.replica).await, "stale");
}
