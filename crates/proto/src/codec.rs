//! [`SmallBuffers`], the gRPC codec of the generated clients and servers.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// The size at which a buffer starts, in bytes. tonic's default of 8 KiB would cost an idle node's streams 24 KiB.
const FIRST: usize = 256;
/// A stream's messages are joined up to this many bytes before they are sent. This is tonic's default.
const BATCH: usize = 32 * 1024;

/// The protobuf codec, with buffers that start small and grow with the messages.
pub(crate) struct SmallBuffers<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallBuffers<T, U> {
    fn default() -> Self {
        SmallBuffers(PhantomData)
    }
}

impl<T: Message + Send + 'static, U: Message + Default + Send + 'static> Codec for SmallBuffers<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        ProstEncoder::new(BufferSettings::new(FIRST, BATCH))
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::new(BufferSettings::new(FIRST, BATCH))
    }
}
