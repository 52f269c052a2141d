//! Reads one file out of a bundle file, without unpacking its archive.

use std::io::{self, BufReader, ErrorKind, Read};

use flate2::read::GzDecoder;

use crate::records::{read_header, skip_padding};
use crate::{Bundle, FileEntry};

impl Bundle {
    /// Returns the manifest's entry of the file at `path` for `platform`, and a reader of at most that many bytes.
    /// Nothing is verified, so the receiver of the bytes must check them against the entry's digest.
    ///
    /// # Errors
    /// The bundle has no such file, or cannot be read.
    pub fn file(&self, platform: &str, path: &str) -> io::Result<(&FileEntry, Box<dyn Read + Send>)> {
        let archive = self.head().manifest().archive_for(platform).ok();
        let found = archive.and_then(|it| Some((it, it.files.iter().find(|file| file.path == path)?)));
        let (archive, file) = found.ok_or(ErrorKind::NotFound)?;
        let stored = self
            .archive(platform)
            .map_err(|error| io::Error::other(error.message))?;
        let mut from: Box<dyn Read + Send> = match archive.gzip {
            true => Box::new(GzDecoder::new(stored)),
            false => Box::new(BufReader::new(stored)),
        };
        while let Some(entry) = read_header(&mut from)? {
            if entry.path == path {
                return Ok((file, Box::new(from.take(file.size))));
            }
            io::copy(&mut from.by_ref().take(entry.size), &mut io::sink())?;
            skip_padding(&mut from, entry.size)?;
        }
        Err(ErrorKind::UnexpectedEof.into())
    }
}
