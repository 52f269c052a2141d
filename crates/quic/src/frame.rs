//! Stream framing: each `Frame` message is preceded by its length as four big-endian bytes.
//!
//! Invariants: an oversized frame is rejected as soon as its length arrives; a multi-part message is rejected as soon
//! as it exceeds its limit; [`Reader::next`] is cancel safe.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use palyra_proto::quic::v1 as wire;
use palyra_proto::quic::v1::frame::Kind;
use prost::Message;
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, WriteError};

use crate::{DEFAULT_MAX_FRAME_BYTES, Fault};

/// The size of the length prefix in bytes.
const LENGTH: usize = 4;
/// An upper bound on the bytes that `Frame` adds to its payload for the tag and length.
const WRAPPING: usize = 16;
/// Maximum bytes read from the transport at once.
const CHUNK: usize = 64 * 1024;

/// The error returned when a stream can no longer be read or written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Broken {
    /// The peer sent invalid or oversized data.
    Fault(Fault),
    /// The peer reset or stopped the stream.
    Stream,
    /// The connection was lost or closed.
    Connection(ConnectionError),
}

impl From<Fault> for Broken {
    fn from(fault: Fault) -> Broken {
        Broken::Fault(fault)
    }
}

/// Encodes a frame with its length prefix.
fn encode(kind: Kind) -> Bytes {
    let frame = wire::Frame { kind: Some(kind) };
    let length = frame.encoded_len();
    debug_assert!(length <= DEFAULT_MAX_FRAME_BYTES, "a frame of ours fits");
    let mut bytes = BytesMut::with_capacity(LENGTH + length);
    bytes.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    bytes.put(frame.encode_to_vec().as_slice());
    bytes.freeze()
}

/// Removes and decodes the first frame in `buffer`. Returns `None` if the frame is incomplete.
fn decode(buffer: &mut BytesMut, limit: usize) -> Result<Option<Kind>, Fault> {
    let Some(length) = buffer.first_chunk::<LENGTH>() else {
        return Ok(None);
    };
    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    if length > DEFAULT_MAX_FRAME_BYTES {
        return Err(Fault::FrameTooLong {
            bytes: length,
            limit: DEFAULT_MAX_FRAME_BYTES,
        });
    }
    if length > limit.saturating_add(WRAPPING) {
        return Err(Fault::MessageTooLong { limit });
    }
    if buffer.len() < LENGTH + length {
        return Ok(None);
    }
    buffer.advance(LENGTH);
    let frame = wire::Frame::decode(buffer.split_to(length).freeze()).map_err(|_| Fault::Malformed {
        cause: "a frame is not a protobuf message of type palyra.quic.v1.Frame",
    })?;
    // Release the memory, so that an idle stream does not keep that of its largest frame.
    if buffer.is_empty() {
        *buffer = BytesMut::new();
    }
    let kind = frame.kind.ok_or(Fault::Malformed {
        cause: "a frame is empty, or of a kind that is not known",
    })?;
    Ok(Some(kind))
}

/// The bytes below a [`Writer`]. Clients use quinn's stream, and the replica uses a smaller one of its own.
pub trait Sink: Send {
    /// Writes all of `bytes`.
    fn put(&mut self, bytes: Bytes) -> impl Future<Output = Result<(), Broken>> + Send;
    /// Closes the stream after the data already written, unless it is closed already.
    fn end(&mut self);
    /// Returns true once the peer has acknowledged the whole stream, or false once it no longer can. Cancel safe.
    fn is_delivered(&mut self) -> impl Future<Output = bool> + Send;
}

/// The bytes below a [`Reader`].
pub trait Source: Send {
    /// Returns the next bytes, at most `most`, or `None` at the end of the stream. Cancel safe.
    fn chunk(&mut self, most: usize) -> impl Future<Output = Result<Option<Bytes>, Broken>> + Send;
    /// Asks the peer to stop sending, unless the stream is closed already.
    fn refuse(&mut self);
}

impl Sink for SendStream {
    async fn put(&mut self, bytes: Bytes) -> Result<(), Broken> {
        self.write_chunk(bytes).await.map_err(|error| match error {
            WriteError::ConnectionLost(error) => Broken::Connection(error),
            WriteError::Stopped(_) | WriteError::ClosedStream | WriteError::ZeroRttRejected => Broken::Stream,
        })
    }

