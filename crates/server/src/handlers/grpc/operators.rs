//! Serves operator and proxy calls over gRPC. The routes are generated from the table in [`palyra_control::calls`].

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use palyra_control::calls::{self, Handler, Router};
use palyra_control::{Answers, Control, Error, Origin};
use prost::Message;
use tonic::server::Grpc;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tower::service_fn;

use super::{ANSWER, Encoded, connection, identity};
use crate::base::status;
use crate::telemetry::observe::CallMeter;

/// A handler that takes and returns encoded messages.
type Erased<Q, A> = Box<dyn Fn(Control, Origin, Q) -> BoxFuture<'static, Result<A, Error>> + Send + Sync>;

enum Call {
    Unary(Erased<Bytes, Bytes>),
    Stream(Erased<Bytes, Answers<Bytes>>),
    Duplex(Erased<Streaming<Bytes>, Answers<Bytes>>),
}

#[derive(Default)]
struct Calls(Vec<(&'static str, Call)>);

/// Builds a route for each call. `largest` is the maximum request size in bytes.
pub(super) fn routes(control: Control, largest: usize) -> Routes {
    let mut all = Calls::default();
    calls::route(&mut all);
    calls::route_proxies(&mut all);
    let mut router = Routes::default().into_axum_router();
    for (path, call) in all.0 {
        let (call, control) = (Arc::new(call), control.clone());
        let meter = CallMeter::of(path);
        let service = service_fn(move |request: axum::extract::Request| {
            let measurement = meter.begin(request.headers());
            measurement.around(Box::pin(serve(
                Arc::clone(&call),
                control.clone(),
                largest,
                request,
            )))
        });
        router = router.route_service(path, service);
    }
    router.into()
}

/// Makes a unary operator call in this process, with an encoded request and response.
pub(crate) async fn call(
    path: &str,
    control: Control,
    origin: Origin,
    request: Bytes,
) -> Result<Bytes, Error> {
    static ALL: LazyLock<Calls> = LazyLock::new(|| {
        let mut all = Calls::default();
        calls::route(&mut all);
        all
    });
    match ALL.0.iter().find(|(known, _)| *known == path) {
        Some((_, Call::Unary(handler))) => handler(control, origin, request).await,
        _ => Err(Error::Internal(format!("there is no unary call {path}"))),
    }
}

impl Router for Calls {
    fn unary<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, A>,
    ) {
        let call = Call::Unary(Box::new(move |control, origin, request| {
            Box::pin(async move { Ok(encode(handler(control, origin, decode(request)?).await?)) })
        }));
        self.0.push((path, call));
    }

    fn stream<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, Answers<A>>,
    ) {
        let call = Call::Stream(Box::new(move |control, origin, request| {
            Box::pin(async move {
                let answers = handler(control, origin, decode(request)?).await?;
                Ok(answers.map_ok(encode).boxed())
            })
        }));
        self.0.push((path, call));
    }

    fn duplex<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<BoxStream<'static, Result<Q, Error>>, Answers<A>>,
    ) {
        let call = Call::Duplex(Box::new(move |control, origin, requests| {
            let broken =
                |cause: Status| status::framing(&cause).unwrap_or_else(|| status::malformed(cause.message()));
            let requests = requests
                .map(move |request| decode(request.map_err(broken)?))
                .boxed();
            Box::pin(async move { Ok(handler(control, origin, requests).await?.map_ok(encode).boxed()) })
        }));
        self.0.push((path, call));
    }
}

async fn serve(
    call: Arc<Call>,
    control: Control,
    largest: usize,
    request: axum::extract::Request,
) -> Result<http::Response<tonic::body::Body>, Infallible> {
    let mut grpc = Grpc::new(Encoded).apply_max_message_size_config(Some(largest), Some(ANSWER));
    Ok(match &*call {
        Call::Unary(handler) => {
            grpc.unary(service_fn(|request| answer(handler, &control, request)), request)
                .await
        }
        Call::Stream(handler) => {
            grpc.server_streaming(service_fn(|request| answers(handler, &control, request)), request)
                .await
        }
        Call::Duplex(handler) => {
            grpc.streaming(service_fn(|request| answers(handler, &control, request)), request)
                .await
        }
    })
}

type Answered<A> = BoxFuture<'static, Result<Response<A>, Status>>;

fn answer<Q, A: 'static>(handler: &Erased<Q, A>, control: &Control, request: Request<Q>) -> Answered<A> {
    let served_by = control.replica_id();
    let answering = origin(&request).map(|origin| handler(control.clone(), origin, request.into_inner()));
    Box::pin(async move {
        answering?
            .await
            .map(Response::new)
            .map_err(|error| status::status(&error, served_by))
    })
}

fn answers<Q>(
    handler: &Erased<Q, Answers<Bytes>>,
    control: &Control,
    request: Request<Q>,
) -> Answered<BoxStream<'static, Result<Bytes, Status>>> {
    let served_by = control.replica_id();
    let opening = answer(handler, control, request);
    Box::pin(async move {
        let answers = opening.await?.into_inner();
        Ok(Response::new(
            answers
                .map_err(move |error| status::status(&error, served_by))
                .boxed(),
        ))
    })
}

fn origin<Q>(request: &Request<Q>) -> Result<Origin, Status> {
    Ok(Origin {
        peer: identity(request)?,
        connection: connection(request)?.guard.get().copied().unwrap_or_default(),
    })
}

fn decode<Q: Message + Default>(request: Bytes) -> Result<Q, Error> {
    Q::decode(request).map_err(|cause| status::malformed(&cause.to_string()))
}

fn encode(answer: impl Message) -> Bytes {
    answer.encode_to_vec().into()
}
