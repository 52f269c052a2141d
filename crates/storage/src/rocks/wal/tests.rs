//! Tests the WAL check on real RocksDB logs that are intact, torn or corrupted.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::rocks::fragments::{BLOCK, Fragment, HEADER, fragment};
use crate::{Batch, Engine, Family, Options, RocksEngine};

/// Returns the bytes of a write-ahead log with `batches` batches, as a killed process would leave it.
fn log(batches: u64, value_bytes: usize) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), Options::default()).unwrap();
    for number in 0..batches {
        let mut batch = Batch::new();
        batch.put(
            Family::Log,
            number.to_be_bytes().to_vec(),
            vec![number as u8; value_bytes],
        );
        batch.put(Family::Meta, "count", number.to_be_bytes().to_vec());
        engine.write(batch).unwrap();
    }
    let files = files(dir.path()).unwrap();
    assert_eq!(files.len(), 1);
    fs::read(&files[0].1).unwrap()
}

fn check_log(bytes: &[u8]) -> Result<(), String> {
    match Log::default().file(&mut &bytes[..]) {
        Ok(()) => Ok(()),
        Err(Bad::Damaged(what) | Bad::Missing(what)) => Err(what),
        Err(Bad::Io(error)) => panic!("{error}"),
    }
}

/// Returns the offset of each fragment in an intact log.
fn fragments(bytes: &[u8]) -> Vec<usize> {
    let mut starts = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        match fragment(&bytes[at..]) {
            Fragment::Whole { payload, .. } if at % BLOCK + HEADER <= BLOCK => {
                starts.push(at);
                at += HEADER + payload.len();
            }
            _ => at = at.next_multiple_of(BLOCK).max(at + 1),
        }
    }
    starts
}

#[test]
fn intact_wal_of_any_size_is_accepted() {
    assert_eq!(check_log(b""), Ok(()));
    for value_bytes in [0, 10, 1000, BLOCK - 60, BLOCK, 3 * BLOCK + 5] {
        let bytes = log(40, value_bytes);
        assert!(fragments(&bytes).len() >= 40);
        assert_eq!(check_log(&bytes), Ok(()), "values of {value_bytes} bytes");
    }
}

#[test]
fn wal_truncated_at_any_offset_is_accepted() {
    let bytes = log(30, 50);
    for length in 0..bytes.len() {
        assert_eq!(check_log(&bytes[..length]), Ok(()), "cut to {length} bytes");
    }
    // Also test records that span blocks, and trailing preallocated space.
    let bytes = log(20, 5000);
    for length in (0..bytes.len()).step_by(37) {
        assert_eq!(check_log(&bytes[..length]), Ok(()), "cut to {length} bytes");
    }
    let end = bytes.len();
    let padded = [&bytes[..], &vec![0; 3 * BLOCK]].concat();
    assert_eq!(check_log(&padded), Ok(()));
    let again = [&padded[..], &bytes[..end]].concat();
    assert!(check_log(&again).is_err(), "records after an unwritten stretch");
}

#[test]
fn wal_check_detects_any_bit_flip() {
    let mut bytes = log(20, 40);
    for at in 0..bytes.len() {
        for bit in 0..8 {
            bytes[at] ^= 1 << bit;
            assert!(
                check_log(&bytes).is_err(),
                "bit {bit} of byte {at} went unnoticed"
            );
            bytes[at] ^= 1 << bit;
        }
    }
}

#[test]
fn wal_check_detects_zeroed_bytes_and_missing_records() {
    let bytes = log(60, 2000);
    let starts = fragments(&bytes);
    for (at, len) in [
        (0, 512),
        (4096, 4096),
        (starts[5], 100),
        (BLOCK, BLOCK),
        (BLOCK - 4096, 8192),
    ] {
        let mut zeroed = bytes.clone();
        zeroed[at..at + len].fill(0);
        assert!(check_log(&zeroed).is_err(), "{len} bytes zeroed at {at}");
    }
    // Removing a whole record leaves a gap in the sequence numbers without breaking a checksum.
    let bytes = log(20, 40);
    let starts = fragments(&bytes);
    let missing = [&bytes[..starts[8]], &bytes[starts[9]..]].concat();
    assert!(
        check_log(&missing).unwrap_err().contains("are missing"),
        "{:?}",
        check_log(&missing)
    );
}
