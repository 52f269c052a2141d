//! Serves one call per QUIC stream: a header, then messages, then a status. [`answer`] routes calls to handlers.
//!
//! The last frame is always a status, unless the stream or connection is lost. A stream that sends no header times out.
//! A session's and a feed's task live as long as the connection, so every step that they take only once is boxed.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt, stream};
use palyra_control::{Error, Refusal};
use palyra_proto::node::v1 as node;
use palyra_proto::quic::v1 as wire;
use palyra_quic::frame::Item;
use palyra_quic::{Broken, Fault, VERSION, method};
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::Limits;
use super::driver::{Receiver, Sender};
use crate::base::status;
use crate::handlers::nodeplane::{self, Answers, NodePlane, Origin};
use crate::telemetry::quic_meter::Meter;

/// The request size limit for calls that do not accept large messages.
const SMALL: usize = 64 * 1024;
/// The timeout for receiving the whole request of a single-request call.
const REQUEST: Duration = Duration::from_secs(30);
/// The timeout for writing the status of a rejected call.
const REFUSAL: Duration = Duration::from_secs(5);
/// The timeout for the peer to acknowledge the end of a call.
const DELIVERY: Duration = Duration::from_secs(5);
/// The maximum number of characters of an unknown method name to quote in an error message.
const NAME: usize = 64;

type Reader = palyra_quic::Reader<Receiver>;
type Writer = palyra_quic::Writer<Sender>;

/// The state shared by the calls of one connection.
pub(super) struct Callee {
    pub(super) plane: NodePlane,
    pub(super) from: Origin,
    pub(super) replica_id: u64,
    pub(super) limits: Limits,
    pub(super) meter: Arc<Meter>,
    /// Permits for concurrent calls that accept large messages.
    pub(super) large: Arc<Semaphore>,
}

/// The reason why a call failed.
enum CallError {
    /// The call violated the framing protocol or one of its limits.
    Fault(Fault),
    /// The control plane rejected the call.
    Error(Error),
    /// The stream or connection is closed, so no status can be sent.
    Gone,
}

impl From<Error> for CallError {
    fn from(error: Error) -> CallError {
        CallError::Error(error)
    }
}

impl From<Fault> for CallError {
    fn from(fault: Fault) -> CallError {
        CallError::Fault(fault)
    }
}

impl From<Broken> for CallError {
    fn from(broken: Broken) -> CallError {
        match broken {
            Broken::Fault(fault) => CallError::Fault(fault),
            Broken::Stream | Broken::Connection(_) => CallError::Gone,
        }
    }
}

/// Serves one call.
pub(super) async fn serve(callee: Arc<Callee>, send: Sender, receive: Receiver) {
    Meter::count(&callee.meter.calls);
    let mut writer = Writer::new(send);
    let concluding = {
        let ended = call(&callee, receive, &mut writer).await;
        Box::pin(conclude(&callee, &mut writer, ended))
    };
    concluding.await;
}

/// Sends the status of a call.
async fn conclude(callee: &Callee, writer: &mut Writer, ended: Result<(), CallError>) {
    let error = match ended {
        Ok(()) => None,
        Err(CallError::Gone) => return,
        Err(CallError::Fault(fault)) => {
            Meter::count(&callee.meter.faults);
            Some(fault.detail(callee.replica_id))
        }
        Err(CallError::Error(error)) => {
            if let Error::Internal(source) = &error {
                tracing::error!(source, "internal error");
            }
            Some(status::detail(&error, callee.replica_id))
        }
    };
    // The write fails only if the client has gone away.
    let _ = writer.status(wire::Status { error }).await;
    // Wait for the acknowledgement, because closing a connection discards unacknowledged data.
    let _ = timeout(DELIVERY, writer.delivered()).await;
}

/// Rejects a call because the connection has too many concurrent calls.
pub(super) async fn refuse(callee: Arc<Callee>, send: Sender, receive: Receiver, limit: usize) {
    Meter::count(&callee.meter.faults);
    Reader::new(receive, SMALL).stop();
    let error = Some(Fault::TooManyStreams { limit }.detail(callee.replica_id));
    let mut writer = Writer::new(send);
    // Ignore a failed write. A client that does not read the status only blocks one of its own streams.
    let _ = timeout(REFUSAL, writer.status(wire::Status { error })).await;
}

