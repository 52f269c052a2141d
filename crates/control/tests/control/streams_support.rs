//! Fixtures for tests of byte streams: a cluster with a running run ([`Stage`]), and both ends of the handshake.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use palyra_control::{Control, LeaseName, Outbound};
use palyra_pki::PeerIdentity;
use palyra_platform as platform;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::stream::v1::{Accept, Dial, Hello, RunPort, Target, Welcome, hello::Body, target::Kind};
use palyra_replica::{Replica, View};
use palyra_state::cluster::{self, UpdateReplicaAddresses};
use palyra_state::{Actor, Row, journal, limits};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use crate::hands::{Hand, policy, propose};
use crate::support::{Cluster, soon, until};

/// The capacity of each test connection, in bytes.
pub(crate) const CAPACITY: usize = 16 * 1024;

/// A handshake in progress. It resolves with the response and the connection.
pub(crate) type Greeting = BoxFuture<'static, (Welcome, DuplexStream)>;

/// A cluster whose admin `root` has a running run on a simulated worker.
pub(crate) struct Stage {
    pub(crate) cluster: Cluster,
    pub(crate) hand: Hand,
    pub(crate) run: String,
    pub(crate) lease: LeaseName,
}

/// Both ends of an open stream.
pub(crate) struct Ends {
    pub(crate) id: String,
    pub(crate) operator: DuplexStream,
    pub(crate) node: DuplexStream,
}

impl Stage {
    pub(crate) async fn new() -> Stage {
        Stage::upgraded(Cluster::found().await).await
    }

    /// Raises the cluster to this build's feature level, and starts the run.
    pub(crate) async fn upgraded(cluster: Cluster) -> Stage {
        for replica in cluster::replicas(&cluster.replica.view()) {
            let announce = UpdateReplicaAddresses {
                replica_id: replica.id,
                addresses: replica.addresses,
                feature_level: limits::FEATURE_LEVEL,
                max_staleness_ms: 0,
            };
            propose(&cluster.replica, Actor::Replica { id: replica.id }, announce).await;
        }
        crate::levels::upgrade(&cluster).await;
        Stage::on(cluster).await
    }

    pub(crate) async fn on(cluster: Cluster) -> Stage {
        cluster.hold_workers_to(policy()).await;
        let hand = Hand::ready(&cluster, "w", 5).await;
        let start = StartRequest {
            ttl_ms: 60_000,
            ..StartRequest::default()
        };
        let run = cluster.run(start).await.id;
        let lease = hand.takes().await;
        Stage {
            cluster,
            hand,
            run,
            lease,
        }
    }

    /// Returns the next `Dial` in the worker's session.
    pub(crate) async fn dial(&self) -> Dial {
        loop {
            if let Outbound::Dial(dial) = soon(self.hand.outgoing.next()).await.unwrap() {
                return *dial;
            }
        }
    }

    /// Opens a stream to the run as `root`.
    pub(crate) async fn open(&self) -> Ends {
        self.open_at(&self.cluster.control, &self.cluster.admin, &self.run)
            .await
    }

    pub(crate) async fn open_at(&self, control: &Control, peer: &PeerIdentity, run: &str) -> Ends {
        let operator = ask(control, peer, run);
        let (welcome, node) = accept(control, self.hand.machine.peer(), &self.dial().await).await;
        let (same, operator) = operator.await;
        assert_eq!((welcome.code.as_str(), &same), ("", &welcome));
        let id = welcome.stream_id;
        Ends { id, operator, node }
    }

    /// Returns the error with which a stream is refused before the worker is asked.
    pub(crate) async fn refusal(&self, peer: &PeerIdentity, run: &str) -> Welcome {
        ask(&self.cluster.control, peer, run).await.0
    }
}

impl Ends {
    /// Asserts that bytes pass in both directions.
    pub(crate) async fn ping(&mut self) {
        self.operator.write_u8(1).await.unwrap();
        assert_eq!(soon(self.node.read_u8()).await.unwrap(), 1);
        self.node.write_u8(2).await.unwrap();
        assert_eq!(soon(self.operator.read_u8()).await.unwrap(), 2);
    }

    /// Waits until the replica has dropped both connections.
    pub(crate) async fn cut(&mut self) {
        for end in [&mut self.operator, &mut self.node] {
            soon(end.read_to_end(&mut Vec::new())).await.unwrap();
            assert!(
                end.write_u8(0).await.is_err(),
                "the connection is only half closed"
            );
        }
    }

    /// Waits for the cut, and returns the reason in the journal.
    pub(crate) async fn reason(mut self, replica: &Replica) -> String {
        self.cut().await;
        row(replica, "stream.closed", &self.id)
            .await
            .detail("reason")
            .to_owned()
    }
}

pub(crate) fn target(run: &str) -> Target {
    let kind = Some(Kind::Run(RunPort {
        run_id: run.to_owned(),
        ..RunPort::default()
    }));
    Target { kind }
}

/// Starts to open a stream as an operator.
pub(crate) fn ask(control: &Control, peer: &PeerIdentity, run: &str) -> Greeting {
    greet(control, peer, framed(Body::Open(target(run))))
}

/// Redeems a ticket as a node.
pub(crate) fn accept(control: &Control, peer: &PeerIdentity, dial: &Dial) -> Greeting {
    let accept = Accept {
        ticket: dial.ticket.clone(),
        ..Accept::default()
    };
    greet(control, peer, framed(Body::Accept(accept)))
}

pub(crate) fn framed(body: Body) -> Vec<u8> {
    let hello = Hello { body: Some(body) }.encode_to_vec();
    [&u32::try_from(hello.len()).unwrap().to_be_bytes()[..], &hello].concat()
}

/// Connects, sends `bytes`, and reads the replica's response.
pub(crate) fn greet(control: &Control, peer: &PeerIdentity, bytes: Vec<u8>) -> Greeting {
    let (control, peer, (mut near, far)) = (control.clone(), peer.clone(), tokio::io::duplex(CAPACITY));
    let task = platform::spawn(soon(async move {
        near.write_all(&bytes).await.unwrap();
        let source = "192.0.2.7:4000".to_owned();
        platform::spawn(async move { control.serve_stream(peer, source, Box::new(far)).await }).detach();
        let mut welcome = vec![0; near.read_u32().await.unwrap() as usize];
        near.read_exact(&mut welcome).await.unwrap();
        (Welcome::decode(welcome.as_slice()).unwrap(), near)
    }));
    task.map(Result::unwrap).boxed()
}

pub(crate) fn rows(view: &View, action: &str) -> Vec<Row> {
    let all = journal::last_rows(view, 1_000).into_iter();
    all.filter(|row| row.action == action).collect()
}

/// Waits for the journal row with this action and subject.
pub(crate) async fn row(replica: &Replica, action: &str, subject: &str) -> Row {
    let find = |view: &View| rows(view, action).into_iter().find(|row| row.subject == subject);
    until(replica, |view| find(view).is_some()).await;
    find(&replica.view()).unwrap()
}
