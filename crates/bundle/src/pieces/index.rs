//! [`Index`]: the list of an archive's pieces, and its encoding at the end of the archive.
//!
//! The index is a gzip member without compression, so its size follows from its trailer. For each piece it has the
//! first six bytes of the SHA-256 of its contents, and its size in the archive as a LEB128 number. [`MAGIC`] ends it.

use std::collections::HashSet;
use std::io::Read;

use aws_lc_rs::digest::{SHA256, digest};
use flate2::read::GzDecoder;

use super::cut::PIECE_MAX;
use super::{GZIP_HEADER, STORED_BLOCK_MAX, append_stored, append_trailer};

/// Names this encoding, and the way of cutting.
const MAGIC: &[u8; 8] = b"pieces-1";
/// The length of a [`Key`] in the index. Two pieces with one key only cause a download of the whole archive.
const KEY_BYTES: usize = 6;
/// The most pieces in an index, which limits the memory of a plan to about 50 MiB.
const PIECES_MAX: usize = 500_000;
/// Deflate makes a piece at most a few bytes longer.
const STORED_MAX: u32 = 2 * PIECE_MAX as u32;

/// Identifies the contents of a piece.
pub(super) type Key = [u8; KEY_BYTES];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) key: Key,
    /// The number of bytes that it takes in the archive.
    pub(super) stored: u32,
}

/// The pieces of one archive, in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Index {
    pub(super) pieces: Vec<Piece>,
}

pub(super) fn key_of(contents: &[u8]) -> Key {
    let mut key = Key::default();
    key.copy_from_slice(&digest(&SHA256, contents).as_ref()[..KEY_BYTES]);
    key
}

impl Index {
    /// How many of an archive's last bytes [`Index::size_in`] needs.
    pub const TAIL: u64 = 16;
    /// A smaller archive has no index, because the further connections would cost more than it could save.
    pub const ARCHIVE_MIN: u64 = 128 << 10;

    /// Returns the size of the index at the end of an archive of this size, or `None` if it has none.
    #[must_use]
    pub fn size_in(tail: &[u8], archive_size: u64) -> Option<u64> {
        let (_checksum, length) = tail.strip_prefix(MAGIC)?.split_at_checked(4)?;
        let listed = (u32::from_le_bytes(length.try_into().ok()?) as usize).checked_sub(MAGIC.len())?;
        if listed > PIECES_MAX * (KEY_BYTES + 3) {
            return None;
        }
        let blocks = listed.div_ceil(STORED_BLOCK_MAX) + 1;
        let size = (GZIP_HEADER.len() + 5 * blocks + listed) as u64 + Index::TAIL;
        (size < archive_size).then_some(size)
    }

    /// Decodes the last [`Index::size_in`] bytes of an archive. Returns `None` if they are not an index.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Index> {
        let mut contents = Vec::new();
        let mut limited = GzDecoder::new(bytes).take(bytes.len() as u64);
        limited.read_to_end(&mut contents).ok()?;
        let mut rest = contents.strip_suffix(MAGIC)?;
        let mut pieces = Vec::new();
        while !rest.is_empty() && pieces.len() < PIECES_MAX {
            let (key, after_key) = rest.split_first_chunk()?;
            let (stored, after_size) = read_size(after_key)?;
            pieces.push(Piece { key: *key, stored });
            rest = after_size;
        }
        rest.is_empty().then_some(Index { pieces })
    }

    /// Returns `None` if there are too many pieces.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        if self.pieces.len() > PIECES_MAX {
            return None;
        }
        let mut listed = Vec::new();
        for piece in &self.pieces {
            listed.extend(piece.key);
            let mut rest = piece.stored;
            while rest >= 0x80 {
                listed.push(rest as u8 | 0x80);
                rest >>= 7;
            }
            listed.push(rest as u8);
        }
        let mut checksum = flate2::Crc::new();
        checksum.update(&listed);
        checksum.update(MAGIC);
        let mut member = GZIP_HEADER.to_vec();
        append_stored(&mut member, &listed, false);
        append_stored(&mut member, MAGIC, true);
        append_trailer(&mut member, &checksum);
        Some(member)
    }

    /// The bytes that the pieces take in the archive, without those that one of the `installed` archives has too.
    #[must_use]
    pub fn lacking(&self, installed: &[&Index]) -> u64 {
        let present = installed.iter().flat_map(|index| &index.pieces);
        let keys: HashSet<Key> = present.map(|piece| piece.key).collect();
        let absent = self.pieces.iter().filter(|piece| !keys.contains(&piece.key));
        absent.map(|piece| u64::from(piece.stored)).sum()
    }
}

fn read_size(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let last = bytes.iter().take(3).position(|byte| *byte < 0x80)?;
    let (digits, rest) = bytes.split_at(last + 1);
    let size = digits
        .iter()
        .rfold(0, |size, digit| (size << 7) | u32::from(digit & 0x7f));
    (1..=STORED_MAX).contains(&size).then_some((size, rest))
}
