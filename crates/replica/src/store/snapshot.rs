//! The snapshot transfer format: a header, checksummed chunks, and a trailer with a count and a digest.
//!
//! The sender reads a pinned view page by page, so memory use is bounded. The [`Receiver`] writes to a new generation,
//! which is installed only if the trailer matches. A broken transfer continues from a [`Cursor`].
//!
//! Invariants: an interrupted transfer leaves only an inactive generation. The sender computes the trailer from one
//! view alone, including the pairs that a resumed transfer skips, so a mix of two states never matches it.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream};
use palyra_platform as platform;
use palyra_proto::peer::v1 as wire;
use palyra_state::tables;
use palyra_storage::{Family, Snapshot};
use prost::Message;
use sha2::{Digest, Sha256};
use wire::snapshot_frame::Frame;

use crate::store::codec::{Malformed, malformed};
use crate::store::machine::Machine;
use crate::store::view::disk_key;

/// The version of the chunk format.
pub(crate) const FORMAT: u32 = 1;
/// How long both sides keep a broken transfer after its last chunk. It outlasts the detection of a stall (at most
/// 220 s) and the restart of a router, and is short enough that a dead follower delays log compaction only briefly.
pub(crate) const RESUME_WINDOW: Duration = Duration::from_secs(600);
/// Length of the generation prefix of keys on disk.
const PREFIX: usize = 4;

/// Running digest of the pairs that were sent or received.
#[derive(Default)]
struct Tally {
    hasher: Sha256,
    count: u64,
}

impl Tally {
    fn add(&mut self, pair: &wire::Pair) {
        for part in [&pair.key, &pair.value] {
            self.hasher.update((part.len() as u64).to_be_bytes());
            self.hasher.update(part);
        }
        self.count += 1;
    }

    fn trailer(&self) -> wire::SnapshotTrailer {
        wire::SnapshotTrailer {
            count: self.count,
            sha256: self.hasher.clone().finalize().to_vec().into(),
        }
    }

    fn position(&self, last: Option<wire::LogId>) -> wire::SnapshotPosition {
        let wire::SnapshotTrailer { count, sha256 } = self.trailer();
        wire::SnapshotPosition { last, count, sha256 }
    }
}

/// The sender's place in a view: the key from which it reads on, and the digest of all pairs before that key.
pub(crate) struct Cursor {
    from: Vec<u8>,
    tally: Tally,
}

impl Cursor {
    /// The place before the first pair.
    pub(crate) fn start(generation: u32) -> Cursor {
        Cursor {
            from: disk_key(generation, &[]),
            tally: Tally::default(),
        }
    }

    /// Reads the view up to a receiver's position. Returns `None` if the receiver's pairs differ from the view's.
    pub(crate) async fn seek(
        view: &dyn Snapshot,
        generation: u32,
        chunk_bytes: usize,
        position: &wire::SnapshotPosition,
    ) -> Option<Cursor> {
        let mut cursor = Cursor::start(generation);
        while cursor.tally.count < position.count {
            let (_, Stage::Pairs(next)) = page(view, generation, chunk_bytes, cursor) else {
                return None;
            };
            cursor = next;
            // Reading a large state takes seconds, and heartbeats may need this thread.
            tokio::task::yield_now().await;
        }
        (cursor.tally.position(position.last) == *position).then_some(cursor)
    }
}

enum Stage {
    Header(Box<wire::SnapshotHeader>, Cursor),
    Pairs(Cursor),
    End,
}

/// Streams a snapshot's frames lazily from a pinned view, beginning at `start`. A chunk holds at most `chunk_bytes` of
/// keys and values, unless a single value is larger.
pub(crate) fn frames(
    header: wire::SnapshotHeader,
    view: Arc<dyn Snapshot>,
    generation: u32,
    chunk_bytes: usize,
    start: Cursor,
) -> impl Stream<Item = Bytes> + Send + 'static {
    stream::unfold(Stage::Header(Box::new(header), start), move |stage| {
        let view = view.clone();
        async move {
            let (frame, next) = match stage {
                Stage::Header(header, start) => (Frame::Header(*header), Stage::Pairs(start)),
                Stage::Pairs(cursor) => {
                    platform::io_point("snapshot.send").await;
                    page(&*view, generation, chunk_bytes, cursor)
                }
                Stage::End => return None,
            };
            Some((
                wire::SnapshotFrame { frame: Some(frame) }.encode_to_vec().into(),
                next,
            ))
        }
    })
}

