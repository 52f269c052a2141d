//! [`Plan`]: rebuilds the tar stream of an archive from installed files and fetched ranges.
//!
//! Each piece is a whole number of deflate blocks. The installed pieces are put between the fetched ones as blocks
//! without compression, which gives an ordinary deflate stream again.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, BufReader, Cursor, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use flate2::read::DeflateDecoder;

use super::cut::{cut, entry};
use super::index::{Index, Key, Piece, key_of};
use super::{GZIP_HEADER, append_stored};
use crate::archive::read_entries;
use crate::records::{END, RECORD};
use crate::{Archive, FileEntry, Installed, Result};

/// The place of a piece in the entry of an installed file.
#[derive(Debug, Clone, Copy)]
struct Place {
    /// A position in [`Plan::files`].
    file: u32,
    length: u32,
    offset: u64,
}

/// Says where each piece of an archive comes from.
#[derive(Debug)]
pub struct Plan {
    archive: Archive,
    index: Index,
    /// The installed files that were cut, each with its location.
    files: Vec<(FileEntry, PathBuf)>,
    /// Has every key of the index.
    places: HashMap<Key, Option<Place>>,
}

impl Plan {
    /// Looks for the pieces of `archive` in the files of the `installed` versions, as they are on the disk now. A file
    /// that cannot be read only costs more pieces.
    #[must_use]
    pub fn new(archive: &Archive, index: Index, installed: &[Installed], platform: &str) -> Plan {
        let mut plan = Plan {
            archive: archive.clone(),
            places: index.pieces.iter().map(|piece| (piece.key, None)).collect(),
            index,
            files: Vec::new(),
        };
        let mut seen = BTreeSet::new();
        for copy in installed {
            let Ok(head) = copy.head() else { continue };
            let Ok(present) = head.manifest().archive_for(platform) else {
                continue;
            };
            for file in &present.files {
                if seen.insert((file.path.clone(), file.digest.clone())) {
                    let _ = plan.search(file, &copy.dir.join(&file.path));
                }
            }
        }
        plan
    }

    fn search(&mut self, file: &FileEntry, location: &Path) -> io::Result<()> {
        // Opening a pipe would block.
        if !fs::symlink_metadata(location)?.is_file() {
            return Ok(());
        }
        let number = self.files.len() as u32;
        self.files.push((file.clone(), location.to_owned()));
        let mut offset = 0;
        cut(file, &mut BufReader::new(File::open(location)?), &mut |piece| {
            if let Some(place) = self.places.get_mut(&key_of(piece)) {
                place.get_or_insert(Place {
                    file: number,
                    length: piece.len() as u32,
                    offset,
                });
            }
            offset += piece.len() as u64;
            Ok(())
        })
    }

    fn place_of(&self, piece: &Piece) -> Option<Place> {
        self.places.get(&piece.key).copied().flatten()
    }

    /// The ranges of the archive that the machine lacks, in ascending order.
    #[must_use]
    pub fn ranges(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let mut start = if self.archive.gzip {
            GZIP_HEADER.len() as u64
        } else {
            0
        };
        for piece in &self.index.pieces {
            let end = start + u64::from(piece.stored);
            if self.place_of(piece).is_none() {
                match ranges.last_mut() {
                    Some(last) if last.end == start => last.end = end,
                    _ => ranges.push(start..end),
                }
            }
            start = end;
        }
        ranges
    }

    /// Writes the tar stream for [`crate::Files::Rebuilt`]. `fetched` has the bytes of the [`Plan::ranges`]. No more is
    /// written than the manifest lists.
    ///
    /// # Errors
    /// A file differs from the manifest, or something cannot be read or written.
    pub fn rebuild(&self, fetched: &mut dyn Read, to: &mut dyn Write) -> Result<()> {
        let mut spliced = Spliced {
            plan: self,
            fetched,
            next: 0,
            pending: Cursor::default(),
        };
        let mut inflated;
        let from: &mut dyn Read = if self.archive.gzip {
            inflated = DeflateDecoder::new(spliced);
            &mut inflated
        } else {
            &mut spliced
        };
        read_entries(&self.archive, &mut Copying { from, to }, None)
    }

    fn read_place(&self, place: Place) -> io::Result<Vec<u8>> {
        let (file, location) = &self.files[place.file as usize];
        let mut opened = File::open(location)?;
        opened.seek(SeekFrom::Start(place.offset.saturating_sub(RECORD)))?;
        let mut piece = vec![0; place.length as usize];
        entry(file, place.offset, opened)?.read_exact(&mut piece)?;
        Ok(piece)
    }
}

/// Reads the pieces in their order, and then the end of the tar stream. They are deflated if the archive is.
struct Spliced<'a> {
    plan: &'a Plan,
    fetched: &'a mut dyn Read,
    /// The number of the piece that follows `pending`.
    next: usize,
    pending: Cursor<Vec<u8>>,
}

impl Spliced<'_> {
    fn next_part(&mut self) -> io::Result<Vec<u8>> {
        let pieces = &self.plan.index.pieces;
        let number = self.next;
        self.next += 1;
        let plain = match pieces.get(number).map(|piece| (piece, self.plan.place_of(piece))) {
            Some((_, Some(place))) => self.plan.read_place(place)?,
            Some((piece, None)) => {
                let mut stored = vec![0; piece.stored as usize];
                self.fetched.read_exact(&mut stored)?;
                return Ok(stored);
            }
            None if number == pieces.len() => END.to_vec(),
            None => Vec::new(),
        };
        if !self.plan.archive.gzip {
            return Ok(plain);
        }
        let mut blocks = Vec::with_capacity(plain.len() + 16);
        append_stored(&mut blocks, &plain, number == pieces.len());
        Ok(blocks)
    }
}

impl Read for Spliced<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.pending.position() == self.pending.get_ref().len() as u64 {
            self.pending = Cursor::new(self.next_part()?);
        }
        self.pending.read(buffer)
    }
}

/// A reader that also writes what it returns.
struct Copying<'a> {
    from: &'a mut dyn Read,
    to: &'a mut dyn Write,
}

impl Read for Copying<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        self.to.write_all(&buffer[..count])?;
        Ok(count)
    }
}
