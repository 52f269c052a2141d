//! Sends only the parts of an archive that a machine lacks.
//!
//! Packing cuts the tar stream into pieces (`cut`), ends a deflate block after each, and appends an [`Index`] of them.
//! A machine cuts its installed versions in the same way, and makes a [`Plan`]: the pieces that it has, and the ranges
//! of the archive that it must fetch. No pair of versions is prepared, so this works from any earlier version.
//!
//! ```text
//! gzip header | piece | piece | ... | end of the tar stream, gzip trailer | a second gzip member with the index
//! ```
//!
//! A reader of the tar stream stops before the index, so earlier releases install such an archive.
//!
//! Invariant: the index is only a hint. [`Plan::rebuild`] checks every file against the signed manifest.

mod cut;
mod index;
mod plan;
mod writer;

pub use index::Index;
pub use plan::Plan;
pub(crate) use writer::ArchiveWriter;

/// The header of a gzip member without a name or a time.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// The most bytes in a deflate block without compression.
const STORED_BLOCK_MAX: usize = 0xffff;

/// Appends `bytes` as deflate blocks without compression. `is_last` ends the deflate stream.
fn append_stored(to: &mut Vec<u8>, bytes: &[u8], is_last: bool) {
    let mut blocks = bytes.chunks(STORED_BLOCK_MAX).peekable();
    while let Some(block) = blocks.next() {
        let length = block.len() as u16;
        to.push(u8::from(is_last && blocks.peek().is_none()));
        to.extend(length.to_le_bytes());
        to.extend((!length).to_le_bytes());
        to.extend_from_slice(block);
    }
}

/// Appends the end of a gzip member.
fn append_trailer(to: &mut Vec<u8>, contents: &flate2::Crc) {
    to.extend(contents.sum().to_le_bytes());
    to.extend(contents.amount().to_le_bytes());
}