async fn call(callee: &Callee, receive: Receiver, writer: &mut Writer) -> Result<(), CallError> {
    let answering = {
        let mut reader = Reader::new(receive, SMALL);
        let header = Box::pin(header(callee, &mut reader)).await?;
        let answer = answer(callee, &header.method, reader, writer)?;
        match header.deadline_ms {
            0 => answer,
            ms => {
                let overdue = || Err(Fault::Overdue { what: "the answer" }.into());
                let limited = timeout(Duration::from_millis(ms), answer);
                limited
                    .map(move |ended| ended.unwrap_or_else(|_| overdue()))
                    .boxed()
            }
        }
    };
    answering.await
}

/// Reads and checks the first frame of a call.
async fn header(callee: &Callee, reader: &mut Reader) -> Result<wire::Header, CallError> {
    let first = timeout(callee.limits.handshake, reader.next()).await;
    let header = match first.map_err(|_| Fault::Overdue { what: "the header" })?? {
        Some(Item::Header(header)) => header,
        Some(_) => {
            let cause = "the first frame of a call must be its header";
            return Err(Fault::Malformed { cause }.into());
        }
        None => {
            return Err(Fault::Malformed {
                cause: "a call without a header",
            }
            .into());
        }
    };
    if header.version != VERSION {
        return Err(Fault::WrongVersion {
            asked: header.version,
        }
        .into());
    }
    Ok(header)
}

/// Routes a call to its handler by method name.
fn answer<'a>(
    callee: &'a Callee,
    name: &str,
    reader: Reader,
    writer: &'a mut Writer,
) -> Result<BoxFuture<'a, Result<(), CallError>>, Fault> {
    Ok(match name {
        method::HEALTH => unary(callee, SMALL, reader, writer, NodePlane::health).boxed(),
        method::RENEW => unary(callee, SMALL, reader, writer, NodePlane::renew).boxed(),
        method::REGISTER => large(callee, reader, writer, NodePlane::register).boxed(),
        method::REPORT => large(callee, reader, writer, NodePlane::report).boxed(),
        method::REPORT_FACTS => unary(callee, SMALL, reader, writer, NodePlane::report_facts).boxed(),
        method::REPORT_INVENTORY => large(callee, reader, writer, NodePlane::report_inventory).boxed(),
        method::GET_SAVE_ORDER => unary(callee, SMALL, reader, writer, NodePlane::get_save_order).boxed(),
        method::REPORT_SCHEMAS => large(callee, reader, writer, NodePlane::report_schemas).boxed(),
        method::STREAM_EVENTS => many(callee, reader, writer, NodePlane::stream_events).boxed(),
        method::SESSION => session(callee, reader, writer).boxed(),
        unknown => {
            let method = unknown.chars().take(NAME).collect();
            return Err(Fault::UnknownMethod { method });
        }
    })
}

/// Reads and decodes the single request message of a call.
async fn only_request<Q: Message + Default>(reader: &mut Reader) -> Result<Q, CallError> {
    let request = timeout(REQUEST, reader.next()).await;
    let request = request.map_err(|_| Fault::Overdue { what: "the request" })??;
    let Some(Item::Message(bytes)) = request else {
        let cause = "a call with one request needs one message after its header";
        return Err(Fault::Malformed { cause }.into());
    };
    let request = Q::decode(bytes).map_err(|_| Fault::Malformed {
        cause: "the request is not a protobuf message of the expected type",
    })?;
    Ok(request)
}

/// Serves a unary call.
async fn unary<Q, A, F>(
    callee: &Callee,
    limit: usize,
    mut reader: Reader,
    writer: &mut Writer,
    call: impl FnOnce(NodePlane, Origin, Q) -> F + Send,
) -> Result<(), CallError>
where
    Q: Message + Default,
    A: Message,
    F: Future<Output = Result<A, Error>> + Send,
{
    reader.limit(limit);
    let request = only_request(&mut reader).await?;
    let answer = tokio::select! {
        answer = call(callee.plane.clone(), callee.from.clone(), request) => answer?,
        () = writer.unwanted() => return Err(CallError::Gone),
    };
    Ok(writer.message(&answer).await?)
}