    fn end(&mut self) {
        let _ = self.finish();
    }

    async fn is_delivered(&mut self) -> bool {
        matches!(self.stopped().await, Ok(None))
    }
}

impl Source for RecvStream {
    async fn chunk(&mut self, most: usize) -> Result<Option<Bytes>, Broken> {
        match self.read_chunk(most, true).await {
            Ok(chunk) => Ok(chunk.map(|chunk| chunk.bytes)),
            Err(ReadError::ConnectionLost(error)) => Err(Broken::Connection(error)),
            Err(_) => Err(Broken::Stream),
        }
    }

    fn refuse(&mut self) {
        let _ = self.stop(crate::close::Close::Done.code());
    }
}

/// The sending half of a stream.
#[derive(Debug)]
pub struct Writer<S = SendStream> {
    stream: S,
}

impl<S: Sink> Writer<S> {
    /// Wraps a QUIC send stream.
    #[must_use]
    pub fn new(stream: S) -> Self {
        Writer { stream }
    }

    fn frame(&mut self, kind: Kind) -> impl Future<Output = Result<(), Broken>> + Send {
        self.stream.put(encode(kind))
    }

    /// Writes the header that starts a call.
    ///
    /// # Errors
    /// The stream or connection is closed.
    pub async fn header(&mut self, header: wire::Header) -> Result<(), Broken> {
        self.frame(Kind::Header(header)).await
    }

    /// Writes a message, split into parts if it does not fit in one frame.
    ///
    /// # Errors
    /// The stream or connection is closed.
    pub async fn message(&mut self, message: &impl Message) -> Result<(), Broken> {
        let mut bytes = Bytes::from(message.encode_to_vec());
        while bytes.len() > DEFAULT_MAX_FRAME_BYTES - WRAPPING {
            let part = bytes.split_to(DEFAULT_MAX_FRAME_BYTES - WRAPPING);
            self.frame(Kind::Part(part)).await?;
        }
        self.frame(Kind::Message(bytes)).await
    }

    /// Writes the final status of a response, and closes the sending half.
    ///
    /// # Errors
    /// The stream or connection is closed.
    pub async fn status(&mut self, status: wire::Status) -> Result<(), Broken> {
        self.frame(Kind::Status(status)).await?;
        self.finish();
        Ok(())
    }

    /// Closes the sending half after the data already written.
    pub fn finish(&mut self) {
        self.stream.end();
    }

    /// After [`Writer::finish`], waits until the peer has acknowledged all data or has disconnected.
    pub async fn delivered(&mut self) {
        self.stream.is_delivered().await;
    }

    /// Waits until the peer stops the stream or the connection is lost.
    pub async fn unwanted(&mut self) {
        if self.stream.is_delivered().await {
            std::future::pending::<()>().await;
        }
    }
}

/// The receiving half of a stream.
#[derive(Debug)]
pub struct Reader<S = RecvStream> {
    stream: S,
    buffer: BytesMut,
    parts: BytesMut,
    limit: usize,
}

/// An item read from a stream. Multi-part messages are already reassembled.
#[derive(Debug, Clone, PartialEq)]
pub enum Item {
    /// The header that starts a call.
    Header(wire::Header),
    /// A whole message.
    Message(Bytes),
    /// The status that ends a call.
    Status(wire::Status),
}

impl<S: Source> Reader<S> {
    /// Reads from a stream whose messages have at most `limit` bytes.
    #[must_use]
    pub fn new(stream: S, limit: usize) -> Self {
        Reader {
            stream,
            buffer: BytesMut::new(),
            parts: BytesMut::new(),
            limit,
        }
    }

