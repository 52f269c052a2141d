//! The gRPC handlers of `NodeService`. They delegate to [`crate::handlers::nodeplane`], which QUIC also uses.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use palyra_control::{Error, Transport};
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_service_server::NodeService;
use tonic::{Request, Response, Status, Streaming};

use super::{Gateway, connection, identity};
use crate::base::status;
use crate::handlers::nodeplane::{Answers, Broken, NodePlane, Origin};

/// The response body of a server-streaming call.
type Body<A> = Pin<Box<dyn Stream<Item = Result<A, Status>> + Send>>;

#[tonic::async_trait]
impl NodeService for Gateway {
    type SessionStream = Body<wire::ServerMessage>;
    type StreamEventsStream = Body<wire::NodeEventsResponse>;

    async fn register(
        &self,
        request: Request<wire::RegisterRequest>,
    ) -> Result<Response<wire::RegisterResponse>, Status> {
        self.unary(request, NodePlane::register).await
    }

    async fn session(
        &self,
        request: Request<Streaming<wire::NodeMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let from = origin(&request)?;
        let inbound = request
            .into_inner()
            .map(|message| message.map_err(broken))
            .boxed();
        let answers = self.nodes.clone().session(from, inbound).await;
        self.stream(answers)
    }

    async fn poll(
        &self,
        request: Request<wire::PollRequest>,
    ) -> Result<Response<wire::PollResponse>, Status> {
        self.unary(request, NodePlane::poll).await
    }

    async fn report(
        &self,
        request: Request<wire::ReportRequest>,
    ) -> Result<Response<wire::ReportResponse>, Status> {
        self.unary(request, NodePlane::report).await
    }

    async fn report_facts(
        &self,
        request: Request<wire::ReportFactsRequest>,
    ) -> Result<Response<wire::ReportFactsResponse>, Status> {
        self.unary(request, NodePlane::report_facts).await
    }

    async fn report_inventory(
        &self,
        request: Request<wire::ReportInventoryRequest>,
    ) -> Result<Response<wire::ReportInventoryResponse>, Status> {
        self.unary(request, NodePlane::report_inventory).await
    }

    async fn get_save_order(
        &self,
        request: Request<wire::GetSaveOrderRequest>,
    ) -> Result<Response<wire::GetSaveOrderResponse>, Status> {
        self.unary(request, NodePlane::get_save_order).await
    }

    async fn report_schemas(
        &self,
        request: Request<wire::ReportSchemasRequest>,
    ) -> Result<Response<wire::ReportSchemasResponse>, Status> {
        self.unary(request, NodePlane::report_schemas).await
    }

    async fn stream_events(
        &self,
        request: Request<wire::NodeEventsRequest>,
    ) -> Result<Response<Self::StreamEventsStream>, Status> {
        let from = origin(&request)?;
        let answers = self.nodes.clone().stream_events(from, request.into_inner()).await;
        self.stream(answers)
    }

    async fn renew(
        &self,
        request: Request<wire::RenewRequest>,
    ) -> Result<Response<wire::RenewResponse>, Status> {
        self.unary(request, NodePlane::renew).await
    }
}

impl Gateway {
    /// Handles a unary call.
    async fn unary<Q, A, F>(
        &self,
        request: Request<Q>,
        call: impl FnOnce(NodePlane, Origin, Q) -> F + Send,
    ) -> Result<Response<A>, Status>
    where
        Q: Send,
        F: Future<Output = Result<A, Error>> + Send,
    {
        let from = origin(&request)?;
        let answer = call(self.nodes.clone(), from, request.into_inner()).await;
        answer.map(Response::new).map_err(|error| self.fail(error))
    }

    /// Builds the response of a server-streaming call.
    fn stream<A: 'static>(&self, answers: Result<Answers<A>, Error>) -> Result<Response<Body<A>>, Status> {
        let gateway = self.clone();
        let answers = answers.map_err(|error| self.fail(error))?;
        let body = answers.map(move |answer| answer.map_err(|error| gateway.fail(error)));
        Ok(Response::new(Box::pin(body)))
    }
}

/// Returns the caller's identity and connection.
fn origin<T>(request: &Request<T>) -> Result<Origin, Status> {
    Ok(Origin {
        peer: identity(request)?,
        connection: connection(request)?.guard.get().copied(),
        transport: Transport::Stream,
    })
}

/// Classifies a stream error as an invalid message from the node or a lost connection.
fn broken(status: Status) -> Broken {
    status::framing(&status).map_or(Broken::Lost, Broken::Refused)
}
