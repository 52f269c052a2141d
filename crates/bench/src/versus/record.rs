//! The data of a comparison (a node's registration, or an etcd value of the same size) and the clients that access it.
//!
//! Every write changes the data, so it must go through the log. Every read returns the whole record.

use anyhow::{Result, anyhow, bail, ensure};
use palyra_client::Connection;
use palyra_client::error::{Failure, classify};
use palyra_proto::common::v1::{Consistency, ReadOptions};
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::fleet_service_client::FleetServiceClient;
use palyra_proto::node::v1::get_nodes_response::Answer;
use palyra_testkit::Identity;
use palyra_testkit::session::describe;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::drive::Client;
use crate::sim::registrar::Registrar;
use crate::sim::session::Session;

/// Number of labels that hold a registration's payload.
const LABELS: usize = 4;

/// Builds a registration that is unique for each `writer` and `turn`.
pub(crate) fn registration(device_id: &str, writer: &str, turn: u64, bytes: usize) -> wire::RegisterRequest {
    let labels = (0..LABELS).map(|label| {
        let (key, value) = (format!("bench{label}"), format!("{writer}-{turn}-"));
        let rest = (bytes / LABELS).saturating_sub(key.len() + value.len());
        (key, value + &"x".repeat(rest))
    });
    wire::RegisterRequest {
        device_id: device_id.to_owned(),
        platform: "bench".to_owned(),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        labels: labels.collect(),
        ..Default::default()
    }
}

/// Converts a failure into a readable error.
pub(crate) fn told(failure: Failure) -> anyhow::Error {
    anyhow!(describe(&failure))
}

/// How a node sends its registrations.
#[derive(Clone)]
pub(crate) enum Way {
    /// On the node's session stream, as a busy node does.
    Session(Registrar),
    /// With a separate unary call for each registration.
    Call(Connection),
}

impl Way {
    /// Registers the node and opens a session that lasts for the whole run.
    pub(crate) async fn session(channel: Channel, identity: &Identity) -> Result<Way> {
        let connection = Connection::Grpc(channel);
        let session = Session::open(&connection, identity).await?;
        let registrar = session.registrar();
        tokio::spawn(async move {
            // Callers of the registrar get an error if the session closes.
            session.live(0.0).await;
            drop(connection);
        });
        Ok(Way::Session(registrar))
    }

    async fn register(&self, request: wire::RegisterRequest) -> Result<()> {
        match self {
            Way::Session(registrar) => registrar.register(request).await,
            Way::Call(connection) => connection.register(request).await.map(drop).map_err(told),
        }
    }
}

/// A node that changes its registration.
#[derive(Clone)]
pub(crate) struct Writer {
    /// How the registrations are sent.
    pub(crate) way: Way,
    /// The node's device id.
    pub(crate) device_id: String,
    /// A name that is unique among this node's writers.
    pub(crate) name: String,
    /// Total size of the labels, in bytes.
    pub(crate) bytes: usize,
    /// The number of writes sent so far.
    pub(crate) turn: u64,
}

impl Client for Writer {
    async fn once(&mut self) -> Result<()> {
        self.turn += 1;
        let request = registration(&self.device_id, &self.name, self.turn, self.bytes);
        self.way.register(request).await
    }
}

/// An operator that reads one node's record.
pub(crate) struct Reader {
    client: FleetServiceClient<Channel>,
    /// The stream used for reads, or `None` for one call per read.
    stream: Option<Looks>,
    request: wire::GetNodeRequest,
}

/// A stream of read requests and their responses.
struct Looks {
    ask: mpsc::Sender<wire::GetNodeRequest>,
    answers: Streaming<wire::GetNodesResponse>,
}

impl Reader {
    /// Creates a reader of one node's record. It uses one unary call per read if `calls` is set, otherwise a stream.
    pub(crate) async fn open(
        channel: Channel,
        device_id: &str,
        consistency: Consistency,
        calls: bool,
    ) -> Result<Reader> {
        let mut client = FleetServiceClient::new(channel);
        let stream = if calls {
            None
        } else {
            let (ask, asked) = mpsc::channel(1);
            let answers = client.get_nodes(ReceiverStream::new(asked)).await;
            let answers = answers.map_err(|status| told(classify(&status)))?.into_inner();
            Some(Looks { ask, answers })
        };
        let request = wire::GetNodeRequest {
            read: Some(ReadOptions {
                consistency: consistency.into(),
                ..Default::default()
            }),
            device_id: device_id.to_owned(),
        };
        Ok(Reader {
            client,
            stream,
            request,
        })
    }
}

impl Looks {
    async fn look(&mut self, request: wire::GetNodeRequest) -> Result<wire::GetNodeResponse> {
        let over = || anyhow!("the stream of answers is over");
        self.ask.send(request).await.map_err(|_| over())?;
        let answer = self.answers.message().await;
        let answer = answer
            .map_err(|status| told(classify(&status)))?
            .ok_or_else(over)?;
        match answer.answer.ok_or_else(|| anyhow!("an empty answer"))? {
            Answer::Found(found) => Ok(found),
            Answer::Refused(why) => bail!("{} {}", why.code, why.message),
        }
    }
}

impl Client for Reader {
    async fn once(&mut self) -> Result<()> {
        let request = self.request.clone();
        let answer = match &mut self.stream {
            Some(looks) => looks.look(request).await?,
            None => {
                let answer = self.client.get_node(request).await;
                answer.map_err(|status| told(classify(&status)))?.into_inner()
            }
        };
        let labels = answer.node.map_or(0, |node| node.labels.len());
        ensure!(labels == LABELS, "the node has {labels} labels");
        Ok(())
    }
}

/// A client of etcd that puts a value under a key.
#[derive(Clone)]
pub(crate) struct Putter {
    /// The etcd connection.
    pub(crate) client: super::etcd::Client,
    /// The key.
    pub(crate) key: String,
    /// Size of the value, in bytes.
    pub(crate) bytes: usize,
    /// The number of writes sent so far.
    pub(crate) turn: u64,
}

impl Client for Putter {
    async fn once(&mut self) -> Result<()> {
        self.turn += 1;
        let value = format!("{:0>1$}", self.turn, self.bytes);
        self.client.put(self.key.clone(), value).await
    }
}

/// A client of etcd that gets a key.
#[derive(Clone)]
pub(crate) struct Getter {
    /// The etcd connection.
    pub(crate) client: super::etcd::Client,
    /// The key.
    pub(crate) key: String,
    /// The read consistency. etcd calls a local read "serializable".
    pub(crate) consistency: Consistency,
}

impl Client for Getter {
    async fn once(&mut self) -> Result<()> {
        self.client
            .get(self.key.clone(), self.consistency == Consistency::Local)
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_registrations_have_the_requested_size() {
        let size = |request: &wire::RegisterRequest| {
            let labels = request.labels.iter();
            labels.map(|(key, value)| key.len() + value.len()).sum::<usize>()
        };
        let (first, next) = (registration("a", "c1", 1, 256), registration("a", "c1", 2, 256));
        assert_eq!(
            (size(&first), size(&next), first.labels.len()),
            (256, 256, LABELS)
        );
        assert_ne!(first.labels, next.labels);
        assert_ne!(first.labels, registration("a", "c2", 1, 256).labels);
    }
}
