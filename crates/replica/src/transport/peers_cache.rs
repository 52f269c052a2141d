//! A disposable file cache of peer addresses. This is the only use of bincode.
//!
//! bincode has no schema and its encoding changes with the type, so it is not used for durable data. The file starts
//! with a magic number, a schema version and a SHA-256 digest. An oversized or invalid file is ignored.

// Allow direct file access, because this disposable cache is deliberately kept outside the storage engine.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bincode::config::Config;
use sha2::{Digest, Sha256};

const MAGIC: &[u8; 8] = b"PALYPEER";
const SCHEMA: u16 = 1;
const LIMIT: u64 = 1024 * 1024;
/// Length of the header: magic number, schema version and digest.
const HEADER: usize = 8 + 2 + 32;

fn encoding() -> impl Config {
    bincode::config::legacy().with_limit::<{ LIMIT as usize }>()
}

/// Reads the cached addresses. Returns `None` if the file is missing or invalid.
pub(super) fn load(file: &Path) -> Option<BTreeMap<u64, String>> {
    let size = std::fs::metadata(file).ok()?.len();
    if size > LIMIT + HEADER as u64 {
        return None;
    }
    decode(&std::fs::read(file).ok()?)
}

/// Replaces the file.
pub(super) fn store(file: &Path, entries: &BTreeMap<u64, String>) -> io::Result<()> {
    let payload = bincode::serde::encode_to_vec(entries, encoding()).map_err(io::Error::other)?;
    let mut bytes = Vec::with_capacity(HEADER + payload.len());
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&SCHEMA.to_le_bytes());
    bytes.extend_from_slice(&Sha256::digest(&payload));
    bytes.extend_from_slice(&payload);
    let new = file.with_extension("new");
    std::fs::write(&new, bytes)?;
    std::fs::rename(&new, file)
}

fn decode(bytes: &[u8]) -> Option<BTreeMap<u64, String>> {
    let (header, payload) = bytes.split_at_checked(HEADER)?;
    let ours = header.starts_with(MAGIC) && header[8..10] == SCHEMA.to_le_bytes();
    if !ours || header[10..] != Sha256::digest(payload)[..] {
        return None;
    }
    let (entries, length) = bincode::serde::decode_from_slice(payload, encoding()).ok()?;
    (length == payload.len()).then_some(entries)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn peer_address_cache_is_loaded_only_if_intact() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("peers.cache");
        assert_eq!(load(&file), None);
        let entries = BTreeMap::from([(1, "127.0.0.1:7444".to_owned()), (2, "h2:7454".to_owned())]);
        store(&file, &entries).unwrap();
        assert_eq!(load(&file), Some(entries));
        let good = std::fs::read(&file).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(decode(&bad), None, "byte {at}");
        }
        assert_eq!(decode(&good[..20]), None);
        std::fs::write(&file, vec![0; 2 * LIMIT as usize]).unwrap();
        assert_eq!(load(&file), None);
    }

    #[test]
    fn peer_address_cache_from_a_released_version_round_trips() {
        let released = crate::golden::golden("file.").remove("peers_cache").unwrap();
        let entries = decode(&released).unwrap();
        assert_eq!(entries[&3], "127.0.0.1:7464");
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("peers.cache");
        store(&file, &entries).unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), released);
    }
}
