//! Reads and writes the 512-byte records of tar files, and hashes streams.
//!
//! The `tar` crate only encodes and decodes single headers here. Its reader follows extension records, which can change
//! an entry's path and size and have no size limit. This reader returns them as entries, and its callers refuse them.

use std::io::{self, ErrorKind, Read, Write};

use aws_lc_rs::digest::{Context, SHA256};
use tar::{EntryType, Header};

/// The size of a record, in bytes.
pub(crate) const RECORD: u64 = 512;
/// The two empty records at the end of a tar file.
pub(crate) const END: [u8; 1024] = [0; 1024];

/// The header of a tar entry.
pub(crate) struct Entry {
    pub(crate) path: String,
    pub(crate) size: u64,
    pub(crate) mode: u32,
    pub(crate) kind: EntryType,
}

/// Reads the next header. Returns `None` at the end marker.
pub(crate) fn read_header(from: &mut dyn Read) -> io::Result<Option<Entry>> {
    let mut header = Header::new_old();
    from.read_exact(header.as_mut_bytes())?;
    if header.as_bytes()[..] == END[..RECORD as usize] {
        return Ok(None);
    }
    // The library's errors quote the header's bytes.
    decode(&header)
        .map(Some)
        .ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "a tar header is invalid"))
}

fn decode(header: &Header) -> Option<Entry> {
    Some(Entry {
        size: announced_contents(header.as_bytes())?.0,
        path: String::from_utf8(header.path_bytes().into_owned()).ok()?,
        mode: header.mode().ok()?,
        kind: header.entry_type(),
    })
}

/// If `record` is a tar header of any kind, returns the size of the contents after it, and whether they are a file's.
pub(crate) fn announced_contents(record: &[u8; RECORD as usize]) -> Option<(u64, bool)> {
    let mut header = Header::from_byte_slice(record).clone();
    let stored = header.cksum().ok()?;
    header.set_cksum();
    let size = header.entry_size().ok()?;
    (header.cksum().ok()? == stored).then_some((size, header.entry_type().is_file()))
}

/// Returns the zeros that follow `size` bytes of content.
pub(crate) fn padding(size: u64) -> &'static [u8] {
    &END[..(size.wrapping_neg() % RECORD) as usize]
}

/// Reads the padding that follows `size` bytes of content.
pub(crate) fn skip_padding(from: &mut dyn Read, size: u64) -> io::Result<()> {
    from.read_exact(&mut [0; RECORD as usize][..padding(size).len()])
}

/// Returns the header of a regular file. It has no time and no owner, so it is reproducible.
pub(crate) fn header(path: &str, size: u64, mode: u32) -> io::Result<Header> {
    let mut header = Header::new_ustar();
    header.set_path(path)?;
    header.set_entry_type(EntryType::Regular);
    header.set_size(size);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_cksum();
    Ok(header)
}

/// Writes a regular file with exactly `size` bytes of `content`.
pub(crate) fn write_entry(
    to: &mut dyn Write,
    path: &str,
    size: u64,
    mode: u32,
    content: &mut dyn Read,
) -> io::Result<()> {
    to.write_all(header(path, size, mode)?.as_bytes())?;
    if io::copy(&mut content.take(size), to)? != size {
        return Err(io::Error::new(
            ErrorKind::UnexpectedEof,
            format!("{path:?} is shorter than {size} bytes"),
        ));
    }
    to.write_all(padding(size))
}

/// A reader that hashes and counts the bytes that it returns.
pub(crate) struct Hashing<'a> {
    inner: &'a mut dyn Read,
    context: Context,
    size: u64,
}

impl<'a> Hashing<'a> {
    pub(crate) fn new(inner: &'a mut dyn Read) -> Hashing<'a> {
        Hashing {
            inner,
            context: Context::new(&SHA256),
            size: 0,
        }
    }

    /// Reads to the end, and returns the hex digest and the size of everything that was read.
    pub(crate) fn finish(mut self) -> io::Result<(String, u64)> {
        io::copy(&mut self, &mut io::sink())?;
        Ok((hex::encode(self.context.finish()), self.size))
    }
}

impl Read for Hashing<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.context.update(&buffer[..count]);
        self.size += count as u64;
        Ok(count)
    }
}
