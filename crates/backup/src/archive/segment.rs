//! A [`Segment`] is a file in the backup format whose only part has log entries, each after its length.

use std::io;

use palyra_pki::{Kek, Keyring, Root};

use super::Span;
use crate::{Error, Kind, Manifest, Part, Reader, Writer};

/// A segment ends with the entry that reaches this size. A replay holds the changes of one segment in memory.
pub const SEGMENT_BYTES: usize = 2 << 20;
/// No segment's file is larger, even if it ends with the largest possible entry.
pub const SEGMENT_FILE_MAX: usize = 32 << 20;

/// Consecutive entries of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The index of the first entry.
    pub first: u64,
    /// The entries as the log stores them. There is at least one.
    pub entries: Vec<Vec<u8>>,
    /// The state's hash after the last entry. `None` if the writer had already applied later entries; the hash of a
    /// later segment then covers this one.
    pub state_hash: Option<String>,
}

impl Segment {
    /// The indexes of the entries.
    #[must_use]
    pub fn span(&self) -> Span {
        Span {
            first: self.first,
            last: self.first + self.entries.len() as u64 - 1,
        }
    }

    /// Returns the encrypted and signed file. `manifest` supplies the fields that do not describe the entries.
    ///
    /// # Errors
    /// Encrypting or signing has failed.
    pub fn seal(&self, manifest: Manifest, kek: &Kek, root: &Root) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        for entry in &self.entries {
            let length = u32::try_from(entry.len()).map_err(io::Error::other)?;
            plain.extend_from_slice(&length.to_be_bytes());
            plain.extend_from_slice(entry);
        }
        let writer = Writer::new(&Manifest {
            kind: Kind::Log { first: self.first },
            index: self.span().last,
            state_hash: self.state_hash.clone().unwrap_or_default(),
            parts: vec![Part {
                name: "entries".to_owned(),
                size: plain.len() as u64,
            }],
            ..manifest
        })?;
        let mut file = Vec::with_capacity(writer.size() as usize);
        writer.write_part(&mut plain.as_slice(), kek, root, &mut file)?;
        Ok(file)
    }

    /// Verifies and decrypts a file whose name says that it has the entries `span` of this cluster.
    ///
    /// # Errors
    /// The file is damaged or renamed, or `keys` lacks its key.
    pub fn open(file: &[u8], cluster_id: &str, span: Span, keys: &Keyring) -> Result<Segment, Error> {
        let reader = Reader::new(file)?;
        let manifest = reader.manifest().clone();
        let kind = Kind::Log { first: span.first };
        if manifest.cluster_id != cluster_id || manifest.kind != kind || manifest.index != span.last {
            return Err(Error::Damaged("its content does not match its name"));
        }
        let mut plain = Vec::with_capacity(file.len());
        reader.decrypt(keys, &mut plain)?;
        let entries = split(&plain)
            .filter(|entries| (entries.len() as u64).checked_sub(1) == Some(span.last - span.first))
            .ok_or(Error::Damaged("its entries do not match its manifest"))?;
        Ok(Segment {
            first: span.first,
            entries,
            state_hash: Some(manifest.state_hash).filter(|hash| !hash.is_empty()),
        })
    }
}

fn split(mut bytes: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        let (length, rest) = bytes.split_first_chunk()?;
        let (entry, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        entries.push(entry.to_vec());
        bytes = rest;
    }
    Some(entries)
}
