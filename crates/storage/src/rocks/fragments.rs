//! Reads the format that RocksDB's write-ahead log and manifest share: blocks of fragments with checksums.

use std::io::{self, Read};

pub(super) const BLOCK: usize = 32 * 1024;
/// Length of a fragment header: checksum (4 bytes), length (2), type (1).
pub(super) const HEADER: usize = 7;
/// Length of a write batch's header: its first sequence number (8 bytes) and its operation count (4).
const BATCH_HEAD: usize = 12;

/// Receives the first [`BATCH_HEAD`] bytes of a record, and the offset of its last fragment.
type OnRecord<'a> = &'a mut dyn FnMut(&[u8], u64) -> Result<(), Bad>;

#[derive(Debug)]
pub(super) enum Bad {
    Io(io::Error),
    Damaged(String),
    /// Records are missing between the end of the previous file and the start of this one.
    Missing(String),
}

impl From<io::Error> for Bad {
    fn from(error: io::Error) -> Self {
        Bad::Io(error)
    }
}

pub(super) fn damaged<T>(at: u64, what: &str) -> Result<T, Bad> {
    Err(Bad::Damaged(format!("{what} at byte {at}")))
}

/// The result of parsing one fragment of a log block.
pub(super) enum Fragment<'a> {
    Whole {
        kind: Kind,
        payload: &'a [u8],
    },
    /// The fragment extends beyond the available bytes.
    Short,
    Wrong(&'static str),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Full,
    First,
    Middle,
    Last,
    /// Metadata about the log itself, which belongs to no record.
    Note,
}

pub(super) fn fragment(bytes: &[u8]) -> Fragment<'_> {
    let [_, _, _, _, l0, l1, kind, ..] = *bytes else {
        return Fragment::Short;
    };
    // The fragment types of recycled logs are omitted on purpose, because recycling is disabled.
    let kind = match kind {
        1 => Kind::Full,
        2 => Kind::First,
        3 => Kind::Middle,
        4 => Kind::Last,
        9 | 10 | 130 => Kind::Note,
        _ => return Fragment::Wrong("a fragment of an unknown type"),
    };
    let length = usize::from(u16::from_le_bytes([l0, l1]));
    let Some(payload) = bytes.get(HEADER..HEADER + length) else {
        return Fragment::Short;
    };
    match has_valid_checksum(&bytes[..HEADER + length]) {
        true => Fragment::Whole { kind, payload },
        false => Fragment::Wrong("a fragment with a wrong checksum"),
    }
}

/// Whether these bytes, with their header, are exactly one fragment. The checksum does not cover the stored length.
fn has_valid_checksum(fragment: &[u8]) -> bool {
    // RocksDB masks stored checksums by rotating them and adding a constant.
    let checksum = crc32c::crc32c(&fragment[HEADER - 1..])
        .rotate_right(15)
        .wrapping_add(0xa282_ead8);
    fragment.starts_with(&checksum.to_le_bytes())
}

/// A record that is being put together from its fragments.
#[derive(Default)]
struct Record {
    open: bool,
    head: Vec<u8>,
}

/// Checks every fragment of a file, and calls `on_record` for each whole record. Only the end may be torn.
pub(super) fn check(file: &mut impl Read, on_record: OnRecord<'_>) -> Result<(), Bad> {
    let mut block = vec![0; BLOCK];
    let mut record = Record::default();
    let mut start = 0;
    loop {
        let filled = fill(file, &mut block)?;
        let rest = &block[..filled];
        let torn = check_block(rest, start, &mut record, on_record)?;
        if let Some(at) = torn {
            // Zeros up to the end of the file are preallocated space that was never written.
            if filled == BLOCK && !only_zeros(file)? {
                return damaged(start + at as u64, "an unwritten stretch in the middle of the log");
            }
            return Ok(());
        }
        if filled < BLOCK {
            return Ok(());
        }
        start += BLOCK as u64;
    }
}

/// Checks one block; a partial block is the file's last. Returns the offset at which the log ends early, if any.
fn check_block(
    block: &[u8],
    start: u64,
    record: &mut Record,
    on_record: OnRecord<'_>,
) -> Result<Option<usize>, Bad> {
    let mut at = 0;
    // A remainder shorter than a header is padding.
    while block.len() - at >= HEADER {
        let place = start + at as u64;
        match fragment(&block[at..]) {
            Fragment::Whole { kind, payload } => {
                take(kind, payload, place, record, on_record)?;
                at += HEADER + payload.len();
            }
            _ if block[at..].iter().all(|byte| *byte == 0) => return Ok(Some(at)),
            Fragment::Short if has_valid_checksum(&block[at..]) => {
                return damaged(place, "a whole fragment with a wrong length");
            }
            Fragment::Short if block.len() < BLOCK => {
                let follows = (at + 1..block.len())
                    .any(|later| matches!(fragment(&block[later..]), Fragment::Whole { .. }));
                return match follows {
                    true => damaged(
                        place,
                        "a fragment that is longer than the log, before one that is whole,",
                    ),
                    false => Ok(Some(at)),
                };
            }
            Fragment::Short => return damaged(place, "a fragment that is longer than its block"),
            Fragment::Wrong(what) => return damaged(place, what),
        }
    }
    Ok(None)
}

fn take(
    kind: Kind,
    payload: &[u8],
    place: u64,
    record: &mut Record,
    on_record: OnRecord<'_>,
) -> Result<(), Bad> {
    let starts = matches!(kind, Kind::Full | Kind::First);
    match kind {
        Kind::Note => return Ok(()),
        _ if starts == record.open => return damaged(place, "a fragment out of order"),
        _ => {}
    }
    if starts {
        record.head.clear();
    }
    let missing = BATCH_HEAD.saturating_sub(record.head.len());
    record
        .head
        .extend_from_slice(&payload[..missing.min(payload.len())]);
    record.open = matches!(kind, Kind::First | Kind::Middle);
    match record.open {
        true => Ok(()),
        false => on_record(&record.head, place),
    }
}

/// Fills `block` as far as the file goes.
fn fill(file: &mut impl Read, block: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < block.len() {
        match file.read(&mut block[filled..]) {
            Ok(0) => break,
            Ok(more) => filled += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

fn only_zeros(file: &mut impl Read) -> io::Result<bool> {
    let mut block = vec![0; BLOCK];
    loop {
        let filled = fill(file, &mut block)?;
        if block[..filled].iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
        if filled < BLOCK {
            return Ok(true);
        }
    }
}
