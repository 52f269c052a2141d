//! [`ArchiveWriter`]: writes the files of an archive piece by piece, and then its index.

use std::io::{self, Read, Write};

use flate2::{Compress, Compression, Crc, FlushCompress};

use super::cut::cut;
use super::index::{Index, Piece, key_of};
use super::{GZIP_HEADER, append_stored, append_trailer};
use crate::FileEntry;
use crate::records::END;

/// The empty block with which deflate ends a flush at a whole byte.
const FLUSH_MARKER: [u8; 4] = [0, 0, 0xff, 0xff];

/// An archive that is being written.
pub(crate) struct ArchiveWriter<'a> {
    to: &'a mut dyn Write,
    /// `None` for an archive without compression.
    gzip: Option<(Compress, Crc)>,
    index: Index,
}

impl ArchiveWriter<'_> {
    pub(crate) fn new(to: &mut dyn Write, is_gzip: bool) -> io::Result<ArchiveWriter<'_>> {
        if is_gzip {
            to.write_all(&GZIP_HEADER)?;
        }
        Ok(ArchiveWriter {
            to,
            gzip: is_gzip.then(|| (Compress::new(Compression::default(), false), Crc::new())),
            index: Index::default(),
        })
    }

    /// Adds a file with exactly its size of `contents`.
    pub(crate) fn add(&mut self, file: &FileEntry, contents: &mut dyn Read) -> io::Result<()> {
        cut(file, contents, &mut |piece| self.write_piece(piece))
    }

    fn write_piece(&mut self, piece: &[u8]) -> io::Result<()> {
        let mut compressed = None;
        if let Some((compressor, checksum)) = &mut self.gzip {
            checksum.update(piece);
            compressed = Some(compress(compressor, piece)?);
        }
        let stored = compressed.as_deref().unwrap_or(piece);
        self.index.pieces.push(Piece {
            key: key_of(piece),
            stored: stored.len() as u32,
        });
        self.to.write_all(stored)
    }

    pub(crate) fn finish(self) -> io::Result<()> {
        let mut end = Vec::new();
        match self.gzip {
            Some((_, mut checksum)) => {
                checksum.update(&END);
                append_stored(&mut end, &END, true);
                append_trailer(&mut end, &checksum);
            }
            None => end.extend(END),
        }
        if self.index.lacking(&[]) >= Index::ARCHIVE_MIN {
            end.extend(self.index.encode().unwrap_or_default());
        }
        self.to.write_all(&end)
    }
}

/// Compresses a piece into whole deflate blocks. They may refer to the 32 KiB before the piece, which a machine has
/// rebuilt by the time it reads them.
fn compress(compressor: &mut Compress, piece: &[u8]) -> io::Result<Vec<u8>> {
    let mut stored = Vec::with_capacity(2 * piece.len() + (128 << 10));
    let read_before = compressor.total_in();
    compressor.compress_vec(piece, &mut stored, FlushCompress::Sync)?;
    if compressor.total_in() - read_before != piece.len() as u64 || !stored.ends_with(&FLUSH_MARKER) {
        return Err(io::Error::other("the compressor has not completed a piece"));
    }
    Ok(stored)
}
