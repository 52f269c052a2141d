//! The bodies that the proxy sends, passed on frame by frame.
//!
//! Invariant: a body that was cut ends with an error, so that it cannot pass for a complete one.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Frame, Incoming, SizeHint};

use crate::lease::{Shared, Slot};
use crate::secrets::Injected;

pub(crate) enum Body {
    /// A text of the proxy's own.
    Own(Bytes),
    /// The tool's body. The gate delays the first read, which makes hyper send `100 Continue`.
    Request {
        incoming: Incoming,
        gate: Option<BoxFuture<'static, ()>>,
        injected: Injected,
    },
    /// The server's body. The request counts against the limit until this is dropped.
    Response {
        incoming: Incoming,
        injected: Injected,
        lease: Arc<Shared>,
        _slot: Arc<Slot>,
    },
}

impl Body {
    pub(crate) fn empty() -> Body {
        Body::Own(Bytes::new())
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = match self.get_mut() {
            Body::Own(bytes) => (!bytes.is_empty()).then(|| Frame::data(std::mem::take(bytes))),
            Body::Request {
                incoming,
                gate,
                injected,
            } => {
                if let Some(wait) = gate {
                    ready!(wait.as_mut().poll(cx));
                    *gate = None;
                }
                let mut frame = ready!(Pin::new(incoming).poll_frame(cx).map_err(io::Error::other)?);
                if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
                    injected.remove_overrides(trailers);
                }
                frame
            }
            Body::Response {
                incoming,
                injected,
                lease,
                ..
            } => {
                let mut frame = ready!(Pin::new(incoming).poll_frame(cx).map_err(io::Error::other)?);
                if lease.ended.is_cancelled() {
                    return Poll::Ready(Some(Err(io::Error::other("the lease has ended"))));
                }
                if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
                    injected.wash(trailers);
                }
                frame
            }
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Own(bytes) => bytes.is_empty(),
            Body::Request { incoming, .. } | Body::Response { incoming, .. } => incoming.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Own(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Body::Request { incoming, .. } | Body::Response { incoming, .. } => incoming.size_hint(),
        }
    }
}
