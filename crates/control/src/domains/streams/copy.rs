//! [`Copier`]: copies the bytes of a stream in both directions.
//!
//! Each direction holds one buffer and reads again only after writing it, so a slow reader delays only its own stream.

use std::future::{pending, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use palyra_platform as platform;
use tokio::io::{AsyncRead as _, AsyncWriteExt as _, ReadBuf, ReadHalf, WriteHalf};
use tokio::sync::watch;

use crate::base::limits::STREAM_BUFFER;
use crate::components::streams::{Pipe, Streams};

/// How long a node's port may be silent after the operator has closed its direction. A client that has given up looks
/// the same as one that waits, and its streams to a hung service would otherwise stay open for ever.
pub(super) const HALF_CLOSED: Duration = Duration::from_secs(60);
/// How long the other direction continues after a failed write, so that a reply from before the failure is delivered.
const LAST_BYTES: Duration = Duration::from_secs(1);

pub(super) struct Copier<'a> {
    pub(super) totals: &'a Streams,
    /// A revocation does not wait for a stale replica, so such a replica must not write another byte.
    pub(super) is_fresh: &'a (dyn Fn() -> bool + Sync),
    /// See [`HALF_CLOSED`]. A run's stream needs no limit, because it ends with the run.
    pub(super) half_closed: Option<Duration>,
}

impl Copier<'_> {
    /// Copies until both ends have closed or one has failed, and returns the reason for the journal.
    pub(super) async fn run(
        &self,
        operator: Box<dyn Pipe>,
        node: Box<dyn Pipe>,
        [sent, received]: &mut [u64; 2],
    ) -> &'static str {
        let (from_operator, to_operator) = tokio::io::split(operator);
        let (from_node, to_node) = tokio::io::split(node);
        let idle_limit = watch::Sender::new(None);
        let up = async {
            self.copy(
                (from_operator, "operator_lost"),
                (to_node, "node_lost"),
                (sent, &self.totals.bytes_to_nodes),
                &idle_limit,
            )
            .await?;
            idle_limit.send_replace(self.half_closed);
            Ok(())
        };
        let down = self.copy(
            (from_node, "node_lost"),
            (to_operator, "operator_lost"),
            (received, &self.totals.bytes_from_nodes),
            &idle_limit,
        );
        tokio::try_join!(up, down).err().unwrap_or("closed")
    }

    /// Copies one direction, and passes its end on. Each connection comes with the reason to return if it fails.
    async fn copy(
        &self,
        (mut from, read_failed): (ReadHalf<Box<dyn Pipe>>, &'static str),
        (mut to, write_failed): (WriteHalf<Box<dyn Pipe>>, &'static str),
        (count, total): (&mut u64, &AtomicU64),
        idle_limit: &watch::Sender<Option<Duration>>,
    ) -> Result<(), &'static str> {
        let mut buffer = vec![0; STREAM_BUFFER];
        let mut idle_limit = idle_limit.subscribe();
        loop {
            let mut read = ReadBuf::new(&mut buffer);
            let is_open = tokio::select! {
                biased;
                is_open = fill(&mut from, &mut read) => is_open,
                () = idle_timeout(&mut idle_limit) => return Err("half_closed"),
            };
            if !(self.is_fresh)() {
                return Err("stale");
            }
            // Count before writing, so that a cut in the middle of a write cannot hide bytes from the journal.
            *count += read.filled().len() as u64;
            total.fetch_add(read.filled().len() as u64, Ordering::Relaxed);
            if to.write_all(read.filled()).await.is_err() || to.flush().await.is_err() {
                platform::sleep(LAST_BYTES).await;
                return Err(write_failed);
            }
            if !is_open.map_err(|_| read_failed)? {
                // The receiver may have closed its connection already, after sending all its own bytes.
                let _ = to.shutdown().await;
                return Ok(());
            }
        }
    }
}

/// Waits until there is a time limit, and then for that long.
async fn idle_timeout(idle_limit: &mut watch::Receiver<Option<Duration>>) {
    let limit = idle_limit
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|limit| *limit);
    match limit {
        Some(limit) => platform::sleep(limit).await,
        None => pending().await,
    }
}

/// Waits for bytes, and reads all that are ready, because TLS returns one record at a time and each write costs a
/// system call. Returns false at the end of the data.
async fn fill(from: &mut ReadHalf<Box<dyn Pipe>>, read: &mut ReadBuf<'_>) -> io::Result<bool> {
    poll_fn(|cx| {
        while read.remaining() > 0 {
            let before = read.filled().len();
            match Pin::new(&mut *from).poll_read(cx, read)? {
                Poll::Pending if before == 0 => return Poll::Pending,
                Poll::Pending => break,
                Poll::Ready(()) if read.filled().len() == before => return Poll::Ready(Ok(false)),
                Poll::Ready(()) => {}
            }
        }
        Poll::Ready(Ok(true))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn copy_ends_if_the_replica_is_stale_or_a_half_closed_stream_is_silent() {
        for (is_fresh, expected) in [(false, ("stale", [0, 0])), (true, ("half_closed", [3, 0]))] {
            let (mut operator, near) = tokio::io::duplex(8);
            let (_node, far) = tokio::io::duplex(8);
            operator.write_all(b"GET").await.unwrap();
            operator.shutdown().await.unwrap();
            let copier = Copier {
                totals: &Streams::default(),
                is_fresh: &|| is_fresh,
                half_closed: Some(Duration::ZERO),
            };
            let mut bytes = [0, 0];
            let reason =
                platform::timeout(HALF_CLOSED, copier.run(Box::new(near), Box::new(far), &mut bytes)).await;
            assert_eq!((reason.unwrap(), bytes), expected);
        }
    }
}
