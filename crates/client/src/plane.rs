//! The calls that a node makes on one [`Connection`] to one replica, over either gRPC or QUIC.
//!
//! Callers see the same messages and [`Failure`]s on both transports. They choose the replica and the transport, and
//! handle retries and deadlines.
//!
//! To add a unary call, write one method with a match arm for each transport, as [`Connection::renew`] does. A
//! streaming call returns an [`Incoming`].

use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_service_client::NodeServiceClient;
use palyra_quic::method;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::error::{Failure, classify};
use crate::quic::{QuicConnection, QuicIncoming};

/// The result of one attempt of a node's call.
pub type Answer<A> = Result<A, Failure>;

/// A node's connection to one replica. Cheap to clone. It never reconnects.
#[derive(Debug, Clone)]
pub enum Connection {
    /// A gRPC connection over HTTP/2.
    Grpc(Channel),
    /// A QUIC connection over UDP.
    Quic(QuicConnection),
}

/// The stream of responses to a call.
#[derive(Debug)]
pub enum Incoming<A> {
    /// A gRPC response stream.
    Grpc(Streaming<A>),
    /// A QUIC response stream.
    Quic(QuicIncoming),
}

impl<A: Message + Default> Incoming<A> {
    /// Returns the next message, or `None` after the last. Cancel safe.
    ///
    /// # Errors
    /// Fails if the stream breaks or the replica ends it with an error.
    pub async fn message(&mut self) -> Answer<Option<A>> {
        match self {
            Incoming::Grpc(stream) => stream.message().await.map_err(|status| classify(&status)),
            Incoming::Quic(stream) => stream.message().await,
        }
    }
}

fn grpc(channel: &Channel) -> NodeServiceClient<Channel> {
    NodeServiceClient::new(channel.clone())
}

fn answer<A>(answered: Result<Response<A>, Status>) -> Answer<A> {
    answered
        .map(Response::into_inner)
        .map_err(|status| classify(&status))
}

impl Connection {
    /// Closes the connection. With QUIC, waits briefly so that the replica is notified; with TCP the kernel does that.
    pub async fn close(self) {
        if let Connection::Quic(quic) = self {
            quic.close().await;
        }
    }

    /// Returns the name of the transport for a session on this connection: `stream` or `quic`.
    #[must_use]
    pub fn transport(&self) -> &'static str {
        match self {
            Connection::Grpc(_) => "stream",
            Connection::Quic(_) => "quic",
        }
    }

    /// Registers the node's description and capabilities.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn register(&self, request: wire::RegisterRequest) -> Answer<wire::RegisterResponse> {
        match self {
            Connection::Grpc(channel) => answer(grpc(channel).register(request).await),
            Connection::Quic(quic) => quic.unary(method::REGISTER, &request).await,
        }
    }

    /// Opens a session stream that sends everything from `messages`. The first message must be an `Attach`, already
    /// queued.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn session(
        &self,
        messages: mpsc::Receiver<wire::NodeMessage>,
    ) -> Answer<Incoming<wire::ServerMessage>> {
        match self {
            Connection::Grpc(channel) => {
                let opened = grpc(channel).session(ReceiverStream::new(messages)).await;
                answer(opened).map(Incoming::Grpc)
            }
            Connection::Quic(quic) => quic.stream(method::SESSION, messages).await.map(Incoming::Quic),
        }
    }

    /// Attaches the node or long-polls for messages. This is the fallback for networks that block streams; gRPC only.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn poll(&self, request: wire::PollRequest) -> Answer<wire::PollResponse> {
        match self {
            Connection::Grpc(channel) => answer(grpc(channel).poll(request).await),
            Connection::Quic(_) => Err(Failure::Lost {
                cause: "polling is not supported over QUIC".to_owned(),
                refused: false,
            }),
        }
    }

    /// Reports a job's result outside a session stream.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn report(&self, request: wire::ReportRequest) -> Answer<wire::ReportResponse> {
        match self {
            Connection::Grpc(channel) => answer(grpc(channel).report(request).await),
            Connection::Quic(quic) => quic.unary(method::REPORT, &request).await,
        }
    }

    /// Replaces the node's facts.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn report_facts(&self, request: wire::ReportFactsRequest) -> Answer<wire::ReportFactsResponse> {
        match self {
            Connection::Grpc(channel) => answer(grpc(channel).report_facts(request).await),
            Connection::Quic(quic) => quic.unary(method::REPORT_FACTS, &request).await,
        }
    }

    /// Uploads the node's list of packages.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn report_inventory(
        &self,
        request: wire::ReportInventoryRequest,
    ) -> Answer<wire::ReportInventoryResponse> {
        match self {
            Connection::Grpc(channel) => answer(grpc(channel).report_inventory(request).await),
            Connection::Quic(quic) => quic.unary(method::REPORT_INVENTORY, &request).await,
        }
    }

    /// Asks when to save a bundle's data, and which copy to restore.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn get_save_order(
        &self,
        request: wire::GetSaveOrderRequest,
    ) -> Answer<wire::GetSaveOrderResponse> {
        match self {
            Connection::Grpc(channel) => answer(grpc(channel).get_save_order(request).await),
            Connection::Quic(quic) => quic.unary(method::GET_SAVE_ORDER, &request).await,
        }
    }

    /// Replaces the input schemas of the node's capabilities.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn report_schemas(
        &self,
        request: wire::ReportSchemasRequest,
    ) -> Answer<wire::ReportSchemasResponse> {
        match self {
            Connection::Grpc(channel) => answer(grpc(channel).report_schemas(request).await),
            Connection::Quic(quic) => quic.unary(method::REPORT_SCHEMAS, &request).await,
        }
    }

    /// Opens the node's event feed: events about this node, and the cluster events that every node needs.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn events(
        &self,
        request: wire::NodeEventsRequest,
    ) -> Answer<Incoming<wire::NodeEventsResponse>> {
        match self {
            Connection::Grpc(channel) => {
                let opened = grpc(channel).stream_events(request).await;
                answer(opened).map(Incoming::Grpc)
            }
            Connection::Quic(quic) => {
                let opened = quic.many(method::STREAM_EVENTS, &request).await;
                opened.map(Incoming::Quic)
            }
        }
    }

    /// Requests a new certificate for the node.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn renew(&self, request: wire::RenewRequest) -> Answer<wire::RenewResponse> {
        match self {
            Connection::Grpc(channel) => answer(grpc(channel).renew(request).await),
            Connection::Quic(quic) => quic.unary(method::RENEW, &request).await,
        }
    }
}
