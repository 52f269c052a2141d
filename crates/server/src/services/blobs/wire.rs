//! Frames and raw bytes on a transfer's connection (`proto/stream.proto`). Every read and write has a timeout.

use std::io;
use std::ops::Range;
use std::time::Duration;

use palyra_control::limits::{BLOB_RANGES, STREAM_HELLO};
use palyra_control::{Error, Pipe, StreamRefusal};
use palyra_proto::stream::v1::{ByteRanges, Welcome};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// A transfer that moves no bytes for this long is closed.
pub(crate) const IDLE: Duration = Duration::from_secs(60);
/// A sender that is silent for this long gives way to another upload of the same file. It is usually the same client's
/// previous connection, whose loss this replica cannot see.
const GIVES_WAY: Duration = Duration::from_secs(3);
/// The interval between two `pending` frames.
const PENDING: Duration = Duration::from_secs(2);
/// How long a replica waits for the next frame of a peer.
const PEER_SILENT: Duration = Duration::from_secs(15);
/// How long a closing connection is read, so that the other end gets the last bytes instead of a reset.
const LINGER: Duration = Duration::from_secs(2);

/// Any source of a blob's bytes.
pub(crate) type Source = dyn AsyncRead + Send + Unpin;

/// Returns the retryable error for a transfer that broke off.
pub(crate) fn interrupted(cause: impl ToString) -> Error {
    let cause = cause.to_string();
    StreamRefusal::Interrupted { cause }.into()
}

/// Writes all bytes. A slow reader is tolerated while it accepts some within [`IDLE`].
pub(super) async fn write(pipe: &mut Box<dyn Pipe>, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match timeout(IDLE, pipe.write(bytes)).await?? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            count => bytes = &bytes[count..],
        }
    }
    timeout(IDLE, pipe.flush()).await?
}

pub(super) async fn send(pipe: &mut Box<dyn Pipe>, message: &impl Message) -> io::Result<()> {
    let message = message.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    write(pipe, &[&length.to_be_bytes()[..], &message].concat()).await
}

/// Sends a `Welcome` without an error.
pub(super) async fn welcome(pipe: &mut Box<dyn Pipe>, offset: u64, size: u64) -> Result<(), Error> {
    let welcome = Welcome {
        offset,
        size,
        ..Welcome::default()
    };
    send(pipe, &welcome).await.map_err(interrupted)
}

/// Reads one frame of a peer.
pub(super) async fn frame<M: Message + Default>(pipe: &mut Box<dyn Pipe>) -> io::Result<M> {
    let reading = async {
        let length = pipe.read_u32().await? as usize;
        if length > STREAM_HELLO {
            return Err(io::Error::other("the frame is too large"));
        }
        let mut message = vec![0; length];
        pipe.read_exact(&mut message).await?;
        M::decode(message.as_slice()).map_err(io::Error::other)
    };
    timeout(PEER_SILENT, reading).await?
}

/// Reads the ranges that a client wants of a blob with `size` bytes. They are in ascending order.
pub(super) async fn ranges(pipe: &mut Box<dyn Pipe>, size: u64) -> io::Result<Vec<Range<u64>>> {
    let length = timeout(IDLE, pipe.read_u32()).await?? as usize;
    if length > BLOB_RANGES {
        return Err(io::Error::other("the list of ranges is too large"));
    }
    let message = fill(pipe, length, &|| false)
        .await
        .map_err(|error| io::Error::other(error.for_log()))?;
    let steps = ByteRanges::decode(message.as_slice())
        .map_err(io::Error::other)?
        .steps;
    let mut all = Vec::new();
    let mut end: u64 = 0;
    for step in steps.chunks(2) {
        let start = end.saturating_add(step[0]);
        end = start.saturating_add(step.get(1).copied().unwrap_or(u64::MAX));
        if end > size {
            return Err(io::Error::other("a range is beyond the end of the blob"));
        }
        all.push(start..end);
    }
    Ok(all)
}

/// Reads a peer's next `Welcome` that is not pending. A refusal has the error kind `NotFound` if its class says so.
pub(super) async fn answer(pipe: &mut Box<dyn Pipe>) -> io::Result<Welcome> {
    loop {
        let welcome: Welcome = frame(pipe).await?;
        if welcome.class == "not_found" {
            return Err(io::Error::new(io::ErrorKind::NotFound, welcome.message));
        } else if !welcome.code.is_empty() {
            return Err(io::Error::other(welcome.message));
        } else if !welcome.pending {
            return Ok(welcome);
        }
    }
}

/// Runs `work`, and meanwhile sends `pending` frames, so that the other end can tell work from a lost connection.
pub(super) async fn pending<T>(
    pipe: &mut Box<dyn Pipe>,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let mut work = Box::pin(work);
    let pending = Welcome {
        pending: true,
        ..Welcome::default()
    };
    loop {
        match timeout(PENDING, &mut work).await {
            Ok(done) => return done,
            Err(_) => send(pipe, &pending).await.map_err(interrupted)?,
        }
    }
}

/// Reads exactly `length` bytes. `is_wanted` returns whether another transfer is waiting to take this one's place.
pub(super) async fn fill(
    from: &mut Source,
    length: usize,
    is_wanted: &(dyn Fn() -> bool + Sync),
) -> Result<Vec<u8>, Error> {
    let (mut chunk, mut filled, mut silent) = (vec![0; length], 0, Duration::ZERO);
    while filled < length {
        match timeout(GIVES_WAY, from.read(&mut chunk[filled..])).await {
            Ok(Ok(0)) => return Err(interrupted("the sender stopped before the end of the file")),
            Ok(Ok(count)) => (filled, silent) = (filled + count, Duration::ZERO),
            Ok(Err(error)) => return Err(interrupted(error)),
            Err(_) if is_wanted() => return Err(interrupted("another upload of the same file took over")),
            Err(_) if silent + GIVES_WAY < IDLE => silent += GIVES_WAY,
            Err(_) => return Err(interrupted(format!("no bytes arrived for {} s", IDLE.as_secs()))),
        }
    }
    Ok(chunk)
}

/// Sends `last`, closes the connection, and discards what the other end is still sending.
pub(super) async fn close(mut pipe: Box<dyn Pipe>, last: &[u8]) {
    let closing = async {
        pipe.write_all(last).await?;
        pipe.shutdown().await?;
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await
    };
    drop(timeout(LINGER, closing).await);
}
