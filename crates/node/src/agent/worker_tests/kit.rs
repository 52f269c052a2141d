//! A worker with simulated tools, and helpers that play the replica's side of the protocol.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use palyra_host::error::Result;
use palyra_proto::node::v1::node_message::Body as Outer;
use palyra_proto::node::v1::server_message::Body as Server;
use palyra_proto::run::v1::{Manifest, ManifestEntry};
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::worker_message::Body;
use palyra_proto::worker::v1::worker_order::Body as Order;
use palyra_worker::output::Output;
use palyra_worker::warden::execute::{Control, Execution, Exit};
use palyra_worker::warden::spec::{Spec, Term};
use palyra_worker::{Runner, config};
use prost::Message;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::data_dir::{DataDir, KnownReplica};
use crate::identity::fake::{SOON, Session};

pub(super) const DEVICE: &str = "01HZZZZZZZZZZZZZZZZZZZZZZZ";
pub(super) const LEASE: &str = "01J00000000000000000000001";
pub(super) const OTHER: &str = "01J00000000000000000000002";

/// A simulated tool run, which the test finishes.
pub(super) struct Playing {
    pub(super) spec: Spec,
    pub(super) end: oneshot::Sender<Execution>,
    pub(super) term: watch::Receiver<Term>,
    pub(super) renew: Arc<Notify>,
}

pub(super) struct Stage(mpsc::UnboundedSender<Playing>);

impl Runner for Stage {
    fn run<'a>(
        &'a self,
        spec: &'a Spec,
        control: &'a mut Control,
        output: &'a Output,
    ) -> futures::future::BoxFuture<'a, std::io::Result<Execution>> {
        Box::pin(async move {
            let (end, ended) = oneshot::channel();
            let (spec, term, renew) = (spec.clone(), control.term.clone(), control.renew.clone());
            output.write(b"up\n");
            let playing = Playing {
                spec,
                end,
                term,
                renew,
            };
            self.0.send(playing).unwrap();
            tokio::select! {
                Ok(ended) = ended => Ok(ended),
                why = control.stop.wait_for(Option::is_some) => {
                    let message = why.unwrap().clone().unwrap();
                    Ok(ended_by(Exit::Killed { why: "stopped".to_owned(), message }))
                }
            }
        })
    }
}

pub(super) fn ended_by(how: Exit) -> Execution {
    Execution {
        how,
        gone: true,
        ..Execution::default()
    }
}

pub(super) fn well(stdout: &[u8]) -> Execution {
    Execution {
        stdout: stdout.to_vec(),
        sandbox: vec!["pidns".to_owned()],
        ..ended_by(Exit::Exited(0))
    }
}

/// A temporary directory with a worker's configuration and one tool.
pub(super) struct Machine {
    pub(super) dir: tempfile::TempDir,
}

impl Machine {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("t.sh"), "#!/bin/sh\necho 1\n").unwrap();
        std::fs::set_permissions(dir.path().join("t.sh"), std::fs::Permissions::from_mode(0o755)).unwrap();
        let text = "uid_base = 0\n[[tools]]\nname = \"t\"\nauthority = \"acme\"\ncommand = [\"./t.sh\"]\n";
        std::fs::write(dir.path().join("worker.toml"), text).unwrap();
        Self { dir }
    }

    pub(super) fn config(&self) -> config::Config {
        config::Config::read(&self.dir.path().join("worker.toml")).unwrap()
    }

    pub(super) fn leases(&self) -> usize {
        let count = |name: &str| {
            std::fs::read_dir(self.dir.path().join("home/worker").join(name)).map_or(0, Iterator::count)
        };
        count("leases") + count("records")
    }

    pub(super) fn start(&self, replicas: &[KnownReplica]) -> Node {
        let data = DataDir::create(&self.dir.path().join("home")).unwrap();
        let (started, playing) = mpsc::unbounded_channel();
        let stage = Box::new(Stage(started));
        let uplink = crate::roles::egress::uplink(&data);
        let manager = palyra_worker::open(data.dir(), self.config(), DEVICE, stage, uplink).unwrap();
        let (mut agent, stop, _) = crate::agent::testing::agent(data, replicas, vec![]);
        agent.manager = Some(manager);
        let running = tokio::spawn(agent.run());
        Node {
            running,
            stop,
            playing,
        }
    }
}

pub(super) struct Node {
    pub(super) running: JoinHandle<Result<()>>,
    pub(super) stop: watch::Sender<bool>,
    pub(super) playing: mpsc::UnboundedReceiver<Playing>,
}

impl Node {
    pub(super) async fn plays(&mut self) -> Playing {
        timeout(SOON, self.playing.recv())
            .await
            .expect("nothing was started")
            .unwrap()
    }

    pub(super) fn idle(&mut self) -> bool {
        self.playing.try_recv().is_err()
    }

    /// Aborts the agent without cleanup, as a power loss would.
    pub(super) async fn dies(self) {
        self.running.abort();
        let _ = self.running.await;
    }
}

pub(super) async fn say(session: &Session, order: Order) {
    session
        .say(Server::Worker(wire::WorkerOrder { body: Some(order) }))
        .await;
}

/// Returns the worker's next message, skipping log lines and progress.
pub(super) async fn hear(session: &mut Session) -> Body {
    loop {
        if let Outer::Worker(message) = session.hear().await
            && let Some(body) = message.body
            && !matches!(body, Body::Log(_) | Body::Progress(_))
        {
            return body;
        }
    }
}