    /// Sets the maximum message size to `limit` bytes. Frames larger than such a message needs are rejected too.
    pub fn limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Returns the next item, or `None` after the peer has closed its half. Cancel safe.
    ///
    /// # Errors
    /// The data is invalid or the stream is broken. Nothing more can be read then.
    pub async fn next(&mut self) -> Result<Option<Item>, Broken> {
        loop {
            while let Some(kind) = decode(&mut self.buffer, self.limit)? {
                if let Some(item) = self.put_together(kind)? {
                    return Ok(Some(item));
                }
            }
            match self.stream.chunk(CHUNK).await? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None if self.buffer.is_empty() && self.parts.is_empty() => return Ok(None),
                None => {
                    let cause = "the stream ended inside of a frame or of a message";
                    return Err(Fault::Malformed { cause }.into());
                }
            }
        }
    }

    fn put_together(&mut self, kind: Kind) -> Result<Option<Item>, Fault> {
        let limit = self.limit;
        let fits = |length: usize| {
            (length <= limit)
                .then_some(())
                .ok_or(Fault::MessageTooLong { limit })
        };
        match kind {
            Kind::Part(part) => {
                if part.is_empty() {
                    let cause = "a part of a message is empty";
                    return Err(Fault::Malformed { cause });
                }
                fits(self.parts.len() + part.len())?;
                self.parts.extend_from_slice(&part);
                Ok(None)
            }
            Kind::Message(last) if self.parts.is_empty() => {
                fits(last.len())?;
                Ok(Some(Item::Message(last)))
            }
            Kind::Message(last) => {
                fits(self.parts.len() + last.len())?;
                let mut whole = std::mem::take(&mut self.parts);
                whole.extend_from_slice(&last);
                Ok(Some(Item::Message(whole.freeze())))
            }
            Kind::Header(_) | Kind::Status(_) if !self.parts.is_empty() => Err(Fault::Malformed {
                cause: "another frame came between the parts of a message",
            }),
            Kind::Header(header) => Ok(Some(Item::Header(header))),
            Kind::Status(status) => Ok(Some(Item::Status(status))),
        }
    }

    /// Asks the peer to stop sending on this stream.
    pub fn stop(&mut self) {
        self.stream.refuse();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(bytes: &[u8]) -> Result<Option<Kind>, Fault> {
        decode(&mut BytesMut::from(bytes), usize::MAX)
    }

    #[test]
    fn frame_decodes_when_received_byte_by_byte() {
        let header = Kind::Header(wire::Header {
            version: 1,
            method: "node.health".to_owned(),
            deadline_ms: 5,
        });
        let whole = encode(header.clone());
        // The expected bytes are the example in docs/design/protocol/quic.md.
        assert_eq!(
            hex(&whole),
            "000000130a1108011 20b6e6f64652e6865616c74681805".replace(' ', "")
        );
        let mut buffer = BytesMut::new();
        for (at, byte) in whole.iter().enumerate() {
            assert_eq!(
                decode(&mut buffer, usize::MAX),
                Ok(None),
                "{at} bytes are no frame"
            );
            buffer.put_u8(*byte);
        }
        assert_eq!(decode(&mut buffer, usize::MAX), Ok(Some(header)));
        assert!(buffer.is_empty());
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn oversized_frame_is_rejected_from_its_length_prefix() {
        let limit = DEFAULT_MAX_FRAME_BYTES;
        let over = u32::try_from(limit + 1).unwrap().to_be_bytes();
        assert_eq!(
            taken(&over),
            Err(Fault::FrameTooLong {
                bytes: limit + 1,
                limit
            })
        );
        let longest = u32::try_from(limit).unwrap().to_be_bytes();
        assert_eq!(taken(&longest), Ok(None));
        // With a small message limit, a long frame is rejected without waiting for its body.
        let refused = decode(&mut BytesMut::from(&longest[..]), 100);
        assert_eq!(refused, Err(Fault::MessageTooLong { limit: 100 }));
    }

    #[test]
    fn garbage_and_empty_frames_are_rejected_as_malformed() {
        for bytes in [
            &[0, 0, 0, 2, 0xff, 0xff][..],
            &[0, 0, 0, 0],
            &[0, 0, 0, 2, 0x78, 0x01],
        ] {
            assert!(matches!(taken(bytes), Err(Fault::Malformed { .. })), "{bytes:?}");
        }
    }

    #[test]
    fn largest_message_part_fits_in_one_frame() {
        let bytes = encode(Kind::Part(Bytes::from(vec![
            0;
            DEFAULT_MAX_FRAME_BYTES - WRAPPING
        ])));
        assert!(bytes.len() - LENGTH <= DEFAULT_MAX_FRAME_BYTES);
    }
}
