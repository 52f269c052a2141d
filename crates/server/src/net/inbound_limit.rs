//! Limits the memory that one connection can use for partly received gRPC messages.
//!
//! A message is decoded only when it is complete, so a peer that withholds the last byte keeps the rest in memory. Flow
//! control does not help, because reading from the socket reopens the window. [`LimitedBody`] allows each connection at
//! most [`LARGE`] incomplete messages longer than [`SMALL`]. Further ones are rejected, because a delayed stream would
//! use up the connection window that the other streams need.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use palyra_control::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;

use crate::base::status;
use crate::net::listener::Peer;

/// The maximum number of large messages that one connection may send concurrently.
pub(crate) const LARGE: usize = 16;
/// Messages longer than this many bytes count as large.
const SMALL: usize = 16 * 1024;

/// Wraps the request's body so that its large messages count towards the connection's limit.
pub(crate) fn hold(request: http::Request<Body>, served_by: u64) -> http::Request<Body> {
    let Some(peer) = request.extensions().get::<Arc<Peer>>() else {
        return request;
    };
    let places = Arc::clone(&peer.large);
    request.map(|inner| {
        Body::new(LimitedBody {
            inner,
            places,
            place: None,
            message: Message::default(),
            served_by,
        })
    })
}

struct LimitedBody {
    inner: Body,
    places: Arc<Semaphore>,
    place: Option<OwnedSemaphorePermit>,
    message: Message,
    served_by: u64,
}

impl LimitedBody {
    fn look_at(&mut self, data: &[u8]) -> Result<(), Status> {
        self.message.take(data);
        if !self.message.is_large_and_partial() {
            self.place = None;
        } else if self.place.is_none() {
            let place = Arc::clone(&self.places).try_acquire_owned();
            self.place = Some(place.map_err(|_| {
                let busy = Error::Busy {
                    what: "large messages on one connection",
                };
                status::status(&busy, self.served_by)
            })?);
        }
        Ok(())
    }
}

impl HttpBody for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            self.look_at(data)?;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Parser state for a gRPC message stream. Each message starts with a flag byte and a four-byte length (gRPC over
/// HTTP/2, "Length-Prefixed-Message").
#[derive(Default)]
struct Message {
    header: [u8; 5],
    /// The number of header bytes received so far.
    got: usize,
    length: usize,
    /// The number of message bytes still to come.
    left: usize,
}

impl Message {
    fn take(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            if self.left > 0 {
                let now = self.left.min(data.len());
                self.left -= now;
                data = &data[now..];
                continue;
            }
            self.header[self.got] = data[0];
            self.got += 1;
            data = &data[1..];
            if self.got == self.header.len() {
                let [_, length @ ..] = self.header;
                self.got = 0;
                self.length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
                self.left = self.length;
            }
        }
    }

    fn is_large_and_partial(&self) -> bool {
        self.left > 0 && self.length > SMALL
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures::future::poll_fn;

    use super::*;

    /// A request body that yields the given chunks in order.
    struct Pieces(VecDeque<Bytes>);

    impl HttpBody for Pieces {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
        }
    }

    fn message(length: usize) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend(u32::try_from(length).unwrap().to_be_bytes());
        bytes.resize(5 + length, 7);
        bytes
    }

    fn limited(bytes: &[u8], size: usize, places: &Arc<Semaphore>) -> LimitedBody {
        LimitedBody {
            inner: Body::new(Pieces(bytes.chunks(size).map(Bytes::copy_from_slice).collect())),
            places: Arc::clone(places),
            place: None,
            message: Message::default(),
            served_by: 1,
        }
    }

    async fn next(body: &mut LimitedBody) -> Option<Result<Frame<Bytes>, Status>> {
        poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await
    }

    #[tokio::test]
    async fn large_grpc_message_holds_a_permit_until_it_is_fully_received() {
        let places = Arc::new(Semaphore::new(1));
        let mut sent = message(SMALL);
        sent.extend(message(SMALL + 1));
        sent.extend(message(0));
        for size in [1_000, 7_777, sent.len()] {
            let mut body = limited(&sent, size, &places);
            let (mut came, mut held) = (0, false);
            while let Some(frame) = next(&mut body).await {
                came += frame.unwrap().data_ref().unwrap().len();
                held |= places.available_permits() == 0;
            }
            assert_eq!((came, held), (sent.len(), size < sent.len()), "{size}");
            assert_eq!(places.available_permits(), 1);
        }
    }

    #[tokio::test]
    async fn limit_on_concurrent_large_messages_does_not_affect_small_messages() {
        let places = Arc::new(Semaphore::new(1));
        let mut first = limited(&message(SMALL * 2), 1_000, &places);
        next(&mut first).await.unwrap().unwrap();
        let mut second = limited(&message(SMALL * 2), 1_000, &places);
        let refused = next(&mut second).await.unwrap().unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        let mut small = limited(&message(SMALL), 1_000, &places);
        next(&mut small).await.unwrap().unwrap();
        drop(first);
        let mut third = limited(&message(SMALL * 2), 1_000, &places);
        next(&mut third).await.unwrap().unwrap();
    }
}
