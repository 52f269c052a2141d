//! Cuts one entry of an archive into pieces, so that equal contents give equal pieces wherever they stand.
//!
//! A rolling hash chooses the cuts. An entry that is itself a tar file, such as a layer of an image, is also cut around
//! the contents of each of its files. A rebuild changes the times in their headers, and so only the small pieces
//! between the contents.
//!
//! Invariant: the cuts never change, because packing and installing may use different releases.

use std::io::{self, Cursor, Read};

use crate::FileEntry;
use crate::records::{RECORD, announced_contents, header, padding};

/// The shortest piece that the rolling hash ends, in bytes.
const PIECE_MIN: usize = 8 << 10;
/// The longest piece, in bytes.
pub(super) const PIECE_MAX: usize = 128 << 10;
/// A piece ends where these bits of the hash are zero, which makes it about 40 KiB long.
const CUT_MASK: u64 = !0 << (64 - 15);
/// A pseudo-random number for each value of a byte, from the generator `SplitMix64`.
static GEAR: [u64; 256] = {
    let mut table = [0; 256];
    let mut index = 0;
    while index < table.len() {
        let mut value = (index as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        table[index] = value ^ (value >> 31);
        index += 1;
    }
    table
};

/// Receives each piece.
pub(super) type OnPiece<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

/// Returns a file's entry in the tar stream from `offset` on: its header, its contents and its padding. `contents`
/// must be positioned accordingly.
pub(super) fn entry<'a>(
    file: &FileEntry,
    offset: u64,
    contents: impl Read + 'a,
) -> io::Result<impl Read + 'a> {
    let mut head = Cursor::new(*header(&file.path, file.size, file.mode.bits())?.as_bytes());
    head.set_position(offset);
    let mut zeros = Cursor::new(padding(file.size));
    zeros.set_position(offset.saturating_sub(RECORD + file.size));
    let rest = file.size.saturating_sub(offset.saturating_sub(RECORD));
    Ok(head.chain(contents.take(rest)).chain(zeros))
}

/// Cuts the entry of `file`. Fails if `contents` is too short.
pub(super) fn cut(file: &FileEntry, contents: &mut dyn Read, on_piece: OnPiece<'_>) -> io::Result<()> {
    let mut from = entry(file, 0, contents)?;
    let mut cutter = Cutter {
        piece: Vec::new(),
        hash: 0,
        on_piece,
    };
    cutter.read(&mut from, RECORD)?;
    let mut left = file.size.next_multiple_of(RECORD);
    while left > 0 {
        let mut record = [0; RECORD as usize];
        from.read_exact(&mut record)?;
        cutter.add(&record)?;
        left -= RECORD;
        let Some((size, is_file)) = announced_contents(&record) else {
            break;
        };
        let length = size.min(left).next_multiple_of(RECORD);
        // A piece of its own would cost a tiny file more than it could save.
        let stands_alone = is_file && length > RECORD;
        if stands_alone {
            cutter.end_piece()?;
        }
        cutter.read(&mut from, length)?;
        if stands_alone {
            cutter.end_piece()?;
        }
        left -= length;
    }
    cutter.read(&mut from, left)?;
    cutter.end_piece()
}

struct Cutter<'a> {
    piece: Vec<u8>,
    /// Depends on the last 64 bytes.
    hash: u64,
    on_piece: OnPiece<'a>,
}

impl Cutter<'_> {
    fn read(&mut self, from: &mut dyn Read, mut length: u64) -> io::Result<()> {
        let mut buffer = vec![0; length.min(PIECE_MAX as u64) as usize];
        while length > 0 {
            let part = &mut buffer[..length.min(PIECE_MAX as u64) as usize];
            from.read_exact(part)?;
            self.add(part)?;
            length -= part.len() as u64;
        }
        Ok(())
    }

    fn add(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some(length) = self.find_cut(bytes) {
            self.piece.extend_from_slice(&bytes[..length]);
            self.end_piece()?;
            bytes = &bytes[length..];
        }
        self.piece.extend_from_slice(bytes);
        Ok(())
    }

    /// Returns how many of these bytes complete the piece, or `None` if it goes on after them.
    fn find_cut(&mut self, bytes: &[u8]) -> Option<usize> {
        let room = PIECE_MAX - self.piece.len();
        let end = bytes.len().min(room);
        let mut position = PIECE_MIN.saturating_sub(self.piece.len());
        while position < end {
            self.hash = (self.hash << 1).wrapping_add(GEAR[bytes[position] as usize]);
            position += 1;
            if self.hash & CUT_MASK == 0 {
                return Some(position);
            }
        }
        (end == room).then_some(room)
    }

    fn end_piece(&mut self) -> io::Result<()> {
        if !self.piece.is_empty() {
            (self.on_piece)(&self.piece)?;
        }
        self.piece.clear();
        self.hash = 0;
        Ok(())
    }
}
