//! Discards the rest of an HTTP/2 request body that its handler did not read, such as after a refused token.
//!
//! Dropping an unfinished body resets the stream. The protocol allows that, but curl 7.88 and other clients then
//! report a stream error instead of the response.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt as _;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};

/// The most that is discarded, in bytes and in time. The stream is reset after that.
const LARGEST: usize = 1 << 20;
const LONGEST: Duration = Duration::from_secs(2);

/// A request body that is read to its end in the background if it is dropped earlier.
pub(super) struct DiscardOnDrop(Option<Incoming>);

impl DiscardOnDrop {
    /// Wraps the body of an HTTP/2 request, and leaves other requests as they are.
    pub(super) fn wrap(request: http::Request<Incoming>) -> http::Request<Body> {
        if request.version() == http::Version::HTTP_2 {
            request.map(|body| Body::new(Self(Some(body))))
        } else {
            request.map(Body::new)
        }
    }
}

impl HttpBody for DiscardOnDrop {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Some(body) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(body).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.0 = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0
            .as_ref()
            .map_or(SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Drop for DiscardOnDrop {
    fn drop(&mut self) {
        let unfinished = self.0.take().filter(|body| !body.is_end_stream());
        if let (Some(body), Ok(runtime)) = (unfinished, tokio::runtime::Handle::try_current()) {
            runtime.spawn(async { tokio::time::timeout(LONGEST, discard(body)).await });
        }
    }
}

async fn discard(body: Incoming) {
    let (mut chunks, mut size) = (Body::new(body).into_data_stream(), 0);
    while size <= LARGEST
        && let Some(Ok(chunk)) = chunks.next().await
    {
        size += chunk.len();
    }
}