/// Whether a mutant (deliberate bug) omits this table from snapshots. `table` is the first byte of its keys.
fn left_behind(table: u8) -> bool {
    let is = |key: Vec<u8>| key == [table];
    (palyra_fault::planted("snapshot-without-revocations")
        && (is(tables::BANS.key(())) || is(tables::REVOKED.key(()))))
        || (palyra_fault::planted("snapshot-without-journal") && is(tables::JOURNAL.key(())))
}

/// The next chunk, or the trailer after the last.
fn page(view: &dyn Snapshot, generation: u32, most: usize, cursor: Cursor) -> (Frame, Stage) {
    let Cursor { from, mut tally } = cursor;
    let mut pairs = Vec::new();
    let mut bytes = 0;
    let mut after = from.clone();
    let scanned = view.scan(
        Family::State,
        &from,
        &disk_key(generation + 1, &[]),
        &mut |key, value| {
            if bytes > 0 && bytes + key.len() + value.len() > most {
                return ControlFlow::Break(());
            }
            bytes += key.len() + value.len();
            after = [key, &[0]].concat();
            if left_behind(key[PREFIX]) {
                return ControlFlow::Continue(());
            }
            let pair = wire::Pair {
                key: Bytes::copy_from_slice(&key[PREFIX..]),
                value: Bytes::copy_from_slice(value),
            };
            tally.add(&pair);
            pairs.push(pair);
            ControlFlow::Continue(())
        },
    );
    if let Err(error) = scanned {
        platform::abort(&format!("the state cannot be read for a snapshot: {error}"));
    }
    if pairs.is_empty() {
        return (Frame::Trailer(tally.trailer()), Stage::End);
    }
    let pairs: Bytes = wire::Pairs { pairs }.encode_to_vec().into();
    let crc32c = crc32c::crc32c(&pairs);
    (
        Frame::Chunk(wire::SnapshotChunk { pairs, crc32c }),
        Stage::Pairs(Cursor { from: after, tally }),
    )
}

/// Receives one snapshot, in one or more transfers. If it is dropped early, its data is deleted at the next start.
pub(crate) struct Receiver {
    machine: Machine,
    generation: u32,
    tally: Tally,
}

impl Receiver {
    pub(crate) fn new(machine: Machine) -> Receiver {
        let generation = machine.new_generation();
        Receiver {
            machine,
            generation,
            tally: Tally::default(),
        }
    }

    /// Processes a frame after the header. Returns true for a trailer that matches the received data.
    pub(crate) async fn take(&mut self, body: Bytes) -> Result<bool, Malformed> {
        match wire::SnapshotFrame::decode(body)?.frame {
            Some(Frame::Chunk(chunk)) => self.take_chunk(chunk).await.map(|()| false),
            Some(Frame::Trailer(trailer)) => {
                let found = self.tally.trailer();
                if found == trailer {
                    return Ok(true);
                }
                Err(Malformed(format!(
                    "the snapshot's trailer announces {} pairs, {} with another digest were received",
                    trailer.count, found.count
                )))
            }
            Some(Frame::Header(_)) => Err(malformed("a second snapshot header")),
            None => Err(malformed("an empty snapshot frame")),
        }
    }

    async fn take_chunk(&mut self, chunk: wire::SnapshotChunk) -> Result<(), Malformed> {
        if crc32c::crc32c(&chunk.pairs) != chunk.crc32c {
            return Err(malformed("a snapshot chunk does not match its checksum"));
        }
        let pairs = wire::Pairs::decode(chunk.pairs)?.pairs;
        platform::io_point("snapshot.receive").await;
        // No await may separate the digest from the write. A transfer that was cancelled there would resume after
        // pairs that were never stored.
        for pair in &pairs {
            self.tally.add(pair);
        }
        self.machine.receive(
            self.generation,
            pairs.into_iter().map(|pair| (pair.key, pair.value)),
        );
        Ok(())
    }

    /// How much has been stored of the snapshot that covers the log up to `last`.
    pub(crate) fn position(&self, last: Option<wire::LogId>) -> wire::SnapshotPosition {
        self.tally.position(last)
    }

    /// The generation that holds the whole snapshot.
    pub(crate) fn generation(&self) -> u32 {
        self.generation
    }

    /// Deletes the data received so far.
    pub(crate) fn discard(self) {
        self.machine.discard(self.generation);
    }
}