/// Returns the next message, skipping renewals and admitting any attestation on the way.
pub(super) async fn hear_other(session: &mut Session) -> Body {
    loop {
        match hear(session).await {
            Body::Renew(_) => {}
            Body::Challenge(_) => say(session, Order::Challenge(challenge())).await,
            Body::Attest(attest) => admit(session, attest.request_id, true).await,
            body => return body,
        }
    }
}

pub(super) fn challenge() -> wire::Challenge {
    wire::Challenge {
        nonce: vec![7; 32].into(),
        now_ms: 1_000_000,
        cluster_id: vec![9; 16].into(),
        max_life_ms: 3_600_000,
        ..Default::default()
    }
}

pub(super) async fn admit(session: &Session, request_id: String, admitted: bool) {
    let answer = wire::AttestAnswer {
        request_id,
        admitted,
        expires_in_ms: 3_600_000,
        code: "E0811".to_owned(),
        ..Default::default()
    };
    say(session, Order::Attested(answer)).await;
}

pub(super) async fn answer(session: &Session, request_id: &str, accepted: bool, retry: bool) {
    let (request_id, code) = (
        request_id.to_owned(),
        if accepted { "" } else { "E0850" }.to_owned(),
    );
    say(
        session,
        Order::Answer(wire::Answer {
            request_id,
            accepted,
            retry,
            code,
            ..Default::default()
        }),
    )
    .await;
}

pub(super) async fn renewed(session: &Session, renew: &wire::LeaseRenew, renewed: bool, remaining_ms: u64) {
    let leases = renew.leases.iter().map(|lease| wire::RenewedLease {
        lease_id: lease.lease_id.clone(),
        fence: lease.fence,
        renewed,
        remaining_ms,
        ..Default::default()
    });
    let (sequence, leases) = (renew.sequence, leases.collect());
    say(session, Order::Renewed(wire::RenewAnswer { sequence, leases })).await;
}

/// Accepts the worker's session, and responds to its lease report with the leases to keep and those to end.
pub(super) async fn reconcile(
    session: &mut Session,
    epoch: u64,
    keep: &[&str],
    end: &[(&str, u64)],
) -> Vec<wire::HeldLease> {
    session.attach(epoch, vec![]).await;
    let Body::Report(report) = hear(session).await else {
        panic!("the first message of a worker is its report")
    };
    let end = end.iter().map(|(id, fence)| wire::LeaseEnd {
        lease_id: (*id).to_owned(),
        fence: *fence,
        reason: "expired".to_owned(),
    });
    let keep = keep.iter().map(|id| (*id).to_owned()).collect();
    say(
        session,
        Order::Reconciled(wire::Reconciled {
            request_id: report.request_id,
            keep,
            end: end.collect(),
        }),
    )
    .await;
    report.held
}

/// Plays the replica's side of an attestation, admitting or rejecting the worker. Returns the worker's statement.
pub(super) async fn attested(session: &mut Session, admitted: bool) -> wire::Statement {
    let Body::Challenge(_) = hear(session).await else {
        panic!("no challenge was asked for")
    };
    say(session, Order::Challenge(challenge())).await;
    let Body::Attest(attest) = hear(session).await else {
        panic!("nothing was attested")
    };
    let signed = [b"signed: ".as_slice(), &attest.statement].concat();
    assert_eq!(
        attest.signature,
        palyra_pki::sha256(&signed).to_vec(),
        "signed by the link"
    );
    admit(session, attest.request_id, admitted).await;
    wire::Statement::decode(attest.statement).unwrap()
}

pub(super) fn offer(id: &str, fence: u64, inputs: Vec<ManifestEntry>) -> wire::LeaseOffer {
    wire::LeaseOffer {
        lease_id: id.to_owned(),
        run_id: "RUN".to_owned(),
        attempt: 1,
        fence,
        ttl_ms: 3_600_000,
        remaining_ms: 3_600_000,
        run_remaining_ms: 7_200_000,
        tool: "t".to_owned(),
        params: "{\"a\":1}".into(),
        inputs: Some(Manifest { entries: inputs }),
        ..Default::default()
    }
}

pub(super) async fn accepted(session: &mut Session, id: &str) {
    let Body::Accept(accept) = hear_other(session).await else {
        panic!("the lease was not accepted")
    };
    assert_eq!(accept.lease_id, id);
    answer(session, &accept.request_id, true, false).await;
}

/// Offers a lease, and confirms its acceptance and first renewal.
pub(super) async fn leased(session: &mut Session, id: &str, fence: u64) {
    say(session, Order::Offer(offer(id, fence, vec![]))).await;
    accepted(session, id).await;
    let Body::Renew(renew) = hear(session).await else {
        panic!("it was not renewed")
    };
    renewed(session, &renew, true, 0).await;
}

pub(super) async fn finished(session: &mut Session) -> wire::LeaseFinish {
    match hear_other(session).await {
        Body::Finish(finish) => finish,
        other => panic!("{other:?}"),
    }
}

pub(super) async fn cleaned(session: &mut Session) -> wire::LeaseCleaned {
    match hear_other(session).await {
        Body::Cleaned(cleaned) => cleaned,
        other => panic!("{other:?}"),
    }
}

pub(super) async fn over(session: &mut Session) {
    let said = cleaned(session).await;
    assert!(said.ok, "{said:?}");
    answer(session, &said.request_id, true, false).await;
}

pub(super) async fn forgotten(machine: &Machine) {
    timeout(SOON, async {
        while machine.leases() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .expect("something of the lease is left");
}