/// Serves a unary call whose request may be large.
async fn large<Q, A, F>(
    callee: &Callee,
    reader: Reader,
    writer: &mut Writer,
    call: impl FnOnce(NodePlane, Origin, Q) -> F + Send,
) -> Result<(), CallError>
where
    Q: Message + Default,
    A: Message,
    F: Future<Output = Result<A, Error>> + Send,
{
    let _place = place(callee)?;
    unary(callee, callee.limits.message, reader, writer, call).await
}

/// Serves a server-streaming call.
async fn many<Q, A, F>(
    callee: &Callee,
    mut reader: Reader,
    writer: &mut Writer,
    call: impl FnOnce(NodePlane, Origin, Q) -> F + Send,
) -> Result<(), CallError>
where
    Q: Message + Default,
    A: Message,
    F: Future<Output = Result<Answers<A>, Error>> + Send,
{
    let opening = Box::pin(async {
        let request = only_request(&mut reader).await?;
        tokio::select! {
            answers = call(callee.plane.clone(), callee.from.clone(), request) => answers.map_err(CallError::Error),
            () = writer.unwanted() => Err(CallError::Gone),
        }
    });
    let answers = opening.await?;
    stream_out(answers, writer).await
}

/// Takes one of the connection's permits for calls with large messages.
fn place(callee: &Callee) -> Result<tokio::sync::SemaphorePermit<'_>, Fault> {
    callee.large.try_acquire().map_err(|_| Fault::TooManyStreams {
        limit: super::connection::LARGE,
    })
}

/// Serves a node's bidirectional session stream.
async fn session(callee: &Callee, mut reader: Reader, writer: &mut Writer) -> Result<(), CallError> {
    let _place = place(callee)?;
    reader.limit(callee.limits.message);
    let fault = Arc::new(OnceLock::new());
    let messages = inbound::<node::NodeMessage>(reader, Arc::clone(&fault));
    let opening = Box::pin(async {
        tokio::select! {
            opened = callee.plane.clone().session(callee.from.clone(), messages) => opened.map_err(CallError::Error),
            () = writer.unwanted() => Err(CallError::Gone),
        }
    });
    let ended = match opening.await {
        Ok(answers) => stream_out(answers, writer).await,
        Err(error) => Err(error),
    };
    // If there was a framing fault, report it instead of the less specific protocol error.
    match (ended, fault.get()) {
        (Err(CallError::Error(_)), Some(fault)) => Err(fault.clone().into()),
        (ended, _) => ended,
    }
}

/// Writes each message of a response stream as it becomes available.
async fn stream_out<A: Message>(mut answers: Answers<A>, writer: &mut Writer) -> Result<(), CallError> {
    loop {
        let message = tokio::select! {
            next = answers.next() => match next {
                Some(Ok(message)) => Box::new(message),
                Some(Err(error)) => return Err(error.into()),
                None => return Ok(()),
            },
            () = writer.unwanted() => return Err(CallError::Gone),
        };
        writer.message(&*message).await?;
    }
}

/// Decodes the messages that follow the header. A framing error is stored in `fault`.
fn inbound<M: Message + Default>(
    reader: Reader,
    fault: Arc<OnceLock<Fault>>,
) -> impl Stream<Item = Result<M, nodeplane::Broken>> + Send + Unpin + use<M> {
    let refused = |fault: &OnceLock<Fault>, what: Fault| {
        // Only the first fault is kept, since it ends the stream.
        let _ = fault.set(what);
        let cause = "the stream carried an invalid session message";
        nodeplane::Broken::Refused(Refusal::Protocol { cause }.into())
    };
    let messages = stream::unfold(Some((reader, fault)), move |state| async move {
        let (mut reader, fault) = state?;
        let message = match reader.next().await {
            Ok(Some(Item::Message(bytes))) => M::decode(bytes).map_err(|_| {
                let cause = "a message is not a protobuf message of the expected type";
                refused(&fault, Fault::Malformed { cause })
            }),
            Ok(Some(Item::Header(_) | Item::Status(_))) => {
                let cause = "only messages may follow the header";
                Err(refused(&fault, Fault::Malformed { cause }))
            }
            Ok(None) => return None,
            Err(Broken::Fault(what)) => Err(refused(&fault, what)),
            Err(Broken::Stream | Broken::Connection(_)) => Err(nodeplane::Broken::Lost),
        };
        let next = message.is_ok().then_some((reader, fault));
        Some((message, next))
    });
    Box::pin(messages)
}
